//! Tests the table of peers.

use boringtun::noise::TunnResult;

use super::*;

fn packet(source: &str, destination: &str, protocol: u8) -> Vec<u8> {
    let ends = [source, destination].map(|text| text.parse::<IpAddr>().unwrap());
    match ends {
        [IpAddr::V4(source), IpAddr::V4(destination)] => {
            let mut packet = vec![0; 20];
            packet[0] = 0x45;
            packet[9] = protocol;
            packet[12..16].copy_from_slice(&source.octets());
            packet[16..20].copy_from_slice(&destination.octets());
            packet
        }
        [IpAddr::V6(source), IpAddr::V6(destination)] => {
            let mut packet = vec![0; 40];
            packet[0] = 0x60;
            packet[6] = protocol;
            packet[8..24].copy_from_slice(&source.octets());
            packet[24..40].copy_from_slice(&destination.octets());
            packet
        }
        _ => panic!("{source} and {destination} are of two families"),
    }
}

fn peer(number: u8) -> PeerConfig {
    PeerConfig {
        node: NodeId::from_u128(u128::from(number)),
        keys: vec![[number; 32]],
        endpoint: SocketAddr::from(([127, 0, 0, 1], 1)),
        path_mtu_bytes_max: 1500,
        allows_aes_gcm: true,
    }
}

/// Asserts that packets with spoofed source addresses are rejected and valid ones accepted.
/// `entry` and `inner` are the address prefixes of an ingress and a regular network.
#[track_caller]
fn check_admission([entry, inner]: [&str; 2], subnets: [IpSubnet; 2], external: &str, (icmp, other): (u8, u8)) {
    let [gateway, first, second, local] = [1, 2, 3, 9].map(|host| format!("{inner}{host}"));
    let published = format!("{entry}9");
    let address = |text: &str| text.parse::<IpAddr>().unwrap();
    let state = DataPathState {
        peers: [(1, peer(1)), (2, peer(2))].into(),
        addresses: [(address(&first), 1), (address(&second), 2)].into(),
        subnets: subnets.into(),
        gateways: [address(&gateway)].into(),
        ingress: [subnets[0]].into(),
        keys: vec![key(7)],
        ..DataPathState::default()
    };
    let peers = PeerTable::new(&state, &PeerTable::default());
    let own = packet(&first, &local, 6);
    assert!(peers.accepts(1, &own) && !peers.accepts(2, &own));
    assert!(!peers.accepts(1, &packet(&format!("{inner}7"), &local, 6)), "an unused address");
    assert!(peers.accepts(1, &packet(external, &published, 6)), "a client from outside, to the ingress network");
    assert!(!peers.accepts(1, &packet(external, &local, 6)), "from outside into a network");
    assert!(peers.accepts(1, &packet(&gateway, &local, icmp)), "an ICMP message from a gateway");
    assert!(!peers.accepts(1, &packet(&gateway, &local, 6)), "a connection from a gateway");
    assert!(!peers.accepts(1, &packet(&gateway, &local, other)), "an ICMP message of the other address family");
    assert!(!peers.accepts(1, &own[..own.len() - 1]), "a truncated packet");
    let to = |packet: &[u8]| peers.route(BY_ADDRESS, packet).map(|peer| peer.index);
    assert_eq!(to(&packet(&local, &second, 6)), Some(2));
    assert_eq!(to(&packet(&local, &format!("{inner}8"), 6)), None);
    assert_eq!(peers.route(1, &own).map(|peer| peer.index), Some(1));
}

#[test]
fn nodes_only_send_from_addresses_of_their_tasks() {
    let v4 = ["10.0.0.0/24", "10.0.1.0/24"].map(|text| IpSubnet::V4(text.parse().unwrap()));
    check_admission(["10.0.0.", "10.0.1."], v4, "192.0.2.1", (1, 58));
    let v6 = ["fd00::/64", "fd00:1::/64"].map(|text| IpSubnet::V6(text.parse().unwrap()));
    check_admission(["fd00::", "fd00:1::"], v6, "2001:db8::1", (58, 1));
}

fn key(number: u8) -> SecretBytes {
    SecretBytes::new(vec![number; 32])
}

