//! Tests the keys that only `skep up` applies: extra settings, hooks and jobs.

use serde_json::json;

use super::{check, read, read_in, spec};
use crate::files::ComposeSources;
use crate::host::ComposeHost;
use crate::project::ComposeProject;
use crate::scope::{ComposeConversionSettings, DefaultRestartCondition};

fn read_stack(text: &str) -> Result<ComposeProject, String> {
    let sources = ComposeSources::open(ComposeHost::with_files(&[("compose.yaml", text)]), &[], &[]).unwrap();
    let settings = ComposeConversionSettings { default_restart: DefaultRestartCondition::Always, profiles: Vec::new() };
    ComposeProject::read("shop", &sources, &settings, &sources.load(true).unwrap())
        .map_err(|error| format!("{error:#}"))
}

#[test]
fn settings_of_the_engine_are_converted() {
    for (keys, want) in [
        ("cpu_quota: 5000, cpuset: 0-1", json!({"Limits": {"cpu_quota_micros": 5000, "cpuset_cpus": "0-1"}})),
        ("pid: host, umask: '027'", json!({"Options": {"pid_mode": "Host", "umask": 0o027}})),
        ("umask: 0077, ipc: shareable", json!({"Options": {"umask": 0o077, "shared_memory": "Shareable"}})),
        ("runtime: runsc, cpuset: '', cpu_quota: -1", json!({"Runtime": "runsc"})),
        ("security_opt: [apparmor=own]", json!({"Options": {"apparmor": "own"}})),
        ("security_opt: [systempaths=unconfined]", json!({"Options": {"masked_paths": [], "read_only_paths": []}})),
        ("tmpfs: '/a:exec,size=10%,mode=700'", json!({"TmpfsOptions": {"/a": ["exec", "size=10%"]}})),
        (
            "blkio_config: {device_write_bps: [{path: /dev/sda, rate: 1mb}]}",
            json!({"Limits": {"block": [{"kind": "write-bytes", "path": "/dev/sda", "major": 0, "minor": 0, "amount": 1 << 20}]}}),
        ),
        (
            "pre_stop: [{command: flush --all, user: root, environment: [A=1]}]",
            json!({"PreStop": [{"Command": ["flush", "--all"], "User": "root", "Env": ["A=1"]}]}),
        ),
    ] {
        check(keys, "/ContainerSpec/Extra", &want);
    }
}

#[test]
fn restriction_that_cannot_be_applied_is_refused() {
    for (keys, want) in [
        ("storage_opt: {size: 1G}", "storage_opt: not supported"),
        ("security_opt: ['label=filetype:t']", "security_opt[0]: not supported"),
        ("userns_mode: auto", "invalid mode \"auto\""),
        ("cpus: 1, cpu_quota: 5000", "cpus cannot be combined"),
        ("pid: 'service:db'", "there is no service \"db\""),
        ("pre_start: [{user: root}]", "pre_start[0]: command is missing"),
        ("pre_start: [{command: a, per_replica: true}]", "per_replica: not supported"),
        ("pre_start: [{command: a, usr: b}]", "services.web.pre_start[0].usr: unknown key"),
    ] {
        let error = read(&format!("services: {{web: {{image: a, {keys}}}}}"), &[]).unwrap_err();
        assert!(error.contains(want), "{keys}: {error}");
    }
}

#[test]
fn stack_ignores_the_settings_that_swarm_ignores() {
    let keys = "pid: host, cpu_quota: 5000, storage_opt: {size: 1G}, post_start: [{command: a}], tmpfs: '/a:exec', \
                security_opt: [apparmor=own]";
    let project = read_stack(&format!("services: {{web: {{image: a, {keys}}}}}")).unwrap();
    assert_eq!(*project.services[0].spec.task_template.container.extra, Default::default());
    assert_eq!(project.warnings.len(), 6, "{:?}", project.warnings);

    for text in ["services: {web: {image: a, pre_start: [{command: a}]}}", "jobs: {web: {image: a}}"] {
        assert!(read_stack(text).unwrap_err().contains("not supported in a stack"), "{text}");
    }
}

#[test]
fn service_runs_on_the_node_of_the_service_whose_namespace_it_joins() {
    let text =
        "services: {db: {image: a, container_name: pg}, top: {image: a, pid: 'container:pg', ipc: 'service:db'}}";
    let top = spec(&read(text, &[]).unwrap(), "top");
    assert_eq!(top["TaskTemplate"]["ColocatedWith"], json!(["shop_db"]));
    assert_eq!(top["DependsOn"], json!([{"Service": "shop_db", "Condition": "service_started", "Restart": true}]));
}

#[test]
fn service_name_can_be_left_out_of_a_network() {
    let networks = "{default: {}, shared: {aliases: [own], use_service_name_alias: false}}";
    let text = format!("services: {{web: {{image: a, networks: {networks}}}}}\nnetworks: {{shared: {{}}}}");
    let want = json!([{"Target": "shop_default", "Aliases": ["web"]}, {"Target": "shop_shared", "Aliases": ["own"]}]);
    assert_eq!(spec(&read(&text, &[]).unwrap(), "web")["TaskTemplate"]["Networks"], want);
}

