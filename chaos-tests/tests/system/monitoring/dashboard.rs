//! Tests the dashboard in Chromium. Scripts in Python have the steps.
//!
//! With `SKEP_SCREENSHOTS=DIRECTORY`, the tests also take the screenshots for the documentation.
//! `SKEP_CHART_SECONDS=200` gives the charts time to fill.

use std::path::Path;

use skep_chaos_tests::{TestCluster, has_program, require_root, skip};

#[test]
fn team_watches_and_repairs_an_application_in_a_browser() {
    require_root!();
    if !has_browser() {
        return;
    }
    run_script(&TestCluster::swarm(3, 3), "dashboard.py");
}

#[test]
fn team_finds_last_night_s_crash_among_twenty_applications() {
    require_root!();
    if !has_browser() {
        return;
    }
    let cluster = TestCluster::new(if std::env::var_os("SKEP_SCREENSHOTS").is_some() { 10 } else { 2 });
    for host in cluster.hosts() {
        host.set_clock_offset_hours(-9);
        host.start_daemon();
    }
    cluster.form_swarm(1);
    run_script(&cluster, "dashboard_past.py");
}

/// Takes the README's pictures, after seven minutes of traffic.
#[test]
fn overview_shows_the_traffic_of_several_applications() {
    require_root!();
    if !has_browser() {
        return;
    }
    run_script(&TestCluster::swarm(3, 3), "dashboard_picture.py");
}

fn has_browser() -> bool {
    let has_selenium = Path::new("/usr/lib/python3/dist-packages/selenium").exists();
    if !has_selenium {
        skip("the package python3-selenium is missing");
    }
    has_selenium && has_program("chromium")
}

fn run_script(cluster: &TestCluster, name: &str) {
    let host = cluster.host(1);
    host.import_busybox();
    let script = format!("{}/tests/system/monitoring/{name}", env!("CARGO_MANIFEST_DIR"));
    let mut arguments = vec!["-B".to_owned(), script, skep_chaos_tests::program().display().to_string()];
    arguments.extend(
        cluster
            .hosts()
            .flat_map(|host| [host.dir().display().to_string(), host.socket(), host.daemon_pid().to_string()]),
    );
    // Use Debian's Python explicitly, because `PATH` may lead to a different installation.
    let ran = host.exec("/usr/bin/python3", &arguments.iter().map(String::as_str).collect::<Vec<_>>());
    assert!(ran.success, "{}\n{}", ran.stdout, ran.stderr);
}

#[test]
fn browser_gets_the_link_and_other_accounts_do_not() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shell = crate::shop::terminal(cluster.host(1));
    shell.write(
        "browser",
        "#!/bin/sh
        echo \"argument: $1\" >partial
        echo \"stranger: $(setpriv --reuid 65534 curl -sim 5 $1)\" >>partial
        curl -sim 5 $1 >>partial; mv partial seen; kill $PPID",
    );
    shell.ok("chmod +x browser; BROWSER=./browser SUDO_USER= skep dashboard || true");
    let seen = shell.ok("cat seen");
    let (before, answer) = seen.split_once("stranger: \n").unwrap_or_else(|| panic!("{seen}"));
    assert!(!before.contains("login") && answer.contains("/login#"), "{seen}");
}
