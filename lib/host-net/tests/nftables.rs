//! Compares our encoding of nftables rules with that of `nft`, and changes rules under traffic. Needs root and `nft`.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use skep_host_net::nfnetlink::{Batch, PacketFilter, commit};
use skep_host_net::nftables::{
    Chain, DnatTarget, Expression, Family, Field, Hook, HookPoint, ICMP, MapKind, TCP, Table, UDP, Value, device_names,
};

/// Runs `work` in a new network namespace. Returns `None` if this process is not root.
fn in_namespace<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    if !skep_test_support::is_root() || !skep_test_support::has_program("nft") {
        return None;
    }
    let thread = std::thread::spawn(|| {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        work()
    });
    Some(thread.join().unwrap())
}

fn list() -> String {
    let output = Command::new("nft").args(["-n", "list", "ruleset"]).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the kernel's tables with their handles. Handles are never reused, so a new handle
/// reveals a recreated table.
fn tables() -> Vec<String> {
    let output = Command::new("nft").args(["-a", "list", "ruleset"]).output().unwrap();
    let list = String::from_utf8(output.stdout).unwrap();
    list.lines().filter(|line| line.starts_with("table")).map(str::to_owned).collect()
}

fn apply_by_nft(table: &str) {
    let file = std::env::temp_dir().join(format!("skep-{}-{:?}.nft", std::process::id(), std::thread::current().id()));
    std::fs::write(&file, table).unwrap();
    let output = Command::new("nft").arg("-f").arg(&file).output().unwrap();
    std::fs::remove_file(file).unwrap();
    assert!(output.status.success(), "{}\n{table}", String::from_utf8_lossy(&output.stderr));
}

fn address(family: Family, last: u8) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::new(10, 0, 1, last).into(),
        Family::V6 => format!("fd00::{last:x}").parse().unwrap(),
    }
}

fn subnet(family: Family, number: u8) -> Value {
    match family {
        Family::V4 => Value::Subnet(Ipv4Addr::new(10, 0, number, 0).into(), 24),
        Family::V6 => Value::Subnet(format!("fd00:{number:x}::").parse().unwrap(), 64),
    }
}

/// Returns a table with every kind of set and expression.
fn full_table(family: Family) -> Table {
    use Expression::*;
    use Field::*;
    let mut table = Table::new(family, "skep_test");
    table.declare("own", &[InputDevice, Source], None);
    table.declare_subnets("same", &[Source, Destination]);
    table.declare_subnets("plain", &[Source]);
    table.declare("gateway_of", &[Source], Some(MapKind::Address));
    table.declare("peer_of", &[SourceMac], Some(MapKind::Mark));
    table.declare("published", &[Protocol, DestinationPort], Some(MapKind::Verdict));
    table.chain("target", vec![vec![Return]]);
    table.insert("own", [Value::from("skv1"), address(family, 2).into()]);
    table.insert("same", [subnet(family, 1), subnet(family, 1)]);
    table.insert("plain", [subnet(family, 1)]);
    table.insert("plain", [subnet(family, 3)]);
    table.map("gateway_of", [address(family, 2).into()], address(family, 1).into());
    table.map("peer_of", [Value::Mac([2, 0x73, 0x6b, 0x70, 0, 1])], Value::Mark(7));
    table.map("published", [Value::Protocol(TCP), Value::Port(80)], Value::Goto("target".into()));
    let target = |last, port| DnatTarget { address: address(family, last), port };
    let one = |expressions: &[Expression]| expressions.to_vec();
    table.hook(
        "forwarding",
        Hook { drops: true, ..Hook::filter(HookPoint::Forward, -5) },
        vec![
            one(&[Is(InputDevice, "skv*".into()), NotIn(vec![InputDevice, Source], "own"), Drop]),
            one(&[IsNot(InputDevice, "lo".into()), IsOneOf(OutputDevice, vec!["a".into(), "b".into()]), Accept]),
            one(&[Is(Source, subnet(family, 4)), In(vec![Source, Destination], "same"), Accept]),
            one(&[IsKnownConnection, Accept]),
            one(&[IsNewConnection, In(vec![Source], "plain"), SetConnectionMark("peer_of")]),
            one(&[IsUnknownConnection, Drop]),
            one(&[IsReply, HasConnectionMark, RestoreMark]),
            one(&[IsTranslated, Accept]),
            one(&[ClampSegmentSize]),
            one(&[IsOneOf(Protocol, vec![Value::Protocol(ICMP), Value::Protocol(UDP)]), Jump("target")]),
            one(&[ResetTcpConnection]),
            one(&[Reject]),
        ],
    );
    table.hook("zones", Hook::filter(HookPoint::Prerouting, -250), vec![one(&[SetZoneBySourceMac])]);
    if family == Family::V6 {
        table.chain("neighbors", vec![one(&[IsNeighborDiscovery, Accept])]);
    }
    let port = |protocol, port| [Is(Protocol, Value::Protocol(protocol)), Is(DestinationPort, Value::Port(port))];
    let with = |port: [Expression; 2], last: Expression| port.into_iter().chain([last]).collect::<Vec<_>>();
    table.hook(
        "ports",
        Hook::filter(HookPoint::Output, 3),
        vec![with(port(UDP, 53), SetPort(UDP, DestinationPort, 5353))],
    );
    let dnat = |targets: Vec<DnatTarget>| DestinationNat(targets);
    table.hook(
        "incoming",
        Hook::nat(HookPoint::Prerouting, -100),
        vec![
            one(&[IsToThisHost, GotoByMap(vec![Protocol, DestinationPort], "published")]),
            with(port(TCP, 80), dnat(vec![target(2, Some(8000))])),
            with(port(TCP, 81), dnat(vec![target(2, Some(8000)), target(3, Some(8001))])),
            one(&[Is(Destination, address(family, 9).into()), dnat(vec![target(2, None)])]),
            one(&[Is(Destination, address(family, 8).into()), dnat(vec![target(2, None), target(3, None)])]),
        ],
    );
    table.hook(
        "leaving",
        Hook::nat(HookPoint::Postrouting, 100),
        vec![
            one(&[Is(Source, address(family, 2).into()), SourceNatByMap("gateway_of")]),
            one(&[Is(OutputDevice, "eth0".into()), SourceNat(address(family, 9))]),
            one(&[Masquerade]),
        ],
    );
    table
}

