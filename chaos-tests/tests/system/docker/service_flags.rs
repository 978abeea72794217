//! Gives the same flags of `service create` and `service update` to `docker` and to `skep`, and compares the specs.
//!
//! The flags come from the help of `docker`. A flag that is in neither [`VALUES`] nor [`SINGLE_CASES`] fails the test.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use skep_chaos_tests::{ApiClient, Host, TestCluster, has_docker, program, require_root};

use crate::docker::client::{UNSUPPORTED, parse_help};

/// The values of the flags that one command can combine. To save time, round N gives each flag its Nth value.
///
/// A flag `NAME-add` or `NAME-rm` without a row takes that of `NAME`. Most updates start from the service that round 0
/// creates, and the first value of a `NAME-rm` matches something in it. ` & ` separates the values of a repeated flag.
const VALUES: &[(&str, &[&str])] = &[
    ("args", &["whoami '80 80'", ""]),
    ("cap-add", &["net_admin", "CAP_CHOWN", "ALL & KILL", "RESET", "KILL"]),
    ("cap-drop", &["chown", "NET_ADMIN", "mknod", "RESET", "KILL", "all"]),
    ("config", &["one", "src=two,target=/etc/two,uid=1,gid=2,mode=0400"]),
    ("constraint", &["node.role==manager", "node.labels.zone != a"]),
    ("container-label", &["a=1", "a=2", "b"]),
    ("container-label-rm", &["a", "a=1"]),
    ("detach", &["true"]),
    ("dns", &["10.0.0.53", "fd00::53"]),
    ("dns-option", &["ndots:2", "rotate"]),
    ("dns-search", &["example.com", "example.org"]),
    ("endpoint-mode", &["vip"]),
    ("entrypoint", &["/whoami 'a b'", ""]),
    ("env", &["A=1", "A=2 & A=3", "B=", "FROM_CLIENT", "NOT_SET"]),
    ("env-file", &["variables"]),
    ("env-rm", &["A", "A=1"]),
    ("force", &["true"]),
    ("generic-resource", &["gpu=2", "gpu=3", "ssd=1"]),
    ("generic-resource-rm", &["gpu"]),
    ("group", &["audio", "100"]),
    ("health-cmd", &["true || exit 1", ""]),
    ("health-interval", &["1m30s", "0s"]),
    ("health-retries", &["5"]),
    ("health-start-interval", &["2s"]),
    ("health-start-period", &["20s"]),
    ("health-timeout", &["500ms"]),
    ("host", &["db:10.0.0.5", "db:10.0.0.6", "six:fd00::1", "equal=10.0.0.7", "six:[fd00::2]"]),
    ("host-rm", &["db", "db:10.0.0.5", "db:10.0.0.6"]),
    ("hostname", &["{{.Node.Hostname}}", ""]),
    ("image", &["skep/whoami:2"]),
    ("init", &["true", "false"]),
    ("label", &["a=1", "a=2", "b"]),
    ("label-rm", &["a", "a=1"]),
    ("limit-cpu", &["1.5", "0"]),
    ("limit-memory", &["64m", "1.5GiB"]),
    ("limit-pids", &["100", "0"]),
    ("log-driver", &["local", "json-file"]),
    ("log-opt", &["max-size=1m", "max-file=2"]),
    ("memory-swap", &["32m", "0"]),
    ("memory-swappiness", &["10", "0", "-1"]),
    (
        "mount",
        &[
            "src=data,dst=/data",
            "type=tmpfs,target=/data,tmpfs-size=1m,tmpfs-mode=1770",
            "type=bind,source=/etc,destination=/host,ro,bind-propagation=rslave,bind-recursive=disabled",
            "src=more,dst=/more,volume-nocopy,volume-label=a=1,volume-driver=local,volume-opt=type=tmpfs",
        ],
    ),
    ("mount-rm", &["/data", "data"]),
    ("name", &[SERVICE]),
    ("network", &["one", "name=two,alias=a,alias=b,driver-opt=a=1"]),
    ("network-rm", &["one", "two"]),
    ("no-resolve-image", &["true"]),
    ("oom-score-adj", &["-500", "0"]),
    ("placement-pref", &["spread=node.labels.zone", "spread=node.labels.rack"]),
    (
        "publish",
        &[
            "8181:8000 & 8282:8000 & 53:53/udp & 90 & target=91,mode=host",
            "8181:8000 & 90",
            "8000 & 53 & 91",
            "54:53/UDP & 89-90",
            "7000-7001:8000-8001 & 7002-7003:80",
            "published=8383,target=8000,protocol=tcp,mode=ingress & target=91,mode=host",
        ],
    ),
    ("publish-rm", &["8181:8000", "8000", "53 & 91", "54:53/UDP & 89-90", "target=91,mode=host", "9999:8000"]),
    ("quiet", &["true"]),
    ("read-only", &["true", "false"]),
    ("replicas", &["2", "0"]),
    ("replicas-max-per-node", &["3", "0"]),
    ("reserve-cpu", &["0.25", "0"]),
    ("reserve-memory", &["16m", "0"]),
    ("restart-condition", &["on-failure", "none", "any"]),
    ("restart-delay", &["7s", "0s"]),
    ("restart-max-attempts", &["4", "0"]),
    ("restart-window", &["2m"]),
    ("rollback-delay", &["3s"]),
    ("rollback-failure-action", &["continue"]),
    ("rollback-max-failure-ratio", &["0.1"]),
    ("rollback-monitor", &["8s"]),
    ("rollback-order", &["start-first"]),
    ("rollback-parallelism", &["2", "0"]),
    ("secret", &["one", "src=two,target=key,uid=1,gid=2,mode=0400"]),
    ("stop-grace-period", &["1m", "0s"]),
    ("stop-signal", &["SIGINT", ""]),
    ("sysctl", &["net.core.somaxconn=9", "net.core.somaxconn=10"]),
    ("sysctl-rm", &["net.core.somaxconn", "net.core.somaxconn=1"]),
    ("tty", &["true", "false"]),
    ("ulimit", &["nofile=100:200", "nofile=300", "core=-1"]),
    ("ulimit-rm", &["nofile", "nofile=1"]),
    ("update-delay", &["4s", "0s"]),
    ("update-failure-action", &["rollback"]),
    ("update-max-failure-ratio", &["0.2"]),
    ("update-monitor", &["9s"]),
    ("update-order", &["start-first"]),
    ("update-parallelism", &["3", "0"]),
    ("user", &["1000:1000", ""]),
    ("with-registry-auth", &["true"]),
    ("workdir", &["/tmp", ""]),
];

