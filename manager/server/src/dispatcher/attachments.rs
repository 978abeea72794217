//! Attaches standalone containers, which belong to no service, to overlay networks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::SystemTime;

use skep_manager_core::routes::is_proxy;
use skep_manager_core::services::network::attachment_advice;
use skep_model::attachment::PER_NODE_MAX;
use skep_model::{
    AttachmentGrant, AttachmentId, AttachmentRequest, Meta, Network, NetworkAttachment, NodeId, ObjectKey, Timestamp,
    encoding,
};
use skep_orchestrator::allocator::{self, AddressAllocator};
use skep_raft_store::{Key, Store, Tables, Transaction};
use skep_rpc::grpc::{AttachmentReply, AttachmentRequests};
use tonic::Status;

/// Stores the attachments that a node requests, and deletes the ones that it no longer needs.
/// Returns one reply per request.
pub(super) async fn handle(
    store: &Store,
    node: NodeId,
    wanted: &AttachmentRequests,
) -> Result<Vec<AttachmentReply>, Status> {
    let (requests, released) = read(wanted)?;
    let written = store.update(|tables| {
        let now = Timestamp::from_system(SystemTime::now());
        Ok(plan(tables, node, &requests, &released, wanted.complete, now))
    });
    let answers = written.await.map_err(super::write_failed)?;
    Ok(requests.iter().zip(answers).map(|(request, answer)| reply(request.id, answer)).collect())
}

/// Decodes a worker's message into the network attachments to create and the ids of the attachments
/// to release.
pub(super) fn read(wanted: &AttachmentRequests) -> Result<(Vec<AttachmentRequest>, BTreeSet<AttachmentId>), Status> {
    let invalid = |reason: &str| Status::invalid_argument(reason.to_owned());
    let request = |bytes: &Vec<u8>| encoding::decode(bytes).map_err(|error| invalid(&error.to_string()));
    let requests: Vec<AttachmentRequest> = wanted.requests.iter().map(request).collect::<Result<_, _>>()?;
    let mut ids = BTreeSet::new();
    if !requests.iter().all(|request| ids.insert(request.id)) {
        return Err(invalid("duplicate attachment ID"));
    }
    let id = |bytes: &Vec<u8>| AttachmentId::from_bytes(bytes).ok_or_else(|| invalid("invalid attachment ID"));
    let released = wanted.released.iter().map(id).collect::<Result<_, _>>()?;
    Ok((requests, released))
}

fn reply(id: AttachmentId, answer: Result<AttachmentGrant, String>) -> AttachmentReply {
    let (grant, refusal) = match answer {
        Ok(grant) => (encoding::encode(&grant), String::new()),
        Err(refusal) => (Vec::new(), refusal),
    };
    AttachmentReply { id: id.to_bytes().to_vec(), grant, refusal }
}

pub(super) type AttachResult = Result<AttachmentGrant, String>;

/// Returns the changes to write, and the answer to each request. If `complete` is true, `requests`
/// lists all attachments that the node needs, and the node's other attachments are deleted.
pub(super) fn plan(
    tables: &Tables,
    node: NodeId,
    requests: &[AttachmentRequest],
    released: &BTreeSet<AttachmentId>,
    complete: bool,
    now: Timestamp,
) -> (Transaction, Vec<AttachResult>) {
    let mut tx = Transaction::new(now);
    let wanted: BTreeSet<AttachmentId> = requests.iter().map(|request| request.id).collect();
    let is_own = |attachment: &&Arc<NetworkAttachment>| attachment.node == node && !is_proxy(tables, attachment);
    let of_node = || tables.attachments.find(Key::Node(node)).filter(is_own);
    let is_obsolete = |attachment: &NetworkAttachment| {
        released.contains(&attachment.id) || (complete && !wanted.contains(&attachment.id))
    };
    for obsolete in of_node().filter(|attachment| is_obsolete(attachment)) {
        tx.delete(ObjectKey::NetworkAttachment(obsolete.id), obsolete.meta.version);
    }
    let mut existing = of_node().filter(|attachment| !is_obsolete(attachment)).count();
    let mut addresses = AddressAllocator::new(tables);
    let answers = requests.iter().map(|request| {
        if let Some(attachment) = tables.attachments.get(request.id).filter(is_own) {
            let network = tables.networks.get(attachment.network).ok_or("the network was removed")?;
            request.validate()?;
            if attachment.names != request.names {
                tx.update(NetworkAttachment { names: request.names.clone(), ..(**attachment).clone() });
            }
            return Ok(grant(network, attachment));
        }
        let (attachment, network) = attach(tables, node, request, existing, &mut addresses)?;
        existing += 1;
        let granted = grant(network, &attachment);
        tx.create(attachment);
        Ok(granted)
    });
    let answers = answers.collect();
    addresses.write(&mut tx);
    (tx, answers)
}

