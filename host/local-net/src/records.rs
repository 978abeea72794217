//! Stores the settings of local networks, in one file per network.

use std::path::{Path, PathBuf};
use std::{fs, io};

use skep_errors::with_causes;
use skep_host_files::disk;
use skep_ip::Subnet;

use crate::local::CONFINED_NETWORK;
use crate::{AddressPool, BridgeConfig, DEFAULT_NETWORK, Ipv4Subnet, Ipv6Subnet, LocalNetwork};

/// Returns the default network and the networks with a record in `dir`. Changes nothing.
///
/// The default network only has a record if it has moved to a subnet from `pools`.
pub fn load_networks(config: &BridgeConfig, pools: &[AddressPool], dir: &Path) -> io::Result<Vec<LocalNetwork>> {
    let subnet = Subnet::new(config.gateway, config.prefix_len)
        .ok_or_else(|| io::Error::other("invalid prefix length for the default bridge"))?;
    let configured = Ipv4Subnet { gateway: config.gateway, range: config.range, ..Ipv4Subnet::new(subnet) };
    let mut networks = load_all(dir);
    let record = networks.extract_if(.., |network| network.id == DEFAULT_NETWORK).last();
    let is_in_pools = |v4: &Ipv4Subnet| pools.iter().any(|pool| pool.base.contains(v4.gateway));
    let moved = record.and_then(|record| record.v4).filter(|v4| config.has_automatic_subnet && is_in_pools(v4));
    let egress = |id| Ipv6Subnet::for_egress(id).filter(|_| config.is_ipv6_only);
    if let Some(confined) = networks.iter_mut().find(|network| network.id == CONFINED_NETWORK) {
        confined.v6 = egress(CONFINED_NETWORK);
    }
    networks.push(LocalNetwork {
        device: config.name.clone(),
        has_automatic_subnet: config.has_automatic_subnet,
        v6: config.v6.clone().or_else(|| egress(DEFAULT_NETWORK)),
        icc_disabled: config.icc_disabled,
        options: config.options.clone(),
        ..LocalNetwork::new(DEFAULT_NETWORK, Some(moved.unwrap_or(configured)))
    });
    Ok(networks)
}

/// Reads all networks in `dir`. Logs and skips those that cannot be read.
fn load_all(dir: &Path) -> Vec<LocalNetwork> {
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

    fn network(number: u8) -> LocalNetwork {
        let subnet = format!("10.{number}.0.0/24").parse().unwrap();
        LocalNetwork::new(&format!("net{number}"), Some(Ipv4Subnet::new(subnet)))
    }

    /// Creates three networks and removes one. Does nothing unless the test below starts it.
    #[test]
    fn writer() {
        let Some(writer) = skep_power_loss::writer() else { return };
        let dir = writer.directory.join("networks");
        disk::prepare_store(&dir);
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
            disk::prepare_store(&directory.join("networks"));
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

    #[test]
    fn default_network_keeps_the_subnet_to_which_it_has_moved_until_one_is_configured() {
        let dir = tempfile::tempdir().unwrap();
        let moved = Ipv4Subnet::new("172.19.0.0/16".parse().unwrap());
        save(dir.path(), &LocalNetwork::new(DEFAULT_NETWORK, Some(moved))).unwrap();
        for (has_automatic_subnet, expected) in [(true, "172.19.0.1"), (false, "172.17.0.1")] {
            let config = BridgeConfig { has_automatic_subnet, ..BridgeConfig::default() };
            let networks = load_networks(&config, &AddressPool::defaults(), dir.path()).unwrap();
            assert_eq!(Vec::from_iter(networks.iter().map(LocalNetwork::host_address)), [expected.parse().ok()]);
        }
    }
}
