//! Starts the store of a cluster with one manager, writes a secret, and sees a conflict.

#![allow(clippy::print_stdout, reason = "the example prints what the store does")]

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use skep_model::node::RaftMember;
use skep_model::owner::Author;
use skep_model::{Owner, Secret, SecretId, SecretSpec, Timestamp};
use skep_raft_store::{DataKey, Frames, PeerError, Peers, ProposeError, RpcKind, Store, StoreConfig, Transaction};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let config = StoreConfig {
        raft_id: 1,
        dir: dir.path().to_owned(),
        key: DataKey::generate(),
        heartbeat: Duration::from_millis(100),
        election_timeout: Duration::from_secs(1),
        snapshot_interval: 10_000,
        log_entries_kept: 500,
        check: |_tables, _transaction| Ok(()),
    };

    // The only member of a new Raft group elects itself.
    let store = Store::open(config, Arc::new(NoPeers)).await?;
    store.initialize("127.0.0.1:2377").await?;
    store.leadership().wait_for(|leadership| leadership.is_leader).await?;

    // When `propose` returns, the change is durable, and readers on this manager see it.
    let index = store.propose(&create_secret("password")).await?;
    assert!(store.view().secrets.by_name("password").is_some());
    println!("log entry {index} has created the secret");

    // A transaction that does not fit the current state changes nothing.
    let Err(ProposeError::Refused(conflict)) = store.propose(&create_secret("password")).await else {
        panic!("the store has not refused a second secret with the same name");
    };
    println!("the second transaction was refused: {conflict}");

    store.shutdown().await;
    Ok(())
}

fn create_secret(name: &str) -> Transaction {
    let spec = SecretSpec { name: name.to_owned(), ..SecretSpec::default() };
    let mut transaction = Transaction::new(Timestamp::from_system(SystemTime::now()));
    transaction.create(Secret::new(SecretId::random(), Owner::Cluster, Author::Admin, spec));
    transaction
}

/// A transport that reaches nobody. A real one delivers each message to the other manager's `Store::handle_rpc`, as in
/// `tests/replication.rs`.
struct NoPeers;

#[async_trait::async_trait]
impl Peers for NoPeers {
    async fn call(&self, to: &RaftMember, _: RpcKind, _: Vec<u8>, _: Duration) -> Result<Vec<u8>, PeerError> {
        Err(PeerError { addr: to.addr.clone(), reason: "there is no network".into() })
    }

    async fn replicate(&self, to: &RaftMember, _: Frames, _: Duration) -> Result<Frames, PeerError> {
        Err(PeerError { addr: to.addr.clone(), reason: "there is no network".into() })
    }

    async fn send_snapshot(
        &self,
        to: &RaftMember,
        _: Vec<u8>,
        _: Vec<Bytes>,
        _: Duration,
    ) -> Result<Vec<u8>, PeerError> {
        Err(PeerError { addr: to.addr.clone(), reason: "there is no network".into() })
    }
}

#[test]
fn example_runs() {
    main().unwrap();
}
