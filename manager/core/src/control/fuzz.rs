//! Fuzz target for commands that managers send to the leader.

use std::sync::{Arc, LazyLock};

use skep_model::node::testing;
use skep_model::{SecretBytes, ServiceMode, TaskId, Timestamp, encoding, fixtures};
use skep_tables::{Tables, Transaction, TransactionError};

use super::request::existing_outcome;
use super::*;
use crate::services;

const NOW: Timestamp = Timestamp::from_nanos(1_000_000_000_000);
/// Maximum number of replicas for which the fuzzer runs the orchestrator. Larger services would
/// take too long.
const REPLICAS_MAX: u64 = 20;
/// Maximum number of orchestrator runs after a command. The fuzz target panics if the last run
/// still makes changes.
const PLANS_MAX: usize = 20;

/// Returns a request id with the value `number`. An object that the request creates gets the same
/// id.
fn request(number: u8) -> RequestId {
    RequestId::from_bytes(&u128::from(number).to_be_bytes()).unwrap()
}

/// A swarm of two nodes with one object of each kind.
static SWARM: LazyLock<Tables> = LazyLock::new(|| {
    let mut objects = Transaction::new(NOW);
    objects.create(fixtures::cluster());
    [1, 2].into_iter().for_each(|number| objects.create(testing::node(number)));
    let mut tables = Tables::default();
    tables.apply_for_test(1, objects).unwrap();
    let network = |name: &str, ingress| NetworkSpec {
        name: name.into(),
        driver: skep_model::container::Driver { name: "overlay".into(), ..Default::default() },
        ingress,
        ..NetworkSpec::default()
    };
    let mut service = ServiceSpec { name: "web".into(), ..ServiceSpec::default() };
    Arc::make_mut(&mut service.task_template).container.image = "web:1".into();
    let commands = [
        Command::CreateNetwork { application: None, spec: network("ingress", true) },
        Command::CreateNetwork { application: None, spec: network("front", false) },
        Command::CreateSecret {
            application: None,
            spec: SecretSpec { name: "key".into(), data: SecretBytes::new(b"key".to_vec()), ..SecretSpec::default() },
        },
        Command::CreateConfig {
            application: None,
            spec: ConfigSpec {
                name: "settings".into(),
                data: SecretBytes::new(b"x=1".to_vec()),
                ..ConfigSpec::default()
            },
        },
        Command::CreateService { application: None, spec: service },
    ];
    for (number, command) in (3..).zip(commands) {
        let (transaction, _) =
            change(&tables, &Quorum::default(), request(number), Principal::Root, command, NOW).unwrap();
        tables.apply_for_test(tables.index + 1, transaction).unwrap();
    }
    tables
});

/// Runs the orchestrator and applies its plans until a plan is empty. The clock stays at `NOW`.
fn orchestrate(mut tables: Tables) {
    let mut numbers = 1..;
    for _ in 0..PLANS_MAX {
        let mut new_id = || TaskId::from_u128(numbers.next().unwrap());
        let plan = services::tests::plan(&tables, NOW, &mut new_id);
        if plan.transaction.is_empty() {
            return;
        }
        tables.apply_for_test(tables.index + 1, plan.transaction).unwrap();
    }
    panic!("the orchestrator still makes changes after {PLANS_MAX} plans");
}

/// Executes a command and orchestrates the result. Returns whether the command was accepted.
fn check(command: &Command) -> bool {
    let mut tables = SWARM.clone();
    let Ok((transaction, outcome)) =
        change(&tables, &Quorum::default(), request(100), Principal::Root, command.clone(), NOW)
    else {
        return false;
    };
    match tables.apply_for_test(tables.index + 1, transaction) {
        // Name, id and version conflicts are detected only when the store applies the transaction.
        // Treat them as a rejected command.
        Err(TransactionError::NameTaken { .. } | TransactionError::Exists(_) | TransactionError::Stale { .. }) => {
            return false;
        }
        result => result.unwrap(),
    }
    let known = existing_outcome(&tables, request(100), command);
    assert!(known.is_none() || known == Some(outcome), "{known:?}");
    let is_small = |service: &Arc<skep_model::Service>| match service.spec.mode {
        ServiceMode::Replicated { replicas: tasks } | ServiceMode::ReplicatedJob { max_concurrent: tasks, .. } => {
            tasks <= REPLICAS_MAX
        }
        ServiceMode::Global | ServiceMode::GlobalJob => true,
    };
    if tables.services.iter().all(is_small) {
        orchestrate(tables);
    }
    true
}

#[test]
fn fuzz_commands() {
    let service = SWARM.services.iter().next().unwrap();
    bolero::check!().with_iterations(1_000).for_each({
        let (id, version) = (service.id, service.meta.version);
        move |bytes: &[u8]| {
            // Also accept a service spec in JSON. Unlike binary inputs, such fuzz inputs stay valid
            // when the binary encoding changes.
            if let Ok(spec) = serde_json::from_slice::<ServiceSpec>(bytes) {
                let change = ServiceChange::Spec(Box::new(ServiceSpec { name: "web".into(), ..spec.clone() }));
                check(&Command::UpdateService { id, version, change });
                check(&Command::CreateService { application: None, spec });
            } else if let Ok(command) = encoding::decode::<Command>(bytes) {
                check(&command);
            }
        }
    });
}

#[test]
fn services_in_the_corpus_reach_the_orchestrator() {
    let corpus = concat!(env!("CARGO_MANIFEST_DIR"), "/src/control/__fuzz__/control__fuzz__commands/corpus");
    for name in ["service", "job"] {
        let text = std::fs::read_to_string(format!("{corpus}/{name}")).unwrap();
        let command = Command::CreateService { application: None, spec: serde_json::from_str(&text).unwrap() };
        assert!(
            check(&command),
            "{:?}",
            change(&SWARM, &Quorum::default(), request(100), Principal::Root, command.clone(), NOW).err()
        );
    }
}