fn replace(table: &Table) {
    let mut batch = Batch::default();
    table.replace(&mut batch);
    commit(batch).unwrap();
}

#[test]
fn netlink_and_nft_create_the_same_table() {
    for family in [Family::V4, Family::V6] {
        let ours = in_namespace(move || {
            replace(&full_table(family));
            list()
        });
        let theirs = in_namespace(move || {
            apply_by_nft(&full_table(family).to_string());
            list()
        });
        let (Some(ours), Some(theirs)) = (ours, theirs) else { return };
        for (ours, theirs) in ours.lines().zip(theirs.lines()) {
            assert_eq!(ours, theirs);
        }
        assert_eq!(ours, theirs);
    }
}

/// Returns a table that differs from [`full_table`] in elements, chains and rules.
fn changed(family: Family) -> Table {
    let mut table = full_table(family);
    for set in table.sets.values_mut() {
        set.elements.clear();
    }
    table.insert("plain", [subnet(family, 2)]);
    table.insert("plain", [subnet(family, 3)]);
    table.insert("same", [subnet(family, 2), subnet(family, 2)]);
    table.map("gateway_of", [address(family, 2).into()], address(family, 4).into());
    table.map("published", [Value::Protocol(TCP), Value::Port(80)], Value::Goto("other".into()));
    table.chains.remove("target");
    table.chain("other", vec![vec![Expression::Accept]]);
    for Chain { rules, .. } in table.chains.values_mut() {
        rules.retain(|rule| !rule.contains(&Expression::Jump("target")));
    }
    table
}

#[test]
fn changed_and_restored_tables_equal_new_ones() {
    for family in [Family::V4, Family::V6] {
        let lists = in_namespace(move || {
            let (before, after) = (full_table(family), changed(family));
            replace(&after);
            let wanted = list();
            let mut lists = BTreeSet::new();
            let filter = PacketFilter::open().unwrap();
            for by_value in [true, false] {
                replace(&before);
                let table = tables();
                let mut batch = Batch::default();
                if by_value {
                    after.update(&before, &mut batch)
                } else {
                    after.restore(&filter, &mut batch).unwrap()
                }
                filter.commit(batch).unwrap();
                assert_eq!(tables(), table, "the table is not created again");
                lists.insert(sorted(&list()));
            }
            assert!(device_names(&filter, family, "skep_test").unwrap().contains("eth0"));
            (sorted(&wanted), lists)
        });
        let Some((wanted, lists)) = lists else { return };
        assert_eq!(lists, [wanted].into());
    }
}

/// Returns the lines in a fixed order: chains are listed in the order of their creation.
fn sorted(list: &str) -> Vec<String> {
    let mut lines: Vec<_> = list.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

/// Returns a table that distributes the host's TCP connections to port 80 among `ports` of the loopback address.
fn load_balancer(ports: &[u16]) -> Table {
    let mut table = Table::new(Family::V4, "skep_test");
    let target = |&port| DnatTarget { address: Ipv4Addr::LOCALHOST.into(), port: Some(port) };
    table.chains.insert("backends".into(), Chain::round_robin(Some(TCP), ports.iter().map(target).collect()));
    let rule = vec![Expression::Is(Field::DestinationPort, Value::Port(80)), Expression::Jump("backends")];
    table.hook("balancing", Hook::nat(HookPoint::Output, -100), vec![rule]);
    table
}

/// Connects to port 80, and resets the connection, so that it does not keep its port.
fn connect_once() -> std::io::Result<()> {
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, 80))?;
    socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))
}

#[test]
fn no_connection_is_refused_while_the_targets_change() {
    const CHANGES: usize = 5000;
    in_namespace(|| {
        assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
        let listeners = [8001, 8002, 8003].map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap());
        listeners.iter().for_each(|listener| listener.set_nonblocking(true).unwrap());
        let tables = [load_balancer(&[8001, 8002]), load_balancer(&[8002, 8003])];
        replace(&tables[0]);
        connect_once().unwrap();

        let changes = std::thread::spawn(move || {
            let filter = PacketFilter::open().unwrap();
            for change in 0..CHANGES {
                let mut batch = Batch::default();
                tables[(change + 1) % 2].update(&tables[change % 2], &mut batch);
                filter.commit(batch).unwrap();
            }
        });
        let mut errors = Vec::new();
        let mut connections = 0;
        while !changes.is_finished() {
            errors.extend(connect_once().err());
            connections += 1;
            listeners.iter().for_each(|listener| drop(listener.accept()));
        }
        changes.join().unwrap();
        assert!(errors.is_empty(), "{} of {connections} connections failed: {}", errors.len(), errors[0]);
    });
}
