//! Keeps the stored headers up to date, and describes them.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_model::operation::{OperationKind, OperationResult, OperationState, WaitReason, short_id};
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::units::describe_duration;
use skep_model::{ObjectKey, Operation, OperationId, Timestamp};
use skep_tables::{Key, Tables, Transaction};

use super::{applications, nodes, running, volumes};

/// The number of ended operations that are kept. The oldest one is forgotten.
const ENDED_MAX: usize = 200;
/// The number of characters that are kept of a cause.
const CAUSE_LEN_MAX: usize = 2000;
/// The number of headers in one transaction. The others follow in the next.
const WRITES_MAX: usize = 100;
/// The time after which `skep status` shows a periodic operation. A standby copy runs every few seconds.
const PERIODIC_DELAY: Duration = Duration::from_secs(30);

/// Returns the headers that are unfinished in the store or in their phases, as they should be stored now.
fn current(tables: &Tables, declared: Vec<Operation>, now: Timestamp) -> BTreeMap<OperationId, Operation> {
    let mut headers = BTreeMap::new();
    for mut header in declared {
        let stored = tables.operations.get(header.id);
        header.meta = stored.map(|stored| stored.meta).unwrap_or_default();
        // An ended header with this ID is that of an earlier operation, such as the last update of the same service.
        let stored = stored.filter(|stored| !stored.has_ended());
        if let Some(origin) = stored.or_else(|| tables.operations.get(header.parent?)) {
            header.author.clone_from(&origin.author);
            header.cancelled_by.clone_from(&origin.cancelled_by);
        }
        if header.since == Timestamp::NEVER {
            header.since = stored.map_or(now, |stored| stored.since);
        }
        headers.insert(header.id, header);
    }
    for stored in tables.operations.find(Key::Changing) {
        headers.entry(stored.id).or_insert_with(|| Operation {
            state: OperationState::Ended(result(tables, stored)),
            since: now,
            claims: BTreeMap::new(),
            ..Operation::clone(stored)
        });
    }
    headers
}

/// Returns the result of an operation that its kind no longer declares.
fn result(tables: &Tables, header: &Operation) -> OperationResult {
    let found = match header.kind {
        OperationKind::Release => applications::result_of_release(tables, header),
        OperationKind::Down => applications::result_of_removal(tables, header.owner),
        OperationKind::Update => applications::result_of_update(tables, header.id),
        OperationKind::BackupTest => applications::result_of_test(tables, header),
        OperationKind::GitRun => applications::result_of_git_run(tables, header),
        OperationKind::Adoption => applications::result_of_adoption(tables, header.id),
        OperationKind::Volume => volumes::result(tables, header.id),
        OperationKind::Reboot | OperationKind::Upgrade => nodes::result_of_reboot(tables, header.id),
        OperationKind::Drain | OperationKind::NodeRemoval | OperationKind::Demotion => {
            nodes::result_for_node(tables, header)
        }
        OperationKind::CaRotation => nodes::result_of_rotation(tables, header.id),
    };
    match found {
        Some(OperationResult::Failed(cause)) if header.cancelled_by.is_none() => {
            OperationResult::Failed(format!("{cause:.CAUSE_LEN_MAX$}"))
        }
        Some(OperationResult::Succeeded) => OperationResult::Succeeded,
        Some(_) | None => OperationResult::Cancelled,
    }
}

fn write(tables: &Tables, tx: &mut Transaction, header: Operation) {
    match tables.operations.get(header.id) {
        Some(stored) if **stored != header => tx.update(header),
        None if !volumes::is_periodic(tables, header.id) => tx.create(header),
        Some(_) | None => {}
    }
}

/// Returns the transaction that brings all headers up to date, and forgets the oldest results.
pub(crate) fn record_all(tables: &Tables, now: Timestamp) -> Transaction {
    let mut tx = Transaction::new(now);
    current(tables, running(tables), now).into_values().for_each(|header| write(tables, &mut tx, header));
    if tx.is_empty() && tables.operations.len() > ENDED_MAX {
        let mut ended = Vec::from_iter(tables.operations.iter().filter(|header| header.has_ended()));
        ended.sort_by_key(|header| std::cmp::Reverse(header.meta.version));
        ended.iter().skip(ENDED_MAX).for_each(|header| tx.delete(ObjectKey::Operation(header.id), header.meta.version));
    }
    tx.actions.truncate(WRITES_MAX);
    tx
}

