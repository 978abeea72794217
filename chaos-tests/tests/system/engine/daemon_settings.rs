//! Tests the daemon's flags and configuration file.

use std::io::{BufRead as _, BufReader, Write as _};

use skep_chaos_tests::{TestCluster, has_docker, require_root};

use crate::docker::docker_behaviour::run;

#[test]
fn daemon_settings_are_defaults_for_containers() {
    require_root!();
    if !has_docker() {
        return;
    }
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let init = host.dir().join("init").display().to_string();
    std::fs::write(&init, "#!/bin/busybox sh\n[ \"$1\" = -- ] && shift\nMARK=ours exec \"$@\"\n").unwrap();
    assert!(host.exec("chmod", &["755", &init]).success);
    let settings = [
        ["--bip=10.88.0.1/24", "--fixed-cidr=10.88.0.128/25", "--mtu=1400", "--ip=127.0.0.1"],
        ["--dns=10.88.0.53", "--dns-search=hive.example", "--dns-opt=ndots:3", "--host-gateway-ip=10.9.8.7"],
        ["--default-ulimit=nofile=123:456", "--default-shm-size=32m", "--default-ipc-mode=shareable", "--init"],
        ["--default-address-pool=base=10.89.0.0/16,size=24", "--userland-proxy=false", "--group=0", "--debug"],
    ];
    let network = "--default-network-opt=bridge=com.docker.network.driver.mtu=1300";
    let init_path = format!("--init-path={init}");
    host.start_daemon_with(&[&settings.concat()[..], &[network, &init_path]].concat());
    host.import_busybox();
    let script = "ip -4 -o addr show eth0; cat /sys/class/net/eth0/mtu /etc/resolv.conf; ulimit -Sn; ulimit -Hn; \
                df -k /dev/shm; echo mark=$MARK; grep gate /etc/hosts; true";
    let output = run(host, &["--add-host", "gate:host-gateway", "busybox", "sh", "-c", script]);
    for want in [
        "inet 10.88.0.128/24",
        "\n1400\n",
        "nameserver 10.88.0.53",
        "search hive.example",
        "ndots:3",
        "\n123\n456\n",
        " 32768 ",
        "mark=ours",
        "10.9.8.7\tgate",
    ] {
        assert!(output.contains(want), "{want:?}: {output}");
    }
    // Options of a container take precedence over the daemon's defaults.
    let own = ["--dns", "10.88.0.54", "--ulimit", "nofile=99", "--shm-size", "16m", "--init=false"];
    let output = run(host, &[&own[..], &["busybox", "sh", "-c", script]].concat());
    for want in ["nameserver 10.88.0.54", "\n99\n99\n", " 16384 ", "mark=\n"] {
        assert!(output.contains(want), "{want:?}: {output}");
    }
    host.docker(&["run", "-d", "--name", "open", "-p", "8088:80", "busybox", "sleep", "600"]);
    assert_eq!(host.docker(&["port", "open"]).trim(), "80/tcp -> 127.0.0.1:8088");
    host.docker(&["network", "create", "green"]);
    assert_eq!(
        host.docker(&["network", "inspect", "-f", "{{(index .IPAM.Config 0).Subnet}}", "green"]).trim(),
        "10.89.0.0/24"
    );
    assert_eq!(run(host, &["--net", "green", "busybox", "cat", "/sys/class/net/eth0/mtu"]).trim(), "1300");
    let mtu = "com.docker.network.driver.mtu=1200";
    host.docker(&[
        "network",
        "create",
        "-o",
        mtu,
        "-o",
        "com.docker.network.bridge.host_binding_ipv4=10.77.0.1",
        "blue",
    ]);
    assert_eq!(run(host, &["--net", "blue", "busybox", "cat", "/sys/class/net/eth0/mtu"]).trim(), "1200");
    host.docker(&["run", "-d", "--name", "bound", "--net", "blue", "-p", "8089:80", "busybox", "sleep", "600"]);
    assert_eq!(host.docker(&["port", "bound"]).trim(), "80/tcp -> 10.77.0.1:8089");
    assert!(
        host.docker_fails(&["network", "create", "-o", "com.docker.network.driver.mtu=big", "red"]).contains("mtu")
    );
}

