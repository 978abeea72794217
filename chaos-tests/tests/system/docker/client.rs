//! Tests the commands, flags and error messages of the `skep` client.

use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use skep_chaos_tests::{CommandOutput, Host, LIMIT, TestCluster, has_docker, program, require_root, wait_until};

/// Starts a host with a busybox image that is named `box`.
fn one_host() -> TestCluster {
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import("box", &["CMD [\"sh\"]"], |_| ());
    cluster
}

fn write(host: &Host, name: &str, text: &str) -> String {
    let path = host.dir().join(name);
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

#[test]
fn program_called_docker_prints_its_version_as_docker_does() {
    let output = Command::new(program()).arg0("docker").arg("--version").output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.starts_with("Docker version ") && text.contains(", build "), "{text}");
}

#[test]
fn client_copies_files_and_manages_containers_and_images() {
    require_root!();
    let cluster = one_host();
    let host = cluster.host(1);
    host.ok(&[
        "run",
        "-d",
        "--name",
        "web",
        "--memory",
        "64m",
        "--mount",
        "src=data,dst=/data",
        "box",
        "sleep",
        "1000",
    ]);

    // Copy a file into a directory and to a new name, then a directory with its content.
    let note = write(host, "note", "hello");
    host.ok(&["cp", &note, "web:/tmp/other"]);
    host.ok(&["cp", &note, "web:/data"]);
    assert_eq!(host.ok(&["exec", "web", "cat", "/tmp/other", "/data/note"]), "hellohello");
    let copy = host.dir().join("back").display().to_string();
    host.ok(&["cp", "web:/tmp", &copy]);
    assert_eq!(std::fs::read_to_string(Path::new(&copy).join("other")).unwrap(), "hello");
    host.ok(&["cp", &format!("{copy}/."), "web:/data"]);
    assert_eq!(host.ok(&["exec", "web", "cat", "/data/other"]), "hello");
    for (args, want) in [
        (["cp", "web:/nothing", &copy], "Could not find the file /nothing"),
        (["cp", &note, "web:/nowhere/"], "directory /nowhere/ does not exist in container web"),
        (["cp", &note, &copy], "specify one of them as CONTAINER:PATH"),
        (["cp", "nobody:/tmp", &copy], "No such container: nobody"),
    ] {
        let stderr = host.fails(&args);
        assert!(stderr.contains(want), "{args:?}: {stderr}");
    }
    assert!(host.ok(&["diff", "web"]).contains("A /tmp/other"));

    host.ok(&["commit", "-c", "CMD [\"cat\", \"/tmp/other\"]", "web", "made:1"]);
    assert_eq!(host.ok(&["run", "--rm", "made:1"]), "hello");
    // As in Docker, `-h` sets the host name and does not print help.
    assert_eq!(host.ok(&["run", "--rm", "-h", "named", "box", "cat", "/etc/hostname"]).trim(), "named");
    let table = host.ok(&["ps", "--format", "table {{.Names}}\\t{{.Image}}"]);
    assert_eq!(
        table.lines().map(|line| line.split_whitespace().collect()).collect::<Vec<Vec<_>>>(),
        [["NAMES", "IMAGE"], ["web", "box"]]
    );
    assert_eq!(host.ok(&["inspect", "-f", "{{.Name}}", "web"]).trim(), "/web");
    let archive = host.dir().join("made.tar").display().to_string();
    host.ok(&["save", "-o", &archive, "made:1"]);
    host.ok(&["rmi", "made:1"]);
    host.ok(&["load", "-q", "-i", &archive]);
    assert!(host.ok(&["image", "ls", "--format", "{{.Repository}}:{{.Tag}}"]).contains("made:1"));

    host.ok(&["update", "--memory", "128m", "--restart", "always", "web"]);
    let limits = "{{.HostConfig.Memory}} {{.HostConfig.RestartPolicy.Name}}";
    assert_eq!(host.ok(&["inspect", "--format", limits, "web"]).trim(), "134217728 always");
    assert!(host.fails(&["update", "web"]).contains("nothing to update"));
    assert_eq!(host.ok(&["inspect", "--format", "{{.Driver}}", "data"]).trim(), "local");
    assert!(host.fails(&["inspect", "ghost"]).contains("no such object: ghost"));
    let row = host.ok(&["stats", "--no-stream", "--format", "{{.Name}} {{.MemUsage}}"]);
    assert!(row.starts_with("web ") && row.trim().ends_with("/ 128.0MiB"), "{row}");

    let events = host.ok(&["events", "--since", "1h", "--until", "0s", "--format", "{{.Type}} {{.Action}}"]);
    for want in ["container create", "container start", "container commit", "container update", "image load"] {
        assert!(events.contains(want), "event {want} is missing: {events}");
    }
    // Without a terminal, the client cannot ask for confirmation and requires `--force`.
    assert!(host.fails(&["system", "prune"]).contains("--force"));
    host.ok(&["rm", "-f", "web"]);
    let pruned = host.ok(&["system", "prune", "-f", "-a"]);
    assert!(pruned.contains("Untagged: made:1") && pruned.contains("reclaimed space"), "{pruned}");
    assert!(host.ok(&["volume", "ls", "-q"]).contains("data"), "volumes are only pruned on request");
}