/// Command lines that are compared one by one, because they exclude other flags or are wrong. An update starts from
/// the service that is named after `update`.
const SINGLE_CASES: &[&str] = &[
    "create --mode=global --endpoint-mode=dnsrr --no-healthcheck",
    "create --mode=global-job",
    "create --mode=replicated-job --max-concurrent=2",
    "create --max-concurrent=2",
    "create --no-healthcheck --health-retries=2",
    "create --secret=source=two,colour=red",
    "create --config=missing",
    "create --publish=7000-7001:80-82",
    "create --host=db",
    "update plain --endpoint-mode=dnsrr --health-retries=2",
    "update full --no-healthcheck",
    "update plain --limit-memory=0",
    "update full --log-driver=json-file",
    "update full --network-add=one",
    "update full --secret-add=one",
    "update full --env-rm=A --env-add=A=2 --secret-rm=one --secret-add=src=two,target=one",
    "update full --rollback",
    "update full --rollback --replicas=5",
];

/// The flags that `docker service update` accepts, but ignores, each with a flag that the service needs for it. An
/// update with `skep` must give the spec that `docker service create` gives.
const IGNORED_IN_UPDATES: [(&str, &str); 4] = [
    ("--health-start-interval=2s", "--health-cmd=true"),
    ("--max-concurrent=2", "--mode=replicated-job"),
    ("--memory-swap=32m", "--limit-memory=64m"),
    ("--memory-swappiness=10", "--limit-memory=64m"),
];
/// The lists of a spec whose order has a meaning. Docker's client sorts some of the others.
const ORDERED_LISTS: [&str; 5] = ["Args", "Command", "Hosts", "Preferences", "Test"];
const SERVICE: &str = "web";
const IMAGE: &str = "skep/whoami";

