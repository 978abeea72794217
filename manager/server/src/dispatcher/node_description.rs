//! Validates what a node reports about itself, as a compromised node may report anything.
//!
//! - Its id, role and swarm are read from the certificate, never from a message.
//! - Its address is that of the session's connection.
//! - Its tunnel keys must differ from those of other nodes. Otherwise, packets for another node
//!   would go to this one.
//! - Its data path address must be a unicast address. A false address does not expose encrypted
//!   packets, because only the node's key decrypts them.
//! - Its generic resources must have valid counts.
//! - Its host name and CSI IDs must be short, and its volume names must be unique, because they are
//!   copied into other objects and messages.
//! - Its lists of volumes, CSI drivers, addresses and firewall problems are truncated.
//! - Its host name, engine labels and platform cannot be verified. Constraints that keep
//!   secrets from a node should therefore use node labels.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, SystemTime};

use skep_model::condition::{Condition, ConditionKind};
use skep_model::generic_resource::validate_node_resources;
use skep_model::node::DataPath;
use skep_model::units::describe_duration;
use skep_model::{ClusterVersion, Node, NodeDescription, Timestamp, encoding};
use skep_raft_store::{Key, Tables};

/// Maximum number of tunnel keys that a node may have at the same time.
const KEYS_MAX: usize = 2;
/// Maximum size of a node's description in bytes. It is limited because every manager stores it.
const DESCRIPTION_LEN_MAX: usize = 256 << 10;
/// The longest host name, in bytes (RFC 1035).
const HOSTNAME_LEN_MAX: usize = 255;
/// The longest ID of a node in a CSI driver, in bytes (from the CSI specification).
const CSI_ID_LEN_MAX: usize = 256;
/// Maximum number of volumes of a node. Further ones are dropped. Workers report fewer than this.
const VOLUMES_MAX: usize = 8192;
/// Maximum number of CSI drivers of a node. Further ones are dropped.
const DEVICES_MAX: usize = 256;
const CSI_DRIVERS_MAX: usize = 256;
/// Maximum number of addresses of a node. Further ones are dropped.
const ADDRESSES_MAX: usize = 64;
/// Maximum number of firewall problems of a node. Further ones are dropped.
const PROBLEMS_MAX: usize = 16;
/// Maximum length of a firewall problem in bytes. Longer ones are truncated.
const PROBLEM_LEN_MAX: usize = 1024;
/// The difference between two clocks that is a condition. A message never waits this long in a session.
const CLOCK_OFFSET_MAX: Duration = Duration::from_secs(120);

/// The reason why a node's description is rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum DescriptionError {
    #[error("the description has {0} bytes, at most {DESCRIPTION_LEN_MAX} are allowed")]
    TooLong(usize),
    #[error("cannot read the description: {0}")]
    Unreadable(String),
    #[error("the host name has {0} bytes, at most {HOSTNAME_LEN_MAX} are allowed")]
    Hostname(usize),
    #[error("the node's ID in a CSI driver has more than {CSI_ID_LEN_MAX} bytes")]
    CsiId,
    #[error("the node reports the same volume twice")]
    DuplicateVolume,
    #[error("the node has {0} tunnel keys, at most {KEYS_MAX} are allowed")]
    Keys(usize),
    #[error("another node has the same tunnel key")]
    KeyTaken,
    #[error("the address of the data path, {0:?}, is not the address of a host")]
    Address(String),
    #[error("{0}")]
    Resources(String),
}