#[test]
fn service_flags_add_and_remove_settings() {
    require_root!();
    let cluster = one_host();
    let host = cluster.host(1);
    host.ok(&["swarm", "init", "--advertise-addr", host.addr()]);
    let vars = write(host, "vars", "# colours\nRED=1\nGREEN=2\n");
    let create = ["service", "create", "-d", "--name", "web", "--no-resolve-image", "--env-file", &vars];
    let settings = [
        "--dns=10.0.0.9",
        "--dns-search=ex.am",
        "--dns-option=ndots:2",
        "--host=db:10.1.2.3",
        "--mount=type=tmpfs,dst=/scratch",
        "--group=5",
        "--container-label=team=a",
        "--sysctl=net.ipv4.ip_unprivileged_port_start=80",
        "--ulimit=nofile=100:200",
        "--placement-pref=spread=node.labels.zone",
        "--entrypoint=sh -c 'sleep 1000'",
        "--tty",
        "--read-only",
    ];
    host.ok(&[&create[..], &settings, &["box"]].concat());
    host.await_replicas("web", "1/1");
    let (name, pid) = host.running().into_iter().next().unwrap();
    assert!(name.starts_with("web.1."), "{name}");
    // The file is empty for a moment while the shell executes `sleep`.
    let environment = || std::fs::read_to_string(format!("/proc/{pid}/environ")).unwrap();
    wait_until("the process has its variables", LIMIT, || (environment().contains("GREEN=2"), environment()));
    let pretty = host.ok(&["service", "inspect", "--pretty", "web"]);
    assert!(pretty.contains("Name:\t\tweb\n") && pretty.contains("Target:\t/scratch\n"), "{pretty}");
    let template = "{{with .Spec.TaskTemplate.ContainerSpec}}{{.DNSConfig.Search}} {{.Hosts}} {{.Command}}{{end}}";
    let settings = host.ok(&["service", "inspect", "--format", template, "web"]);
    assert_eq!(settings.trim(), "[ex.am] [10.1.2.3 db] [sh -c sleep 1000]");

    let removals = [
        "--env-rm=RED",
        "--env-rm=GREEN",
        "--dns-rm=10.0.0.9",
        "--dns-search-rm=ex.am",
        "--dns-option-rm=ndots:2",
        "--host-rm=db",
        "--mount-rm=/scratch",
        "--group-rm=5",
        "--container-label-rm=team",
        "--sysctl-rm=net.ipv4.ip_unprivileged_port_start",
        "--ulimit-rm=nofile",
        "--placement-pref-rm=spread=node.labels.zone",
        "--tty=false",
        "--read-only=false",
        "--update-monitor=1ms",
    ];
    host.ok(&[&["service", "update", "-q"], &removals[..], &["web"]].concat());
    let spec = host.ok(&["service", "inspect", "--format", "{{json .Spec.TaskTemplate}}", "web"]);
    let spec: serde_json::Value = serde_json::from_str(&spec).unwrap();
    for member in ["Env", "Hosts", "Mounts", "Groups", "Labels", "Sysctls", "Ulimits", "TTY", "ReadOnly"] {
        let value = &spec["ContainerSpec"][member];
        let is_unset = value.is_null() || *value == false || value.as_array().is_some_and(Vec::is_empty);
        assert!(
            is_unset || value.as_object().is_some_and(serde_json::Map::is_empty),
            "{member} should be removed, but is {value}"
        );
    }
    assert!(spec["Placement"]["Preferences"].as_array().is_none_or(Vec::is_empty), "{spec}");

    // A service without a name gets a generated one. Unsupported options are rejected, not ignored.
    let id = host.ok(&["service", "create", "-d", "--no-resolve-image", "--replicas", "0", "box"]);
    assert!(host.ok(&["service", "ls", "--format", "{{.Name}}"]).contains(&id[..12]));
    for (args, want) in [
        (&["swarm", "update", "--external-ca", "protocol=cfssl,url=https://ca"][..], "an external CA is not supported"),
        (&["swarm", "unlock-key"], "no unlock key is set"),
    ] {
        let stderr = host.fails(args);
        assert!(stderr.contains(want), "{args:?}: {stderr}");
    }
}