#[test]
fn services_get_the_same_spec_as_with_docker() {
    require_root!();
    let Some(cluster) = cluster() else { return };
    let mut comparison = Comparison { host: cluster.host(1), differences: Vec::new() };

    let creation_flags = shared_flags("create");
    let creations = rounds(&creation_flags);
    let specs: Vec<Value> = creations.iter().map(|flags| comparison.compare_valid(flags, None)).collect();
    let full = &specs[0];
    let plain = &comparison.compare_valid(&["--no-healthcheck".into()], None);

    // The service `full` already has what round 0 adds, and most of that cannot be added twice.
    let (removals, changes): (Vec<_>, Vec<_>) =
        shared_flags("update").into_iter().partition(|flag| flag.ends_with("-rm"));
    for (round, flags) in rounds(&changes).iter().enumerate() {
        comparison.compare_valid(flags, Some(if round == 0 { plain } else { full }));
    }
    let removals = rounds(&removals);
    for flags in &removals {
        comparison.compare_valid(flags, Some(full));
    }

    for case in SINGLE_CASES {
        let start = match case.split(" --").next().unwrap() {
            "create" => None,
            "update full" => Some(full),
            "update plain" => Some(plain),
            other => panic!("unknown start {other:?}"),
        };
        let flags: Vec<String> = case.split(' ').filter(|word| word.starts_with("--")).map(str::to_owned).collect();
        comparison.compare(&flags, start);
    }

    for (flag, needed) in IGNORED_IN_UPDATES {
        // Only docker 29 has the flags for swap.
        if !creation_flags.iter().any(|name| flag.starts_with(&format!("--{name}="))) {
            continue;
        }
        let flags = [flag, needed, "--replicas=5"].map(str::to_owned);
        let want = comparison.compare_valid(&flags, None);
        let start = comparison.compare_valid(&flags[1..], None);
        let got = comparison.run(&program(), &flags[..1], Some(&start)).spec;
        assert_eq!(got.as_ref().map(settings), Some(settings(&want)), "{flag}");
    }

    // Only the removals that match nothing get a warning.
    let of_full = comparison.run(&program(), &removals[0], Some(full)).stderr;
    let of_plain = comparison.run(&program(), &removals[0], Some(plain)).stderr;
    for flag in &removals[0] {
        let warning = format!("warning: {} removes nothing", flag.replacen('=', " ", 1));
        if of_full.contains(&warning) || !of_plain.contains(&warning) {
            comparison.differences.push(format!("{flag}: the warning is missing or wrong"));
        }
    }
    assert!(comparison.differences.is_empty(), "{}", comparison.differences.join("\n"));
}

/// Compares the words in each line of `inspect --pretty`.
#[track_caller]
fn assert_same_pretty(host: &Host, kind: &str, name: &str) {
    let args = [kind, "inspect", "--pretty", name];
    let lines = |text: &str| {
        let mut lines =
            Vec::from_iter(text.lines().map(|line| Vec::from_iter(line.split_whitespace().map(str::to_owned))));
        lines.retain(|words| !words.is_empty());
        // Docker prints the networks in a random order.
        lines.iter_mut().filter(|words| words[0] == "Networks:").for_each(|words| words.sort());
        lines
    };
    let (ours, dockers) = (host.ok(&args), host.docker(&args));
    assert!(dockers.contains("ID:") && lines(&ours) == lines(&dockers), "skep:\n{ours}docker:\n{dockers}");
}

#[test]
fn nodes_secrets_and_configs_are_printed_as_by_docker() {
    require_root!();
    let Some(cluster) = cluster() else { return };
    let host = cluster.host(1);
    host.ok(&["node", "update", "--label-add", "zone=a", "--label-add", "empty=", host.name()]);
    for (kind, name) in [("node", host.name()), ("secret", "one"), ("config", "one")] {
        assert_same_pretty(host, kind, name);
    }
}

