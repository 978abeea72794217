//! Tasks that come and go, the handover to a successor, and the daemon's queries.

use std::io::ErrorKind;
use std::pin::pin;

use http::Request;
use skep_model::route::Route;
use tokio::time::timeout;

use super::fixture::{
    ManualTask, SHORT, TASK_1, TASK_2, TestProxy, check, full, plain, read_to_end, read_until, soon, start_echo, write,
};
use crate::listeners::Listeners;
use crate::timeout::ServerTimeouts;
use crate::{RequestLog, is_running, metrics};

const GET: &str = "GET / HTTP/1.1|Host: a.test||";
const POST: &str = "POST / HTTP/1.1|Host: a.test|Connection: close|Content-Length: 4||data";
const OK: &str = "HTTP/1.1 200 OK|Content-Length: 2||ok";

#[tokio::test]
async fn withdrawal_waits_for_open_requests_and_closes_connections() {
    let task = ManualTask::new().await;
    start_echo((TASK_2, task.port)).await;
    let mut proxy = TestProxy::start([plain("a.test", task.port)]).await;
    let (mut waiting, mut busy) = (proxy.send(GET).await, task.accept().await.0);
    let (mut other, mut pooled) = (proxy.send(GET).await, task.accept().await.0);
    write(&mut pooled, OK).await;
    read_until(&mut other, "ok").await;
    let mut withdrawal = pin!(proxy.set_tasks([TASK_2]));
    tokio::select! {
        () = &mut withdrawal => panic!("a request is still open"),
        rest = read_to_end(&mut pooled) => assert_eq!(rest, ""),
    }
    write(&mut other, GET).await;
    read_until(&mut other, "task: 127.0.45.2|").await;
    write(&mut busy, OK).await;
    withdrawal.await;
    read_until(&mut waiting, "ok").await;
    assert_eq!(read_to_end(&mut busy).await, "");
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
    let mut log = RequestLog::follow(&dir, "a.test").await.unwrap();
    proxy.get("b.test/", "").await;
    proxy.get("a.test/api/x?password=1", "").await;
    let record = soon(log.next()).await.unwrap().unwrap();
    assert_eq!((record.path.as_str(), record.status, record.service.as_str()), ("/api/x", 200, "web"));
    proxy.route(0).route.compress = true;
    proxy.apply().await;
    let [route] = metrics(&dir).await.unwrap().try_into().unwrap();
    assert_eq!((route.route.as_str(), route.status_classes), ("a.test/api", [0, 1, 0, 0, 0]));
    assert_eq!(route.latency_buckets.iter().sum::<u64>(), 1);

    let elsewhere = dir.join("missing");
    assert!(is_running(&dir).await && !is_running(&elsewhere).await);
    assert_eq!(metrics(&elsewhere).await.unwrap(), []);
    assert_eq!(RequestLog::follow(&elsewhere, "").await.unwrap_err().kind(), ErrorKind::NotFound);
}

#[tokio::test]
async fn port_of_another_program_is_reported() {
    let (other, dir) = (ManualTask::new().await, tempfile::tempdir().unwrap());
    let error = Listeners::bind([other.port, 0], &dir.path().join("socket")).err().unwrap();
    check(&error.to_string(), &[&format!("port {} is in use by another program", other.port)]);
}
