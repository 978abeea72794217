//! Tests the settings, hooks and jobs that `docker compose` has, but Swarm lacks.

use skep_chaos_tests::{Terminal, TestCluster, require_root};

const QUICK: &str =
    "x-quick: &quick {image: busybox, init: true, command: sleep 999, deploy: {update_config: {monitor: 100ms}}}\n";

/// Returns a shell in the project `shop` on the first host. The file can use the settings `*quick`.
fn project<'a>(cluster: &'a TestCluster, compose: &str) -> Terminal<'a> {
    let host = cluster.host(1);
    host.import_busybox();
    let shell = Terminal::new(host, host.dir().join("shop"));
    shell.write("compose.yaml", &format!("{QUICK}{compose}"));
    shell
}

const LIMITED: &str = r#"
services:
  db: {<<: *quick, command: sleep 777, ipc: shareable, shm_size: 8m}
  web:
    <<: *quick
    umask: "027"
    domainname: shop.test
    cpu_quota: 50000
    cpuset: "0"
    tmpfs: ["/scratch:uid=5,mode=700"]
    ipc: service:db
  top: {<<: *quick, init: false, pid: service:db}
"#;

#[test]
fn container_has_the_settings_of_its_file_or_does_not_start() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shell = project(&cluster, LIMITED);
    let output = shell.ok("skep up 2>&1");
    assert!(!output.contains("no effect") && !output.contains("trusted"), "{output}");

    let check = || {
        shell.prints("skep exec web sh -c 'umask; grep Umask /proc/1/status' | xargs", "0027 Umask: 0027");
        shell.prints("skep exec web cat /proc/sys/kernel/domainname", "shop.test");
        shell.prints("skep exec web grep Cpus_allowed_list /proc/1/status | xargs", "Cpus_allowed_list: 0");
        let quota = "cat /sys/fs/cgroup/cpu.max /sys/fs/cgroup/cpu/cpu.cfs_quota_us 2>/dev/null; true";
        shell.prints(&format!("skep exec web sh -c '{quota}' | cut -d ' ' -f 1"), "50000");
        shell.prints("skep exec web stat -c '%u %a' /scratch", "5 700");
    };
    check();
    shell.ok("skep exec db touch /dev/shm/shared; skep exec web test -e /dev/shm/shared");
    shell.ok("skep exec web grep 'size=8192k' /proc/mounts; skep exec top ps | grep 'sleep 777'");

    // An update keeps the settings, and the exported file has them.
    shell.ok("skep service update --env-add A=b shop_web");
    check();
    shell.ok("skep app export | grep 'cpu_quota: 50000'");

    // The host's processes need trust, and a node refuses a restriction that it cannot apply.
    shell.ok("sed -i 's/pid: service:db/pid: host/' compose.yaml; skep up 2>&1 | grep 'has pid: host'");
    shell.ok("skep exec top ps | grep 'skep.* daemon'");
    shell.ok("sed -i 's/pid: host/runtime: runsc/' compose.yaml");
    shell.fails("skep up", "this node has no runtime \"runsc\"");

    shell.prints("skep run --rm --umask 077 busybox sh -c umask", "0077");
}

const HOOKS: &str = r#"
services:
  web:
    <<: *quick
    user: "1000"
    environment: {VERSION: one}
    volumes: ["data:/data"]
    pre_start:
      - {command: chown 1000 /data, user: root}
      - command: sh -c 'echo pre_start $$VERSION >> /data/log'
    post_start:
      - {command: sh -c 'echo post_start $$(id -u) $$A >> /data/log', user: root, environment: {A: b}}
    pre_stop:
      - command: "false"
      - {command: sh -c 'echo pre_stop $$VERSION >> log', working_dir: /data}
jobs:
  report:
    image: busybox
    command: echo reported
    triggers: {manual: true}
  tick:
    image: busybox
    command: echo ticked
    triggers: {manual: false, schedule: ["*/2 * * * * *"]}
volumes: {data: {}}
"#;

#[test]
fn hooks_and_jobs_run_at_their_times() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shell = project(&cluster, HOOKS);
    shell.ok("skep up; skep up");
    shell.prints("skep exec web cat /data/log | xargs", "pre_start one post_start 0 b");

    shell.ok("sed -i 's/VERSION: one/VERSION: two/' compose.yaml; skep up");
    shell.prints("skep exec web tail -n +3 /data/log | xargs", "pre_start two pre_stop one post_start 0 b");

    shell.prints("skep service runs report | grep -c succeeded || true", "0");
    shell.ok("skep service trigger report | grep reported");
    shell.awaits("skep service runs tick", "succeeded");
    shell.fails("skep service trigger tick", "only runs on its schedule");

    // A hook that fails, fails the release.
    shell.ok("cp compose.yaml good.yaml; sed -i 's/echo post_start/echo no route; exit 3; echo/' compose.yaml");
    shell.fails("skep up", "post_start[0] exited with code 3: no route");
    shell.ok("sed 's/chown 1000/chown nobody-at-all/' good.yaml > compose.yaml");
    shell.fails("skep up", "web-pre-start-1");
}
