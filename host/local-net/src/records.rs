//! Stores the settings of local networks, in one file per network.

use std::path::{Path, PathBuf};
use std::{fs, io};

use skep_host_files::disk;
use skep_model::with_causes;

use crate::LocalNetwork;

/// Reads all networks in `dir`. Logs and skips those that cannot be read.
pub(crate) fn load_all(dir: &Path) -> Vec<LocalNetwork> {
    disk::prepare_store(dir);
    let load = |path: PathBuf| {
        let loaded = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        loaded.inspect_err(|error| {
            tracing::error!(path = %path.display(), error = with_causes(&error), "ignored a network: its record on disk is damaged, so create the network again");
        }).ok()
    };
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| load(entry.path())).collect()
}

pub(crate) fn save(dir: &Path, network: &LocalNetwork) -> io::Result<()> {
    disk::write_whole(&path(dir, network), &serde_json::to_vec_pretty(network)?)
}

pub(crate) fn remove(dir: &Path, network: &LocalNetwork) -> io::Result<()> {
    fs::remove_file(path(dir, network))?;
    disk::sync_directory_of(&path(dir, network))
}

fn path(dir: &Path, network: &LocalNetwork) -> PathBuf {
    dir.join(format!("{}.json", network.id))
}

#[cfg(test)]
mod tests {
    use skep_power_loss::{Cuts, check_power_cuts};

    use super::*;
    use crate::Ipv4Subnet;

    fn network(number: u8) -> LocalNetwork {
        let subnet = format!("10.{number}.0.0/24").parse().unwrap();
        LocalNetwork::new(&format!("net{number}"), Some(Ipv4Subnet::new(subnet)))
    }

    /// Creates three networks and removes one. Does nothing unless the test below starts it.
    #[test]
    fn writer() {
        let Some(writer) = skep_power_loss::writer() else { return };
        let dir = writer.directory.join("networks");
        load_all(&dir);
        for number in 0..3 {
            save(&dir, &network(number)).unwrap();
            println!("\nsaved {number}");
        }
        println!("removing 0");
        remove(&dir, &network(0)).unwrap();
        println!("removed 0");
    }

    #[test]
    fn power_cut_undoes_no_creation_or_removal_of_a_network() {
        let check = |directory: &Path, output: &[String]| {
            let found = load_all(&directory.join("networks"));
            for number in 0..3 {
                let printed = |word: &str| output.contains(&format!("{word} {number}"));
                if printed("removed") || printed("saved") && !printed("removing") {
                    assert_eq!(found.contains(&network(number)), !printed("removed"), "network {number}");
                }
            }
        };
        check_power_cuts("records::tests::writer", Cuts { runs: 1, states: 20, at_least: 200 }, check);
    }
}
