//! Tests the table itself. The system test `team` sends each route to a daemon, with each role.

use super::*;

#[test]
fn viewer_changes_nothing() {
    let writes = RULES
        .iter()
        .filter(|rule| rule.2.contains(&LimitedRole::Viewer) && !rule.0.starts_with("GET"))
        .map(|rule| rule.1);
    assert_eq!(writes.collect::<Vec<_>>(), ["/skep/v1/connection", "/skep/v1/dashboard/links"]);
}

#[test]
fn read_only_socket_only_gets_filtered_objects() {
    let rules = || RULES.iter().filter(|rule| rule.2.contains(&LimitedRole::ReadOnly));
    assert!(rules().all(|rule| matches!(rule.0, "GET" | "GET HEAD")));
    let unfiltered: Vec<_> = rules().filter(|rule| rule.4 == Redaction::None).map(|rule| rule.1).collect();
    assert_eq!(unfiltered, ["/_ping", "/version", "/events", "/unsupported-api-version/{version}"]);
}