fn attach<'a>(
    tables: &'a Tables,
    node: NodeId,
    request: &AttachmentRequest,
    existing: usize,
    addresses: &mut AddressAllocator<'_>,
) -> Result<(NetworkAttachment, &'a Network), String> {
    request.validate()?;
    if tables.attachments.get(request.id).is_some() {
        return Err("the attachment id belongs to another node".into());
    }
    if existing >= PER_NODE_MAX {
        return Err(format!(
            "this node has {existing} standalone containers in overlay networks, which is the maximum"
        ));
    }
    let by_id = request.network.parse().ok().and_then(|id| tables.networks.get(id));
    let network = by_id.or_else(|| tables.networks.by_name(&request.network));
    let network = network.ok_or_else(|| format!("network {} not found", request.network))?;
    let name = &network.spec.name;
    if !network.spec.attachable {
        return Err(format!("network {name} is not manually attachable: {}", attachment_advice(tables, network)));
    }
    let address = match request.address {
        Some(address) => addresses.allocate_exact(network, address)?,
        None => addresses.allocate(network).ok_or_else(|| allocator::no_free_address_message(network))?,
    };
    let attachment = NetworkAttachment {
        id: request.id,
        meta: Meta::default(),
        node,
        container: request.container.clone(),
        network: network.id,
        address,
        names: request.names.clone(),
    };
    Ok((attachment, network))
}

fn grant(network: &Network, attachment: &NetworkAttachment) -> AttachmentGrant {
    AttachmentGrant {
        id: attachment.id,
        network: network.id,
        network_name: network.spec.name.clone(),
        subnet: network.subnet,
        gateway: network.gateway,
        internal: network.spec.internal,
        address: attachment.address,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use skep_model::{NetworkId, NetworkSpec, Subnet};

    use super::*;

    const NODE: NodeId = NodeId::from_u128(1);

    struct Swarm {
        tables: Tables,
    }

    impl Swarm {
        fn new() -> Self {
            let mut tables = Tables::default();
            let mut tx = Transaction::new(Timestamp::NEVER);
            for (id, name, attachable) in [(1, "open", true), (2, "closed", false)] {
                let subnet: Subnet = format!("10.0.{id}.0/29").parse().unwrap();
                let spec = NetworkSpec { name: name.into(), attachable, ..NetworkSpec::default() };
                let (id, gateway) = (NetworkId::from_u128(id), subnet.nth(1).unwrap());
                tx.create(Network {
                    id,
                    meta: Meta::default(),
                    owner: skep_model::Owner::Cluster,
                    spec,
                    subnet,
                    gateway,
                    v6: None,
                    cursor: 0,
                });
            }
            tables.apply_for_test(1, tx).unwrap();
            Self { tables }
        }

        fn apply(
            &mut self,
            node: NodeId,
            requests: &[AttachmentRequest],
            released: &[u128],
            complete: bool,
        ) -> Vec<AttachResult> {
            let released = released.iter().map(|&id| AttachmentId::from_u128(id)).collect();
            let (tx, answers) = plan(&self.tables, node, requests, &released, complete, Timestamp::NEVER);
            self.tables.apply_for_test(self.tables.index + 1, tx).unwrap();
            answers
        }

        fn existing(&self) -> Vec<String> {
            self.tables
                .attachments
                .iter()
                .map(|existing| format!("{} {}", existing.container, existing.address))
                .collect()
        }
    }

    fn request(id: u128, network: &str, address: Option<&str>) -> AttachmentRequest {
        AttachmentRequest {
            id: AttachmentId::from_u128(id),
            container: format!("c{id}"),
            network: network.into(),
            names: vec!["db".into()],
            address: address.map(|text| text.parse().unwrap()),
        }
    }

    #[test]
    fn addresses_are_allocated_once_and_released() {
        let mut swarm = Swarm::new();
        let first = swarm.apply(NODE, &[request(1, "open", None), request(2, "OPEN", Some("10.0.1.5"))], &[], true);
        assert_eq!(first[0].as_ref().unwrap().address, Ipv4Addr::new(10, 0, 1, 2));
        // A repeated request, for example after a change of the leader, gets the same answer.
        let again = swarm.apply(NODE, &[request(1, "open", None), request(2, "open", None)], &[], true);
        assert_eq!(again, first);
        assert_eq!(swarm.existing(), ["c1 10.0.1.2", "c2 10.0.1.5"]);
        swarm.apply(NODE, &[], &[1], false);
        assert_eq!(swarm.existing(), ["c2 10.0.1.5"]);
        // Another node cannot take over or release the attachment.
        let theirs = swarm.apply(NodeId::from_u128(2), &[request(2, "open", None)], &[2], true);
        assert!(theirs[0].is_err());
        assert_eq!(swarm.existing(), ["c2 10.0.1.5"]);
        swarm.apply(NODE, &[], &[], true);
        assert!(swarm.existing().is_empty());
    }

    #[track_caller]
    fn refused(request: AttachmentRequest, reason: &str) {
        let mut swarm = Swarm::new();
        swarm.apply(NODE, &[self::request(9, "open", Some("10.0.1.4"))], &[], false);
        let answer = swarm.apply(NODE, &[request], &[], false).remove(0).unwrap_err();
        assert!(answer.contains(reason), "{answer}");
        assert_eq!(swarm.existing().len(), 1);
    }

    #[test]
    fn invalid_requests_are_refused_with_a_reason() {
        refused(request(1, "nope", None), "network nope not found");
        refused(request(1, "closed", None), "--attachable");
        refused(request(1, "open", Some("10.0.1.4")), "10.0.1.4 of network open is in use");
        refused(request(1, "open", Some("10.0.9.4")), "10.0.1.0/29");
        refused(AttachmentRequest { names: vec![String::new()], ..request(1, "open", None) }, "names");
        refused(AttachmentRequest { names: vec!["a".repeat(253); 64], ..request(1, "open", None) }, "bytes in total");
    }
}