#[test]
fn containers_use_the_default_limits_of_the_current_daemon() {
    require_root!();
    let Some(cluster) = TestCluster::with_docker_and_busybox() else { return };
    let host = cluster.host(1);
    let command = ["busybox", "sh", "-c", "ulimit -Sn; ulimit -Hn; ulimit -c"];
    host.docker(&[&["create", "--name", "limited", "--ulimit", "core=512"], &command[..]].concat());
    for (flag, want) in [("nofile=123:456", "123\n456\n"), ("nofile=77:88", "77\n88\n")] {
        host.stop_daemon();
        host.start_daemon_with(&["--log-format=json", "--default-ulimit", flag]);
        let output = host.docker(&["start", "-a", "limited"]);
        assert!(output.starts_with(want), "{output}");
    }
    let own = host.docker(&["inspect", "-f", "{{json .HostConfig.Ulimits}}", "limited"]);
    assert_eq!(own.trim(), r#"[{"Name":"core","Hard":512,"Soft":512}]"#);
    let log = host.log();
    let ready = log.lines().rev().find(|line| line.contains("the daemon is ready")).unwrap();
    let line: serde_json::Value = serde_json::from_str(ready).unwrap();
    assert_eq!((line["level"].as_str(), line["msg"].as_str()), (Some("info"), Some("the daemon is ready")), "{line}");
    assert!(line["version"].is_string() && line["time"].as_str().is_some_and(|time| time.ends_with('Z')), "{line}");
}

#[test]
fn daemon_validates_its_configuration_file() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let file = host.dir().join("daemon.json");
    let check = |text: &str| {
        std::fs::write(&file, text).unwrap();
        host.run(&["daemon", "--validate", "--config-file", file.to_str().unwrap()])
    };
    let good =
        check(r#"{"dns": ["10.0.0.2"], "features": {"buildkit": true}, "proxies": {"http-proxy": "http://p:1"}}"#);
    assert_eq!((good.success, good.stdout.as_str()), (true, "configuration OK\n"), "{good:?}");
    let bad = check(r#"{"dns": ["nowhere"], "ip-forward": false, "bip": "10.0.0.1"}"#);
    for want in ["nowhere", "ip-forward: false is not supported", "bip \"10.0.0.1\""] {
        assert!(!bad.success && bad.stderr.contains(want), "{want}: {bad:?}");
    }
}

#[test]
fn proxy_is_used_for_registries_alerts_and_backups() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let listener = host.within_network(|| std::net::TcpListener::bind("127.0.0.1:3128").unwrap());
    let (sender, requests) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for connection in listener.incoming().flatten() {
            let lines = BufReader::new(&connection).lines().map_while(Result::ok);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty())).join("\n");
            drop(sender.send(head));
            drop((&connection).write_all(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"));
        }
    });
    host.start_daemon_with(&["--http-proxy=http://127.0.0.1:3128", "--https-proxy=http://127.0.0.1:3128"]);
    host.ok(&["swarm", "init"]);

    let shell = crate::shop::terminal(host);
    for (command, request) in [
        ("skep pull registry.test/app", "CONNECT registry.test:443"),
        ("skep alert add http://alerts.test/hook; skep alert test", "POST http://alerts.test/hook"),
        (
            "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b skep backup init s3:http://s3.test/bucket",
            "GET http://s3.test/bucket",
        ),
    ] {
        shell.ok(&format!("({command}) || true"));
        let seen = Vec::from_iter(requests.try_iter());
        assert!(seen.iter().any(|head| head.starts_with(request) && head.contains("skep/")), "{command}: {seen:?}");
    }
}
