//! The nftables chain that rejects connections to link-local addresses, and to the other addresses of
//! metadata services. Such a service gives out the credentials of a cloud's machine.

use skep_ip::address_rules::METADATA;

use crate::host_link::MESH_HOST_ADDRESS;
use crate::nftables::{Expression, Family, Field, TCP, Table, UDP, Value};

/// The name of the chain. Callers choose the packets that jump to it.
pub const CHAIN: &str = "reject_metadata";
const DNS_PORT: u16 = 53;

/// Adds [`CHAIN`] to a table.
pub fn add_chain(table: &mut Table) {
    use Expression::{Is, IsReply, IsTranslated, Reject, ResetTcpConnection, Return};

    // Published ports lead to a link-local address of the routing mesh, and their clients come from one.
    let mut rules = vec![vec![IsReply, Return], vec![IsTranslated, Return]];

    // `host.docker.internal` is link-local, too. It is one more address of the node.
    if table.family == Family::V4 {
        rules.push(vec![Is(Field::Destination, Value::Address(MESH_HOST_ADDRESS.into())), Return]);
    }

    // On Google Cloud and Azure, the metadata service is also the DNS server.
    for protocol in [UDP, TCP] {
        rules.push(vec![
            Is(Field::Protocol, Value::Protocol(protocol)),
            Is(Field::DestinationPort, Value::Port(DNS_PORT)),
            Return,
        ]);
    }

    // An answer lets the SDKs of clouds give up at once.
    for (address, prefix_len) in METADATA {
        if address.is_ipv6() == (table.family == Family::V6) {
            let destination = Is(Field::Destination, Value::Subnet(address, prefix_len));
            rules.push(vec![destination.clone(), ResetTcpConnection]);
            rules.push(vec![destination, Reject]);
        }
    }
    table.chain(CHAIN, rules);
}
