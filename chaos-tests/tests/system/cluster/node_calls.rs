//! Tests that a user works with all nodes from one manager.

use std::fs;

use skep_chaos_tests::{Host, LIMIT, TestCluster, has_docker, program, require_root, wait_until};

/// Creates a service with one task on the worker, and returns the name of its container.
fn create_on_worker(cluster: &TestCluster, script: &str) -> String {
    let manager = cluster.host(1);
    cluster.hosts().for_each(Host::import_busybox);
    let options = ["--constraint", "node.role==worker", "--stop-grace-period", "0s", "-d", "--name", "db"];
    manager.ok(&[&["service", "create"], &options[..], &["busybox", "sh", "-c", script]].concat());
    manager.await_replicas("db", "1/1");
    cluster.host(2).ok(&["ps", "--format", "{{.Names}}"]).trim().to_owned()
}

#[test]
fn commands_run_on_another_node_through_a_manager() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (manager, worker) = (cluster.host(1), cluster.host(2));
    let name = create_on_worker(&cluster, "echo ready; exec sleep 999");
    let on_worker = |args: &[&str]| manager.ok(&[&["--node", "n2"], args].concat());
    let id = on_worker(&["ps", "-q"]).trim().to_owned();
    assert_eq!(
        (manager.ok(&["--node", "n1", "ps", "-q"]).as_str(), id.as_str()),
        ("", worker.ok(&["ps", "-q"]).trim())
    );
    assert!(on_worker(&["images"]).contains("busybox") && on_worker(&["system", "df"]).contains("Containers"));
    assert_eq!(on_worker(&["run", "--name", "once", "-v", "cache:/cache", "busybox", "echo", "hello"]), "hello\n");
    on_worker(&["system", "prune", "--force"]);
    assert!(manager.fails(&["--node", "n2", "volume", "rm", "cache"]).contains("add --yes"));
    on_worker(&["volume", "rm", "--yes", "cache"]);
    assert_eq!(worker.ok(&["volume", "ls", "-q"]), "");
    assert!(manager.fails(&["--node", "n2", "volume", "rm", "--yes", "cache"]).contains("cache"));
    assert!(manager.fails(&["--node", "n9", "ps"]).contains("node n9 not found"));
    assert!(manager.fails(&["--node", "n2", "uninstall"]).contains("cannot be used with --node"));
    assert!(manager.fails(&["rm", &id]).contains("use 'skep --node n2'"));
    assert!(worker.fails(&["--node", "n1", "ps"]).contains("not a swarm manager"));

    // The containers of tasks need no option, so Docker's client reaches them too.
    let dir = manager.dir().display();
    fs::write(manager.dir().join("dump"), (0..500_000).map(|n| format!("{n}\n")).collect::<String>()).unwrap();
    for client in [Some(program().display().to_string()), has_docker().then(|| "docker".to_owned())].iter().flatten() {
        let run = |line: String| {
            let ran = manager.exec(
                "sh",
                &["-c", &format!("cd {dir}; client() {{ {client} -H {} \"$@\"; }}; {line}", manager.socket())],
            );
            assert!(ran.success, "{line}: {ran:?}");
            ran.stdout
        };
        assert_eq!(run(format!("client logs {id}")), "ready\n");
        assert_eq!(run(format!("client inspect -f '{{{{.Name}}}}' {id}")), format!("/{name}\n"));
        assert!(run(format!("client top {name}")).contains("sleep 999"));
        assert!(run(format!("client stats --no-stream {id}")).contains(&name));
        assert_eq!(run(format!("client exec {id} sh -c 'echo out; exit 7'; echo $?")), "out\n7\n");
        run(format!("client exec -i {id} cat <dump | cmp - dump"));
        assert_eq!(run(format!("client exec -i {id} head -n 1 <dump")), "0\n");
        run(format!("client cp dump {id}:/dump && client cp {id}:/dump copy && cmp dump copy && rm copy"));
    }

    // A dump that is cut off must not look complete.
    std::thread::scope(|scope| {
        let dump = scope.spawn(|| manager.run(&["exec", &id, "sh", "-c", "echo row; touch /begun; sleep 99"]));
        wait_until("the dump has begun", LIMIT, || (worker.run(&["exec", &id, "ls", "/begun"]).success, String::new()));
        worker.kill_daemon();
        worker.start_daemon();
        let dump = dump.join().unwrap();
        assert!(!dump.success && dump.stderr.contains("the output is incomplete"), "{dump:?}");
    });
    worker.stop_daemon();
    assert!(manager.fails(&["logs", &id]).contains("cannot reach node n2"));
}

#[test]
fn followed_logs_continue_after_a_restart_of_the_daemon() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (manager, worker) = (cluster.host(1), cluster.host(2));
    // Each burst of ten lines is one write, so its lines have the same time.
    create_on_worker(&cluster, "i=0; while :; do seq $((i + 1)) $((i + 10)); i=$((i + 10)); sleep 0.1; done");
    let tails = ["all", "3", "0"];
    for tail in tails {
        let (skep, socket, dir) = (program(), manager.socket(), manager.dir().display());
        let script =
            format!("exec {} -H {socket} service logs -f --raw --tail {tail} db >{dir}/{tail}", skep.display());
        manager.spawn("sh", &["-c", &script]);
    }
    let numbers = |tail: &str| -> Vec<u64> {
        let text = fs::read_to_string(manager.dir().join(tail)).unwrap_or_default();
        text.split_inclusive('\n')
            .filter_map(|line| line.strip_suffix('\n'))
            .map(|line| line.parse().unwrap())
            .collect()
    };
    let catch_up = || {
        let last = worker.ok(&["logs", "--tail", "1", worker.ok(&["ps", "-q"]).trim()]).trim().parse().unwrap_or(0);
        for tail in tails {
            wait_until("the client has the latest lines", LIMIT, || {
                (numbers(tail).last() > Some(&last), tail.to_owned())
            });
            let numbers = numbers(tail);
            assert!(numbers.windows(2).all(|pair| pair[1] == pair[0] + 1), "--tail {tail}: {numbers:?}");
        }
    };
    catch_up();
    for stop in [Host::stop_daemon, Host::kill_daemon] {
        stop(worker);
        worker.start_daemon();
        catch_up();
    }
    assert_eq!(numbers("all")[0], 1);
}