fn one_peer(own: &[u8], peer_key: &[u8]) -> DataPathState {
    let config = PeerConfig {
        node: NodeId::from_u128(1),
        keys: peer_key.iter().map(|&number| [number; 32]).collect(),
        endpoint: SocketAddr::from(([127, 0, 0, 1], 1)),
        path_mtu_bytes_max: 1500,
        allows_aes_gcm: true,
    };
    let keys = own.iter().map(|&number| key(number)).collect();
    DataPathState { keys, peers: [(300, config)].into(), ..DataPathState::default() }
}

#[test]
fn peer_that_completed_a_handshake_but_answers_no_ping_is_silent() {
    let public = |number| *KeyPair::new(&key(number)).unwrap().public.as_bytes();
    let with_peer_key = |own: u8, other: u8| {
        let mut state = one_peer(&[own], &[0]);
        state.peers.get_mut(&300).unwrap().keys = vec![public(other)];
        PeerTable::new(&state, &PeerTable::default())
    };
    let (own, other) = (with_peer_key(7, 8), with_peer_key(8, 7));
    let (peer, other) = (own.get(300).unwrap(), other.get(300).unwrap());
    let (mut request, mut reply, mut end) = ([0; 148], [0; 148], [0; 148]);
    let mut outbound = peer.pairs[0].tunnel(TunnelDirection::Outbound);
    let TunnResult::WriteToNetwork(request) = outbound.format_handshake_initiation(&mut request, true) else {
        panic!("no handshake")
    };
    let mut inbound = other.pairs[0].tunnel(TunnelDirection::Inbound);
    let TunnResult::WriteToNetwork(reply) = inbound.decapsulate(None, request, &mut reply) else { panic!("no reply") };
    assert!(matches!(outbound.decapsulate(None, reply, &mut end), TunnResult::WriteToNetwork(_)));
    drop(outbound);
    assert!(peer.pairs[0].last_handshake().is_some());
    assert!(peer.silence() > Duration::ZERO);
    peer.record_pong(0);
    assert!(peer.silence() < peer.state.known_since.elapsed());
}

#[test]
fn receiver_id_identifies_tunnel() {
    let peers = PeerTable::new(&one_peer(&[7], &[1, 2]), &PeerTable::default());
    for (at, pair) in peers.get(300).unwrap().pairs.iter().enumerate() {
        assert_eq!(usize::from(pair.number), at);
        for direction in [TunnelDirection::Outbound, TunnelDirection::Inbound] {
            let receiver = tunnel_number(300, pair.number, direction) << 8 | 5;
            let (peer, found, found_direction) = peers.by_receiver(receiver).unwrap();
            assert!(peer.index == 300 && Arc::ptr_eq(found, pair) && found_direction == direction);
        }
    }
    assert!(peers.by_receiver(tunnel_number(7, 0, TunnelDirection::Inbound) << 8).is_none());
    assert!(peers.by_receiver(tunnel_number(300, 9, TunnelDirection::Inbound) << 8).is_none());
}

#[test]
fn tunnels_survive_key_rotation() {
    let pairs = |peers: &PeerTable| peers.get(300).unwrap().pairs.clone();
    let before = PeerTable::new(&one_peer(&[7], &[1]), &PeerTable::default());
    let during = PeerTable::new(&one_peer(&[8, 7], &[2, 1]), &before);
    assert_eq!(pairs(&during).len(), 4);
    assert!(Arc::ptr_eq(&pairs(&during)[3], &pairs(&before)[0]), "the tunnels of the old keys are kept");
    let numbers: std::collections::BTreeSet<_> = pairs(&during).iter().map(|pair| pair.number).collect();
    assert_eq!(numbers.len(), 4, "numbers are unique");
    let after = PeerTable::new(&one_peer(&[8], &[2]), &during);
    assert!(pairs(&after).len() == 1 && Arc::ptr_eq(&pairs(&after)[0], &pairs(&during)[0]));
    let own = after.keys()[0].clone();
    assert!(after.by_keys(&own, &[2; 32]).is_some() && after.by_keys(&own, &[1; 32]).is_none());
}

#[test]
fn mac_address_identifies_peer() {
    assert_eq!(peer_of_mac(&mac(513)), Some(513));
    assert_eq!(peer_of_mac(&[0xff; 6]), None);
}
