//! Certificates by ACME, from Let's Encrypt's test server `pebble`.

use std::fs;

use serde_json::json;
use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, skip, wait_for, wait_until};

const WRONG: &str = "wrong.example.com";
const MANY: usize = 200;
const LONG_LIFETIME_SECONDS: u32 = 86_400;
const SHORT_LIFETIME_SECONDS: u32 = 10;
const EAB_KEY_ID: &str = "ann";
/// An HMAC key in base64url, as a CA shows it.
const EAB_KEY: &str = "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAsUDkMTQ_-W";

/// A CA that requires external account binding.
pub(crate) struct Pebble<'a> {
    host: &'a Host,
    /// The common start of the paths of its files.
    files: String,
    port: u16,
}

impl<'a> Pebble<'a> {
    /// Starts a CA that resolves names with its host's `/etc/hosts`.
    fn start(host: &'a Host, port: u16, lifetime_seconds: u32) -> Self {
        Self::start_with(host, port, lifetime_seconds, "")
    }

    /// Starts a CA that asks the name server on its own host.
    pub(crate) fn next_to_name_server(host: &'a Host) -> Self {
        Self::start_with(host, 14000, LONG_LIFETIME_SECONDS, &format!("-dnsserver {}:53", host.addr()))
    }

    fn start_with(host: &'a Host, port: u16, lifetime_seconds: u32, options: &str) -> Self {
        let files = host.dir().join(format!("pebble-{port}")).display().to_string();
        let own = rcgen::generate_simple_self_signed([host.addr().to_owned()]).unwrap();
        fs::write(format!("{files}.crt"), own.cert.pem()).unwrap();
        fs::write(format!("{files}.key"), own.signing_key.serialize_pem()).unwrap();
        let config = json!({ "pebble": {
            "listenAddress": format!("127.0.0.1:{port}"),
            "managementListenAddress": format!("{}:{}", host.addr(), port + 1),
            "certificate": format!("{files}.crt"),
            "privateKey": format!("{files}.key"),
            "httpPort": 80,
            "tlsPort": 443,
            "certificateValidityPeriod": lifetime_seconds,
            "externalAccountBindingRequired": true,
            "externalAccountMACKeys": { EAB_KEY_ID: EAB_KEY },
        }});
        fs::write(format!("{files}.json"), config.to_string()).unwrap();
        let start = format!("exec env PEBBLE_VA_NOSLEEP=1 pebble {options} -config {files}.json >{files}.log 2>&1");
        host.spawn("sh", &["-c", &start]);
        let pebble = Self { host, files, port };
        pebble.start_queue(&format!("{}{}", own.cert.pem(), own.signing_key.serialize_pem()));
        pebble
    }

    /// Starts HAProxy at the CA's address. It accepts concurrent requests, and passes them to Pebble one at a time.
    ///
    /// Pebble 2.4 can deadlock if one request creates an order while another one reads an authorization.
    fn start_queue(&self, certificate_and_key: &str) {
        let (files, address, port) = (&self.files, self.host.addr(), self.port);
        let config = format!(
            "listen pebble
                 mode http
                 timeout connect 1m
                 timeout client 1m
                 timeout server 1m
                 bind {address}:{port} ssl crt {files}.pem alpn h2,http/1.1
                 server pebble 127.0.0.1:{port} ssl verify none maxconn 1\n"
        );
        fs::write(format!("{files}.pem"), certificate_and_key).unwrap();
        fs::write(format!("{files}.cfg"), config).unwrap();
        self.host.spawn("haproxy", &["-n", "100", "-f", &format!("{files}.cfg")]);
    }