/// Decodes a description and validates everything that does not depend on other nodes.
pub(super) fn read_description(bytes: &[u8], tables: &Tables) -> Result<NodeDescription, DescriptionError> {
    if bytes.len() > DESCRIPTION_LEN_MAX {
        return Err(DescriptionError::TooLong(bytes.len()));
    }
    let mut description: NodeDescription =
        encoding::decode(bytes).map_err(|error| DescriptionError::Unreadable(error.to_string()))?;
    // Nodes of all versions report their proxy in this field.
    if let Some(reason) = description.proxy_problem.take() {
        let cause = format!("its proxy does not run: {reason}");
        description.conditions.insert(ConditionKind::Proxy, Condition::new(cause));
    }
    // Older managers could not decode this kind.
    if let Some(condition) = description.slow_disk.take()
        && tables.cluster().is_some_and(|cluster| cluster.version >= ClusterVersion::LOG_SEGMENTS)
    {
        description.conditions.insert(ConditionKind::DiskSlow, condition);
    }
    truncate_lists(&mut description);
    compare_clock(&mut description, Timestamp::from_system(SystemTime::now()));
    if description.hostname.len() > HOSTNAME_LEN_MAX {
        return Err(DescriptionError::Hostname(description.hostname.len()));
    }
    if description.csi.iter().any(|driver| driver.node_id.len() > CSI_ID_LEN_MAX) {
        return Err(DescriptionError::CsiId);
    }
    let mut names = BTreeSet::new();
    if !description.volumes.iter().all(|volume| names.insert(&volume.name)) {
        return Err(DescriptionError::DuplicateVolume);
    }
    validate_node_resources(&description.resources.generic)
        .map_err(|error| DescriptionError::Resources(error.to_string()))?;
    if let Some(DataPath { keys, addr, .. }) = &description.data_path {
        if keys.len() > KEYS_MAX {
            return Err(DescriptionError::Keys(keys.len()));
        }
        // An empty data path address is valid: other nodes then use the address from which the node
        // connected to the leader.
        if !addr.is_empty() && !addr.parse().is_ok_and(is_unicast) {
            return Err(DescriptionError::Address(addr.clone()));
        }
    }
    Ok(description)
}

/// Adds the `Clock` condition if the node's time differs from the leader's time `now`.
fn compare_clock(description: &mut NodeDescription, now: Timestamp) {
    let Some(sent_at) = description.sent_at.take() else { return };
    let (offset, direction) =
        if sent_at > now { (sent_at.since(now), "ahead of") } else { (now.since(sent_at), "behind") };
    if offset > CLOCK_OFFSET_MAX {
        // Round to minutes: each change of the text is a write to the store.
        let rounded = Duration::from_secs((offset.as_secs() + 30) / 60 * 60);
        let cause = format!("its clock is {} {direction} the leader's", describe_duration(rounded));
        description.conditions.insert(ConditionKind::Clock, Condition::new(cause));
    }
}

/// Truncates the lists in a description. [`DESCRIPTION_LEN_MAX`] alone is not enough, because an
/// empty list item needs up to 24 times as much memory as its encoding.
fn truncate_lists(description: &mut NodeDescription) {
    description.volumes.truncate(VOLUMES_MAX);
    description.copies.truncate(VOLUMES_MAX);
    description.csi.truncate(CSI_DRIVERS_MAX);
    description.addresses.truncate(ADDRESSES_MAX);
    description.firewall_problems.truncate(PROBLEMS_MAX);
    description.devices.truncate(DEVICES_MAX);
    description.port_conflicts.truncate(PROBLEMS_MAX);
    description.routed_subnets.truncate(ADDRESSES_MAX);
    description.subnet_conflicts.truncate(PROBLEMS_MAX);
    let loops = std::mem::take(&mut description.failing_loops).into_iter().take(PROBLEMS_MAX);
    description.failing_loops =
        loops.map(|(name, reason)| (format!("{name:.100}"), format!("{reason:.300}"))).collect();
    for condition in description.conditions.values_mut() {
        condition.evidence.truncate(PROBLEMS_MAX);
        for text in condition.evidence.iter_mut().chain([&mut condition.cause]) {
            text.truncate(text.floor_char_boundary(PROBLEM_LEN_MAX));
        }
    }
    let programs = description.port_conflicts.iter_mut().map(|conflict| &mut conflict.program);
    for problem in description
        .firewall_problems
        .iter_mut()
        .chain(&mut description.subnet_conflicts)
        .chain(programs)
        .chain(&mut description.floating_ip_problem)
        .chain(&mut description.closed_web_ports)
        .chain(&mut description.open_routing)
        .chain(&mut description.devices)
    {
        problem.truncate(problem.floor_char_boundary(PROBLEM_LEN_MAX));
    }
}

fn is_unicast(addr: IpAddr) -> bool {
    !addr.is_unspecified() && !addr.is_multicast() && addr != IpAddr::from(Ipv4Addr::BROADCAST)
}

