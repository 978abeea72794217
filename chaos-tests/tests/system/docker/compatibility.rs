//! Tests `docs/COMPATIBILITY.md`: the daemon must support the operations that the page lists as
//! supported, and reject the others.

use skep_chaos_tests::{TestCluster, require_root};

const PAGE: &str = include_str!("../../../../docs/COMPATIBILITY.md");
/// Number of operations in version 1.56 of the Engine API.
const OPERATIONS: usize = 108;
/// Operations that would end the test, or that never return.
const SKIPPED: [&str; 3] = ["POST /swarm/init", "GET /events", "POST /swarm/leave"];

#[test]
fn api_operations_match_the_compatibility_table() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.ok(&["swarm", "init"]);
    let (_, lists) = PAGE.split_once("\n## Operations\n").unwrap();
    let (supported, refused) = lists.split_once("\n### Refused operations\n").unwrap();
    let supported = operations(supported).map(|operation| (operation, "supported"));
    let refused = operations(refused).map(|operation| (operation, "refused"));
    let rows: Vec<(&str, &str)> = supported.chain(refused).collect();
    assert_eq!(rows.len(), OPERATIONS);
    let mut mismatches = Vec::new();
    for (operation, documented) in rows.into_iter().filter(|(operation, _)| !SKIPPED.contains(operation)) {
        let (method, path) = operation.split_once(' ').unwrap();
        let path = path.replace("{id}", "no-such-thing").replace("{name}", "no-such-thing");
        let url = format!("http://localhost/v1.50{path}");
        let socket = host.socket();
        let mut args =
            vec!["-s", "-m", "20", "-w", "\n%{http_code}", "--unix-socket", socket.trim_start_matches("unix://")];
        if method == "HEAD" {
            args.push("-I");
        } else {
            args.extend(["-X", method]);
        }
        if matches!(method, "POST" | "PUT") {
            args.extend(["-H", "Content-Type: application/json", "-d", "{}"]);
        }
        args.push(&url);
        let response = host.exec("curl", &args).stdout;
        let (body, status) = response.rsplit_once('\n').unwrap();
        let is_unsupported = status == "501" || body.contains("not supported yet by this version") || status == "405";
        if is_unsupported != (documented == "refused") || status == "000" {
            mismatches.push(format!("{operation} is documented as {documented}, but returns {status} {body}"));
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// Returns the operations that a part of the page names, such as `GET /info`.
fn operations(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2).filter(|code| code.contains(" /"))
}
