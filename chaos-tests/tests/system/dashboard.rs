//! Tests the dashboard in Chromium, with three managers. `dashboard.py` has the steps.
//!
//! With `SKEP_SCREENSHOTS=DIRECTORY`, the test also takes the screenshots for the documentation.
//! `SKEP_CHART_SECONDS=200` gives the charts time to fill.

use skep_chaos_tests::{TestCluster, require_root};

#[test]
fn team_watches_and_repairs_an_application_in_a_browser() {
    require_root!(alone);
    let cluster = TestCluster::swarm(3, 3);
    let host = cluster.host(1);
    host.import_busybox();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/dashboard.py");
    let mut arguments = vec![script.to_owned(), skep_chaos_tests::program().display().to_string()];
    arguments.extend(
        cluster
            .hosts()
            .flat_map(|host| [host.dir().display().to_string(), host.socket(), host.daemon_pid().to_string()]),
    );
    // Use Debian's Python explicitly, because `PATH` may lead to a different installation.
    let ran = host.exec("/usr/bin/python3", &arguments.iter().map(String::as_str).collect::<Vec<_>>());
    assert!(ran.success, "{}\n{}", ran.stdout, ran.stderr);
}
