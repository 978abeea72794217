//! Tests that a file has either its old or its new content after a power cut.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use skep_power_loss::{Cuts, check_power_cuts};

/// Replaces one file several times. Does nothing unless the test below starts it.
#[test]
fn writer() {
    let Some(writer) = skep_power_loss::writer() else { return };
    let file = writer.directory.join("file");
    for number in 0..10 {
        skep_durable_file::write(&file, content(number).as_bytes(), 0o600).unwrap();
        println!("\nwritten {number}");
    }
    skep_durable_file::remove(&file).unwrap();
    println!("\nremoved");
}

fn content(number: u32) -> String {
    number.to_string().repeat(3000)
}

#[test]
fn a_power_cut_leaves_the_old_content_or_the_new_one() {
    let check = |directory: &std::path::Path, output: &[String]| {
        let found = std::fs::read_to_string(directory.join("file")).ok();
        if output.iter().any(|line| line == "removed") {
            assert_eq!(found, None);
            return;
        }
        let last = output.iter().rev().find_map(|line| line.strip_prefix("written ")?.parse::<u32>().ok());
        let next = last.map_or(0, |last| last + 1);
        let allowed = [last.map(content), (next < 10).then(|| content(next))];
        assert!(allowed.contains(&found), "after {last:?}: {:?}", found.map(|text| text[..10].to_owned()));
    };
    check_power_cuts("writer", Cuts { runs: 1, states: 20, at_least: 500 }, check);
}
