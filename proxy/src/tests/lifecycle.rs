//! Tasks that come and go, the handover to a successor, and the daemon's queries.

use std::io::ErrorKind;

use http::Request;
use skep_model::route::Route;
use skep_model::target::{Frontend, Target};
use skep_model::units::Nanos;
use tokio::time::timeout;

use super::fixture::{
    ManualTask, SHORT, TASK_1, TASK_2, TestProxy, check, full, plain, read_to_end, read_until, soon, start_echo,
    start_server, write,
};
use crate::listeners::Listeners;
use crate::timeout::ServerTimeouts;
use crate::{RequestLog, is_running, metrics};

const GET: &str = "GET / HTTP/1.1|Host: a.test||";
const POST: &str = "POST / HTTP/1.1|Host: a.test|Connection: close|Content-Length: 4||data";
const OK: &str = "HTTP/1.1 200 OK|Content-Length: 2||ok";

#[tokio::test]
async fn connections_to_a_withdrawn_task_are_closed_as_soon_as_they_have_no_request() {
    let task = ManualTask::new().await;
    start_echo((TASK_2, task.port)).await;
    let mut proxy = TestProxy::start([plain("a.test", task.port)]).await;
    let (mut waiting, mut busy) = (proxy.send(GET).await, task.accept().await.0);
    let (mut other, mut pooled) = (proxy.send(GET).await, task.accept().await.0);
    write(&mut pooled, OK).await;
    read_until(&mut other, "ok").await;
    proxy.set_tasks([TASK_2]).await;
    assert_eq!(read_to_end(&mut pooled).await, "");
    write(&mut other, GET).await;
    read_until(&mut other, "task: 127.0.45.2|").await;
    write(&mut busy, OK).await;
    read_until(&mut waiting, "ok").await;
    assert_eq!(read_to_end(&mut busy).await, "");
}

#[tokio::test]
async fn endless_streams_only_end_when_their_service_has_no_other_task() {
    let upgrade = "Connection: upgrade|Upgrade: websocket|";
    let events = "200 OK|Content-Type: text/event-stream|Transfer-Encoding: chunked|".to_owned();
    for (headers, response, data) in [(upgrade, format!("101 Switching|{upgrade}"), "data"), ("", events, "4|data|")] {
        for has_other_task in [true, false] {
            let task = ManualTask::new().await;
            let mut proxy = TestProxy::start([plain("a.test", task.port)]).await;
            let mut client = proxy.send(&format!("GET / HTTP/1.1|Host: a.test|{headers}|")).await;
            let (mut stream, _) = task.accept().await;
            write(&mut stream, &format!("HTTP/1.1 {response}|{data}")).await;
            read_until(&mut client, "data").await;
            proxy.set_tasks(has_other_task.then_some(TASK_2)).await;
            if has_other_task {
                write(&mut stream, data).await;
                read_until(&mut client, "data").await;
            } else {
                assert_eq!(read_to_end(&mut stream).await, "");
            }
        }
    }
}

#[tokio::test]
async fn task_that_is_not_ready_loses_its_streams() {
    let upgrade = "Connection: upgrade|Upgrade: websocket|";
    let task = ManualTask::new().await;
    let mut proxy = TestProxy::start([plain("a.test", task.port)]).await;
    let mut client = proxy.send(&format!("GET / HTTP/1.1|Host: a.test|{upgrade}|")).await;
    let (mut stream, _) = task.accept().await;
    write(&mut stream, &format!("HTTP/1.1 101 Switching|{upgrade}|data")).await;
    read_until(&mut client, "data").await;
    proxy.config.cut_off.insert(TASK_1);
    proxy.set_tasks([TASK_2]).await;
    assert_eq!(read_to_end(&mut client).await, "");
}

#[tokio::test]
async fn task_whose_requests_fail_is_avoided_while_its_sibling_works() {
    let task = ManualTask::new().await;
    start_echo((TASK_2, task.port)).await;
    let mut proxy = TestProxy::start([plain("a.test", task.port)]).await;
    proxy.set_tasks([TASK_1, TASK_2]).await;
    tokio::spawn(async move {
        for status in ["500 Error", "404 Not Found"].into_iter().cycle() {
            let response = format!("HTTP/1.1 {status}|Connection: close|Content-Length: 0||");
            write(&mut task.accept().await.0, &response).await;
        }
    });
    let mut failures = 0;
    for _ in 0..20 {
        failures += usize::from(!proxy.get("a.test/", "").await.contains("200 OK"));
    }
    assert_eq!(failures, 5, "the third 500 is the last");
}

