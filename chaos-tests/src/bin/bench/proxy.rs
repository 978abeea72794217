//! Compares the proxy with nginx, Caddy and Traefik. All of them end TLS with an ECDSA P-256
//! certificate, log each request to a file, and reach the same task from the same network namespace.
//!
//! h2load and nginx run without the host's `openssl.cnf`, which may prefer other curves than browsers do.

use std::fs;
use std::time::Duration;

use skep_chaos_tests::{Host, LIMIT, TestCluster, wait_until};

use crate::daemon::measures_baselines;
use crate::results::{Contestant, SKEP, Unit, record_in_turns};
use crate::{cpu_seconds, kilobytes};

/// The name, number of requests, number of connections and further options of each load.
type Load = (&'static str, u32, u32, &'static [&'static str]);
const LOADS: [Load; 3] = [
    ("HTTP/1.1", 30_000, 32, &["--h1"]),
    ("HTTP/2", 30_000, 8, &["-m", "4"]),
    ("new connections", 1000, 1000, &["--h1", "-r", "4", "--rate-period", "20ms"]),
];
const IDLE_CONNECTIONS: u32 = 900;

const NGINX: &str = "daemon off; master_process off; pid @DIR/nginx.pid; error_log @DIR/nginx.log;
events { worker_connections 4096; }
http { access_log @DIR/access.log; keepalive_requests 1000000;
  client_body_temp_path @DIR/nginx; proxy_temp_path @DIR/nginx; fastcgi_temp_path @DIR/nginx;
  uwsgi_temp_path @DIR/nginx; scgi_temp_path @DIR/nginx;
  upstream task { server @TASK; keepalive 64; keepalive_requests 1000000; }
  server { listen 8441 ssl http2; ssl_protocols TLSv1.3; ssl_certificate @DIR/cert.pem; ssl_certificate_key @DIR/key.pem;
    location / { proxy_pass http://task; proxy_http_version 1.1; proxy_set_header Connection '';
      proxy_set_header Host $host; proxy_set_header X-Forwarded-Host $host;
      proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Forwarded-Proto $scheme; } } }";
const CADDY: &str = "{\nadmin off\nauto_https off\n}\nbench.test:8442 {\ntls @DIR/cert.pem @DIR/key.pem\nlog {\noutput file @DIR/caddy.log\n}\nreverse_proxy @TASK\n}";
const TRAEFIK: &str = r#"
http:
  routers: {bench: {rule: "Host(`bench.test`)", service: task, tls: {}}}
  services: {task: {loadBalancer: {servers: [{url: "http://@TASK"}]}}}
tls: {certificates: [{certFile: "@DIR/cert.pem", keyFile: "@DIR/key.pem"}]}
"#;
/// The program, port, configuration and arguments of each peer.
const PEERS: [(&str, u16, &str, &str); 3] = [
    ("nginx", 8441, NGINX, "-c @FILE"),
    ("caddy", 8442, CADDY, "run --adapter caddyfile --config @FILE"),
    (
        "traefik",
        8443,
        TRAEFIK,
        "--accesslog.filepath=@FILE.log --entrypoints.web.address=:8443 --providers.file.filename=@FILE",
    ),
];

/// A running proxy.
struct Candidate<'a> {
    host: &'a Host,
    pid: String,
    port: u16,
    /// The option of `nsenter` for the namespace in which it listens.
    listens_in: String,
}

pub(crate) fn proxy() {
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    let dir = host.dir().display().to_string();
    host.ok(&["service", "create", "-q", "--name", "web", "--route", "bench.test:8000", "skep/whoami"]);
    let format = "{{index (index .NetworksAttachments 0).Addresses 0}}";
    let address = host.ok(&["inspect", "-f", format, host.ok(&["service", "ps", "-q", "web"]).trim()]);
    let task = format!("{}:8000", address.split('/').next().unwrap_or_default());
    let request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=bench.test \
                   -addext subjectAltName=DNS:bench.test -keyout key.pem -out cert.pem";
    assert!(host.exec("sh", &["-c", &format!("cd {dir} && {request}")]).success);

    let own = Candidate::find(host, &format!("proxy {dir}/"), 443, format!("/proc/{}/ns/net", host.holder_pid()));
    let mut candidates = vec![(SKEP, own)];
    for (name, port, config, arguments) in PEERS.into_iter().filter(|_| measures_baselines()) {
        if !host.exec("sh", &["-c", &format!("command -v {name}")]).success {
            println!("{name} is not installed");
            continue;
        }
        let (file, netns) = (format!("{dir}/{name}.yaml"), format!("{dir}/run/proxy/netns"));
        fs::write(&file, config.replace("@DIR", &dir).replace("@TASK", &task)).expect("the directory is writable");
        let command = format!(
            "HOME={dir} OPENSSL_CONF=/dev/null exec nsenter --net={netns} {name} {}",
            arguments.replace("@FILE", &file)
        );
        host.spawn("sh", &["-c", &command]);
        candidates.push((name, Candidate::find(host, &format!("^{name} .*{file}"), port, netns)));
    }
    candidates.iter().for_each(|(name, candidate)| candidate.print_memory(name));
    for load in LOADS {
        let contestants = candidates
            .iter()
            .map(|(name, it)| -> Contestant<'_> { ((*name).to_owned(), Box::new(move || it.rate(name, load))) });
        record_in_turns(
            &format!("requests to a route per CPU second, {}", load.0),
            Unit::PerSecond,
            contestants.collect(),
        );
    }
}

impl<'a> Candidate<'a> {
    /// Waits until the process whose command line matches `pattern` answers.
    fn find(host: &'a Host, pattern: &str, port: u16, netns: String) -> Self {
        let mut found = Self { host, pid: String::new(), port, listens_in: format!("--net={netns}") };
        wait_until("the proxy answers", LIMIT, || {
            let report = found.h2load(1, 1, &[]);
            (report.contains(" 1 2xx"), report)
        });
        host.exec("pgrep", &["-nf", pattern]).stdout.trim().clone_into(&mut found.pid);
        found
    }

    fn h2load(&self, requests: u32, connections: u32, options: &[&str]) -> String {
        let (listens_in, port, options) = (&self.listens_in, self.port, options.join(" "));
        let load =
            format!("-n {requests} -c {connections} {options} --connect-to=127.0.0.1 https://bench.test:{port}/");
        self.host
            .exec("sh", &["-c", &format!("OPENSSL_CONF=/dev/null timeout 300 nsenter {listens_in} h2load {load}")])
            .stdout
    }

    fn print_memory(&self, name: &str) {
        let resident = || kilobytes(std::slice::from_ref(&self.pid), "Rss:");
        let idle = resident();
        // Each client sends one request, and the second after five seconds.
        let per_connection = std::thread::scope(|scope| {
            scope.spawn(|| self.h2load(2 * IDLE_CONNECTIONS, IDLE_CONNECTIONS, &["--h1", "--rps", "0.2"]));
            std::thread::sleep(Duration::from_millis(4500));
            (resident() - idle) / f64::from(IDLE_CONNECTIONS)
        });
        println!("{name}: {:.1} MB when idle, {per_connection:.1} kB per idle connection", idle / 1000.0);
    }

    /// Returns the requests per CPU second.
    fn rate(&self, name: &str, (load, requests, connections, options): Load) -> f64 {
        // Skep's daemon writes the log of its proxy.
        let daemon = (name == SKEP).then(|| self.host.daemon_pid().to_string());
        let cpu_time = || cpu_seconds(&self.pid) + daemon.as_deref().map_or(0.0, cpu_seconds);
        let before = cpu_time();
        let report = self.h2load(requests, connections, options);
        assert!(report.contains(&format!(" {requests} 2xx")), "{name}, {load}: some requests failed\n{report}");
        f64::from(requests) / (cpu_time() - before)
    }
}
