//! Sloppy applications and unusual requests. nginx 1.22 accepts nearly all of these cases.

use std::fmt::Write as _;

use tokio::io::AsyncWriteExt as _;

use super::fixture::{ManualTask, TASK_1, TestProxy, check, plain, read_to_end, read_until, start_echo, write};

fn many_headers() -> String {
    (0..300).fold(String::new(), |mut text, number| {
        write!(text, "A{number}: b|").unwrap();
        text
    })
}

#[tokio::test]
async fn sloppy_responses_are_repaired_unless_their_end_is_unknown() {
    let task = ManualTask::new().await;
    let proxy = TestProxy::start([plain("a.test", task.port)]).await;
    let many = format!("HTTP/1.1 200 OK|{}Content-Length: 2||ok", many_headers());
    for (response, expected) in [
        ("HTTP/1.1  200  OK|Content-Length: 2||ok", &["1.1 200 ", "||ok"][..]),
        ("HTTP/2.0 200OK|Content-Length: 2||ok", &["1.1 200 ", "||ok"]),
        ("HTTP/1.1 100 Continue||HTTP/1.1 404.1 Missing|Content-Length: 2||ok", &["1.1 404 ", "||ok"]),
        ("HTTP/1.1 200 OK|X-A : b|Content-Length : 2||ok", &["|X-A: b|", "||ok"]),
        ("HTTP/1.1 200 OK|X-A: b| c|Content-Length: 2||ok", &["|X-A: b c|", "||ok"]),
        ("HTTP/1.1 200 OK|garbage|X(a): b|X-B: \x01|Content-Length: 2||ok", &["||ok", "!garbage", "!X-B"]),
        ("HTTP/1.1 200 OK|Transfer-Encoding: identity|Content-Length: 2||okmore", &["Length: 2|", "||ok", "!more"]),
        ("HTTP/1.0 200 OK|Transfer-Encoding: chunked||2|ok|0||", &["||2|ok|0||"]),
        ("HTTP/1.1 200 OK|Content-Length: 2, 2||ok", &["Length: 2|", "||ok"]),
        (&many, &["|A299: b|", "||ok"]),
        ("HTTP/1.1 200 OK|Content-Length: 2|Content-Length: 3||ok", &["502 "]),
        ("HTTP/1.1 200 OK|Content-Length: two||ok", &["502 "]),
    ] {
        // The connection to the task is already in use when the mistake happens.
        let mut client = proxy.send("GET / HTTP/1.1|Host: a.test||").await;
        let (mut server, _) = task.accept().await;
        write(&mut server, "HTTP/1.1 200 OK|Content-Length: 5||first").await;
        read_until(&mut client, "first").await;
        write(&mut client, "GET / HTTP/1.1|Host: a.test|Connection: close||").await;
        read_until(&mut server, "||").await;
        write(&mut server, response).await;
        drop(server);
        check(&read_to_end(&mut client).await, expected);
    }
}

#[tokio::test]
async fn header_names_keep_their_case() {
    let task = ManualTask::new().await;
    let proxy = TestProxy::start([plain("a.test", task.port)]).await;
    let headers = format!("Host: a.test|Connection: close|SOAPAction: a|x-low: b|{}", many_headers());
    let mut client = proxy.send(&format!("GET http://a.test:80/ HTTP/1.1|{headers}|")).await;
    // The repeated request has them, too.
    drop(task.accept().await);
    let (mut server, head) = task.accept().await;
    check(&head, &["|Host: a.test|", "|SOAPAction: a|", "|x-low: b|", "|X-Forwarded-For: ", "|A299: b|"]);
    write(&mut server, "HTTP/1.1 200 OK|ETag: a|x-low: b|Content-Length: 0||").await;
    check(&read_to_end(&mut client).await, &["|ETag: a|", "|x-low: b|"]);
}

#[tokio::test]
async fn short_body_in_chunks_arrives_with_its_length() {
    let proxy = TestProxy::start([plain("a.test", start_echo((TASK_1, 0)).await)]).await;
    let long = "a".repeat(300 << 10);
    for (chunks, expected) in [
        ("2|ab|1|c|".to_owned(), [">content-length: 3|", ">abc."]),
        (String::new(), [">content-length: 0|", ">."]),
        (format!("{:x}|{long}|1|b|", long.len()), [">transfer-encoding: chunked|", &format!(">{long}b.")]),
    ] {
        let head = "POST / HTTP/1.1|Host: a.test|Connection: close|Transfer-Encoding: chunked|";
        check(&proxy.exchange(&format!("{head}|{chunks}0||")).await, &expected);
    }
}

#[tokio::test]
async fn refusal_of_an_upload_arrives_although_the_task_closes_at_once() {
    let task = ManualTask::new().await;
    let proxy = TestProxy::start([plain("a.test", task.port)]).await;
    // Whether the proxy first reads the response or writes to the closed connection depends on timing.
    for _ in 0..20 {
        let client = proxy.send("PUT / HTTP/1.1|Host: a.test|Content-Length: 4000000||").await;
        let (mut reader, mut writer) = client.into_split();
        let upload = tokio::spawn(async move { (writer.write_all(&vec![0; 4_000_000]).await, writer) });
        let (mut server, _) = task.accept().await;
        write(&mut server, "HTTP/1.1 413 Too Large|Connection: close|Content-Length: 2||no").await;
        drop(server);
        check(&read_until(&mut reader, "||").await, &["413 "]);
        upload.abort();
    }
}