#[test]
fn steps_of_pre_start_are_jobs_that_run_in_order_before_their_service() {
    let text = "
services:
  db: {image: db}
  web:
    build: .
    user: app
    command: serve
    environment: {A: '1', B: '1'}
    ports: ['80:80']
    volumes: ['data:/data']
    networks: {default: {aliases: [www]}}
    depends_on: [db]
    deploy: {replicas: 2, placement: {constraints: [node.role==worker]}}
    external_links: [old]
    pre_start:
      - {image: busybox, command: chown app /data}
      - {command: migrate, environment: [B=2]}
volumes: {data: {}}";
    let mut project = read(text, &[]).unwrap();
    let keys = Vec::from_iter(project.services.iter().map(|service| service.key.as_str()));
    assert_eq!(keys, ["db", "web-pre-start-1", "web-pre-start-2", "web"]);
    assert_eq!(project.warnings.len(), 1, "{:?}", project.warnings);

    let [_, chown, migrate, web] = &project.services[..] else { unreachable!() };
    assert!(chown.image == "busybox" && chown.build.is_none() && chown.spec.task_template.container.user.is_empty());
    assert!(migrate.image == web.image && migrate.build.is_some());
    let task = &migrate.spec.task_template;
    assert_eq!(task.container.env, ["A=1", "B=2"]);
    assert_eq!(task.container.args, ["migrate"]);
    assert_eq!(task.container.mounts, web.mounts());
    assert_eq!(task.placement, web.spec.task_template.placement);
    assert_eq!(task.networks[0].aliases, ["web-pre-start-2"]);
    assert_eq!(migrate.spec.mode, skep_model::ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 });
    assert_eq!(migrate.spec.ports().count(), 0);
    for (service, previous) in [(migrate, chown), (web, migrate)] {
        let awaited = Vec::from_iter(service.spec.depends_on.iter().map(|dependency| dependency.service.as_str()));
        assert_eq!(awaited, ["shop_db", previous.name()]);
    }

    project.select_only(&["web".to_owned()]).unwrap();
    assert_eq!(project.services.len(), 3, "the steps are part of their service, also with --no-deps");
}

#[test]
fn triggers_of_a_job_become_its_schedule() {
    let with = |triggers: &str| read(&format!("jobs: {{dump: {{image: a, triggers: {triggers}}}}}"), &[]);
    for (triggers, want) in [
        ("{manual: true}", json!({"Cron": "", "Triggers": "users-only"})),
        ("{schedule: ['0 3 * * *']}", json!({"Cron": "0 3 * * *", "SkipsWhileBusy": true})),
        (
            "{manual: false, schedule: [{cron: '@daily', timezone: Asia/Tokyo, concurrency: queue, missed_fires: skip}]}",
            json!({"Cron": "@daily", "TimeZone": "Asia/Tokyo", "Triggers": "times-only", "SkipsMissed": true}),
        ),
        ("{manual: true, x-timeout: 1s}", json!({"Cron": "", "Triggers": "users-only", "Timeout": 1_000_000_000})),
    ] {
        let job = spec(&with(triggers).unwrap(), "dump");
        assert_eq!(job["Schedule"], want, "{triggers}");
        assert_eq!(job["TaskTemplate"]["RestartPolicy"]["Condition"], "none");
    }
    for (triggers, want) in [
        ("null", "jobs.dump: triggers is missing"),
        ("{manual: false}", "would never run"),
        ("{schedule: [nightly]}", "jobs.dump.triggers.schedule[0]: invalid schedule"),
        ("{schedule: ['@daily', '@hourly']}", "only have one schedule"),
        ("{schedule: [{cron: '@daily', concurrency: allow}]}", "use forbid or queue"),
    ] {
        let error = with(triggers).unwrap_err();
        assert!(error.contains(want), "{triggers}: {error}");
    }
}

#[test]
fn job_is_neither_a_dependency_nor_a_namesake_of_a_service() {
    for (service, want) in [("web: {image: a, depends_on: [dump]}", "use pre_start"), ("dump: {image: a}", "same name")]
    {
        let text = format!("services: {{{service}}}\njobs: {{dump: {{image: a, triggers: {{manual: true}}}}}}");
        let error = read(&text, &[]).unwrap_err();
        assert!(error.contains(want), "{error}");
    }
}

#[test]
fn jobs_are_merged_and_extended_like_services() {
    let base = "services: {web: {image: a, environment: [A=1]}}
jobs: {dump: {extends: web, command: [a], triggers: {schedule: ['@daily']}}}";
    let over = "jobs: {dump: {command: [b], environment: {B: 2}, triggers: {schedule: ['@hourly']}}}";
    let host = ComposeHost::with_files(&[("compose.yaml", base), ("compose.override.yaml", over)]);
    let job = spec(&read_in(&host, &[]).unwrap(), "dump");
    assert_eq!(job["TaskTemplate"]["ContainerSpec"]["Args"], json!(["b"]));
    assert_eq!(job["TaskTemplate"]["ContainerSpec"]["Env"], json!(["A=1", "B=2"]));
    assert_eq!(job["Schedule"]["Cron"], "@hourly");
}

#[test]
fn warning_that_several_services_share_is_given_once() {
    let text = "x-a: &a {image: a, external_links: [old]}\nservices:\n  a: *a\n  b: *a\n  c: *a";
    let project = read(text, &[]).unwrap();
    let [warning] = &project.warnings[..] else { panic!("{:?}", project.warnings) };
    assert!(
        warning.ends_with("services.a.external_links: has no effect: use a common network (also in b, c)"),
        "{warning}"
    );
}