/// Adds the headers of the operations that a command starts or ends to its transaction. `after` is the state with that
/// transaction, and `cancelled` the operation that `user` has cancelled.
pub(crate) fn record_command(
    before: &Tables,
    after: &Tables,
    tx: &mut Transaction,
    user: &str,
    cancelled: Option<OperationId>,
) {
    let earlier = current(before, running(before), tx.at);
    for (id, mut header) in current(after, running(after), tx.at) {
        let is_cancelled = cancelled.is_some() && [Some(id), header.parent].contains(&cancelled);
        match earlier.get(&id) {
            // The leader has yet to store this result, and the command may have removed its evidence.
            Some(old) if old.has_ended() && header.has_ended() => {
                if old.state != header.state {
                    write(before, tx, old.clone());
                }
                continue;
            }
            Some(old) if !old.has_ended() && is_cancelled => {
                header.cancelled_by = Some(user.to_owned());
                if header.has_ended() {
                    header.state = OperationState::Ended(OperationResult::Cancelled);
                }
            }
            Some(old) if !old.has_ended() && !header.has_ended() => continue,
            Some(_) if header.has_ended() => {}
            Some(_) | None => drop(header.author.get_or_insert_with(|| user.to_owned())),
        }
        write(before, tx, header);
    }
}

/// Returns the running and the recent operations. Those that have ended come first, the oldest at the start.
#[must_use]
pub fn list(tables: &Tables, now: Timestamp) -> Vec<Operation> {
    let mut all = BTreeMap::from_iter(tables.operations.iter().map(|header| (header.id, Operation::clone(header))));
    all.extend(current(tables, running(tables), now));
    let mut all = Vec::from_iter(all.into_values());
    all.sort_by_key(|header| (!header.has_ended(), header.since));
    all
}

/// Describes an operation's phase, or names the operation in `all` that blocks it.
#[must_use]
pub fn describe_progress(header: &Operation, all: &[Operation]) -> String {
    if let OperationState::Queued(WaitReason::Claim(id)) = header.state
        && let Some(holder) = all.iter().find(|other| other.id == id)
    {
        return format!("waiting for the {}, operation {}", holder.title, short_id(id));
    }
    header.progress.clone()
}

/// Returns a line about each running operation, for `skep status` and the dashboard.
#[must_use]
pub fn notes(tables: &Tables, now: Timestamp) -> Vec<String> {
    let all = list(tables, now);
    let is_routine =
        |header: &Operation| volumes::is_periodic(tables, header.id) && now.since(header.since) < PERIODIC_DELAY;
    let shown = all.iter().filter(|header| !header.has_ended() && !is_routine(header));
    skep_model::list::shortened(shown.map(|header| {
        let author = header.author.as_ref().map(|name| format!(" by {name}")).unwrap_or_default();
        format!("the {}{author}: {} (operation {})", header.title, describe_progress(header, &all), short_id(header.id))
    }))
}

/// Returns a problem for each operation that has been in one phase for too long.
pub(crate) fn problems(tables: &Tables, now: Timestamp) -> Vec<Problem> {
    let all = list(tables, now);
    let problem = |header: &Operation| {
        let age = describe_duration(header.stalled_for(now)?);
        let cause = format!("the {} has not got further for {age}: {}", header.title, describe_progress(header, &all));
        let problem = Problem::new(cause).about(
            ProblemSubject::Cluster,
            ProblemKind::Operation(header.id.to_string()),
            "an operation is stuck",
        );
        Some(problem.with_remedy(format!("Check its nodes, or run 'skep operation cancel {}'.", short_id(header.id))))
    };
    all.iter().filter(|header| !tables.is_temporary(header.owner)).filter_map(problem).collect()
}