/// Creates a node that starts no tasks, with the objects that [`VALUES`] names.
fn cluster() -> Option<TestCluster> {
    if !has_docker() {
        return None;
    }
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.ok(&["node", "update", "--availability", "pause", host.name()]);
    let file = host.dir().join("variables");
    std::fs::write(&file, "# A comment.\nA=file\nFILE=a b\nFROM_CLIENT\nNOT_SET\n").unwrap();
    for name in ["one", "two"] {
        host.ok(&["network", "create", "--driver", "overlay", name]);
        host.ok(&["secret", "create", name, file.to_str().unwrap()]);
        host.ok(&["config", "create", name, file.to_str().unwrap()]);
    }
    Some(cluster)
}

/// Returns the flags of a `service` command that both clients have. Another test checks that `skep` lacks no others.
fn shared_flags(command: &str) -> Vec<String> {
    let help = Command::new("docker").args(["service", command, "--help"]).output().unwrap();
    let (_, mut flags) = parse_help(&String::from_utf8(help.stdout).unwrap());
    let (_, unsupported) = UNSUPPORTED.iter().find(|(name, _)| *name == format!("service {command}")).unwrap();
    flags.retain(|flag| !unsupported.contains(&flag.as_str()));
    assert!(flags.len() > 60, "cannot parse the help of docker: {flags:?}");
    if command == "update" {
        flags.retain(|flag| !IGNORED_IN_UPDATES.iter().any(|(ignored, _)| ignored.starts_with(&format!("--{flag}="))));
    }
    for flag in &flags {
        let mut cases = SINGLE_CASES.iter().filter(|case| case.starts_with(command));
        let has_case = cases.any(|case| case.split([' ', '=']).any(|word| word == format!("--{flag}")));
        assert!(has_case || !values(flag).is_empty(), "add --{flag} of service {command} to VALUES");
    }
    flags
}

fn values(flag: &str) -> &'static [&'static str] {
    let row = |wanted: &str| VALUES.iter().find(|(name, _)| *name == wanted).map(|(_, values)| *values);
    row(flag).or_else(|| row(flag.strip_suffix("-add").or_else(|| flag.strip_suffix("-rm"))?)).unwrap_or_default()
}

/// Returns the arguments of each round.
fn rounds(flags: &[String]) -> Vec<Vec<String>> {
    let mut rounds: Vec<Vec<String>> = Vec::new();
    for flag in flags {
        for (round, value) in values(flag).iter().enumerate() {
            if round == rounds.len() {
                rounds.push(Vec::new());
            }
            let argument = |value| if value == "true" { format!("--{flag}") } else { format!("--{flag}={value}") };
            rounds[round].extend(value.split(" & ").map(argument));
        }
    }
    rounds
}

struct Comparison<'a> {
    host: &'a Host,
    differences: Vec<String>,
}

/// The result of one client's command.
struct Outcome {
    /// `None` if the command has failed.
    spec: Option<Value>,
    stderr: String,
}

