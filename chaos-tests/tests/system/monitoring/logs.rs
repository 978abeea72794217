//! Tests log drivers, which write to files on this host or send lines to servers.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

/// Receives `count` datagrams, each with one line.
fn datagrams(socket: &UnixDatagram, count: usize) -> Vec<String> {
    socket.set_read_timeout(Some(LIMIT)).unwrap();
    let mut buffer = vec![0; 64 << 10];
    let mut receive = || {
        let len = socket.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..len]).into_owned()
    };
    (0..count).map(|_| receive()).collect()
}

#[test]
fn output_is_stored_in_rotated_files() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let flags = ["--log-driver", "local", "--log-opt", "max-size=20k", "--log-opt", "max-file=3"];
    host.start_daemon_with(&flags);
    host.import_busybox();
    let driver = |name: &str| host.ok(&["inspect", "-f", "{{.HostConfig.LogConfig.Type}}", name]).trim().to_owned();

    // The `local` driver compresses rotated files, and `logs` must read all files in order. Only
    // lines written to stdout and stderr at the same time may be reordered.
    let count = "trap 'echo end >&2; exit 0' USR1; i=0; while [ $i -lt 3000 ]; do echo line $i; i=$((i+1)); done; \
                 while :; do sleep 0.1; done";
    host.ok(&["run", "-d", "--name", "local", "busybox", "sh", "-c", count]);
    wait_until("the standard output is stored", LIMIT, || {
        let ran = host.run(&["logs", "--tail", "1", "local"]);
        (ran.stdout == "line 2999\n", format!("{ran:?}"))
    });
    host.ok(&["kill", "--signal", "USR1", "local"]);
    assert_eq!(host.ok(&["wait", "local"]).trim(), "0");
    assert_eq!(driver("local"), "local");
    let id = host.ok(&["inspect", "-f", "{{.Id}}", "local"]);
    let dir = host.data().join("containers").join(id.trim());
    assert!(dir.join("output.log.1.gz").exists() && dir.join("output.log.2.gz").exists());
    assert!(!dir.join("output.log.3.gz").exists());
    let kept = host.ok(&["logs", "local"]);
    let numbers: Vec<u32> = kept.lines().filter_map(|line| line.strip_prefix("line ")?.parse().ok()).collect();
    assert!(numbers.len() > 1000 && numbers.is_sorted() && numbers.last() == Some(&2999), "{}", numbers.len());
    assert_eq!(host.ok(&["logs", "--tail", "2", "local"]), "line 2999\n", "the last two lines are one of each stream");

    // The `json-file` driver uses Docker's file name and format, which log shippers rely on.
    host.ok(&["run", "--name", "plain", "--log-driver", "json-file", "busybox", "echo", "shipped"]);
    let log = host.ok(&["inspect", "-f", "{{.Id}} {{.LogPath}}", "plain"]);
    let (id, path) = log.trim().split_once(' ').unwrap();
    assert!(path.ends_with(&format!("/containers/{id}/{id}-json.log")), "{path}");
    assert!(std::fs::read_to_string(path).unwrap().starts_with(r#"{"log":"shipped\n","stream":"stdout","time":""#));
    assert_eq!(host.ok(&["inspect", "-f", "{{.LogPath}}", "local"]).trim(), "");

    let none = host.ok(&["run", "-d", "--log-driver", "none", "busybox", "echo", "unheard"]);
    assert!(host.fails(&["logs", none.trim()]).contains("does not support reading"));
    let reason = host.fails(&["run", "--log-driver", "etwlogs", "busybox", "true"]);
    assert!(reason.contains("no log driver named 'etwlogs'"), "{reason}");
}

#[test]
fn output_is_sent_to_syslog_and_the_journal_and_stored_locally() {
    require_root!();
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    // syslogd replaces /dev/log, so it must not see the /dev of this machine.
    let dev = host.dir().join("dev").display().to_string();
    let script = format!(
        "mkdir {dev}; mount -t tmpfs tmpfs {dev}; cp -ax /dev/. {dev}; rm -f {dev}/log; mount --bind {dev} /dev"
    );
    let isolated = host.exec("sh", &["-ec", &script]);
    assert!(isolated.success, "{isolated:?}");

    // Log to the host's syslog server and to a remote one. The daemon also keeps the lines, so that
    // `docker logs` works.
    let log = host.dir().join("messages");
    host.spawn("busybox", &["syslogd", "-n", "-O", log.to_str().unwrap()]);
    let tag = "--log-opt=tag={{.Name}}";
    wait_until("syslogd accepts lines", LIMIT, || {
        let run = ["run", "--rm", "--log-driver", "syslog", tag, "busybox", "echo", "are you there"];
        let ran = host.run(&run);
        (ran.success && std::fs::read_to_string(&log).is_ok_and(|text| text.contains("are you there")), ran.stderr)
    });
    let script = "echo to the server; echo badly >&2";
    host.ok(&["run", "--name", "logged", "--log-driver", "syslog", tag, "busybox", "sh", "-c", script]);
    wait_until("the server has received both lines", LIMIT, || {
        let text = std::fs::read_to_string(&log).unwrap();
        let good = text.lines().any(|line| line.contains("daemon.info logged[") && line.ends_with("to the server"));
        (good && text.lines().any(|line| line.contains("daemon.err logged[") && line.ends_with("badly")), text)
    });
    assert_eq!(host.ok(&["logs", "logged"]), "to the server\n");
    let udp = host.within_network(|| UdpSocket::bind("127.0.0.1:0").unwrap());
    udp.set_read_timeout(Some(LIMIT)).unwrap();
    let address = format!("--log-opt=syslog-address=udp://{}", udp.local_addr().unwrap());
    let format = ["--log-opt", "syslog-format=rfc5424", "--log-opt", "syslog-facility=local7"];
    host.ok(&[&["run", "--log-driver", "syslog", &address], &format[..], &["busybox", "echo", "by UDP"]].concat());
    let mut buffer = [0; 512];
    let len = udp.recv(&mut buffer).unwrap();
    let line = String::from_utf8_lossy(&buffer[..len]).into_owned();
    assert!(line.starts_with("<190>1 2") && line.ends_with(" - by UDP\n"), "{line}");
    let refused = ["run", "--log-driver", "syslog", "--log-opt", "syslog-address=tcp://127.0.0.1:1", "busybox", "true"];
    let reason = host.fails(&refused);
    assert!(reason.contains("tcp://127.0.0.1:1") && reason.contains("refused"), "{reason}");

    // Replace the journal of this machine by a socket that speaks the same protocol.
    let hidden = "mkdir -p /run/systemd/journal && mount -t tmpfs none /run/systemd/journal";
    assert!(host.exec("sh", &["-c", hidden]).success);
    let fields =
        ["--log-driver", "journald", "--log-opt", "labels=team", "--label", "team=bees", "--name", "journaled"];
    assert!(host.fails(&[&["run"], &fields[..], &["busybox", "true"]].concat()).contains("journal"));
    host.ok(&["rm", "journaled"]);
    let socket = host.dir().join("journal");
    let journal = UnixDatagram::bind(&socket).unwrap();
    assert!(host.exec("ln", &["-s", &socket.to_string_lossy(), "/run/systemd/journal/socket"]).success);
    host.ok(&[&["run"], &fields[..], &["busybox", "echo", "for the journal"]].concat());
    let entry = datagrams(&journal, 1).concat();
    for field in [
        "MESSAGE=for the journal\n",
        "PRIORITY=6\n",
        "CONTAINER_NAME=journaled\n",
        "IMAGE_NAME=busybox\n",
        "TEAM=bees\n",
    ] {
        assert!(entry.contains(field), "{entry}");
    }
    assert!(host.exec("rm", &["/run/systemd/journal/socket"]).success);
}

/// Starts a TLS server on the host that writes everything it receives to a file. Returns the paths
/// of its certificate and of this file.
fn start_tls_server(host: &Host) -> (String, std::path::PathBuf) {
    let (dir, received) = (host.dir().display().to_string(), host.dir().join("received"));
    let subject = "-subj /CN=logs -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE";
    let script = format!("openssl req -x509 -newkey rsa:2048 -nodes -keyout {dir}/key.pem -out {dir}/ca.pem {subject}");
    let ran = host.exec("sh", &["-c", &script]);
    assert!(ran.success, "{ran:?}");
    // Keep the server's standard input open.
    let serve = format!("mkfifo {dir}/idle; exec openssl s_server -quiet -accept 127.0.0.1:6514");
    let serve = format!("{serve} -cert {dir}/ca.pem -key {dir}/key.pem <> {dir}/idle > {}", received.display());
    host.spawn("sh", &["-c", &serve]);
    (format!("{dir}/ca.pem"), received)
}

#[test]
fn syslog_by_tls_requires_a_trusted_server_certificate() {
    require_root!();
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    let (authority, received) = start_tls_server(host);
    let address = "--log-opt=syslog-address=tcp+tls://127.0.0.1:6514";
    let trusted = format!("--log-opt=syslog-tls-ca-cert={authority}");
    let log = |options: &[&str], text: &str| {
        let run = [&["run", "--rm", "--log-driver", "syslog", address], options, &["busybox", "echo", text]].concat();
        host.run(&run)
    };
    wait_until("the server has received the first line", LIMIT, || {
        let ran = log(&[&trusted, "--log-opt=syslog-format=rfc5424", "--log-opt=tag=web"], "in secret");
        let received = std::fs::read_to_string(&received).unwrap_or_default();
        (ran.success && received.contains(" - in secret\n"), format!("{ran:?} {received}"))
    });
    // Over TLS, each syslog message is prefixed with its length.
    let text = std::fs::read_to_string(&received).unwrap();
    let line = text.lines().find(|line| line.ends_with("in secret")).unwrap();
    let (len, message) = line.split_once(' ').unwrap();
    assert_eq!(len.parse::<usize>().unwrap(), message.len() + 1, "{text}");
    let unknown = log(&[], "unverified");
    assert!(!unknown.success && unknown.stderr.contains("certificate"), "{unknown:?}");
    assert!(log(&["--log-opt=syslog-tls-skip-verify=true"], "unverified").success);
    wait_until("the server has received the second line", LIMIT, || {
        let received = std::fs::read_to_string(&received).unwrap();
        (received.contains("unverified"), received)
    });
}

#[test]
fn output_is_sent_to_graylog_and_fluentd() {
    require_root!();
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    // Use GELF without compression, so that the test can parse it.
    let udp = host.within_network(|| UdpSocket::bind("127.0.0.1:0").unwrap());
    udp.set_read_timeout(Some(LIMIT)).unwrap();
    let address = format!("--log-opt=gelf-address=udp://{}", udp.local_addr().unwrap());
    let options = ["--log-opt=gelf-compression-type=none", "--log-opt=labels-regex=^te", "--label=team=bees"];
    let run = ["run", "--name", "grey", "--log-driver", "gelf", &address];
    host.ok(&[&run[..], &options, &["busybox", "echo", "to graylog"]].concat());
    let mut buffer = [0; 4096];
    let len = udp.recv(&mut buffer).unwrap();
    let message: Value = serde_json::from_slice(&buffer[..len]).unwrap();
    for (name, want) in
        [("short_message", "to graylog"), ("_container_name", "grey"), ("_image_name", "busybox"), ("_team", "bees")]
    {
        assert_eq!(message[name], want, "{message}");
    }
    assert_eq!(host.ok(&["logs", "grey"]), "to graylog\n");

    // Simulate a Fluentd server that acknowledges the line.
    let listener = host.within_network(|| TcpListener::bind("127.0.0.1:0").unwrap());
    let address = format!("--log-opt=fluentd-address={}", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        // Skip the first connection, with which the log driver only probes the server.
        let mut client = listener.incoming().flatten().nth(1).unwrap();
        let mut buffer = [0; 4096];
        let len = client.read(&mut buffer).unwrap();
        type Record = BTreeMap<String, String>;
        let (tag, _, record, option): (String, u64, Record, Record) = rmp_serde::from_slice(&buffer[..len]).unwrap();
        client.write_all(&rmp_serde::to_vec(&BTreeMap::from([("ack", &option["chunk"])])).unwrap()).unwrap();
        (tag, record)
    });
    let options = ["--log-opt=fluentd-request-ack=true", "--log-opt=tag={{.Name}}"];
    let run = ["run", "--name", "fluent", "--log-driver", "fluentd", &address];
    host.ok(&[&run[..], &options, &["busybox", "sh", "-c", "echo to fluentd >&2"]].concat());
    let (tag, record) = server.join().unwrap();
    assert_eq!((tag.as_str(), record["log"].as_str(), record["source"].as_str()), ("fluent", "to fluentd", "stderr"));
    // If there is no server, the container does not start, unless the driver is asynchronous.
    let without_server = ["run", "--rm", "--log-driver", "fluentd", "--log-opt=fluentd-address=127.0.0.1:1"];
    let reason = host.fails(&[&without_server[..], &["busybox", "true"]].concat());
    assert!(reason.contains("tcp://127.0.0.1:1") && reason.contains("refused"), "{reason}");
    host.ok(&[&without_server[..], &["--log-opt=fluentd-async=true", "busybox", "true"]].concat());
}

