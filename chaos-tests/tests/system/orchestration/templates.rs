//! Tests templates in service specs, secrets and configs, and in `--format`.

use skep_chaos_tests::{Host, LIMIT, TestCluster, has_docker, require_root, wait_until};

/// Tests that templates are expanded for each task, and that invalid ones are rejected when the
/// service is updated.
#[test]
fn templates_are_expanded_for_each_task() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let host = cluster.host(1);
    for host in cluster.hosts() {
        host.import_busybox();
    }
    let script = "hostname; echo $WHO; touch /data/$HOSTNAME; sleep 1000";
    let flags = [
        ["--replicas", "2", "--init", "--no-resolve-image"],
        ["--label", "hive=north", "--hostname", "{{.Node.Hostname}}-{{.Task.Slot}}"],
        ["--env", "WHO={{.Service.Name}} {{index .Service.Labels \"hive\"}} {{.Task.Name}}", "--mount", ""],
    ];
    let mut flags: Vec<_> = flags.concat();
    let mount = "type=volume,source=data-{{.Task.Slot}},target=/data";
    *flags.last_mut().unwrap() = mount;
    host.ok(
        &[&["service", "create", "-d", "--name", "templated"], &flags[..], &["busybox", "sh", "-c", script]].concat()
    );
    host.await_replicas("templated", "2/2");
    wait_until("both tasks have printed their names", LIMIT, || {
        let logs = host.ok(&["service", "logs", "--raw", "templated"]);
        let has_env = |slot: u8| logs.contains(&format!("templated north templated.{slot}."));
        let has_hostname = |slot: u8| (1..=2).any(|node| logs.contains(&format!("n{node}-{slot}")));
        ((1..=2).all(|slot| has_env(slot) && has_hostname(slot)), logs)
    });
    let volumes: String = cluster.hosts().map(|host| host.ok(&["volume", "ls", "-q"])).collect();
    assert!(volumes.contains("data-1") && volumes.contains("data-2"), "{volumes}");
    let refused = host.fails(&["service", "update", "--hostname", "{{.Task.Colour}}", "templated"]);
    assert!(refused.contains("Colour"), "{refused}");
}

/// Creates a file on the host. Returns its path.
fn file(host: &Host, name: &str, text: &str) -> String {
    let path = host.dir().join(name);
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

#[test]
fn secret_and_config_templates_are_expanded_for_each_task() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let host = cluster.host(1);
    for host in cluster.hosts() {
        host.import_busybox();
    }
    let file = |name: &str, text: &str| file(host, name, text);
    host.ok(&["secret", "create", "word", &file("word", "sesame")]);
    let text = "{{.Service.Name}}.{{.Task.Slot}} {{index .Service.Labels \"hive\"}} {{env \"WHO\"}} {{secret \"pass\"}}{{config \"/tail\"}}";
    host.ok(&["config", "create", "--template-driver", "golang", "greeting", &file("greeting", text)]);
    host.ok(&[
        "secret",
        "create",
        "--template-driver",
        "golang",
        "own",
        &file("own", "{{.Task.Slot}}-{{secret \"pass\"}}"),
    ]);
    // A config without a template driver is not expanded, not even as a part of another template.
    host.ok(&["config", "create", "tail", &file("tail", "{{end}}\n")]);
    let script = "cat /etc/greeting; cat /run/secrets/own; echo; sleep 1000";
    let flags = ["--replicas", "2", "--no-resolve-image", "--label", "hive=north", "--env", "WHO={{.Task.Slot}}th"];
    let payloads = ["--config", "source=greeting,target=/etc/greeting", "--config", "source=tail,target=/tail"];
    let secrets = ["--secret", "source=word,target=pass", "--secret", "own"];
    let create = [&["service", "create", "-d", "--name", "filled"], &flags[..], &payloads, &secrets].concat();
    host.ok(&[&create[..], &["busybox", "sh", "-c", script]].concat());
    host.await_replicas("filled", "2/2");
    wait_until("both tasks have printed their expanded files", LIMIT, || {
        let logs = host.ok(&["service", "logs", "--raw", "filled"]);
        let has_printed = |slot: u8| {
            logs.contains(&format!("filled.{slot} north {slot}th sesame{{{{end}}}}\n"))
                && logs.contains(&format!("{slot}-sesame\n"))
        };
        (has_printed(1) && has_printed(2), logs)
    });
    let templating = host.ok(&["config", "inspect", "-f", "{{json .Spec.Templating}}", "greeting"]);
    assert!(templating.contains("golang"), "{templating}");
    for (driver, text, reason) in [("golang", "{{if}", "}}"), ("jinja", "{{ x }}", "unrecognized template driver")] {
        let refused = host.fails(&["config", "create", "--template-driver", driver, "wrong", &file("wrong", text)]);
        assert!(refused.contains(reason), "{refused}");
    }
}

#[test]
fn format_prints_the_same_as_in_docker() {
    require_root!();
    if !has_docker() {
        return;
    }
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    for command in [
        "volume create --label org.shop.team-name=bees data",
        "network create --label org.shop.team-name=bees back",
        "run -d --init --name box --label org.shop.team-name=bees -v data:/data --network back busybox sleep 1000",
    ] {
        host.ok(&Vec::from_iter(command.split(' ')));
    }

    let label = r#"{{.Labels}} {{.Label "org.shop.team-name"}}"#;
    for (command, templates) in [
        (
            "ps",
            vec![label, "{{.Names | upper}} {{.Command}} {{.Networks}} {{.Mounts}} {{.LocalVolumes}} {{.CreatedAt}}"],
        ),
        ("ps", vec![r#"table {{.Label "org.shop.team-name"}}\t{{truncate .ID 4}}\t{{.LocalVolumes}}"#]),
        ("volume ls", vec![label, "{{.Name}} {{.Scope}} {{.Mountpoint}}"]),
        ("network ls --filter name=back", vec![label, "{{.ID}} {{.IPv6}} {{.Internal}}"]),
        ("node ls", vec!["{{.Hostname}} {{.Self}} {{.TLSStatus}}"]),
        ("container inspect box", vec!["{{.ID}} {{if .State.Health}}{{.State.Health.Status}}{{else}}none{{end}}"]),
    ] {
        for template in templates {
            let args = Vec::from_iter(command.split(' ').chain(["--format", template]));
            let (ours, dockers) = (host.ok(&args), host.docker(&args));
            assert!(!dockers.trim().is_empty(), "{args:?}");
            assert!(ours.split_whitespace().eq(dockers.split_whitespace()), "{args:?}:\n{ours}{dockers}");
        }
    }
}
