//! Measures durable writes per second on three hosts. Skep and all peers get the same client.

use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::json;
use skep_chaos_tests::{Host, LIMIT, TestCluster, wait_until};

use crate::daemon::{Implementation, leader};
use crate::results::{Contestant, Unit, record_in_turns};
use crate::stores::{Peer, VALUE, grpc_writer, new_key};
use crate::swarm::swarm;

const CLIENTS: [usize; 2] = [1, 64];
const ROUND_DURATION: Duration = Duration::from_secs(3);
const SLOW_FLUSH: Duration = Duration::from_millis(2);

/// A client, which writes the key that it gets.
type Writer = Box<dyn FnMut(&str) + Send>;
/// The name of a store, and a function that connects another client.
type Store<'a> = (String, Box<dyn Fn() -> Writer + 'a>);

pub(crate) fn writes() {
    compare("", Implementation::all(), Peer::installed().collect(), |_, _| ());
}

pub(crate) fn slow_writes() {
    let etcd = Peer::installed().filter(|&peer| peer == Peer::Etcd).collect();
    compare(
        &format!(", if a flush takes {} ms", SLOW_FLUSH.as_millis()),
        vec![Implementation::Skep],
        etcd,
        mount_slow_disk,
    );
}

/// For Skep and Docker, a write creates a config. `prepare` gets the directory of each host's data.
fn compare(remark: &str, swarms: Vec<Implementation>, peers: Vec<Peer>, prepare: fn(&Host, &Path)) {
    let swarms = Vec::from_iter(swarms.into_iter().map(|it| (TestCluster::new(3), it)));
    let peers = Vec::from_iter(peers.into_iter().map(|it| (TestCluster::new(3), it)));
    let daemons = Vec::from_iter(swarms.iter().map(|(cluster, implementation)| {
        cluster.hosts().for_each(|host| prepare(host, &host.data()));
        swarm(cluster, *implementation, 3)
    }));

    let mut stores: Vec<Store<'_>> = Vec::new();
    for daemons in &daemons {
        let leader = &daemons[leader(daemons)];
        let connect = move || -> Writer {
            let mut api = leader.api();
            Box::new(move |name| {
                let response = api.post("/v1.41/configs/create", &json!({"Name": name, "Data": VALUE}));
                assert_eq!(response.expect("the daemon responds").status, 201);
            })
        };
        stores.push((leader.name.to_owned(), Box::new(connect)));
    }
    for &(ref cluster, peer) in &peers {
        cluster.hosts().for_each(|host| prepare(host, Path::new(&Peer::data(host))));
        peer.start_cluster(cluster);
        let leader = peer.leader(cluster);
        let connect = move || -> Writer {
            let mut api = peer.connect(leader, LIMIT).expect("the leader runs");
            Box::new(move |key| assert!(peer.write(&mut api, key), "{peer:?} has refused a write"))
        };
        stores.push((peer.name(), Box::new(connect)));
        if peer == Peer::Etcd {
            stores.push((format!("{}, over gRPC", peer.name()), Box::new(move || Box::new(grpc_writer(leader)))));
        }
    }

    let terms = || Vec::from_iter(swarms[0].0.hosts().map(|host| host.metrics()["swarm_raft_term"]));
    let before = terms();
    for clients in CLIENTS {
        let contestants = stores.iter().map(|(name, connect)| -> Contestant<'_> {
            (name.clone(), Box::new(move || write_rate((0..clients).map(|_| connect()).collect())))
        });
        record_in_turns(
            &format!("writes per second, {clients} at a time{remark}"),
            Unit::PerSecond,
            contestants.collect(),
        );
        assert_eq!(terms(), before, "the writes have caused an election");
    }
}

fn write_rate(writers: Vec<Writer>) -> f64 {
    let start = Instant::now();
    let written: usize = std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for mut write in writers {
            let keys = std::iter::repeat_with(new_key).take_while(|_| start.elapsed() < ROUND_DURATION);
            threads.push(scope.spawn(move || keys.map(|key| write(&key)).count()));
        }
        threads.into_iter().map(|thread| thread.join().expect("no writer panics")).sum()
    });
    written as f64 / start.elapsed().as_secs_f64()
}

/// Mounts ext4 from a loop device. Its file is in memory, behind a FUSE server whose syncs strace delays.
fn mount_slow_disk(host: &Host, at: &Path) {
    let (dir, at) = (host.dir().display(), at.display());
    let shell = |script: String| {
        let output = host.exec("sh", &["-ec", &script]);
        assert!(output.success, "{script}: {}", output.stderr);
    };
    shell(format!(
        "cd {dir}; mkdir -p memory slow {at}; mount -t tmpfs memory memory
         truncate -s 4G memory/disk; mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 memory/disk"
    ));
    let server = format!(
        "-f --seccomp-bpf -o /dev/null -e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_exit={} \
         bindfs -f {dir}/memory {dir}/slow",
        SLOW_FLUSH.as_micros()
    );
    host.spawn("strace", &Vec::from_iter(server.split(' ')));
    wait_until("the FUSE server runs", LIMIT, || {
        (host.exec("test", &["-e", &format!("{dir}/slow/disk")]).success, String::new())
    });
    shell(format!("mount -o loop {dir}/slow/disk {at}; rmdir {at}/lost+found"));
}