/// Reads an HTTP request. Returns its head and body.
fn read_request(client: &TcpStream) -> Option<(String, String)> {
    let mut reader = BufReader::new(client);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head).ok()? == 0 {
            return None;
        }
    }
    let length = |line: &str| line.to_ascii_lowercase().strip_prefix("content-length: ")?.parse().ok();
    let mut body = vec![0; head.lines().find_map(length).unwrap_or(0)];
    reader.read_exact(&mut body).unwrap();
    Some((head, String::from_utf8(body).unwrap()))
}

fn respond(client: &mut TcpStream, status: &str, text: &str) {
    write!(client, "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{text}", text.len()).unwrap();
}

/// Reads an HTTP request and responds to it. Returns the head and body of the request.
fn serve(client: &mut TcpStream, status: &str) -> Option<(String, String)> {
    let request = read_request(client)?;
    respond(client, status, r#"{"text":"Success","code":0}"#);
    Some(request)
}

#[test]
fn output_is_sent_to_a_splunk_collector() {
    require_root!();
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    let listener = host.within_network(|| TcpListener::bind("127.0.0.1:0").unwrap());
    let address = format!("--log-opt=splunk-url=http://{}", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        let mut clients = listener.incoming().flatten();
        // The driver checks its token before the container starts. Reject the first check and
        // accept the second.
        assert!(serve(&mut clients.next().unwrap(), "403 Forbidden").unwrap().0.starts_with("OPTIONS /services/"));
        serve(&mut clients.next().unwrap(), "200 OK").unwrap();
        let mut client = clients.next().unwrap();
        let mut events = Vec::new();
        while let Some((head, body)) = serve(&mut client, "200 OK") {
            assert!(head.contains("Authorization: Splunk secret\r\n") && head.contains(" HTTP/1.1\r\n"), "{head}");
            let batch = serde_json::Deserializer::from_str(&body).into_iter::<Value>();
            events.push(batch.map(Result::unwrap).collect::<Vec<_>>());
        }
        events
    });
    let options = ["--log-opt=splunk-token=secret", "--log-opt=splunk-index=main", "--log-opt=tag={{.Name}}"];
    let run = [&["run", "--name", "chatty", "--log-driver", "splunk", &address][..], &options].concat();
    let refused = host.fails(&[&run[..], &["busybox", "true"]].concat());
    assert!(refused.contains("the collector returned status 403"), "{refused}");
    host.ok(&["rm", "chatty"]);
    let script = "seq 1 1000; sleep 0.3; echo; echo later >&2";
    host.ok(&[&run[..], &["busybox", "sh", "-c", script]].concat());
    let batches = server.join().unwrap();
    assert!(batches.len() < 200, "lines are sent in batches: {}", batches.len());
    let events: Vec<_> = batches.into_iter().flatten().collect();
    let lines: Vec<_> = events.iter().map(|event| event["event"]["line"].as_str().unwrap().to_owned()).collect();
    let expected = (1..=1000).map(|number| number.to_string()).chain(["later".to_owned()]);
    assert!(lines.iter().cloned().eq(expected), "{lines:?}");
    let last = events.last().unwrap();
    assert_eq!((&last["event"]["source"], &last["event"]["tag"]), (&"stderr".into(), &"chatty".into()), "{last}");
    assert_eq!(last["index"], "main", "{last}");
    assert_eq!(host.ok(&["logs", "chatty"]).lines().count(), 1001, "the standard output is also stored locally");
}

