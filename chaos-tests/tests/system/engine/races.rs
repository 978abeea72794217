//! Tests requests that race with the removal or the exit of their container.

use std::assert_matches;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use skep_chaos_tests::{ApiClient, Host, TestCluster, require_root};

fn start_host() -> TestCluster {
    let cluster = TestCluster::new(1);
    cluster.host(1).start_daemon();
    cluster.host(1).import_busybox();
    cluster
}

fn create(host: &Host, config: &Value) -> String {
    let created = host.api().post("/containers/create", config).unwrap();
    created.body["Id"].as_str().unwrap_or_else(|| panic!("{created:?}")).to_owned()
}

#[test]
fn requests_during_a_removal_leave_no_files() {
    require_root!();
    let cluster = start_host();
    let host = cluster.host(1);
    let socket = host.socket();
    for request in ["start", "rename?name=new", "update", "archive?path=/bin/sh"] {
        for delay in 0..20 {
            let id = create(host, &json!({"Image": "busybox", "Cmd": ["sleep", "1000"]}));
            let connect = || ApiClient::connect(Path::new(socket.trim_start_matches("unix://"))).unwrap();
            let (mut first, mut second) = (connect(), connect());
            let response = std::thread::scope(|scope| {
                let removal = scope.spawn(|| first.delete(&format!("/containers/{id}?force=1")).unwrap());
                // Vary the delay to hit different phases of the removal.
                std::thread::sleep(Duration::from_micros(200) * delay);
                let path = format!("/containers/{id}/{request}");
                let response = match request {
                    "update" => second.post(&path, &json!({"CpuShares": 512})),
                    "archive?path=/bin/sh" => second.get(&path),
                    _ => second.post(&path, &Value::Null),
                };
                assert_eq!(removal.join().unwrap().status, 204, "{request}");
                response.unwrap()
            });
            assert_matches!(response.status, 200 | 204 | 404, "{request}: {response:?}");
            for dir in [host.data(), host.dir().join("run")] {
                let containers = dir.join("containers");
                assert!(containers.is_dir() && !containers.join(&id).exists(), "{request}: {}", dir.display());
            }
        }
    }
}

#[test]
fn requests_during_an_exit_cause_no_internal_errors() {
    require_root!();
    let cluster = start_host();
    let host = cluster.host(1);
    let mut api = host.api();
    let config = json!({"Image": "busybox", "Cmd": ["true"], "HostConfig": {"RestartPolicy": {"Name": "always"}}});
    for _ in 0..15 {
        let path = format!("/containers/{}", create(host, &config));
        assert_eq!(api.post(&format!("{path}/start"), &Value::Null).unwrap().status, 204);
        let started = Instant::now();
        while started.elapsed() < Duration::from_millis(400) {
            for response in [
                api.post(&format!("{path}/pause"), &Value::Null).unwrap(),
                api.post(&format!("{path}/unpause"), &Value::Null).unwrap(),
                api.post(&format!("{path}/update"), &json!({"CpuShares": 512})).unwrap(),
                api.get(&format!("{path}/top")).unwrap(),
            ] {
                assert_matches!(response.status, 200 | 204 | 409, "{response:?}");
            }
        }
        assert_eq!(api.delete(&format!("{path}?force=1")).unwrap().status, 204);
    }
    assert!(!host.log().contains("cannot restart a container"), "{}", host.log());
}

#[test]
fn exec_during_an_exit_reports_that_the_container_has_stopped() {
    require_root!();
    let cluster = start_host();
    let host = cluster.host(1);
    let mut api = host.api();
    let id = create(host, &json!({"Image": "busybox", "Cmd": ["sleep", "0.1"]}));
    // A crash during a start can leave the runtime's state directory without a state.
    let state = host.dir().join("run/state").join(&id);
    std::fs::create_dir_all(&state).and_then(|()| std::fs::write(state.join("notify.sock"), "")).unwrap();
    let path = format!("/containers/{id}");
    for _ in 0..25 {
        let start = api.post(&format!("{path}/start"), &Value::Null).unwrap();
        assert_eq!(start.status, 204, "{start:?}");
        let refused = loop {
            let exec = api.post(&format!("{path}/exec"), &json!({"Cmd": ["true"]})).unwrap();
            let Some(id) = exec.body["Id"].as_str() else { break exec };
            let started = api.post(&format!("/exec/{id}/start"), &json!({"Detach": true})).unwrap();
            if started.status != 200 {
                break started;
            }
        };
        // 404 is also correct: when a container exits, the engine deletes its unstarted execs.
        assert_matches!(refused.status, 404 | 409, "{refused:?}");
        assert_eq!(api.post(&format!("{path}/wait"), &Value::Null).unwrap().status, 200);
    }
}