    /// Waits until the CA runs, and makes the cluster use it.
    pub(crate) fn select(&self, manager: &Host) {
        let (root, url) = (self.root_file(), format!("https://{}:{}/roots/0", self.host.addr(), self.port + 1));
        let (directory, ca) =
            (format!("https://{}:{}/dir", self.host.addr(), self.port), format!("{}.crt", self.files));
        let download = ["-skf", "--fail-early", "-o", &root, &url, &directory];
        wait_until("pebble runs", LIMIT, || (self.host.exec("curl", &download).success, self.log()));
        let key_file = format!("{}.eab", self.files);
        fs::write(&key_file, format!("{EAB_KEY}\n")).unwrap();
        manager.ok(&[
            "settings",
            "--acme-directory",
            &directory,
            "--acme-ca",
            &ca,
            "--eab-key-id",
            EAB_KEY_ID,
            "--eab-key-file",
            &key_file,
            "--acme-email",
            "ann@example.com",
        ]);
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(format!("{}.log", self.files)).unwrap_or_default()
    }

    fn orders(&self) -> usize {
        self.log().matches("Added order").count()
    }

    /// Waits until `node` serves `name` with a certificate of this CA. Returns the certificate's end.
    pub(crate) fn await_served(&self, node: &Host, name: &str) -> String {
        await_served(node, name, &self.root_file())
    }

    /// Returns the path of the certificate that clients must trust. [`Self::select`] creates it.
    pub(crate) fn root_file(&self) -> String {
        format!("{}.root", self.files)
    }
}

fn await_served(node: &Host, name: &str, root: &str) -> String {
    let (address, url) = (format!("{name}:443:{}", node.addr()), format!("https://{name}/"));
    wait_for(&format!("{} serves {url}", node.name()), LIMIT, || {
        let ran = node.exec("curl", &["-vsf", "-m", "5", "--cacert", root, "--resolve", &address, &url]);
        let end = ran.stderr.lines().find(|line| line.contains("expire date")).filter(|_| ran.success);
        end.map(str::to_owned).ok_or_else(|| format!("{}{}", ran.stderr, routes(node)))
    })
}

/// Sets the address of each name, on all hosts.
fn set_dns(cluster: &TestCluster, records: &[(&str, String)]) {
    let lines = records.iter().map(|(address, name)| format!("{address} {name}\n"));
    let file = cluster.host(1).dir().join("hosts");
    fs::write(&file, format!("127.0.0.1 localhost\n{}", lines.collect::<String>())).unwrap();
    for host in cluster.hosts() {
        assert!(host.exec("cp", &[file.to_str().unwrap(), "/etc/hosts"]).success);
    }
}

fn create_service(host: &Host, service: &str, names: &[String]) {
    let routes: Vec<_> = names.iter().map(|name| format!("--route={name}:8000")).collect();
    let mut args = vec!["service", "create", "--detach", "--name", service];
    args.extend(routes.iter().map(String::as_str).chain(["skep/whoami"]));
    host.ok(&args);
}

fn routes(host: &Host) -> String {
    host.run(&["route", "ls", "--format", "{{.Route}} {{.Certificate}} {{.Problem}}"]).stdout
}

/// Waits until exactly `count` routes have a valid certificate. The time limit is for each 50 of them, because their
/// rate depends on the other tests that use the CPUs.
fn await_valid(host: &Host, count: usize) {
    for step in (50..count).step_by(50).chain([count]) {
        wait_until(&format!("{step} of {count} routes have a valid certificate"), LIMIT, || {
            let list = routes(host);
            let valid = list.lines().filter(|line| line.split(' ').nth(1) == Some("valid")).count();
            ((step..=count).contains(&valid), list)
        });
    }
}

/// Holds up the validation of a new name, and kills the leader in the meantime.
fn kill_leader_during_order(cluster: &TestCluster, pebble: &Pebble<'_>) {
    let leader = cluster.leader(1);
    let (other, name) = (cluster.host(leader % 3 + 1), format!("late{}.example.com", leader % 3 + 1));
    let orders = pebble.orders();
    other.ok(&["settings", "--skip-dns-check=true"]);
    let rules = "add table ip hold; add chain ip hold out { type filter hook output priority -300; }; \
                 add rule ip hold out tcp dport 80 drop";
    assert!(pebble.host.exec("nft", &[rules]).success);
    other.ok(&["service", "update", "--detach", "--route-add", &format!("{name}:8000"), "web"]);
    wait_until("the validation starts", LIMIT, || (pebble.log().contains(&format!("http://{name}")), routes(other)));
    cluster.host(leader).kill_daemon();
    assert!(pebble.host.exec("nft", &["delete table ip hold"]).success);
    pebble.await_served(other, &name);
    assert_eq!(pebble.orders(), orders + 1, "the new leader continues the order");
    cluster.host(leader).start_daemon();
    pebble.await_served(cluster.host(leader), &name);
    other.ok(&["settings", "--skip-dns-check=false"]);
}