impl Comparison<'_> {
    /// Like [`compare`](Self::compare), but `docker` must succeed. Returns its spec.
    fn compare_valid(&mut self, flags: &[String], start: Option<&Value>) -> Value {
        let Outcome { spec, stderr } = self.compare(flags, start);
        spec.unwrap_or_else(|| panic!("docker refuses {flags:?}: {stderr}"))
    }

    /// Runs both clients, and records how their results differ. Returns the result of `docker`.
    fn compare(&mut self, flags: &[String], start: Option<&Value>) -> Outcome {
        let docker = self.run(Path::new("docker"), flags, start);
        let skep = self.run(&program(), flags, start);
        let difference = match (docker.spec.as_ref().map(settings), skep.spec.as_ref().map(settings)) {
            (Some(want), Some(got)) if want != got => {
                let only_docker: Vec<_> = want.difference(&got).collect();
                let only_skep: Vec<_> = got.difference(&want).collect();
                format!("only docker has {only_docker:#?}, and only skep has {only_skep:#?}")
            }
            (Some(_), None) => format!("only skep fails: {}", skep.stderr),
            (None, Some(_)) => format!("only docker fails: {}", docker.stderr),
            (Some(_), Some(_)) | (None, None) => return docker,
        };
        let command = if start.is_some() { "update" } else { "create" };
        self.differences.push(format!("service {command} {}\n{difference}", flags.join(" ")));
        docker
    }

    /// Creates a service with a client, or updates one that has the spec `start`. Removes it afterwards.
    fn run(&self, client: &Path, flags: &[String], start: Option<&Value>) -> Outcome {
        let mut command = Command::new(client);
        command.current_dir(self.host.dir()).env("FROM_CLIENT", "1").args(["-H", &self.host.socket(), "service"]);
        if let Some(start) = start {
            self.create_for_update(start, flags.contains(&"--rollback".to_owned()));
            command.args(["update", "--detach"]).args(flags).arg(SERVICE);
        } else {
            command.args(["create", "--detach", "--no-resolve-image", "--name", SERVICE]).args(flags).arg(IMAGE);
        }
        let output = command.output().unwrap();

        if start.is_none() && output.status.success() && client == Path::new("docker") {
            assert_same_pretty(self.host, "service", SERVICE);
        }
        let path = format!("/services/{SERVICE}");
        let mut api = self.api();
        let spec = output.status.success().then(|| api.get(&path).unwrap().body["Spec"].take());
        api.delete(&path).unwrap();
        Outcome { spec, stderr: String::from_utf8_lossy(&output.stderr).into_owned() }
    }

    /// Returns a client that does not check responses: Docker's schema lacks the states of a rollback.
    fn api(&self) -> ApiClient {
        ApiClient::connect(Path::new(self.host.socket().trim_start_matches("unix://"))).unwrap()
    }

    fn create_for_update(&self, spec: &Value, needs_previous_spec: bool) {
        let mut api = self.api();
        let mut first = spec.clone();
        if needs_previous_spec {
            first["Labels"] = json!({ "version": "previous" });
        }
        let created = api.post("/services/create", &first).unwrap();
        assert_eq!(created.status, 201, "{created:?}");
        if needs_previous_spec {
            let version = api.get(&format!("/services/{SERVICE}")).unwrap().body["Version"]["Index"].take();
            let updated = api.post(&format!("/services/{SERVICE}/update?version={version}"), spec).unwrap();
            assert_eq!(updated.status, 200, "{updated:?}");
        }
    }
}

/// Returns the settings of a spec as lines such as `/Mode/Replicated/Replicas = 1`. Two specs that mean the same have
/// the same lines: one client writes a default value or an empty section where the other writes nothing.
fn settings(spec: &Value) -> BTreeSet<String> {
    const FIVE_SECONDS: u64 = 5_000_000_000;
    let mut spec = spec.clone();
    let fill = |section: &mut Value, defaults: Value| {
        for (key, value) in defaults.as_object().unwrap() {
            if section[key].is_null() {
                section[key] = value.clone();
            }
        }
    };
    for name in ["UpdateConfig", "RollbackConfig"] {
        fill(
            &mut spec[name],
            json!({ "Parallelism": 1, "Delay": 0, "FailureAction": "pause", "Monitor": FIVE_SECONDS,
                "MaxFailureRatio": 0.0, "Order": "stop-first" }),
        );
    }
    let restart = json!({ "Condition": "any", "Delay": FIVE_SECONDS, "MaxAttempts": 0, "Window": 0 });
    fill(&mut spec["TaskTemplate"]["RestartPolicy"], restart);

    fill(&mut spec["TaskTemplate"]["ContainerSpec"], json!({ "Init": false }));

    let mut lines = BTreeSet::new();
    add_lines("", &spec, &mut lines);
    // The section of a global service is empty.
    lines.extend(spec["Mode"].as_object().unwrap().keys().map(|mode| format!("/Mode = {mode}")));
    lines
}

fn add_lines(path: &str, value: &Value, lines: &mut BTreeSet<String>) {
    match value {
        Value::Null => {}
        Value::Object(fields) => {
            fields.iter().for_each(|(key, field)| add_lines(&format!("{path}/{key}"), field, lines))
        }
        Value::Array(items) if !ORDERED_LISTS.iter().any(|name| path.ends_with(name)) => {
            for item in items {
                let count = items.iter().filter(|&other| other == item).count();
                lines.insert(format!("{path} has {count} × {item}"));
            }
        }
        other => {
            lines.insert(format!("{path} = {other}"));
        }
    }
}
