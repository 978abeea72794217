//! Tests that `./data` in a Compose file is a volume, and that a renamed volume keeps its data.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use skep_chaos_tests::{CommandOutput, Host, LIMIT, TestCluster, program, require_root, wait_until};

const OPERATIONS: &str = "http://skep/skep/v1/volume-operations";

/// Writes the Compose file of a service `db` with these mounts into the directory `name`. Returns the directory.
fn write_project(host: &Host, name: &str, mounts: &str) -> PathBuf {
    let dir = host.dir().join(name);
    fs::create_dir_all(dir.join("data")).unwrap();
    let settings = "image: busybox, init: true, command: sleep 999, deploy: {update_config: {monitor: 100ms}}";
    let text = format!("services: {{db: {{{settings}, volumes: [{mounts}]}}}}\nvolumes: {{old: {{}}, new: {{}}}}");
    fs::write(dir.join("compose.yaml"), text).unwrap();
    dir
}

/// Runs a command line in a directory, as root or with the token of a user. All output is in `stdout`.
fn run_in(host: &Host, dir: &Path, token: Option<&str>, line: &str) -> CommandOutput {
    let skep = program().display().to_string();
    let client = match token {
        Some(token) => format!("SKEP_TOKEN={token} {skep} -H unix://{}/run/users.sock", host.dir().display()),
        None => format!("{skep} -H {}", host.socket()),
    };
    host.exec("sh", &["-c", &format!("cd {} && {client} {line} 2>&1 </dev/null", dir.display())])
}

#[track_caller]
fn ok_in(host: &Host, dir: &Path, token: Option<&str>, line: &str) -> String {
    let ran = run_in(host, dir, token, line);
    assert!(ran.success, "skep {line}: {}", ran.stdout);
    ran.stdout
}

#[test]
fn directory_of_a_project_protects_its_node_and_moves_without_being_deleted() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let dir = write_project(host, "shop", "'./data:/data', './data/sub:/sub'");
    let ok = |line: &str| ok_in(host, &dir, None, line);
    ok("up");
    ok("exec db sh -c 'echo one >/sub/rows'");
    assert_eq!(fs::read_to_string(dir.join("data/sub/rows")).unwrap(), "one\n");
    assert!(host.fails(&["node", "drain", "n1"]).contains("shop_dir.data (of shop_db)"));

    // Another application gets its own files, and a deployer keeps those of this one.
    assert!(ok("up -p staging").contains("starts empty"));
    assert_eq!(ok("exec staging_db ls /sub"), "");
    let token = host.ok(&["user", "add", "ci", "--role", "deployer", "-p", "shop"]);
    write_project(host, "shop", "'./data:/data'");
    ok_in(host, &dir, Some(token.trim()), "up --accept lost-mount:shop_dir.data");

    // A link that the deployer's container has left must not make the admin upload files of the host.
    ok("exec shop_db ln -s /etc/apt /data/public");
    write_project(host, "shop", "'./data/public:/www:ro'");
    assert!(run_in(host, &dir, None, "up").stdout.contains("is a symbolic link in ./data"));
    write_project(host, "shop", "'./data:/data'");

    assert!(ok("volume move shop_dir.data n2").contains("shop/data is no longer used"));
    ok("exec shop_db sh -c 'echo two >>/data/sub/rows'");
    assert!(ok("up").contains("whose files are on node n2"));
    ok("volume move shop_dir.data n1");
    assert_eq!(ok("exec shop_db cat /data/sub/rows"), "one\ntwo\n");
    assert!(ok("down --volumes --yes").contains("Keeping ./data"));
    ok("up");
    assert_eq!(ok("exec shop_db cat /data/sub/rows"), "one\ntwo\n");
    ok("down");
    ok("volume rm --discard-data --yes shop_dir.data");
    assert_eq!(fs::read_to_string(dir.join("data/sub/rows")).unwrap(), "one\n");
}

