//! Tests the deletion of files.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

#[test]
fn removing_a_file_succeeds_if_the_file_or_its_directory_is_missing() {
    let directory = tempfile::tempdir().unwrap();
    for file in ["file", "missing/file"] {
        skep_durable_file::remove(&directory.path().join(file)).unwrap();
    }
}
