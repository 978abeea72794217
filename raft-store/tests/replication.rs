//! Tests with three stores in one process, whose connections can be interrupted.
//!
//! They check that acknowledged data is not lost and that modified data is detected.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use skep_model::node::RaftMember;
use skep_model::{Secret, SecretBytes, SecretId, SecretSpec, Timestamp};
use skep_raft_store::{
    AddMemberError, DataKey, Frames, PeerError, Peers, ProposeError, RpcKind, Store, StoreConfig, Transaction,
    TransactionError, WrongRecipient,
};

const LIMIT: Duration = Duration::from_secs(60);
/// The minimum election timeout. With this value, a leader accepts writes for 4 s after the last
/// reply, and is replaced after 6 to 8 s. A busy machine therefore causes no elections.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// The simulated network between the stores of a test.
#[derive(Clone)]
struct TestNetwork {
    from: String,
    shared: Arc<Mutex<NetworkState>>,
}

#[derive(Default)]
struct NetworkState {
    stores: BTreeMap<String, Store>,
    disconnected: BTreeSet<String>,
}

impl TestNetwork {
    fn store(&self, addr: &str) -> Result<Store, PeerError> {
        let network = self.shared.lock();
        let error = || PeerError { addr: addr.into(), reason: "disconnected".into() };
        if network.disconnected.contains(addr) || network.disconnected.contains(&self.from) {
            return Err(error());
        }
        network.stores.get(addr).cloned().ok_or_else(error)
    }
}

#[async_trait::async_trait]
impl Peers for TestNetwork {
    async fn call(&self, to: &RaftMember, kind: RpcKind, body: Vec<u8>, _: Duration) -> Result<Vec<u8>, PeerError> {
        self.store(&to.addr)?.handle_rpc(to.raft_id, kind, &body).await.map_err(|error| refused(to, &error))
    }

    async fn replicate(&self, to: &RaftMember, requests: Frames, _: Duration) -> Result<Frames, PeerError> {
        let (network, member) = (self.clone(), to.clone());
        let requests = requests.scan((), move |(), request| {
            std::future::ready(network.store(&member.addr).ok().map(|_| (member.raft_id, request)))
        });
        Ok(self.store(&to.addr)?.handle_stream(requests.boxed()))
    }

    async fn send_snapshot(
        &self,
        to: &RaftMember,
        header: Vec<u8>,
        parts: Vec<bytes::Bytes>,
        _: Duration,
    ) -> Result<Vec<u8>, PeerError> {
        self.store(&to.addr)?.handle_snapshot(to.raft_id, &header, parts).await.map_err(|error| refused(to, &error))
    }
}

fn refused(to: &RaftMember, error: &WrongRecipient) -> PeerError {
    PeerError { addr: to.addr.clone(), reason: error.to_string() }
}

struct Swarm {
    dir: tempfile::TempDir,
    shared: Arc<Mutex<NetworkState>>,
}

impl Swarm {
    async fn new() -> Self {
        let swarm = Self { dir: tempfile::tempdir().unwrap(), shared: Arc::default() };
        swarm.start(1).await.initialize("m1").await.unwrap();
        let leader = swarm.leader(&[1]).await;
        for id in [2, 3] {
            swarm.start(id).await;
            leader.add_member(id, &format!("m{id}")).await.unwrap();
        }
        swarm
    }

    async fn start(&self, id: u64) -> Store {
        let store = open(self.dir.path(), id, self.shared.clone()).await.unwrap();
        self.shared.lock().stores.insert(format!("m{id}"), store.clone());
        store
    }

    fn store(&self, id: u64) -> Store {
        self.shared.lock().stores[&format!("m{id}")].clone()
    }

    fn set_disconnected(&self, id: u64, disconnected: bool) {
        let mut network = self.shared.lock();
        if disconnected {
            network.disconnected.insert(format!("m{id}"))
        } else {
            network.disconnected.remove(&format!("m{id}"))
        };
    }