/// Fails if `node` has a tunnel key that another node has.
pub(super) fn check_keys(tables: &Tables, node: &Node) -> Result<(), DescriptionError> {
    let keys_of = |node: &Node| node.description.data_path.clone().map_or_else(Vec::new, |path| path.keys);
    let keys = keys_of(node);
    let similar =
        keys.iter().filter_map(|key| key.first_chunk()).flat_map(|start| tables.nodes.find(Key::TunnelKey(*start)));
    let mut others = similar.filter(|other| other.id != node.id);
    let is_taken = others.any(|other| keys_of(other).iter().any(|key| keys.contains(key)));
    if is_taken { Err(DescriptionError::KeyTaken) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use skep_model::Timestamp;
    use skep_model::node::{NodeCsiInfo, NodeVolume, testing};
    use skep_raft_store::Transaction;

    use super::*;

    fn description(keys: &[u8], addr: &str) -> NodeDescription {
        let keys = keys.iter().map(|&byte| [byte; 32]).collect();
        let data_path = Some(DataPath { keys, addr: addr.to_owned(), port: 4789 });
        NodeDescription { data_path, ..NodeDescription::default() }
    }

    fn node(id: u128, keys: &[u8]) -> Node {
        Node { description: description(keys, ""), ..testing::node(id) }
    }

    #[test]
    fn node_cannot_take_the_key_of_another() {
        let mut tables = Tables::default();
        let mut transaction = Transaction::new(Timestamp::from_nanos(1));
        transaction.create(node(1, &[2, 1]));
        transaction.create(node(2, &[3]));
        tables.apply_for_test(1, transaction).unwrap();
        assert_eq!(
            check_keys(&tables, &node(2, &[1])),
            Err(DescriptionError::KeyTaken),
            "the key that the other node is replacing"
        );
        assert_eq!(check_keys(&tables, &node(2, &[4, 2])), Err(DescriptionError::KeyTaken));
        assert_eq!(check_keys(&tables, &node(2, &[4, 3])), Ok(()));
        assert_eq!(check_keys(&tables, &node(1, &[2])), Ok(()), "the node's own key");
    }

    #[test]
    fn invalid_descriptions_are_rejected() {
        let read = |description: &NodeDescription| {
            read_description(&encoding::encode(description), &Tables::default()).map(drop)
        };
        assert_eq!(read(&description(&[1, 2], "10.0.0.1")), Ok(()));
        assert_eq!(read(&description(&[1, 2, 3], "")), Err(DescriptionError::Keys(3)));
        for addr in ["224.0.0.1", "255.255.255.255", "0.0.0.0", "ff02::1", "host"] {
            assert_eq!(read(&description(&[1], addr)), Err(DescriptionError::Address(addr.to_owned())));
        }
        let long = NodeDescription { hostname: "n".repeat(DESCRIPTION_LEN_MAX), ..NodeDescription::default() };
        assert_matches!(read(&long), Err(DescriptionError::TooLong(_)));
        let long_name = NodeDescription { hostname: "n".repeat(256), ..NodeDescription::default() };
        assert_eq!(read(&long_name), Err(DescriptionError::Hostname(256)));
        let csi = vec![NodeCsiInfo { node_id: "n".repeat(257), ..NodeCsiInfo::default() }];
        assert_eq!(read(&NodeDescription { csi, ..NodeDescription::default() }), Err(DescriptionError::CsiId));
        let repeated = NodeDescription { volumes: vec![NodeVolume::default(); 2], ..NodeDescription::default() };
        assert_eq!(read(&repeated), Err(DescriptionError::DuplicateVolume));
    }

    #[test]
    fn problem_of_the_proxy_becomes_a_condition() {
        let sent = NodeDescription { proxy_problem: Some("port 443 is in use".into()), ..NodeDescription::default() };
        let read = read_description(&encoding::encode(&sent), &Tables::default()).unwrap();
        assert_eq!(read.conditions[&ConditionKind::Proxy].cause, "its proxy does not run: port 443 is in use");
    }

    #[test]
    fn long_lists_in_a_description_are_truncated() {
        let volume = |number: usize| NodeVolume { name: number.to_string(), ..NodeVolume::default() };
        let long = NodeDescription {
            volumes: (0..=VOLUMES_MAX).map(volume).collect(),
            csi: vec![NodeCsiInfo::default(); CSI_DRIVERS_MAX + 1],
            firewall_problems: vec!["x".repeat(PROBLEM_LEN_MAX + 1); PROBLEMS_MAX + 1],
            ..NodeDescription::default()
        };
        let read = read_description(&encoding::encode(&long), &Tables::default()).unwrap();
        assert_eq!((read.volumes.len(), read.csi.len()), (VOLUMES_MAX, CSI_DRIVERS_MAX));
        assert_eq!(read.firewall_problems, vec!["x".repeat(PROBLEM_LEN_MAX); PROBLEMS_MAX]);
    }
}