#[test]
fn client_uses_docker_s_credential_helpers() {
    require_root!();
    let cluster = one_host();
    let host = cluster.host(1);
    // A credential helper that stores credentials in a file.
    let helper = write(
        host,
        "docker-credential-file",
        "#!/bin/sh\ncase $1 in\nstore) cat > \"$STORE\";;\nget) cat > /dev/null; cat \"$STORE\" 2>/dev/null || \
         { echo credentials not found in native keychain; exit 1; };;\nerase) cat > /dev/null; rm -f \"$STORE\";;\nesac\n",
    );
    std::fs::set_permissions(&helper, std::fs::Permissions::from_mode(0o755)).unwrap();
    write(host, "config.json", r#"{"credsStore": "file"}"#);
    let credentials = host.dir().join("credentials");
    let client = |args: &str| {
        let script = format!(
            "export PATH={0}:$PATH DOCKER_CONFIG={0} STORE={1}; {2} -H {3} {args}",
            host.dir().display(),
            credentials.display(),
            program().display(),
            host.socket()
        );
        host.exec("sh", &["-c", &script])
    };
    // Nothing listens at this address. A failed login must not store credentials.
    let refused = client("login -u ann -p secret 127.0.0.1:1");
    assert!(!refused.success && refused.stderr.contains("127.0.0.1:1"), "{refused:?}");
    assert!(!credentials.exists());
    std::fs::write(&credentials, r#"{"ServerURL": "127.0.0.1:1", "Username": "ann", "Secret": "secret"}"#).unwrap();
    let out = client("logout 127.0.0.1:1");
    assert!(out.stdout.contains("Removed login credentials"), "{out:?}");
    assert!(!credentials.exists());
    assert!(client("logout 127.0.0.1:1").stdout.contains("Not logged in"));
    std::fs::remove_file(&helper).unwrap();
    let broken = client("pull 127.0.0.1:1/a");
    assert!(broken.stderr.contains("cannot run credential helper docker-credential-file"), "{broken:?}");
    wait_until("the daemon still responds", LIMIT, || (host.run(&["version"]).success, host.log()));
}

/// Creates a CA and certificates for a daemon at `addr` and for a client: `ca.pem`, `server-*.pem`,
/// `cert.pem` and `key.pem`.
fn make_certificates(dir: &Path, addr: &str) {
    std::fs::create_dir(dir).unwrap();
    let write = |name: &str, text: String| std::fs::write(dir.join(name), text).unwrap();
    let key = || rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca_key = key();
    write("ca.pem", params.self_signed(&ca_key).unwrap().pem());
    let issuer = rcgen::Issuer::new(params, ca_key);
    for (names, cert_file, key_file) in
        [(vec![addr.to_owned()], "server-cert.pem", "server-key.pem"), (Vec::new(), "cert.pem", "key.pem")]
    {
        let own = key();
        let params = rcgen::CertificateParams::new(names).unwrap();
        write(cert_file, params.signed_by(&own, &issuer).unwrap().pem());
        write(key_file, own.serialize_pem());
    }
}

/// Checks that `skep` and `docker` can import each other's exported contexts.
fn check_exported_contexts(skep: &impl Fn(&[&str]) -> CommandOutput, (host, config_dir): (&Host, &str), address: &str) {
    let file = |name: &str| host.dir().join(name).display().to_string();
    let (exported, exported_by_docker) = (file("hive.tar"), file("docker.tar"));
    assert!(skep(&["context", "export", "hive", &exported]).success);
    assert!(skep(&["context", "export", "hive", &exported]).stderr.contains("exists"));
    assert!(skep(&["context", "import", "hive-2", &exported]).success);
    let context = skep(&["context", "inspect", "hive-2"]).stdout;
    assert!(context.contains(address) && context.contains("bees"), "{context}");
    assert!(skep(&["context", "import", "hive-2", &exported]).stderr.contains("already exists"));
    assert!(skep(&["context", "rm", "hive-2"]).success);
    if has_docker() {
        let docker = |args: &[&str]| host.exec("env", &[&[config_dir, "docker", "context"], args].concat());
        for ran in [docker(&["import", "hive-3", &exported]), docker(&["export", "hive-3", &exported_by_docker])] {
            assert!(ran.success, "{ran:?}");
        }
        assert!(skep(&["context", "import", "hive-4", &exported_by_docker]).success);
        assert!(skep(&["-c", "hive-4", "info"]).success, "the export includes the TLS certificates");
        assert!(skep(&["context", "rm", "hive-3", "hive-4"]).success);
    }
}

#[test]
fn client_connects_to_remote_daemons_by_tls_ssh_and_context() {
    require_root!();
    let cluster = TestCluster::new(2);
    let (host, other) = (cluster.host(1), cluster.host(2));
    let (certs, wrong) = (host.dir().join("certs"), host.dir().join("wrong"));
    make_certificates(&certs, host.addr());
    make_certificates(&wrong, host.addr());
    let address = format!("tcp://{}:2376", host.addr());
    let file = |dir: &Path, name: &str| dir.join(name).display().to_string();
    let cert_file = |name: &str| file(&certs, name);
    let files = ["ca.pem", "server-cert.pem", "server-key.pem"].map(cert_file);
    let listen =
        ["-H", &address, "--tlsverify", "--tlscacert", &files[0], "--tlscert", &files[1], "--tlskey", &files[2]];
    host.start_daemon_with(&listen);
    host.import_busybox();
    let config = other.dir().join("config");
    let path = format!("PATH={}:/usr/bin:/bin", other.dir().join("bin").display());
    let config_dir = format!("DOCKER_CONFIG={}", config.display());
    let program = program();
    let skep = |args: &[&str]| other.exec("env", &[&[&config_dir, &path, program.to_str().unwrap()], args].concat());
    let fails_with = |args: &[&str], reason: &str| {
        let ran = skep(args);
        assert!(!ran.success && ran.stderr.contains(reason), "{args:?}: {ran:?}");
    };

    // The daemon rejects clients without a certificate from its CA. Clients reject daemons with a
    // certificate from another CA.
    let tls = |ca: &Path, own: &Path| {
        let files = [file(ca, "ca.pem"), file(own, "cert.pem"), file(own, "key.pem")];
        let flags = ["--tlsverify", "--tlscacert", &files[0], "--tlscert", &files[1], "--tlskey", &files[2]];
        flags.iter().map(|&flag| flag.to_owned()).chain(["-H".into(), address.clone(), "ps".into()]).collect::<Vec<_>>()
    };
    let run_with = |flags: &[String]| skep(&flags.iter().map(String::as_str).collect::<Vec<_>>());
    assert!(run_with(&tls(&certs, &certs)).success);
    assert!(!run_with(&tls(&certs, &wrong)).success);
    let refused = run_with(&tls(&wrong, &certs));
    assert!(!refused.success && refused.stderr.contains("certificate"), "{refused:?}");
    fails_with(&["-H", &address, "ps"], "cannot connect to the daemon");
    fails_with(&["--tls", "-H", &address, "ps"], "cannot connect to the daemon");

    // Both clients can use the daemon through a named context.
    let endpoint = format!(
        "host={address},ca={},cert={},key={}",
        cert_file("ca.pem"),
        cert_file("cert.pem"),
        cert_file("key.pem")
    );
    assert!(skep(&["context", "create", "hive", "--description", "bees", "--docker", &endpoint]).success);
    assert_eq!(skep(&["-c", "hive", "run", "--rm", "busybox", "echo", "hum"]).stdout, "hum\n");
    assert!(skep(&["context", "use", "hive"]).success);
    assert_eq!(skep(&["info", "-f", "{{.Name}}"]).stdout.trim(), host.name());
    assert!(skep(&["context", "ls"]).stdout.lines().any(|line| line.starts_with("hive *") && line.contains(&address)));
    if has_docker() {
        let docker = other.exec("env", &[&config_dir, "docker", "info", "-f", "{{.Name}}"]);
        assert_eq!(docker.stdout.trim(), host.name(), "{docker:?}");
    }
    fails_with(&["context", "create", "hive", "--docker", &endpoint], "already exists");
    fails_with(&["context", "rm", "hive"], "in use");
    fails_with(&["-c", "comb", "ps"], "comb");
    fails_with(&["-c", "hive", "-H", &address, "ps"], "conflicting");

    skep_chaos_tests::serve_ssh(host, other, &format!("SKEP_HOST={}", host.socket()));
    std::os::unix::fs::symlink(&program, host.dir().join("ssh/skep")).unwrap();
    let ssh = format!("host=ssh://root@{}:2222", host.addr());
    assert!(skep(&["context", "create", "far", "--docker", &ssh]).success);
    wait_until("the daemon is reachable by SSH", LIMIT, || {
        let ran = skep(&["-c", "far", "run", "--rm", "busybox", "echo", "from afar"]);
        (ran.stdout == "from afar\n", format!("{ran:?}"))
    });
    check_exported_contexts(&skep, (other, &config_dir), &address);
    assert!(skep(&["context", "rm", "--force", "hive", "far"]).success);
    assert_eq!(skep(&["context", "show"]).stdout, "default\n");
}

/// Commands and flags of `docker` 28 and 29 that `skep` does not have. They belong to unsupported features
/// or other operating systems, or are experimental.
pub(crate) const UNSUPPORTED: &[(&str, &[&str])] = &[
    // Commands for features that the Skep daemon does not implement.
    ("checkpoint", &[]),
    ("plugin", &[]),
    ("manifest", &[]),
    ("trust", &[]),
    ("swarm ca", &["external-ca"]),
    ("secret create", &["driver"]),
    ("service create", &["credential-spec", "isolation"]),
    ("service update", &["credential-spec", "isolation"]),
    ("container start", &["checkpoint", "checkpoint-dir"]),
    ("image ls", &["tree"]),
    // `skep history` lists events. `skep image history` has these flags.
    ("history", &["human", "no-trunc", "platform", "quiet"]),
    ("container run", REAL_TIME_AND_WINDOWS),
    ("container create", REAL_TIME_AND_WINDOWS),
    ("container update", &["cpu-rt-period", "cpu-rt-runtime"]),
];

const REAL_TIME_AND_WINDOWS: &[&str] =
    &["cpu-count", "cpu-percent", "cpu-rt-period", "cpu-rt-runtime", "io-maxbandwidth", "io-maxiops", "use-api-socket"];

/// Returns the long form of a command, such as `container run` for `run`.
fn long_form(command: &str) -> &str {
    match command {
        "images" => "image ls",
        "run" => "container run",
        "create" => "container create",
        "start" => "container start",
        "update" => "container update",
        other => other,
    }
}

/// Parses a help text. Returns the commands and flags in it.
pub(crate) fn parse_help(help: &str) -> (Vec<String>, Vec<String>) {
    let (mut commands, mut flags, mut in_commands) = (Vec::new(), Vec::new(), false);
    for line in help.lines() {
        if !line.is_empty() && !line.starts_with(' ') {
            in_commands = line.ends_with("Commands:");
        }
        let first = line.strip_prefix("  ").filter(|rest| rest.starts_with(|c: char| c.is_ascii_lowercase()));
        if let Some(name) = first.filter(|_| in_commands).and_then(|rest| rest.split_whitespace().next()) {
            commands.push(name.trim_end_matches('*').to_owned());
        }
        let mut words = line.split_whitespace();
        let first = words.next().unwrap_or_default();
        let flag = if first.len() == 3 && first.ends_with(',') { words.next() } else { Some(first) };
        // Skip lines of a description that happen to start with the name of a flag.
        let flag = flag.and_then(|word| word.strip_prefix("--")).filter(|flag| !flag.ends_with([')', '.']));
        flags.extend(flag.map(|flag| flag.trim_end_matches(',').to_owned()).filter(|_| line.starts_with(' ')));
    }
    (commands, flags)
}

#[test]
fn client_accepts_the_commands_and_flags_of_docker() {
    if !has_docker() {
        return;
    }
    let run = |program: &std::ffi::OsStr, args: &[&str]| {
        let output = Command::new(program).args(args).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let version = run("docker".as_ref(), &["--version"]);
    if !version.contains("version 28.") && !version.contains("version 29.") {
        return skep_chaos_tests::skip(&format!(
            "this test needs version 28 or 29 of the docker client, not {version}"
        ));
    }
    let skep = program();
    let (mut queue, mut missing, mut supported, mut flag_count) = (vec![String::new()], Vec::new(), Vec::new(), 0);
    while let Some(command) = queue.pop() {
        let words: Vec<&str> = command.split_whitespace().collect();
        let exceptions = UNSUPPORTED.iter().find(|(name, _)| *name == long_form(&command)).map(|(_, flags)| *flags);
        if exceptions == Some(&[]) {
            continue;
        }
        let (commands, flags) = parse_help(&run("docker".as_ref(), &[&words[..], &["--help"]].concat()));
        flag_count += flags.len();
        let plugins = ["buildx", "compose", "scan"];
        queue.extend(commands.iter().filter(|name| !plugins.contains(&name.as_str())).map(|name| match words.len() {
            0 => name.clone(),
            _ => format!("{command} {name}"),
        }));
        let help = run(skep.as_os_str(), &[&words[..], &["--help"]].concat());
        if help.contains("unrecognized subcommand") {
            missing.push(command);
            continue;
        }
        let known = parse_help(&help).1;
        for flag in flags {
            let is_unsupported = exceptions.is_some_and(|flags| flags.contains(&flag.as_str()));
            // Flags without effect are accepted, but the help does not list them.
            let is_unknown = || {
                let flag = format!("--{flag}");
                let args = [&["-H", "unix:///nowhere"], &words[..], &[&flag]].concat();
                run(skep.as_os_str(), &args).contains("unexpected argument")
            };
            match (known.contains(&flag) || !is_unknown(), is_unsupported) {
                (true, true) => supported.push(format!("{command} --{flag}")),
                (false, false) => missing.push(format!("{command} --{flag}")),
                _ => {}
            }
        }
    }
    assert!(supported.is_empty(), "supported, but listed in UNSUPPORTED: {supported:#?}");
    assert!(missing.is_empty(), "not supported, and not listed in UNSUPPORTED: {missing:#?}");
    assert!(flag_count > 500, "only {flag_count} flags found: cannot parse the help of docker");
}

#[test]
fn client_imports_images_and_shows_disk_usage_and_history() {
    require_root!();
    let cluster = one_host();
    let host = cluster.host(1);
    // When importing from a URL, the daemon downloads the archive.
    host.ok(&["run", "--name", "made", "-v", "data:/data", "box", "sh", "-c", "echo honey > /jar"]);
    host.ok(&["export", "-o", &host.dir().join("jar.tar").display().to_string(), "made"]);
    let dir = host.dir().display().to_string();
    host.spawn("busybox", &["httpd", "-f", "-p", "127.0.0.1:8099", "-h", &dir]);
    let url = "http://127.0.0.1:8099/jar.tar";
    wait_until("the archive is served", LIMIT, || {
        let ran = host.run(&["import", "--platform", "linux/arm64", "-c", "CMD [\"cat\", \"/jar\"]", url, "fetched"]);
        (ran.success, ran.stderr)
    });
    assert_eq!(host.ok(&["inspect", "-f", "{{.Architecture}} {{.Config.Cmd}}", "fetched"]).trim(), "arm64 [cat /jar]");
    let other = host.fails(&["image", "inspect", "--platform", "linux/amd64", "fetched"]);
    assert!(
        other.contains("does not match the specified platform: wanted linux/amd64, actual: linux/arm64"),
        "{other}"
    );
    let summary = host.ok(&["system", "df"]);
    assert!(summary.contains("RECLAIMABLE") && summary.contains("Local Volumes"), "{summary}");
    host.ok(&["create", "--platform", "linux/arm64", "fetched"]);
    let reclaimable = host.ok(&["system", "df", "--format", "{{.Type}} {{.Reclaimable}}"]);
    assert!(reclaimable.starts_with("Images 0B"), "each image has a container: {reclaimable}");
    let all = host.ok(&["system", "df", "-v"]);
    for want in ["Images space usage:", "fetched:latest", "Containers space usage:", "made", "VOLUME NAME", "data"] {
        assert!(all.contains(want), "{want}: {all}");
    }
    // Limit the resources of build steps.
    let context = tempfile::tempdir().unwrap();
    std::fs::write(context.path().join("Dockerfile"), "FROM box\nRUN ulimit -n > /limit\nCMD cat /limit\n").unwrap();
    host.ok(&["builder", "build", "-t", "limited", "--ulimit", "nofile=77:77", context.path().to_str().unwrap()]);
    assert_eq!(host.ok(&["run", "--rm", "limited"]).trim(), "77");
    let steps = host.ok(&["image", "history", "--no-trunc", "--human=false", "limited"]);
    assert!(steps.contains("CREATED AT") && steps.contains("/bin/sh -c ulimit -n > /limit"), "{steps}");
    let refused = host.fails(&["build", "--security-opt", "seccomp=unconfined", context.path().to_str().unwrap()]);
    assert!(refused.contains("security-opt is not supported"), "{refused}");
    // Attach only one of the output streams.
    let command = ["sh", "-c", "echo out; echo err >&2"];
    let ran = host.run(&[&["run", "--rm", "-a", "stderr", "box"], &command[..]].concat());
    assert_eq!((ran.stdout.as_str(), ran.stderr.as_str()), ("", "err\n"));
    assert!(host.fails(&["search", "honey"]).contains("Docker Hub"));
}

#[test]
fn default_route_uses_the_network_with_the_highest_priority() {
    require_root!();
    let cluster = one_host();
    let host = cluster.host(1);
    for (network, subnet) in [("low", "10.81.0.0/24"), ("high", "10.82.0.0/24"), ("higher", "10.83.0.0/24")] {
        host.ok(&["network", "create", "-d", "bridge", "--subnet", subnet, network]);
    }
    let high = "name=high,gw-priority=5,alias=top,ip=10.82.0.9";
    host.ok(&["run", "-d", "--name", "tall", "--network", "low", "--network", high, "box", "sleep", "600"]);
    let default_route = || host.ok(&["exec", "tall", "ip", "route", "show", "default"]);
    assert!(default_route().contains("via 10.82.0.1 "), "{}", default_route());
    let template = "{{with .NetworkSettings.Networks.high}}{{.GwPriority}} {{.IPAddress}} {{.Aliases}}{{end}}";
    assert_eq!(host.ok(&["inspect", "-f", template, "tall"]).trim(), "5 10.82.0.9 [top]");
    host.ok(&["network", "connect", "--gw-priority", "7", "higher", "tall"]);
    assert!(default_route().contains("via 10.83.0.1 "), "{}", default_route());
    host.ok(&["network", "disconnect", "higher", "tall"]);
    assert!(default_route().contains("via 10.82.0.1 "), "{}", default_route());
    host.ok(&["restart", "-t", "0", "tall"]);
    assert!(default_route().contains("via 10.82.0.1 "), "{}", default_route());
    let twice = host.fails(&["run", "--network", high, "--ip", "10.82.0.8", "box", "true"]);
    assert!(twice.contains("conflicting options"), "{twice}");
}