#[test]
fn certificates_are_ordered_kept_and_renewed_on_three_nodes() {
    require_root!();
    if std::process::Command::new("pebble").arg("-h").output().is_err() {
        return skip("pebble is not installed");
    }
    let cluster = TestCluster::new(3);
    let first = cluster.host(1);
    cluster.hosts().for_each(Host::isolate_etc);
    // Each name leads to one node, so that every node has to answer challenges.
    let spread = |prefix: &str, count: usize| -> Vec<_> {
        (0..count).map(|at| (cluster.host(at % 3 + 1).addr(), format!("{prefix}{}.example.com", at + 1))).collect()
    };
    let names = |records: &[(&str, String)]| -> Vec<_> { records.iter().map(|(_, name)| name.clone()).collect() };
    let (nodes, many) = (spread("n", 3), spread("site", MANY));
    let mut records =
        [vec![("203.0.113.9", WRONG.to_owned())], nodes.clone(), many.clone(), spread("late", 3)].concat();
    set_dns(&cluster, &records);
    let (pebble, short) =
        (Pebble::start(first, 14000, LONG_LIFETIME_SECONDS), Pebble::start(first, 14002, SHORT_LIFETIME_SECONDS));
    cluster.hosts().for_each(Host::start_daemon);
    cluster.form_swarm(3);
    pebble.select(first);

    // Wrong DNS is explained and costs no order. A private name needs no ACME.
    create_service(first, "web", &[WRONG.to_owned(), "shop.internal".to_owned()]);
    let explanation = format!("{WRONG} resolves to 203.0.113.9, which is not a node; port 80 does not answer");
    wait_until("the wrong address is explained", LIMIT, || {
        let list = routes(first);
        (list.contains(&explanation), list)
    });
    let root = first.dir().join("cluster-ca.crt");
    fs::write(&root, first.ok(&["route", "ca"])).unwrap();
    await_served(first, "shop.internal", root.to_str().unwrap());
    assert_eq!(pebble.orders(), 0);
    records[0].0 = first.addr();
    set_dns(&cluster, &records);
    first.ok(&["route", "retry", WRONG]);
    pebble.await_served(first, WRONG);

    create_service(first, "nodes", &names(&nodes));
    for name in names(&nodes) {
        cluster.hosts().for_each(|node| drop(pebble.await_served(node, &name)));
    }
    create_service(first, "many", &names(&many));
    await_valid(first, MANY + 5);
    assert!(!pebble.log().contains("set INVALID"), "a validation failed:\n{}", pebble.log());
    kill_leader_during_order(&cluster, &pebble);

    // Certificates outlive their services.
    let orders = pebble.orders();
    first.ok(&["service", "rm", "web", "nodes", "many"]);
    create_service(first, "again", &[WRONG.to_owned()]);
    await_valid(first, 1);
    pebble.await_served(first, WRONG);
    assert_eq!(pebble.orders(), orders);

    // Another CA replaces the certificate that is in use, and then renews it.
    short.select(first);
    let end = short.await_served(first, WRONG);
    let url = format!("https://{WRONG}/");
    for node in cluster.hosts() {
        wait_until("the certificate is renewed, and no request fails", LIMIT, || {
            let target = format!("--connect-to={}", node.addr());
            let report = node.exec("h2load", &["-n", "40", "-c", "2", "--rps", "20", &target, &url]).stdout;
            assert!(report.contains(" 40 2xx"), "{report}");
            (short.await_served(node, WRONG) != end, routes(first))
        });
    }
    assert!(!short.log().contains("http://site"), "an unused certificate was ordered again");
}