/// Received HTTP requests, with head and body.
type Requests = Arc<Mutex<Vec<(String, String)>>>;

/// Starts a server that simulates a cloud service. `reply` returns the status and body of each
/// response. Returns the server's address and the received requests.
fn start_cloud_server(host: &Host, reply: fn(&str, &str) -> (&'static str, String)) -> (String, Requests) {
    let listener = host.within_network(|| TcpListener::bind("127.0.0.1:0").unwrap());
    let address = listener.local_addr().unwrap().to_string();
    let requests = Requests::default();
    let requests_of_server = requests.clone();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let requests_of_server = requests_of_server.clone();
            std::thread::spawn(move || {
                while let Some((head, body)) = read_request(&client) {
                    let (status, text) = reply(&head, &body);
                    requests_of_server.lock().push((head, body));
                    respond(&mut client, status, &text);
                }
            });
        }
    });
    (address, requests)
}

#[test]
fn output_is_sent_to_amazon_cloudwatch() {
    require_root!();
    static GROUP_CREATED: std::sync::Once = std::sync::Once::new();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    // Simulate a missing log group. The driver only creates it with `awslogs-create-group=true`.
    let (address, requests) = start_cloud_server(host, |head, _| {
        if head.contains(".CreateLogGroup") {
            GROUP_CREATED.call_once(|| ());
        }
        let reason = r#"{"__type":"ResourceNotFoundException","message":"no such group"}"#;
        let is_missing = head.contains(".CreateLogStream") && !GROUP_CREATED.is_completed();
        if is_missing { ("400 Bad Request", reason.into()) } else { ("200 OK", "{}".into()) }
    });
    let variables = [("AWS_ACCESS_KEY_ID", "KEY"), ("AWS_SECRET_ACCESS_KEY", "secret"), ("AWS_REGION", "eu-west-1")];
    variables.iter().for_each(|(name, value)| host.set_daemon_env(name, value));
    host.start_daemon();
    host.import_busybox();

    let endpoint = format!("--log-opt=awslogs-endpoint=http://{address}");
    let run = ["run", "--rm", "--log-driver", "awslogs", &endpoint, "--log-opt=awslogs-group=hive"];
    let reason = host.fails(&[&run[..], &["busybox", "true"]].concat());
    assert!(reason.contains("log driver awslogs") && reason.contains("no such group"), "{reason}");
    let options = ["--name=chatty", "--log-opt=tag={{.Name}}", "--log-opt=awslogs-create-group=true"];
    host.ok(&[&run[..], &options, &["busybox", "seq", "1", "1000"]].concat());
    // The log driver sends all lines before the container's exit is reported.
    let requests = requests.lock();
    let puts = requests.iter().filter(|(head, _)| head.contains("x-amz-target: Logs_20140328.PutLogEvents\r\n"));
    let puts: Vec<_> = puts.map(|(head, body)| (head, serde_json::from_str::<Value>(body).unwrap())).collect();
    let (head, first) = puts.first().unwrap();
    let signature = "authorization: AWS4-HMAC-SHA256 Credential=KEY/";
    assert!(head.contains(signature) && head.contains("/eu-west-1/logs/aws4_request"), "{head}");
    assert_eq!((&first["logGroupName"], &first["logStreamName"]), (&"hive".into(), &"chatty".into()));
    let lines = puts.iter().flat_map(|(_, body)| body["logEvents"].as_array().unwrap());
    let lines: Vec<_> = lines.map(|event| event["message"].as_str().unwrap().to_owned()).collect();
    assert!(lines.iter().cloned().eq((1..=1000).map(|number| number.to_string())), "{}", lines.len());
}

