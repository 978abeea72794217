//! Tests `skep demo`.

use std::path::Path;
use std::process::Command;

use skep_chaos_tests::{program, require_root};

#[test]
fn demo_runs_and_leaves_nothing_behind() {
    require_root!();
    let output = Command::new(program()).arg("demo").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}\n{}", String::from_utf8_lossy(&output.stderr));
    assert!(text.contains("All nine replicas of the service are running again after"), "{text}");
    assert!(!Path::new("/run/skep-demo").exists());
}
