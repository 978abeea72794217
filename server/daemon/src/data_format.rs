//! The file that states the format of a data root, so that no build misreads the data of another.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::Context as _;
use skep_membership::{check_format, state_format};
use skep_model::encoding::FORMAT_VERSION;

const FILE: &str = "format";
/// A file that each daemon creates at its first start, after [`FILE`].
pub(crate) const DAEMON_ID_FILE: &str = "daemon-id";

/// Checks that this build can use a data root. Changes nothing, so it must run before anything else opens the data.
///
/// # Errors
///
/// Fails if the data has another format, or if the file with the format cannot be read.
pub fn check_data_format(data_root: &Path) -> anyhow::Result<()> {
    let path = data_root.join(FILE);
    let format = match std::fs::read_to_string(&path) {
        Ok(text) => Some(text.trim().parse().with_context(|| format!("cannot parse {}", path.display()))?),
        Err(error) if error.kind() == ErrorKind::NotFound => format_without_file(data_root),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    format.map_or(Ok(()), |format| check_format(data_root, format))
}

/// Returns the format of a data root that does not state it, or `None` if it has no data yet.
fn format_without_file(data_root: &Path) -> Option<u64> {
    // Only the daemons of development builds have started without writing the file.
    if data_root.join(DAEMON_ID_FILE).exists() {
        return Some(0);
    }
    // To restore a manager, users copy its directory `swarm` into an empty data root.
    state_format(&data_root.join("swarm"))
}

/// Writes the format into a data root that has passed [`check_data_format`].
pub(crate) fn record(data_root: &Path) -> anyhow::Result<()> {
    let path = data_root.join(FILE);
    if path.exists() {
        return Ok(());
    }
    skep_durable_file::write(&path, format!("{FORMAT_VERSION}\n").as_bytes(), 0o644)
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a data root with these files. `refusal` is a part of the expected error.
    #[track_caller]
    fn check(files: &[(&str, &str)], refusal: Option<&str>) {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("swarm")).unwrap();
        for (name, content) in files {
            std::fs::write(root.path().join(name), content).unwrap();
        }

        match (check_data_format(root.path()), refusal) {
            (Ok(()), None) => {}
            (Err(error), Some(refusal)) => assert!(error.to_string().contains(refusal), "{error}"),
            (result, _) => panic!("{files:?}: {result:?}"),
        }
    }

    #[test]
    fn only_empty_data_roots_and_those_of_this_format_are_accepted() {
        check(&[], None);
        check(&[("format", "10\n"), ("daemon-id", "a")], None);
        check(&[("swarm/state.json", r#"{"format": 10}"#)], None);

        check(&[("daemon-id", "a")], Some("from a development build"));
        check(&[("swarm/state.json", r#"{"format": 1}"#)], Some("from a development build"));
        check(&[("format", "11\n")], Some("upgrade skep"));
        check(&[("format", "")], Some("cannot parse"));
    }

    #[test]
    fn new_data_root_is_accepted_at_the_second_start() {
        let root = tempfile::tempdir().unwrap();
        record(root.path()).unwrap();
        std::fs::write(root.path().join(DAEMON_ID_FILE), "a").unwrap();
        check_data_format(root.path()).unwrap();
    }
}
