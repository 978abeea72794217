//! Tests containers on a single host with the `docker` client.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};

use skep_chaos_tests::{Host, LIMIT, TestCluster, has_docker, require_root, wait_until};

use crate::readiness::await_listening;

#[test]
fn docker_client_runs_containers() {
    require_root!();
    let Some(cluster) = one_host() else { return };
    let docker = |args: &[&str]| docker(&cluster, args);
    let ok = |args: &[&str]| ok(&cluster, args);
    // In the foreground, the client prints the output and returns the exit code.
    let (code, stdout, stderr) = docker(&["run", "--rm", "skep/whoami", "nonsense"]);
    assert_eq!((code, stdout.as_str()), (2, ""), "{stderr}");
    assert!(stderr.contains("unknown command \"nonsense\""), "{stderr}");
    let (code, _, stderr) = docker(&["run", "--rm", "--entrypoint", "/nothing", "skep/whoami"]);
    assert_eq!(code, 127, "{stderr}");
    wait_until("no container is left", LIMIT, || {
        let list = ok(&["ps", "-a", "-q"]);
        (list.is_empty(), list)
    });

    // Run a detached container with a published port, a memory limit and an environment variable.
    let id = ok(&[
        "run",
        "-d",
        "--name",
        "web",
        "-p",
        "8080:8000",
        "-e",
        "COLOUR=blue",
        "-m",
        "64m",
        "--label",
        "team=a",
        "--add-host",
        "db:10.9.9.9",
        "skep/whoami",
    ]);
    wait_until("the container responds", LIMIT, || {
        let answer = cluster.host(1).exec("curl", &["-s", "-m", "2", "http://127.0.0.1:8080/"]).stdout;
        (answer.contains("COLOUR=blue"), answer)
    });
    assert_eq!(ok(&["ps", "-q", "--no-trunc", "--filter", "label=team=a"]), id);
    assert_eq!(ok(&["inspect", "-f", "{{.State.Running}} {{.HostConfig.Memory}}", "web"]).trim(), "true 67108864");
    let await_starts = |count: usize| {
        wait_until("the server has logged its start", LIMIT, || {
            let logs = ok(&["logs", "web"]);
            (logs.matches("whoami listens on port 8000").count() == count, logs)
        });
    };
    await_starts(1);
    let (code, _, stderr) = docker(&["run", "-d", "--name", "web", "skep/whoami"]);
    assert!(code == 125 && stderr.contains("in use"), "{code} {stderr}");
    ok(&["restart", "-t", "2", "web"]);
    // The server ignores SIGTERM until it has installed its signal handler.
    await_starts(2);
    ok(&["stop", "-t", "60", "web"]);
    assert_eq!(ok(&["wait", "web"]).trim(), "0");
    ok(&["start", "web"]);
    ok(&["kill", "web"]);
    assert_eq!(ok(&["wait", "web"]).trim(), "137");
    ok(&["rm", "web"]);
}