#[test]
fn deleted_directory_waits_for_a_choice_and_does_not_overwrite_its_standby_copy() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let host = cluster.host(1);
    host.import_busybox();
    host.ok(&["node", "update", "--standby-copies=true", "n2"]);
    let dir = write_project(host, "shop", "{type: bind, source: ./data, target: /data, x-standby: {every: 1s}}");
    let ok = |line: &str| ok_in(host, &dir, None, line);
    let recreate = || fs::remove_dir_all(dir.join("data")).and_then(|()| fs::create_dir(dir.join("data"))).unwrap();
    let await_status = |text: &str| {
        wait_until(text, LIMIT, || {
            let status = host.run(&["status"]).stdout.split_whitespace().collect::<Vec<_>>().join(" ");
            (status.contains(text), status)
        });
    };
    let await_standby = || {
        let template = r#"{{range .Copies}}{{if eq .State "standby"}}{{.DataTime}}{{end}}{{end}}"#;
        let time = || host.ok(&["volume", "inspect", "--format", template, "shop_dir.data"]);
        for _ in 0..2 {
            let before = time();
            wait_until("the standby copy is updated", LIMIT, || (time() != before, host.run(&["status"]).stdout));
        }
    };
    let await_rows = |expected: &str| {
        wait_until("the service runs on the chosen data", LIMIT, || {
            let ran = host.run(&["exec", "shop_db", "sh", "-c", "touch /data/rows && cat /data/rows"]);
            (ran.success && ran.stdout == expected, format!("{ran:?}"))
        });
    };
    ok("up");

    // The user wants to start over.
    await_standby();
    fs::remove_dir_all(dir.join("data")).unwrap();
    await_status("was deleted, moved or replaced");
    fs::create_dir(dir.join("data")).unwrap();
    ok("restore shop_dir.data --from disk --yes");
    await_rows("");
    assert!(ok("volume trash").contains("shop_dir.data"));

    // The user has made a mistake.
    ok("exec db sh -c 'echo one >/data/rows'");
    await_standby();
    // The next update has begun, and waits for the standby node.
    cluster.host(2).pause_daemon(true);
    let is_copying = || {
        let operations =
            host.exec("curl", &["-s", "--unix-socket", &host.socket()["unix://".len()..], OPERATIONS]).stdout;
        (operations.contains(r#""Phase":"copying""#), operations)
    };
    wait_until("an update has begun", LIMIT, is_copying);
    recreate();
    cluster.host(2).pause_daemon(false);
    let refused = run_in(host, &dir, None, "up");
    assert!(!refused.success && refused.stdout.contains("'skep restore shop_dir.data --from standby'"), "{refused:?}");
    await_status("was deleted, moved or replaced");
    ok("restore shop_dir.data --from standby --yes");
    await_rows("one\n");
}

#[test]
fn directory_of_a_deployer_is_uploaded_once() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let host = cluster.host(1);
    host.import_busybox();
    host.ok(&["node", "drain", "n1"]);
    let token = host.ok(&["user", "add", "ci", "--role", "deployer", "-p", "shop"]);
    let dir = write_project(host, "shop", "'./data:/data'");
    let ok = |line: &str| ok_in(host, &dir, Some(token.trim()), line);
    let file = dir.join("data/rows");
    fs::write(&file, "first").unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o660)).unwrap();
    chown(&file, Some(999), Some(998)).unwrap();
    assert!(ok("up").contains("Uploading"));
    assert_eq!(ok("exec db stat -c %u:%g:%a /data/rows"), "999:998:660\n");

    fs::write(&file, "second").unwrap();
    assert!(ok("up").contains("changes are not uploaded"));
    assert_eq!(ok("exec db cat /data/rows"), "first");
}

#[test]
fn renamed_volume_and_project_keep_their_data() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let dir = write_project(host, "shop", "'old:/v', './data:/data'");
    ok_in(host, &dir, None, "up");
    ok_in(host, &dir, None, "exec db sh -c 'echo one >/v/rows; echo two >/data/rows'");

    write_project(host, "shop", "'new:/v', './data:/data'");
    let refused = run_in(host, &dir, None, "up");
    assert!(!refused.success && refused.stdout.contains("volume shop_old on node n1"), "{refused:?}");
    ok_in(host, &dir, None, "up --keep-data");
    assert_eq!(ok_in(host, &dir, None, "exec db cat /v/rows"), "one\n");

    ok_in(host, &dir, None, "down");
    let moved = dir.with_file_name("store");
    fs::rename(&dir, &moved).unwrap();
    host.ok(&["volume", "rename", "shop_new", "store_new"]);
    let refused = run_in(host, &moved, None, "up");
    assert!(!refused.success && refused.stdout.contains("volume shop_dir.data"), "{refused:?}");
    ok_in(host, &moved, None, "up --keep-data");
    assert_eq!(ok_in(host, &moved, None, "exec store_db cat /v/rows /data/rows"), "one\ntwo\n");
    assert_eq!(host.ok(&["volume", "ls", "-q"]), "store_dir.data\nstore_new\n");
}

#[test]
fn deployer_can_share_an_existing_volume_but_not_double_its_database_by_accident() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let dir = write_project(host, "shop", "");
    let service = "{image: busybox, init: true, command: sleep 999, volumes: ['data:/data']}";
    fs::write(
        dir.join("compose.yaml"),
        format!("services: {{db: {service}, sidecar: {service}}}\nvolumes: {{data: }}"),
    )
    .unwrap();
    ok_in(host, &dir, None, "stack deploy --detach=false -c compose.yaml shop");
    let token = host.ok(&["user", "add", "ci", "--role", "deployer", "-p", "shop"]);
    ok_in(host, &dir, Some(token.trim()), "up");
    assert!(host.fails(&["service", "scale", "shop_db=2"]).contains("destroys a database"));
}

#[test]
fn client_on_another_machine_is_refused_a_directory_that_it_cannot_read() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon_with(&["-H", "tcp://127.0.0.1:2375"]);
    cluster.form_swarm(1);
    host.import_busybox();
    let dir = write_project(host, "shop", "'./data:/conf:ro'");
    fs::write(dir.join("data/key"), "secret").unwrap();
    let skep = format!("setpriv --bounding-set -dac_override,-dac_read_search {}", program().display());
    let shell = skep_chaos_tests::Terminal::new(host, dir);
    let plan = format!("{skep} -H tcp://127.0.0.1:2375 plan");

    shell.ok(&plan);
    shell.ok("chmod 0 data/key");
    shell.fails(&plan, "cannot upload");
}
