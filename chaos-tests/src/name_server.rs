//! A real name server, Knot, that accepts dynamic updates for `example.com`.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use crate::{Host, LIMIT, wait_until};

const SECRET: &str = "c2VjcmV0IG9mIHRoZSB0ZXN0cywgMzIgYnl0ZXMgISE=";

/// Knot on port 53 of a host. It ends with the host.
#[derive(Debug)]
pub struct NameServer<'a> {
    host: &'a Host,
    dir: PathBuf,
}

impl<'a> NameServer<'a> {
    /// The key that may change the zone, in Base64.
    pub const SECRET: &'static str = SECRET;

    /// Starts the server. `records` are further lines of its zone file.
    #[must_use]
    pub fn start(host: &'a Host, records: &str) -> Self {
        let dir = host.dir().join("knot");
        let (path, address) = (dir.display(), host.addr());
        let config = format!(
            "server:\n  listen: {address}@53\n  rundir: {path}\n\
             database:\n  storage: {path}\n\
             key:\n  - id: skep\n    algorithm: hmac-sha256\n    secret: {SECRET}\n\
             acl:\n  - id: skep\n    key: skep\n    action: [update, transfer]\n\
             zone:\n  - domain: example.com\n    file: {path}/zone\n    zonefile-sync: -1\n    acl: skep\n"
        );
        let zone = format!("@ 60 SOA ns admin 1 60 60 60 1\n@ 60 NS ns\nns 60 A {address}\n{records}");
        fs::create_dir(&dir).expect("the host's directory is writable");
        for (name, text) in [("knot.conf", config.as_str()), ("zone", &zone), ("secret", SECRET)] {
            fs::write(dir.join(name), text).expect("the host's directory is writable");
        }

        let start = format!("exec knotd -c {path}/knot.conf >{path}/log 2>&1");
        host.spawn("sh", &["-c", &start]);
        let server = Self { host, dir };
        wait_until("Knot answers (make test-all provides it)", LIMIT, || {
            (
                !server.look_up("ns.example.com", "A").is_empty(),
                fs::read_to_string(server.dir.join("log")).unwrap_or_default(),
            )
        });
        server
    }

    /// Runs `skep dns connect` with further options, and returns its output.
    #[track_caller]
    pub fn connect(&self, manager: &Host, options: &[&str]) -> String {
        let secret = self.dir.join("secret").display().to_string();
        let provider = ["rfc2136", "--server", self.host.addr(), "--key-name", "skep", "--secret-file", &secret];
        manager.ok(&[&["dns", "connect"], &provider[..], options].concat())
    }

    /// Returns the values of the records of a name in ascending order, each with its TTL.
    #[must_use]
    pub fn records(&self, name: &str, kind: &str) -> Vec<(String, Duration)> {
        let answer =
            self.host.exec("kdig", &[&format!("@{}", self.host.addr()), "+noall", "+answer", name, kind]).stdout;
        let parse = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, ttl, _, _, value] => Some((value.to_owned(), Duration::from_secs(ttl.parse().ok()?))),
            _ => None,
        };
        let mut records: Vec<_> = answer.lines().filter_map(parse).collect();
        records.sort();
        records
    }

    /// Like [`Self::records`], without the TTLs.
    #[must_use]
    pub fn look_up(&self, name: &str, kind: &str) -> Vec<String> {
        self.records(name, kind).into_iter().map(|(value, _)| value).collect()
    }

    /// Waits until a name has exactly the addresses of these hosts.
    #[track_caller]
    pub fn await_addresses(&self, name: &str, hosts: &[&Host]) {
        let mut wanted: Vec<&str> = hosts.iter().map(|host| host.addr()).collect();
        wanted.sort_unstable();
        wait_until(&format!("{name} leads to {wanted:?}"), LIMIT, || {
            let found = self.look_up(name, "A");
            (found == wanted, format!("{found:?}\n{:?}", hosts[0].run(&["dns", "ls"])))
        });
    }
}