#[tokio::test]
async fn requests_do_not_wait_for_a_lost_task() {
    for (request, expected) in
        [("GET / HTTP/1.1|Host: a.test|Connection: close||", "200 OK"), (POST, "502 Bad Gateway")]
    {
        let task = ManualTask::new().await;
        start_echo((TASK_2, task.port)).await;
        let mut proxy = TestProxy::start([plain("a.test", task.port)]).await;
        let mut client = proxy.send(request).await;
        let _silent = task.accept().await;
        proxy.config.lost.insert(TASK_1);
        proxy.set_tasks([TASK_2]).await;
        check(&read_to_end(&mut client).await, &[expected]);
    }
}

#[tokio::test]
async fn request_waits_while_the_last_task_is_drained_but_not_after_it_has_stopped() {
    let route = Route { drain_timeout: Some(Nanos::from_secs(600)), ..plain("a.test", 1) };
    let mut proxy = TestProxy::with_timeouts([route], ServerTimeouts { task: SHORT, ..ServerTimeouts::DEFAULT }).await;
    proxy.set_tasks([]).await;
    let mut client = proxy.send(POST).await;
    assert!(timeout(SHORT * 3, client.peek(&mut [0])).await.is_err());
    proxy.backends.clear();
    proxy.apply().await;
    check(&read_to_end(&mut client).await, &["503 Service Unavailable"]);
}

#[tokio::test]
async fn each_task_is_reached_with_the_settings_of_its_own_version() {
    let (old_port, new_port) = (start_echo((TASK_1, 0)).await, start_echo((TASK_2, 0)).await);
    let mut proxy = TestProxy::start([plain("a.test/api", new_port)]).await;
    let old = Target { port: old_port, strip_prefix: true, https: false };
    proxy.config.own_targets.insert(TASK_1, [(Frontend::Route("a.test/api".into()), old)].into());
    proxy.apply().await;
    check(&proxy.get("a.test/api/x", "").await, &["task: 127.0.45.1|", ">GET /x ", ">x-forwarded-prefix: /api|"]);
    proxy.set_tasks([TASK_2]).await;
    check(&proxy.get("a.test/api/x", "").await, &["task: 127.0.45.2|", ">GET /api/x ", "!x-forwarded-prefix"]);

    // A request that waits during a rollback gets the settings of the task that comes.
    proxy.set_tasks([]).await;
    let mut client = proxy.send(&POST.replace("POST /", "POST /api/x")).await;
    assert!(timeout(SHORT, client.peek(&mut [0])).await.is_err());
    proxy.config.own_targets.clear();
    proxy.route(0).route = Route { strip_prefix: true, ..plain("a.test/api", old_port) };
    proxy.set_tasks([TASK_1]).await;
    check(&read_to_end(&mut client).await, &["task: 127.0.45.1|", ">POST /x "]);
}

#[tokio::test]
async fn request_waits_for_a_task_that_accepts_it() {
    let port = start_echo((TASK_2, 0)).await;
    let mut proxy = TestProxy::start([plain("a.test", port)]).await;
    for tasks in [vec![], vec![TASK_1]] {
        proxy.set_tasks(tasks).await;
        let mut client = proxy.send(POST).await;
        assert!(timeout(SHORT, client.peek(&mut [0])).await.is_err());
        proxy.set_tasks([TASK_1, TASK_2]).await;
        check(&read_to_end(&mut client).await, &["task: 127.0.45.2|", ">data."]);
    }
    let timeouts = ServerTimeouts { task: SHORT, ..ServerTimeouts::DEFAULT };
    let proxy = TestProxy::with_timeouts([plain("a.test", 1)], timeouts).await;
    check(&proxy.exchange(POST).await, &["||503 Service Unavailable\n"]);
}

