//! Tests the installation of the first node from another machine.

use std::fs;

use skep_chaos_tests::{Installation, LIMIT, TestCluster, program, require_root, serve_ssh, wait_until};

#[test]
fn init_installs_a_server_and_creates_a_context() {
    require_root!();
    let cluster = TestCluster::new(2);
    let (server, laptop) = (cluster.host(1), cluster.host(2));
    let installation = Installation::prepare(server);
    serve_ssh(server, laptop, &installation.variable());
    let path = format!("PATH={}:/usr/bin:/bin", laptop.dir().join("bin").display());
    let config = format!("DOCKER_CONFIG={}", laptop.dir().join("config").display());
    // Without its symbols, the binary is copied much faster.
    let binary = laptop.dir().join("skep").display().to_string();
    assert!(laptop.exec("strip", &["-o", &binary, program().to_str().unwrap()]).success);
    let skep = |args: &[&str]| laptop.exec("env", &[&[path.as_str(), &config, &binary], args].concat());
    let init =
        |flags: &[&str]| skep(&[&["init", "--port", "2222", "--name", "shop", "root@10.77.0.1"], flags].concat());

    // A binary for the other CPU architecture is refused before anything changes.
    let foreign = laptop.dir().join("foreign");
    let machine = if cfg!(target_arch = "x86_64") { 183 } else { 62 };
    fs::write(&foreign, [&b"\x7fELF\x02\x01"[..], &[0; 12], &[machine, 0]].concat()).unwrap();
    let with_foreign = ["--program", foreign.to_str().unwrap()];
    wait_until("the server is reachable by SSH", LIMIT, || {
        let refused = init(&with_foreign);
        (!refused.success && refused.stderr.contains("make build ARCH="), format!("{refused:?}"))
    });
    assert_eq!(server.exec("ls", &["-A", "/usr/local"]).stdout, "");

    // A binary that needs a missing library is also refused.
    let dynamic = laptop.dir().join("dynamic").display().to_string();
    assert!(laptop.exec("sh", &["-c", &format!("LC_ALL=C sed s/libc.so.6/libq.so.6/ /bin/true >{dynamic}")]).success);
    let refused = init(&["--program", &dynamic]);
    assert!(refused.stderr.contains("libq.so.6") && refused.stderr.contains("Build a static one"), "{refused:?}");
    assert_eq!(server.exec("ls", &["-A", "/usr/local/bin"]).stdout, "");

    let created = init(&[]);
    assert!(created.success && created.stdout.contains("export SKEP_CONTEXT=shop"), "{created:?}");
    assert_eq!(
        skep(&["-c", "shop", "node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"]).stdout,
        "n1 Leader\n"
    );
    assert_eq!(skep(&["context", "show"]).stdout, "default\n", "Docker's client stays with its daemon");
    assert_eq!(server.exec("ls", &["-A", "/usr/local/bin"]).stdout, "skep\n");

    // A colleague's client does not replace the binary of a running cluster.
    let again = init(&with_foreign);
    assert!(again.success && again.stdout.contains("already in a cluster"), "{again:?}");
    assert!(skep(&["init", "--name", "shop", "root@10.77.0.9"]).stderr.contains("exists already"));

    // The daemon of this binary does not start, because it cannot create the file with its ID.
    let shell = installation.terminal(laptop.dir().to_owned());
    shell.ok("LC_ALL=C sed s,daemon-id,daemon/id,g skep >broken; chmod +x broken");
    shell.fails("./broken setup", "The node runs its previous binary again.");
    shell.ok("cmp skep /usr/local/bin/skep; test ! -e /usr/local/lib/skep/previous");
    shell.awaits("skep node ls", "Leader");

    // A binary that is only installed does not run yet.
    shell.ok("echo >>skep; ./skep setup --no-start; ./skep setup");
    shell.ok(&format!("cmp skep /proc/{}/exe", server.daemon_pid()));

    let daemon = server.daemon_pid();
    shell.ok(r#"sed -i 's/}$/,"log-opts":{"max-size":"ten"}}/' /etc/skep/daemon.json"#);
    shell.fails("echo >>skep; ./skep setup", "nothing was changed");
    assert_eq!(server.daemon_pid(), daemon);

    // The installed binary may be the only one that can read older data.
    fs::write(server.data().join("format"), "1").unwrap();
    shell.fails("./skep setup --force", "from a development build");
    shell.fails("cmp skep /usr/local/bin/skep", "EOF");
}
