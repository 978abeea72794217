//! Tests that a file says the same after it was read and written again.

use std::sync::Arc;

use skep_model::SecretId;
use skep_model::container::SecretReference;

use super::Export;
use crate::files::ComposeSources;
use crate::host::ComposeHost;
use crate::project::ComposeProject;
use crate::scope::{ComposeConversionSettings, DefaultRestartCondition};

fn read(text: &str) -> Export {
    let sources = ComposeSources::open(ComposeHost::with_files(&[("compose.yaml", text)]), &[], &[]).unwrap();
    let settings =
        ComposeConversionSettings { default_restart: DefaultRestartCondition::OnFailure, profiles: Vec::new() };
    let project = ComposeProject::read("shop", &sources, &settings, &sources.load(true).unwrap());
    let project = project.unwrap_or_else(|error| panic!("{error:#}\n{text}"));
    let mut export = Export { name: "shop".into(), dir: Some(project.dir), ..Export::default() };
    for service in project.services {
        let mut spec = service.spec;
        for secret in service.secrets {
            let used =
                SecretReference { file: secret.target, secret_id: SecretId::from_u128(0), secret_name: secret.name };
            Arc::make_mut(&mut spec.task_template).container.secrets.push(used);
        }
        export.services.push(spec);
    }
    export.networks = project.networks.into_iter().filter_map(|it| Some((it.name, it.request?))).collect();
    export
}

#[test]
fn simple_file_stays_simple() {
    let text = "name: shop\n\nservices:\n  web:\n    image: nginx\n    restart: always\n    volumes:\n    - data:/data\n\nvolumes:\n  data: {}\n";
    let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(words(&read(text).to_yaml().unwrap()), words(text));
}

#[test]
fn exported_file_gives_the_same_services() {
    let first = read(
        r#"
services:
  db:
    image: postgres:16
    platform: linux/arm64
    entrypoint: []
    command: [sh, -c, 'echo "$$HOME" # no comment']
    environment: {A: "no", B: "1", C: "", D: "two\nlines", E: "22:22", F: "a$$b", G: "null", H: "1e3", I: "0o7"}
    restart: "no"
    user: "999"
    init: true
    shm_size: 256m
    stop_grace_period: 90s
    healthcheck: {test: pg_isready, interval: 1500ms, retries: 3}
    cap_add: [NET_ADMIN]
    security_opt: [no-new-privileges]
    devices: ["/dev/fuse"]
    ulimits: {nofile: {soft: 1, hard: 2}, core: 0}
    extra_hosts: ["host=10.0.0.1"]
    logging: {driver: json-file, options: {max-size: 1m}}
    secrets: [key, {source: shared, target: other, uid: "5", mode: "0400"}]
    networks: {back: {aliases: [pg]}, proxy: {}}
    volumes:
      - "data:/data"
      - "old:/old:ro"
      - "./conf:/conf:ro"
      - /scratch
      - {type: volume, source: nfs, target: /nfs, volume: {nocopy: true, subpath: a}}
      - {type: tmpfs, target: /tmp, tmpfs: {size: 1m, mode: "01777"}}
  migrate: {image: app, command: migrate --all, restart: "no"}
  nightly: {image: app, x-schedule: {cron: "0 3 * * *", timeout: 1h}}
  web:
    image: app
    ports: ["22:22", "127.0.0.1:53:53/udp", "9000", {target: 80, published: 81, mode: host}]
    labels: {team: a}
    depends_on: {db: {condition: service_healthy}, migrate: {condition: service_completed_successfully}}
    x-routes: ["shop.test:80", {host: shop.test, path: /admin, port: 80, basic_auth: key, allow: [10.0.0.0/8]}]
    deploy:
      replicas: 0
      placement: {constraints: [node.labels.a==b]}
      resources: {limits: {cpus: "0.5", memory: 100m}, reservations: {memory: 10m}}
      restart_policy: {condition: on-failure, max_attempts: 2}
      update_config: {parallelism: 0, order: start-first, failure_action: rollback, max_failure_ratio: 0.1}
  worker: {image: app, x-autoscale: {min: 1, max: 3, requests: 10}, x-routes: ["w.test:80"]}
  limited:
    image: app
    runtime: runsc
    domainname: shop.test
    umask: "027"
    pid: service:worker
    ipc: shareable
    uts: host
    cgroup: host
    cgroup_parent: own.slice
    userns_mode: host
    device_cgroup_rules: ["c 1:3 r"]
    annotations: {a: b}
    security_opt: [apparmor=own, systempaths=unconfined, no-new-privileges]
    cpu_shares: 512
    cpu_period: 50000
    cpu_quota: 5000
    cpuset: "0"
    oom_kill_disable: true
    blkio_config:
      weight: 300
      weight_device: [{path: /dev/sda, weight: 20}]
      device_read_iops: [{path: /dev/sda, rate: 5}]
    tmpfs: ["/run:size=1m,mode=700,exec,uid=5"]
    volumes: [{type: bind, source: /mnt, target: /mnt, bind: {recursive: disabled}}]
    networks: {proxy: {use_service_name_alias: false}}
    pre_start: [{command: migrate}]
    post_start: [{command: [a, b c], user: root, working_dir: /a, environment: {A: b}, privileged: true}]
    pre_stop: [{command: flush}]
jobs:
  dump: {image: app, triggers: {manual: true, x-timeout: 1h}}
  hourly: {image: app, triggers: {schedule: ["@hourly"]}}
  mail: {image: app, triggers: {manual: false, schedule: [{cron: "@daily", concurrency: queue, missed_fires: skip}]}}
networks: {back: {internal: true}, proxy: {external: true}}
secrets: {key: {external: true, name: shop_key}, shared: {external: true}}
volumes:
  data: {x-backup: {schedule: "0 * * * *", keep: {daily: 3}, before: [sync]}, x-standby: {every: 1m}}
  old: {external: true, name: legacy}
  nfs: {name: files, driver_opts: {type: nfs, device: ":/files", o: addr=10.0.0.1}}
"#,
    );
    let text = first.to_yaml().unwrap();
    let second = read(&text);
    assert_eq!(first.networks, second.networks, "{text}");
    assert_eq!(first.services.len(), second.services.len());
    for before in &first.services {
        assert_eq!(Some(before), second.services.iter().find(|after| after.name == before.name), "{text}");
    }
}
