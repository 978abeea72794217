//! Tests `docs/COMPATIBILITY.md`: the daemon must support the operations that the table lists as
//! supported, and reject the others.

use skep_chaos_tests::{TestCluster, require_root};

const TABLE: &str = include_str!("../../../../docs/COMPATIBILITY.md");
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
    let rows: Vec<(&str, &str)> = TABLE.lines().skip_while(|line| *line != "## Operations").filter_map(row).collect();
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

/// Parses the operation and its status in a row of the table.
fn row(line: &str) -> Option<(&str, &str)> {
    let mut cells = line.strip_prefix("| `")?.split(" | ");
    let operation = cells.next()?.strip_suffix('`').filter(|operation| operation.contains(" /"))?;
    Some((operation, cells.next()?))
}