    /// Waits for a leader among `ids` that can confirm its leadership, and returns its store.
    async fn leader(&self, ids: &[u64]) -> Store {
        tokio::time::timeout(LIMIT, async {
            loop {
                for &id in ids {
                    let store = self.store(id);
                    if store.leadership().borrow().is_leader && store.read_index().await.is_ok() {
                        return store;
                    }
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await
        .expect("a leader is elected")
    }
}

async fn open(dir: &Path, id: u64, shared: Arc<Mutex<NetworkState>>) -> Result<Store, skep_raft_store::OpenError> {
    let config = config(&dir.join(format!("m{id}")), id);
    Store::open(config, Arc::new(TestNetwork { from: format!("m{id}"), shared })).await.inspect(Store::upgrade)
}

fn config(dir: &Path, raft_id: u64) -> StoreConfig {
    std::fs::create_dir_all(dir).unwrap();
    StoreConfig {
        raft_id,
        key: DataKey::load_or_create(&dir.join("key"), None).unwrap(),
        dir: dir.to_owned(),
        heartbeat: Duration::from_millis(50),
        election_timeout: ELECTION_TIMEOUT,
        snapshot_interval: 50,
        log_entries_kept: 10,
        check: |_, _| Ok(()),
    }
}

fn create_secret(number: u128) -> Transaction {
    let mut transaction = Transaction::new(Timestamp::from_nanos(1));
    transaction.create(Secret {
        id: SecretId::from_u128(number),
        meta: skep_model::Meta::default(),
        owner: skep_model::Owner::Cluster,
        series: String::new(),
        author: skep_model::owner::Author::Admin,
        is_external: false,
        spec: SecretSpec {
            name: format!("s{number}"),
            data: SecretBytes::new(b"top-secret-payload".to_vec()),
            ..SecretSpec::default()
        },
    });
    transaction
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_the_loss_of_the_leader() {
    let swarm = Swarm::new().await;
    let first = swarm.leader(&[1, 2, 3]).await;
    let index = first.propose(&create_secret(1)).await.unwrap();
    let lost = first.leadership().borrow().leader.unwrap();
    swarm.set_disconnected(lost, true);
    let rest: Vec<u64> = [1, 2, 3].into_iter().filter(|&id| id != lost).collect();
    let second = swarm.leader(&rest).await;
    assert!(second.wait_applied(index, LIMIT).await);
    assert!(second.view().secrets.by_name("s1").is_some());
    second.propose(&create_secret(2)).await.unwrap();

    // Without a majority, neither linearizable reads nor writes are possible.
    assert_matches!(first.read_index().await, Err(ProposeError::NotLeader { .. } | ProposeError::TimedOut(_)));
    swarm.set_disconnected(lost, false);
    let caught_up = swarm.store(lost);
    let index = second.read_index().await.unwrap();
    assert!(caught_up.wait_applied(index, LIMIT).await);
    assert_eq!(caught_up.view().secrets.len(), 2);
}

/// Counts instead of measuring the time, which depends on the machine. After an improvement, lower the number.
#[test]
fn write_allocates_at_most_a_fifth_more_than_it_did() {
    const ALLOCATIONS: u64 = 331;
    // In this runtime, all three stores work on the thread whose allocations count.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let swarm = runtime.block_on(Swarm::new());
    let leader = runtime.block_on(swarm.leader(&[1, 2, 3]));
    let count = |number| {
        let transaction = create_secret(number);
        let write = async {
            let index = leader.propose(&transaction).await.unwrap();
            for id in [1, 2, 3] {
                assert!(swarm.store(id).wait_applied(index, LIMIT).await);
            }
        };
        allocation_counter::measure(|| runtime.block_on(write)).count_total
    };
    // A slow machine adds heartbeats to some of the writes.
    let fewest = (0..20).map(count).min().unwrap();
    assert!(fewest <= ALLOCATIONS * 6 / 5, "{fewest} allocations");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_member_does_not_answer_for_its_predecessor() {
    let swarm = Swarm::new().await;
    swarm.leader(&[1, 2, 3]).await;
    swarm.store(1).shutdown().await;
    swarm.set_disconnected(1, true);
    swarm.store(3).shutdown().await;
    let new_member = open(swarm.dir.path(), 33, swarm.shared.clone()).await.unwrap();
    swarm.shared.lock().stores.insert("m3".into(), new_member.clone());
    // Only one of three members remains, although another store uses the address of a lost one.
    let second = swarm.store(2);
    let is_elected =
        tokio::time::timeout(ELECTION_TIMEOUT * 5, second.leadership().wait_for(|now| now.is_leader)).await.is_ok();
    assert!(!is_elected, "the new member has voted for its predecessor");
    assert!(new_member.view().cluster().is_none() && new_member.members().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_without_a_majority_steps_down_until_it_has_one() {
    let swarm = Swarm::new().await;
    let leader = swarm.leader(&[1, 2, 3]).await;
    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|&id| id != leader.raft_id()).collect();
    let mut leadership = leader.leadership();
    // All three are isolated, so there can be no new leader.
    others.iter().for_each(|&id| swarm.set_disconnected(id, true));
    let step_down = leadership.wait_for(|now| !now.is_leader && now.leader.is_none());
    tokio::time::timeout(LIMIT, step_down).await.expect("the leader steps down").unwrap();
    others.iter().for_each(|&id| swarm.set_disconnected(id, false));
    swarm.leader(&[1, 2, 3]).await.propose(&create_secret(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_restarted_before_an_election_serves_no_stale_reads() {
    let swarm = Swarm::new().await;
    let leader = swarm.leader(&[1, 2, 3]).await;
    let id = leader.raft_id();
    let mut last = 0;
    for number in 0..30 {
        last = leader.propose(&create_secret(number)).await.unwrap();
    }
    // Copies the files as a killed process would leave them. A regular shutdown would write more.
    let (dir, killed) = (swarm.dir.path().join(format!("m{id}")), swarm.dir.path().join("killed"));
    assert!(Command::new("cp").arg("-a").args([&dir, &killed]).status().unwrap().success());
    swarm.set_disconnected(id, true);
    leader.shutdown().await;
    drop((leader, swarm.shared.lock().stores.remove(&format!("m{id}"))));
    wait_unlocked(&dir.join("db/db")).await;
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(killed, &dir).unwrap();
    swarm.set_disconnected(id, false);
    swarm.start(id).await;
    let leader = swarm.leader(&[id, 1, 2, 3]).await;
    let read = leader.read_index().await.unwrap();
    assert!(read >= last, "a read needs only entry {read}, but {last} was acknowledged");
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_that_returns_from_a_snapshot_of_its_disk_catches_up() {
    let swarm = Swarm::new().await;
    let id = swarm.leader(&[1, 2, 3]).await.raft_id() % 3 + 1;
    let (dir, snapshot) = (swarm.dir.path().join(format!("m{id}")), swarm.dir.path().join("snapshot"));
    let stop = async || {
        let store = swarm.shared.lock().stores.remove(&format!("m{id}")).unwrap();
        store.shutdown().await;
        drop(store);
        wait_unlocked(&dir.join("db/db")).await;
    };
    stop().await;
    assert!(Command::new("cp").arg("-a").args([&dir, &snapshot]).status().unwrap().success());
    swarm.start(id).await;

    let await_secret = async |number| {
        let deadline = std::time::Instant::now() + LIMIT;
        while !swarm.store(id).view().secrets.contains(SecretId::from_u128(number)) {
            assert!(std::time::Instant::now() < deadline, "the follower lacks secret {number}");
            tokio::task::yield_now().await;
        }
    };
    for number in 1..=2 {
        swarm.leader(&[1, 2, 3]).await.propose(&create_secret(number)).await.unwrap();
        await_secret(number).await;
    }
    stop().await;
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(snapshot, &dir).unwrap();
    swarm.start(id).await;
    await_secret(2).await;
}

/// Tests that a leader can find out whether it replaces a lost leader, or is the first one after
/// all managers were restarted.
#[tokio::test(flavor = "multi_thread")]
async fn first_leader_after_a_complete_restart_has_followed_nobody() {
    let swarm = Swarm::new().await;
    let last_leader = swarm.leader(&[1, 2, 3]).await.raft_id();
    let others: Vec<u64> = (1..=3).filter(|&id| id != last_leader).collect();
    assert!(others.iter().all(|&id| swarm.store(id).has_seen_other_leader()));
    for id in 1..=3 {
        let store = swarm.shared.lock().stores.remove(&format!("m{id}")).unwrap();
        store.shutdown().await;
        drop(store);
        wait_unlocked(&swarm.dir.path().join(format!("m{id}/db/db"))).await;
    }
    for &id in &others {
        swarm.start(id).await;
    }
    let leader = swarm.leader(&others).await;
    assert!(!leader.has_seen_other_leader(), "the last leader is not running");
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_transferred_on_request() {
    let swarm = Swarm::new().await;
    let leader = swarm.leader(&[1, 2, 3]).await;
    assert!(leader.transfer_leadership(LIMIT).await);
    assert!(!leader.leadership().borrow().is_leader);
    assert_matches!(leader.propose(&create_secret(1)).await, Err(ProposeError::NotLeader { .. }));
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_transfer_leaves_no_write_with_unknown_outcome() {
    let swarm = Swarm::new().await;
    let leader = swarm.leader(&[1, 2, 3]).await;
    let before = leader.read_index().await.unwrap();
    let writers: Vec<_> = (0..8_u128)
        .map(|writer| {
            let leader = leader.clone();
            tokio::spawn(async move {
                for number in 0.. {
                    match leader.propose(&create_secret(writer * 1_000_000 + number)).await {
                        Ok(_) => {}
                        Err(ProposeError::NotLeader { .. }) => return number,
                        Err(error) => panic!("{error}"),
                    }
                }
                unreachable!()
            })
        })
        .collect();
    assert!(leader.wait_applied(before + 20, LIMIT).await);
    assert!(leader.transfer_leadership(LIMIT).await);
    let mut written = 0;
    for writer in writers {
        written += writer.await.unwrap();
    }
    let next = swarm.leader(&[1, 2, 3]).await;
    let index = next.read_index().await.unwrap();
    assert!(next.wait_applied(index, LIMIT).await);
    assert!(written > 0);
    assert_eq!(next.view().secrets.len() as u128, written, "exactly the acknowledged writes are stored");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_follower_catches_up_with_a_snapshot() {
    let swarm = Swarm::new().await;
    let leader = swarm.leader(&[1, 2, 3]).await;
    let follower = (1..=3).find(|&id| !swarm.store(id).leadership().borrow().is_leader).unwrap();
    swarm.set_disconnected(follower, true);
    for number in 0..150 {
        leader.propose(&create_secret(number)).await.unwrap();
    }
    swarm.set_disconnected(follower, false);
    let index = leader.read_index().await.unwrap();
    assert!(swarm.store(follower).wait_applied(index, LIMIT).await);
    assert_eq!(swarm.store(follower).view().secrets.len(), 150);
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_manager_has_all_acknowledged_writes_and_conflicting_writes_fail() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), 1, Arc::default()).await.unwrap();
    store.initialize("m1").await.unwrap();
    let mut leadership = store.leadership();
    leadership.wait_for(|now| now.is_leader).await.unwrap();
    for number in 0..120 {
        store.propose(&create_secret(number)).await.unwrap();
    }
    let read = store.view().secrets.by_name("s7").unwrap().as_ref().clone();
    let mut change = Transaction::new(Timestamp::from_nanos(2));
    change.update(read);
    let (one, two) = tokio::join!(store.propose(&change), store.propose(&change));
    let stale = |r: &Result<u64, ProposeError>| matches!(r, Err(ProposeError::Refused(TransactionError::Stale { .. })));
    assert!(one.is_ok() && stale(&two) || two.is_ok() && stale(&one), "{one:?} {two:?}");
    // A handle that is still in use, as by a connection to a lost manager, does not lock the database.
    store.shutdown().await;

    let restarted = reopen(dir.path()).await.unwrap();
    restarted.leadership().wait_for(|now| now.is_leader).await.unwrap();
    assert_eq!(restarted.view().secrets.len(), 120);
}

#[tokio::test(flavor = "multi_thread")]
async fn data_on_disk_is_encrypted_and_modifications_are_detected() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), 1, Arc::default()).await.unwrap();
    store.initialize("m1").await.unwrap();
    store.leadership().wait_for(|now| now.is_leader).await.unwrap();
    for number in 0..20 {
        store.propose(&create_secret(number)).await.unwrap();
    }
    store.shutdown().await;
    drop(store);
    drop(reopen(dir.path()).await.unwrap());

    let database = wait_unlocked(&dir.path().join("m1/db/db")).await;
    let bytes = std::fs::read(&database).unwrap();
    assert!(!bytes.windows(10).any(|window| window == b"top-secret"), "the disk contains unencrypted data");
    let mut detected = 0;
    let written = bytes.iter().rposition(|&byte| byte != 0).unwrap();
    for part in 1..8 {
        let mut changed = bytes.clone();
        let at = written * part / 8;
        changed[at..at + 64].iter_mut().for_each(|byte| *byte ^= 0x5a);
        std::fs::write(&database, &changed).unwrap();
        match reopen(dir.path()).await {
            Err(_) => detected += 1,
            // The modified space may be unused. In this case, all data must still exist.
            Ok(store) => {
                store.leadership().wait_for(|now| now.is_leader).await.unwrap();
                assert_eq!(
                    store.view().secrets.len(),
                    20,
                    "data is missing, but the store opened without an error (part {part})"
                );
                store.shutdown().await;
            }
        }
        wait_unlocked(&database).await;
    }
    assert!(detected > 0, "no modification was detected");
}

/// Waits until the first manager's store is closed, and opens it again.
async fn reopen(dir: &Path) -> Result<Store, skep_raft_store::OpenError> {
    wait_unlocked(&dir.join("m1/db/db")).await;
    open(dir, 1, Arc::default()).await
}

/// Waits until the database is no longer locked by this process.
async fn wait_unlocked(database: &Path) -> std::path::PathBuf {
    let deadline = std::time::Instant::now() + LIMIT;
    while std::fs::File::open(database).is_ok_and(|file| file.try_lock().is_err()) {
        assert!(std::time::Instant::now() < deadline, "{} stays locked", database.display());
        tokio::task::yield_now().await;
    }
    database.to_owned()
}

type Damage = Box<dyn Fn(&mut Vec<u8>)>;

#[tokio::test(flavor = "multi_thread")]
async fn damaged_database_is_recovered_from_its_backup() {
    let swarm = Swarm::new().await;
    let leader = swarm.leader(&[1, 2, 3]).await;
    for number in 0..180 {
        leader.propose(&create_secret(number)).await.unwrap();
    }
    let id = leader.raft_id();
    let original = swarm.dir.path().join(format!("m{id}"));
    leader.shutdown().await;
    drop((leader, swarm.shared.lock().stores.remove(&format!("m{id}"))));
    wait_unlocked(&original.join("db/db")).await;

    let overwrite = |position: f64, len: usize| {
        move |file: &mut Vec<u8>| {
            let start = (file.len() as f64 * position) as usize;
            file[start..start + len].fill(0x5a);
        }
    };
    let damages: [(&str, Damage); 7] = [
        ("the beginning is overwritten", Box::new(overwrite(0.0, 300))),
        ("the middle is overwritten", Box::new(overwrite(0.5, 300))),
        ("the end is overwritten", Box::new(overwrite(0.9, 300))),
        (
            "half is overwritten",
            Box::new(|file| {
                let half = file.len() / 2;
                file[half..].fill(0)
            }),
        ),
        ("the end is missing", Box::new(|file| file.truncate(file.len() - 100))),
        ("half is missing", Box::new(|file| file.truncate(file.len() / 2))),
        ("everything is missing", Box::new(Vec::clear)),
    ];
    for (number, (damage, apply)) in damages.into_iter().enumerate() {
        let copy = swarm.dir.path().join(format!("damaged{number}"));
        assert!(Command::new("cp").arg("-a").args([&original, &copy]).status().unwrap().success());
        let mut database = std::fs::read(copy.join("db/db")).unwrap();
        apply(&mut database);
        std::fs::write(copy.join("db/db"), database).unwrap();
        let recover = async || {
            let peers = Arc::new(TestNetwork { from: "recovered".into(), shared: Arc::default() });
            let config = config(&copy, id);
            Store::open_for_recovery(config, peers, "alone", Box::new(|_| Transaction::new(Timestamp::from_nanos(1))))
                .await
        };
        let store = recover().await.unwrap_or_else(|error| panic!("{damage}: {error:?}"));
        assert_eq!(store.view().secrets.len(), 180, "{damage}");
        if damage == "everything is missing" {
            let written_at = std::fs::metadata(original.join("backup")).unwrap().modified().unwrap();
            assert_eq!(store.data_loss(), Some(skep_raft_store::DataLoss::SinceBackup(written_at)));
        }
        store.leadership().wait_for(|now| now.is_leader).await.unwrap();
        let index = store.propose(&create_secret(1000)).await.unwrap_or_else(|error| panic!("{damage}: {error}"));
        assert!(index > 180, "{damage}: the log index restarted at {index}");
        store.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_database_snapshot_does_not_prevent_opening() {
    let dir = tempfile::tempdir().unwrap();
    let store = reopen(dir.path()).await.unwrap();
    store.initialize("m1").await.unwrap();
    store.leadership().wait_for(|now| now.is_leader).await.unwrap();
    store.propose(&create_secret(1)).await.unwrap();
    store.shutdown().await;
    drop(store);
    // Sled leaves such a file behind if the disk is full while it writes a snapshot.
    let database = wait_unlocked(&dir.path().join("m1/db/db")).await;
    std::fs::write(database.with_file_name("snap.0000000000001234.generating"), "").unwrap();
    let store = reopen(dir.path()).await.unwrap();
    store.leadership().wait_for(|now| now.is_leader).await.unwrap();
    assert_eq!(store.view().secrets.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_manager_does_not_become_a_voter_and_can_be_removed() {
    let swarm = Swarm { dir: tempfile::tempdir().unwrap(), shared: Arc::default() };
    swarm.start(1).await.initialize("m1").await.unwrap();
    let leader = swarm.leader(&[1]).await;
    let added = tokio::time::timeout(LIMIT, leader.add_member(2, "unreachable")).await.unwrap();
    assert_matches!(added, Err(AddMemberError::NotCaughtUp { .. }));
    assert_eq!((leader.voters(), leader.members().len()), ([1].into(), 2));
    leader.remove_member(2).await.unwrap();
    // This needs the quorum, and gives openraft time to publish the new members.
    leader.read_index().await.unwrap();
    assert_eq!(leader.members(), [(1, "m1".to_owned())]);
}

#[tokio::test(flavor = "multi_thread")]
async fn members_can_be_added_and_removed_at_the_same_time() {
    let swarm = Swarm::new().await;
    let leader = swarm.leader(&[1]).await;
    for new in 4..16 {
        swarm.start(new).await;
        let addr = format!("m{new}");
        let add_later = async {
            // Try different delays, to start the addition at each stage of the removal.
            tokio::time::sleep(Duration::from_millis(new - 4)).await;
            leader.add_member(new, &addr).await
        };
        let (removed, added) = tokio::join!(leader.remove_member(new - 1), add_later);
        assert!(removed.is_ok() && added.is_ok(), "{removed:?}, {added:?}");
        leader.read_index().await.unwrap();
        assert_eq!(leader.voters(), [1, 2, new].into());
        swarm.store(new - 1).shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_membership_change_is_not_left_half_done() {
    let swarm = Swarm::new().await;
    let leader = swarm.leader(&[1]).await;
    // Drop the call while its log entry cannot be committed, as a timeout does.
    swarm.set_disconnected(2, true);
    assert!(leader.remove_member(3).now_or_never().is_none());
    swarm.set_disconnected(2, false);
    leader.propose(&create_secret(1)).await.unwrap();
    leader.read_index().await.unwrap();
    assert_eq!(leader.voters(), [1, 2].into());
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_without_a_vote_does_not_count_as_reachable() {
    let swarm = Swarm { dir: tempfile::tempdir().unwrap(), shared: Arc::default() };
    swarm.start(1).await.initialize("m1").await.unwrap();
    let leader = swarm.leader(&[1]).await;
    // The manager is not running yet, so it stays a learner.
    leader.add_member(2, "m2").await.unwrap_err();
    let learner = swarm.start(2).await;
    for number in 0..5 {
        let index = leader.propose(&create_secret(number)).await.unwrap();
        assert!(learner.wait_applied(index, LIMIT).await);
    }
    assert_eq!(leader.reachable(LIMIT), [1].into());
    leader.add_member(2, "m2").await.unwrap();
    leader.read_index().await.unwrap();
    assert_eq!(leader.reachable(LIMIT), [1, 2].into());
}

#[tokio::test(flavor = "multi_thread")]
async fn store_is_recovered_if_only_its_backup_is_left() {
    let dir = tempfile::tempdir().unwrap();
    let store = reopen(dir.path()).await.unwrap();
    store.initialize("m1").await.unwrap();
    store.leadership().wait_for(|now| now.is_leader).await.unwrap();
    store.propose(&create_secret(1)).await.unwrap();
    store.shutdown().await;
    let original = config(&dir.path().join("m1"), 1);
    let config = StoreConfig { dir: dir.path().join("restored"), ..original };
    std::fs::create_dir(&config.dir).unwrap();
    std::fs::copy(dir.path().join("m1/backup"), config.dir.join("backup")).unwrap();
    let peers = Arc::new(TestNetwork { from: "restored".into(), shared: Arc::default() });
    let refused = Store::open(config.clone(), peers.clone()).await.unwrap_err();
    assert_matches!(refused, skep_raft_store::OpenError::Unusable { .. }, "{refused}");
    let no_change = Box::new(|_: &_| Transaction::new(Timestamp::from_nanos(1)));
    let restored = Store::open_for_recovery(config, peers, "alone", no_change).await.unwrap();
    assert_eq!(restored.view().secrets.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_updates_wait_while_proposals_go_ahead() {
    let swarm = Swarm::new().await;
    let leader = swarm.leader(&[1]).await;
    let paused = leader.pause_updates().await;
    let update = leader.update(|tables| Ok::<_, ()>((create_secret(2), tables.secrets.len())));
    let propose = async {
        leader.propose(&create_secret(1)).await.unwrap();
        drop(paused);
    };
    let (seen, ()) = tokio::join!(biased; update, propose);
    assert_eq!(seen.unwrap(), 1);
}