#[tokio::test]
async fn only_idempotent_requests_are_sent_twice() {
    let task = ManualTask::new().await;
    let proxy = TestProxy::start([plain("a.test", task.port)]).await;
    let mut client = proxy.send(GET).await;
    let (mut pooled, _) = task.accept().await;
    write(&mut pooled, OK).await;
    read_until(&mut client, "ok").await;

    write(&mut client, GET).await;
    read_until(&mut pooled, "||").await;
    drop(pooled);
    write(&mut task.accept().await.0, "HTTP/1.1 200 OK|Connection: close|Content-Length: 2||ok").await;
    check(&read_until(&mut client, "ok").await, &["200 OK", "!close"]);

    write(&mut client, "POST / HTTP/1.1|Host: a.test||").await;
    drop(task.accept().await);
    read_until(&mut client, "502 Bad Gateway\n").await;
}

#[tokio::test]
async fn successor_takes_over_without_failing_a_request() {
    let port = start_echo((TASK_1, 0)).await;
    let mut proxy = TestProxy::start([plain("a.test", port), Route { port, ..Route::at("b.test") }]).await;
    proxy.issue("b.test").await;
    let (abandoned, server) = proxy.start_successor().await;
    drop(abandoned);
    soon(server).await.unwrap().unwrap();

    let (successor, _server) = proxy.start_successor().await;
    let mut http2 = proxy.connect_http2("b.test").await;
    soon(http2.send_request(Request::get("https://b.test/").body(full("")).unwrap())).await.unwrap();
    let mut kept_alive = proxy.send(GET).await;
    check(&read_until(&mut kept_alive, ">.").await, &["200 OK", "!Connection: close"]);
    proxy.client = successor;
    proxy.route(0).route.response_headers.insert("version".into(), "2".into());
    proxy.apply().await;
    write(&mut kept_alive, GET).await;
    check(&read_to_end(&mut kept_alive).await, &["200 OK", "Connection: close|", "!Version: 2"]);
    check(&proxy.get("a.test/", "").await, &["200 OK", "Version: 2|"]);
    soon(&mut proxy.server).await.unwrap().unwrap();
    assert_eq!(metrics(proxy.dir.path()).await.unwrap()[0].status_classes, [0, 1, 0, 0, 0]);
}

#[tokio::test]
async fn requests_are_counted_and_can_be_followed() {
    let mut proxy = TestProxy::start([plain("a.test/api", start_echo((TASK_1, 0)).await)]).await;
    let dir = proxy.dir.path().to_owned();
    // The record waits for its reader. A client cannot choose the ID.
    let response = proxy.get("a.test/api/x?password=1", "X-Request-Id: forged|").await;
    let mut log = RequestLog::follow(&dir).await.unwrap();
    let [record] = soon(log.next()).await.unwrap().unwrap().records.try_into().unwrap();
    assert_eq!((record.path.as_str(), record.status, record.service.as_str()), ("/api/x", 200, "web"));
    check(&response, &[&record.id, "!forged"]);
    proxy.route(0).route.compress = true;
    proxy.apply().await;
    let [route] = metrics(&dir).await.unwrap().try_into().unwrap();
    assert_eq!((route.route.as_str(), route.status_classes), ("a.test/api", [0, 1, 0, 0, 0]));
    assert_eq!(route.latency_buckets.iter().sum::<u64>(), 1);

    let elsewhere = dir.join("missing");
    assert!(is_running(&dir).await && !is_running(&elsewhere).await);
    assert_eq!(metrics(&elsewhere).await.unwrap(), []);
    assert_eq!(RequestLog::follow(&elsewhere).await.unwrap_err().kind(), ErrorKind::NotFound);
}

#[tokio::test]
async fn port_of_another_program_is_reported() {
    let (other, dir) = (ManualTask::new().await, tempfile::tempdir().unwrap());
    let error = Listeners::bind([other.port, 0], &dir.path().join("socket")).err().unwrap();
    check(&error.to_string(), &[&format!("port {} is in use by another program", other.port)]);
}

#[tokio::test]
async fn proxy_does_not_answer_a_ping_while_a_thread_for_clients_hangs() {
    let mut working = TestProxy::start([]).await;
    working.client.ping().await.unwrap();

    // Nothing runs the tasks of this runtime.
    let hung = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let listeners = Listeners::bind([0, 0], &working.dir.path().join("hung.sock")).unwrap();
    let (mut client, _server) = start_server(listeners, None, ServerTimeouts::DEFAULT, hung.handle().clone()).await;
    client.apply(&working.config, &working.backends).await.unwrap();

    let answer = timeout(SHORT, client.ping()).await;
    hung.shutdown_background();
    assert!(answer.is_err(), "{answer:?}");
}