#[test]
fn docker_client_uses_streams_terminals_and_execs() {
    require_root!();
    let Some(cluster) = one_host() else { return };
    let ok = |args: &[&str]| ok(&cluster, args);
    cluster.host(1).import_busybox();
    let host = cluster.host(1);
    // Standard input and output work for both `run` and `exec`.
    assert_eq!(docker_with_input(&cluster, &["run", "--rm", "-i", "busybox", "cat"], b"to the end").1, "to the end");
    let terminal = ok(&["run", "--rm", "-t", "busybox", "sh", "-c", "tty; echo $TERM"]);
    assert_eq!(terminal, "/dev/pts/0\r\nxterm\r\n");
    ok(&["run", "-d", "--name", "box", "busybox", "sleep", "1000"]);
    assert_eq!(docker_with_input(&cluster, &["exec", "-i", "box", "sh"], b"echo $((6*7))").1, "42\n");
    // The container's terminal has the size of the client's terminal from the start.
    for program in ["docker", skep_chaos_tests::program().to_str().unwrap()] {
        for command in ["run --rm -it busybox", "exec -it box"] {
            let script = format!("stty rows 57 cols 123; {program} -H {} {command} stty size", host.socket());
            // Keep the client's standard input open.
            let line = format!("[ -p input ] || mkfifo input; script -qec '{script}' /dev/null <> input");
            let ran = host.exec("sh", &["-c", &format!("cd {}; {line}", host.dir().display())]);
            assert_eq!(ran.stdout.lines().next(), Some("57 123"), "{line}: {ran:?}");
        }
    }
    assert_eq!(
        ok(&["exec", "-u", "web", "-w", "/tmp", "-e", "A=b", "box", "sh", "-c", "id -u; pwd; echo $A $HOME"]),
        "1000\n/tmp\nb /home/web\n"
    );
    assert_eq!(
        docker(&cluster, &["exec", "box", "sh", "-c", "echo err >&2; exit 7"]),
        (7, String::new(), "err\n".into())
    );
    let (code, _, stderr) = docker(&cluster, &["exec", "box", "nothing"]);
    assert!(code == 127 && stderr.contains("executable file not found in $PATH"), "{code} {stderr}");
    let (_, _, stderr) = docker(&cluster, &["exec", "-d", "box", "nothing"]);
    assert!(stderr.contains("OCI runtime exec failed"), "{stderr}");
    let (_, _, stderr) = docker(&cluster, &["exec", "-w", "/etc/hosts", "box", "true"]);
    assert!(stderr.contains("is not a directory"), "{stderr}");

    // `SIGPIPE` ends a writer whose reader has exited, as it does outside of containers. No output
    // is lost.
    let lines = ok(&["run", "--rm", "busybox", "sh", "-c", "yes some line | head -n 100000"]);
    assert_eq!(lines.lines().count(), 100_000);
    let ignored = ["grep", "SigIgn", "/proc/self/status"];
    for run in [&["run", "--rm", "busybox"][..], &["exec", "box"]] {
        let output = ok(&[run, &ignored].concat());
        let set = u64::from_str_radix(output.trim_start_matches("SigIgn:").trim(), 16).unwrap();
        assert_eq!(set & (1 << (nix::libc::SIGPIPE - 1)), 0, "SIGPIPE is not ignored");
    }

    // Killing the daemon affects neither the container nor clients that attach later.
    ok(&["run", "-d", "-i", "--name", "echo", "busybox", "cat"]);
    host.kill_daemon();
    host.start_daemon();
    let mut client = Command::new("docker");
    client.arg("-H").arg(host.socket()).args(["attach", "echo"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut client = client.spawn().unwrap();
    client.stdin.as_mut().unwrap().write_all(b"still here\n").unwrap();
    let mut line = String::new();
    BufReader::new(client.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "still here\n");
    drop(client.stdin.take());
    client.kill().unwrap();
    client.wait().unwrap();

    ok(&["pause", "box"]);
    assert!(docker(&cluster, &["exec", "box", "true"]).2.contains("is paused"));
    ok(&["unpause", "box"]);
    ok(&["rename", "box", "crate"]);
    ok(&["update", "--memory", "64m", "crate"]);
    assert_eq!(ok(&["inspect", "-f", "{{.HostConfig.Memory}}", "crate"]).trim(), "67108864");
    assert!(ok(&["top", "crate"]).contains("sleep 1000"));
    assert!(ok(&["stats", "--no-stream", "crate"]).contains("64MiB"));
    ok(&["rm", "-f", "crate", "echo"]);
}

#[test]
fn skep_client_runs_containers() {
    require_root!();
    let Some(cluster) = one_host() else { return };
    let host = cluster.host(1);
    cluster.host(1).import_busybox();
    assert_eq!(host.ok(&["run", "--rm", "-e", "A=b", "busybox", "sh", "-c", "echo $A"]), "b\n");
    assert!(!host.run(&["run", "--rm", "busybox", "false"]).success);
    assert!(host.fails(&["run", "--rm", "busybox", "nonsense"]).contains("not found"));
    host.ok(&["network", "create", "-d", "bridge", "front"]);
    host.ok(&[
        "run",
        "-d",
        "--name",
        "web",
        "--network",
        "front",
        "-v",
        "data:/www",
        "busybox",
        "httpd",
        "-f",
        "-h",
        "/www",
    ]);
    host.ok(&["exec", "web", "sh", "-c", "echo page > /www/index.html"]);
    await_listening(host, "web", 80);
    let page = host.ok(&["run", "--rm", "--network", "front", "busybox", "wget", "-qO-", "http://web/"]);
    assert_eq!(page, "page\n");
    assert!(host.ok(&["inspect", "--format", "{{.State.Status}}", "web"]).contains("running"));
    host.ok(&["stop", "-t", "0", "web"]);
    host.ok(&["rm", "web"]);
    assert!(host.ok(&["volume", "ls"]).contains("data"));
    host.ok(&["volume", "rm", "data"]);
    host.ok(&["network", "rm", "front"]);
}

#[test]
fn restart_policies_apply_to_exits_while_the_daemon_was_down() {
    require_root!();
    let Some(cluster) = one_host() else { return };
    let host = cluster.host(1);
    let ok = |args: &[&str]| ok(&cluster, args);
    cluster.host(1).import_busybox();
    let restarts = |name: &str| ok(&["inspect", "-f", "{{.RestartCount}} {{.State.Status}} {{.State.ExitCode}}", name]);
    ok(&["run", "-d", "--name", "failing", "--restart", "on-failure:2", "busybox", "false"]);
    wait_until("the container is restarted twice and then stays stopped", LIMIT, || {
        let found = restarts("failing");
        (found.trim() == "2 exited 1", found)
    });
    ok(&["run", "-d", "--name", "again", "--restart", "always", "busybox", "sleep", "1000"]);
    ok(&["run", "-d", "--name", "stopped", "--restart", "unless-stopped", "busybox", "sleep", "1000"]);
    ok(&["stop", "-t", "0", "stopped"]);
    // The container exits while the daemon is down. Only its shim notices.
    let pid = ok(&["inspect", "-f", "{{.State.Pid}}", "again"]);
    host.kill_daemon();
    assert!(Command::new("kill").args(["-9", pid.trim()]).status().unwrap().success());
    host.start_daemon();
    wait_until("the container runs again", LIMIT, || {
        let found = restarts("again");
        (found.trim() == "1 running 0", found)
    });
    assert!(restarts("stopped").contains("exited"), "a container stopped by the user stays stopped");
    ok(&["kill", "again"]);
    assert!(restarts("again").contains("exited 137"), "a container killed by the user stays stopped");
    ok(&["rm", "failing", "again", "stopped"]);
}

#[test]
fn images_are_built_saved_and_loaded_and_files_are_copied() {
    require_root!();
    let Some(cluster) = one_host() else { return };
    let ok = |args: &[&str]| ok(&cluster, args);
    cluster.host(1).import_busybox();
    let context = tempfile::tempdir().unwrap();
    let dir = context.path();
    for (name, text) in
        [("Dockerfile", DOCKERFILE), (".dockerignore", "*.log\n"), ("kept.txt", "kept"), ("left-out.log", "secret")]
    {
        std::fs::write(dir.join(name), text).unwrap();
    }
    let dir = dir.to_str().unwrap();
    let build = |tag: &str, argument: &str| {
        ok(&["build", "-q", "-t", tag, "--build-arg", argument, dir]).lines().last().unwrap().to_owned()
    };
    let first = build("built:1", "WHO=bees");
    assert_eq!(ok(&["run", "--rm", "built:1"]), "hello bees\n");
    assert_eq!(ok(&["run", "--rm", "--entrypoint", "ls", "built:1", "/src"]), "Dockerfile\nkept.txt\n");
    assert_eq!(first, build("built:2", "WHO=bees"), "an unchanged build gives the same image");
    assert_ne!(first, build("built:3", "WHO=ants"), "a changed argument gives another image");
    std::fs::write(context.path().join("left-out.log"), "other").unwrap();
    assert_eq!(first, build("built:2", "WHO=bees"), "a changed file in .dockerignore gives the same image");
    std::fs::write(context.path().join("kept.txt"), "changed").unwrap();
    assert_ne!(first, build("built:2", "WHO=bees"), "a changed file that is copied gives another image");
    std::fs::write(context.path().join("Dockerfile"), "FROM busybox\nRUN exit 3\n").unwrap();
    let (code, _, stderr) = docker(&cluster, &["build", "-q", dir]);
    assert!(code == 3 && stderr.contains("returned a non-zero code: 3"), "{code} {stderr}");

    let archive = context.path().join("saved.tar");
    let archive = archive.to_str().unwrap();
    ok(&["save", "-o", archive, "built:1"]);
    let names = Command::new("tar").args(["-xOf", archive, "repositories"]).output().unwrap().stdout;
    assert!(
        String::from_utf8_lossy(&names).starts_with(r#"{"built":{"1":""#),
        "the archive contains the legacy repositories file"
    );
    ok(&["rmi", "built:1", "built:2", "built:3"]);
    assert!(ok(&["load", "-i", archive]).contains("built:1"));
    assert_eq!(ok(&["inspect", "-f", "{{.Id}}", "built:1"]).trim(), first, "the loaded image has the same ID");
    assert_eq!(ok(&["run", "--rm", "built:1"]), "hello bees\n");

    // Files can be copied from and to running and stopped containers. Changes can be listed and
    // committed.
    let kept = context.path().join("kept.txt");
    ok(&["create", "--name", "files", "busybox", "sleep", "1000"]);
    ok(&["cp", kept.to_str().unwrap(), "files:/tmp/"]);
    ok(&["start", "files"]);
    assert_eq!(ok(&["exec", "files", "cat", "/tmp/kept.txt"]), "changed");
    ok(&["exec", "files", "sh", "-c", "rm /etc/group; echo new > /new; ln -s /../../../../etc/shadow /trap"]);
    assert_eq!(ok(&["diff", "files"]), "C /etc\nD /etc/group\nA /new\nC /tmp\nA /tmp/kept.txt\nA /trap\n");
    let out = context.path().join("out");
    let (code, _, _) = docker(&cluster, &["cp", "-L", "files:/trap", out.to_str().unwrap()]);
    assert_ne!(code, 0, "links must not be followed out of the container");
    ok(&["cp", "files:/new", out.to_str().unwrap()]);
    assert_eq!(std::fs::read_to_string(out).unwrap(), "new\n");
    ok(&["commit", "-c", "CMD [\"cat\", \"/new\"]", "files", "kept:1"]);
    assert_eq!(ok(&["run", "--rm", "kept:1"]), "new\n");
    ok(&["rm", "-f", "files"]);
}

#[test]
fn full_disk_loses_no_exit_codes_and_leaves_no_partial_objects() {
    require_root!();
    if !has_docker() {
        return;
    }
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    // Mount a small disk in the host's mount namespace. It disappears with the host.
    std::fs::create_dir_all(host.data()).unwrap();
    assert!(host.exec("mount", &["-t", "tmpfs", "-o", "size=24m", "tmpfs", host.data().to_str().unwrap()]).success);
    host.start_daemon();
    let ok = |args: &[&str]| ok(&cluster, args);
    cluster.host(1).import_busybox();
    let fill = "dd if=/dev/zero of=/fill bs=1M count=100; exit 7";
    assert_eq!(docker(&cluster, &["run", "--name", "filler", "busybox", "sh", "-c", fill]).0, 7);
    host.kill_daemon();
    host.start_daemon();
    assert_eq!(ok(&["inspect", "-f", "{{.State.Status}} {{.State.ExitCode}}", "filler"]), "exited 7\n");
    let (code, _, stderr) = docker(&cluster, &["run", "-d", "--name", "late", "busybox", "sleep", "1000"]);
    assert!(code == 125 && stderr.contains("No space left"), "{code} {stderr}");
    assert!(!ok(&["ps", "-a"]).contains("late"));
    let (_, _, stderr) = docker_with_input(&cluster, &["import", "-", "more"], &vec![1; 4 << 20]);
    assert!(stderr.contains("cannot import the archive"), "{stderr}");
    ok(&["rm", "filler"]);
    // A container that is running when the disk fills up can still be paused, resumed and stopped.
    ok(&["run", "-d", "--name", "live", "busybox", "sleep", "1000"]);
    assert_eq!(docker(&cluster, &["exec", "live", "sh", "-c", fill]).0, 7);
    for change in [&["rename", "live", "renamed"][..], &["update", "--restart", "always", "live"]] {
        assert!(docker(&cluster, change).2.contains("No space left"), "{change:?}");
    }
    assert_eq!(ok(&["inspect", "-f", "{{.Name}} {{.HostConfig.RestartPolicy.Name}}", "live"]), "/live no\n");
    ok(&["pause", "live"]);
    ok(&["unpause", "live"]);
    ok(&["stop", "-t", "0", "live"]);
    assert_eq!(ok(&["wait", "live"]).trim(), "137");
    ok(&["rm", "live"]);
    assert_eq!(ok(&["run", "--rm", "busybox", "echo", "room again"]), "room again\n");
}

#[test]
fn interrupted_build_leaves_nothing_behind() {
    require_root!();
    let Some(cluster) = one_host() else { return };
    let host = cluster.host(1);
    let ok = |args: &[&str]| ok(&cluster, args);
    cluster.host(1).import_busybox();
    let context = tempfile::tempdir().unwrap();
    std::fs::write(context.path().join("Dockerfile"), "FROM busybox\nRUN touch /made\nRUN sleep 1000\n").unwrap();
    let mut client = Command::new("docker");
    client.env("DOCKER_BUILDKIT", "0").arg("-H").arg(host.socket()).arg("build").arg(context.path());
    let mut client = client.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    wait_until("the last build step runs", LIMIT, || {
        let list = ok(&["ps", "--no-trunc"]);
        (list.contains("sleep 1000"), list)
    });
    host.kill_daemon();
    client.wait().unwrap();
    host.start_daemon();
    wait_until("the build container is removed", LIMIT, || {
        let list = ok(&["ps", "-a"]);
        (list.lines().count() == 1, list)
    });
    assert!(!host.data().join("tmp").exists());
    let mounts = host.exec("cat", &["/proc/mounts"]).stdout;
    assert!(!mounts.contains("incoming"), "{mounts}");
    let layers = || std::fs::read_dir(host.data().join("image/layers")).unwrap().count();
    wait_until("only the layer of busybox is left", LIMIT, || (layers() == 1, layers().to_string()));
}

const DOCKERFILE: &str = r#"
FROM busybox AS made
ARG WHO=world
WORKDIR /src
COPY . .
RUN echo "hello $WHO" > /greeting

FROM busybox
COPY --from=made /greeting /greeting
COPY --from=made /src /src
CMD ["cat", "/greeting"]
"#;

#[test]
fn volumes_keep_data_and_invalid_options_are_named_in_errors() {
    require_root!();
    let Some(cluster) = one_host() else { return };
    let ok = |args: &[&str]| ok(&cluster, args);
    cluster.host(1).import_busybox();
    ok(&["volume", "create", "--label", "team=a", "data"]);
    ok(&["run", "--rm", "-v", "data:/data", "busybox", "sh", "-c", "echo kept > /data/file"]);
    assert_eq!(ok(&["run", "--rm", "-v", "data:/other:ro", "busybox", "cat", "/other/file"]), "kept\n");
    assert!(ok(&["run", "--rm", "-v", "from-image:/etc", "busybox", "ls", "/etc"]).contains("passwd"));
    ok(&["run", "--name", "user", "-v", "/nameless", "-v", "data:/data", "busybox", "true"]);
    let (code, _, stderr) = docker(&cluster, &["volume", "rm", "data"]);
    assert!(code != 0 && stderr.contains("in use"), "{stderr}");
    assert_eq!(ok(&["volume", "ls", "-q"]).lines().count(), 3);
    ok(&["rm", "-v", "user"]);
    assert_eq!(ok(&["volume", "ls", "-q"]), "data\nfrom-image\n");
    ok(&["volume", "rm", "data", "from-image"]);
    for (args, reason) in [
        (vec!["run", "--rm", "--gpus", "all", "busybox"], "nvidia-ctk"),
        (vec!["run", "-d", "--restart", "sometimes", "busybox"], "sometimes"),
        (vec!["run", "-m", "1m", "busybox"], "6MB"),
        (vec!["run", "--mount", "type=bind,src=/not/there,dst=/x", "busybox"], "/not/there"),
        (vec!["run", "--rm", "--security-opt", "apparmor=mine", "busybox", "true"], "AppArmor"),
        (vec!["volume", "create", "-d", "nfs", "x1"], "nfs"),
        (vec!["volume", "create", "../up"], "../up"),
    ] {
        let (code, _, stderr) = docker(&cluster, &args);
        assert!(code != 0 && stderr.contains(reason), "{args:?}: {code} {stderr}");
    }
    assert_eq!(ok(&["ps", "-a", "-q"]), "");
}

pub(crate) fn ok(cluster: &TestCluster, args: &[&str]) -> String {
    let (code, stdout, stderr) = docker(cluster, args);
    assert_eq!(code, 0, "docker {args:?}: {stderr}");
    stdout
}

/// Runs the `docker` client like [`docker`], with `input` as its standard input.
fn docker_with_input(cluster: &TestCluster, args: &[&str], input: &[u8]) -> (i32, String, String) {
    let mut client = Command::new("docker");
    client.arg("-H").arg(cluster.host(1).socket()).args(args);
    let mut client = client.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    client.stdin.take().unwrap().write_all(input).unwrap();
    exit_code_and_output(&client.wait_with_output().unwrap())
}

fn exit_code_and_output(output: &std::process::Output) -> (i32, String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code().unwrap(), text(&output.stdout), text(&output.stderr))
}

/// Runs the `docker` client. Returns its exit code, output and errors.
pub(crate) fn docker(cluster: &TestCluster, args: &[&str]) -> (i32, String, String) {
    let mut client = Command::new("docker");
    // Select the classic builder explicitly, or the client may print a warning about BuildKit.
    client.env("DOCKER_BUILDKIT", "0").arg("-H").arg(cluster.host(1).socket()).args(args);
    exit_code_and_output(&client.output().unwrap())
}

/// Starts a host with a daemon. Returns `None` if the `docker` client is not installed.
pub(crate) fn one_host() -> Option<TestCluster> {
    if !has_docker() {
        return None;
    }
    let cluster = TestCluster::new(1);
    cluster.host(1).start_daemon();
    Some(cluster)
}

#[test]
fn failed_starts_report_their_cause_and_exit_code() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    check_exit_codes_of_run(host);
    check_start_errors(host);
}

fn check_exit_codes_of_run(host: &Host) {
    let program = skep_chaos_tests::program();
    let run = |args: &str| {
        let script =
            format!("cd {}; {} -H {} run {args}; echo $?", host.dir().display(), program.display(), host.socket());
        host.exec("sh", &["-c", &script]).stdout.lines().last().unwrap_or_default().to_owned()
    };
    assert_eq!(run("--pull never no/such-image"), "125");
    assert_eq!(run("-d busybox no-such-program"), "127");
    assert_eq!(run("-d --rm busybox /etc"), "126");
    assert_eq!(run("--rm -v ./new:/data busybox touch /data/file"), "0");
    assert!(host.dir().join("new/file").exists());
}

fn check_start_errors(host: &Host) {
    let context = tempfile::tempdir().unwrap();
    let files = [
        ("crlf", "#!/bin/sh\r\necho\r\n"),
        ("bash", "#!/usr/bin/bash\necho\n"),
        ("text", "no program"),
        ("closed", "#!/bin/sh\n"),
    ];
    for (name, text) in files {
        std::fs::write(context.path().join(name), text).unwrap();
    }
    let lines = "FROM busybox\nCOPY --chmod=755 crlf bash text /\nCOPY --chmod=600 closed /\n";
    std::fs::write(context.path().join("Dockerfile"), lines).unwrap();
    host.ok(&["build", "-t", "broken", context.path().to_str().unwrap()]);
    let program_path = skep_chaos_tests::program();
    for (program, code, reason) in [
        ("/crlf", "127", "exec /crlf: no such file or directory: the file has Windows line endings (CRLF)"),
        ("/bash", "127", "exec /bash: no such file or directory: its interpreter /usr/bin/bash is not in the image"),
        ("/text", "126", "exec /text: exec format error"),
        ("/closed", "126", "permission denied"),
        ("/absent", "127", "stat /absent: no such file or directory"),
    ] {
        let ran = host.exec(
            "sh",
            &[
                "-c",
                &format!("{} -H {} run --name xx broken {program}; echo $?", program_path.display(), host.socket()),
            ],
        );
        assert!(ran.stderr.contains(reason) && ran.stdout.trim() == code, "{program}: {ran:?}");
        let state = host.ok(&["inspect", "-f", "{{.State.ExitCode}} {{.State.Error}}", "xx"]);
        assert!(state.starts_with(code) && state.contains(reason), "{state}");
        host.ok(&["rm", "xx"]);
    }
    // Users other than root can write to the standard streams, and can gain privileges through
    // setuid programs.
    let script = "echo out > /dev/stdout; grep NoNewPrivs /proc/self/status";
    assert_eq!(host.ok(&["run", "--rm", "-u", "1000", "busybox", "sh", "-c", script]), "out\nNoNewPrivs:\t0\n");
    // A bind mount can replace one of the container's default devices.
    let random = ["run", "--rm", "-v", "/dev/zero:/dev/random:ro", "busybox", "head", "-c", "3", "/dev/random"];
    assert_eq!(host.ok(&random), "\0\0\0");
}

/// Tests that the daemon closes the connections of killed clients. The containers print nothing, so
/// no failed write reveals that a client is gone.
#[test]
fn connections_of_disconnected_clients_are_closed() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    host.ok(&["run", "-d", "--name", "plain", "busybox", "sleep", "1000"]);
    host.ok(&["run", "-dt", "--name", "terminal", "busybox", "sleep", "1000"]);
    let skep = skep_chaos_tests::program();
    let open_files = || std::fs::read_dir(format!("/proc/{}/fd", host.daemon_pid())).unwrap().count();
    let before = open_files();
    let mut clients = Vec::new();
    for command in
        [&["attach", "--no-stdin", "plain"][..], &["attach", "--no-stdin", "terminal"], &["logs", "-f", "plain"]]
    {
        for _ in 0..5 {
            let mut client = Command::new(&skep);
            client.arg("-H").arg(host.socket()).args(command).stdout(Stdio::null()).stderr(Stdio::null());
            clients.push(client.spawn().unwrap());
        }
    }
    wait_until("the clients are connected", LIMIT, || (open_files() >= before + 15, String::new()));
    // The daemon periodically looks for disconnected clients. Wait for one such check, which must
    // not affect connected clients.
    std::thread::sleep(std::time::Duration::from_secs(6));
    for mut client in clients {
        assert!(client.try_wait().unwrap().is_none(), "the client is still connected");
        client.kill().unwrap();
        client.wait().unwrap();
    }
    wait_until("the connections of exited clients are closed", LIMIT, || {
        (open_files() < before + 5, open_files().to_string())
    });
}

#[test]
fn restart_waits_for_a_copy_into_the_container() {
    require_root!();
    let cluster = TestCluster::with_busybox();
    let shell = skep_chaos_tests::Terminal::new(cluster.host(1), cluster.host(1).dir().join("copy"));
    shell.ok("mkdir app; head -c 3000000 /dev/zero >app/a; echo last >app/z; tar -cf files.tar app/a app/z");
    shell.ok("skep run -d --name box --stop-signal KILL busybox sh -c 'mkdir -p /app; cat /app/z; exec sleep 999'");
    shell.ok("(head -c 2000000 files.tar; until [ -e go ]; do sleep 0.1; done; tail -c +2000001 files.tar) | skep cp - box:/ &
              for try in $(seq 300); do skep exec box test -e /app/a && break; sleep 0.1; done
              skep restart box & sleep 3; touch go; wait");
    shell.awaits("skep logs box", "last");
}