#[test]
fn output_is_sent_to_google_cloud_logging() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    // One fake server acts as logging API, token endpoint and VM metadata service.
    let (address, requests) = start_cloud_server(host, |head, _| match head.split(' ').nth(1).unwrap() {
        "/token" => {
            ("200 OK", json!({ "access_token": "pass", "expires_in": 3600, "token_type": "Bearer" }).to_string())
        }
        "/computeMetadata/v1/instance/zone" => ("200 OK", "projects/1/zones/hill-a".into()),
        "/computeMetadata/v1/instance/id" => ("200 OK", "42".into()),
        _ => ("200 OK", "{}".into()),
    });
    let key = host.exec("openssl", &["genpkey", "-algorithm", "RSA", "-pkeyopt", "rsa_keygen_bits:2048"]).stdout;
    let account = json!({ "type": "service_account", "project_id": "apiary", "private_key": key,
        "client_email": "bee@apiary", "token_uri": format!("http://{address}/token") });
    let path = host.dir().join("account.json");
    std::fs::write(&path, account.to_string()).unwrap();
    host.set_daemon_env("GOOGLE_APPLICATION_CREDENTIALS", path.to_str().unwrap());
    host.set_daemon_env("GCE_METADATA_HOST", &address);
    host.start_daemon();
    host.import_busybox();

    let endpoint = format!("--log-opt=gcp-endpoint=http://{address}");
    let labels = ["--label=team=bees", "--log-opt=labels=team"];
    let run = [&["run", "--name", "busy", "--log-driver", "gcplogs", &endpoint], &labels[..]].concat();
    host.ok(&[&run[..], &["busybox", "echo", "to google"]].concat());
    let requests = requests.lock();
    let (head, body) = requests.iter().rfind(|(head, _)| head.starts_with("POST /v2/entries:write")).unwrap();
    assert!(head.contains("authorization: Bearer pass\r\n"), "{head}");
    let body: Value = serde_json::from_str(body).unwrap();
    assert_eq!(body["logName"], "projects/apiary/logs/gcplogs-docker-driver");
    let labels = json!({ "project_id": "apiary", "zone": "hill-a", "instance_id": "42" });
    assert_eq!(body["resource"], json!({ "type": "gce_instance", "labels": labels }));
    let payload = &body["entries"][0]["jsonPayload"];
    assert_eq!(
        (&payload["message"], &payload["container"]["name"]),
        (&"to google".into(), &"busy".into()),
        "{payload}"
    );
    assert_eq!(payload["container"]["metadata"], json!({ "team": "bees" }));
    assert_eq!(host.ok(&["logs", "busy"]), "to google\n");
}
