//! Finds out whether a command was executed although its reply was lost.

use skep_model::{NodeRole, ObjectKey, ServiceId};
use skep_tables::Tables;

use super::{Command, ServiceChange};
use crate::access::AccessCommand;
use crate::outcome::{ControlError, ControlErrorKind, Outcome};
use crate::problems::alerts::AlertCommand;
use crate::services::{network, service};

/// The id of a client's request. It stays the same when the request's command is sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestId(u128);

impl RequestId {
    pub fn random() -> Self {
        Self(rand::random())
    }

    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(|bytes| Self(u128::from_be_bytes(bytes)))
    }

    pub const fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }

    /// Returns the id for any object that the command creates. It equals the request's id, so a
    /// repeated command cannot create a second object.
    pub const fn object_id(self) -> u128 {
        self.0
    }
}

/// Returns the final result of a command that was sent more than once: an earlier attempt ended
/// with an unknown outcome, and the retry failed. The command counts as successful if `tables`
/// contain its effect.
///
/// `unknown` is the error of the earlier attempt, and `error` is the error of the retry.
///
/// # Errors
///
/// If `tables` do not contain the command's effect, returns `error`. If that error is `Stale`, returns `unknown`
/// instead: the earlier attempt may have succeeded, and another client may have overwritten its change.
pub fn outcome_after_retry(
    tables: &Tables,
    request: RequestId,
    command: &Command,
    error: ControlError,
    unknown: ControlError,
) -> Result<Outcome, ControlError> {
    match existing_outcome(tables, request, command) {
        Some(outcome) => Ok(outcome),
        // The object does not show the requested change, but its version is newer. The first
        // attempt may have succeeded and then been overwritten by another client, so report the
        // outcome as unknown.
        None if error.reason == ControlErrorKind::Stale => Err(unknown),
        None => Err(error),
    }
}

/// Returns the outcome of `command` if `tables` already contain its effect. Returns `None` if they
/// do not, or if the effect cannot be recognized, as for a rotation of join tokens.
pub(super) fn existing_outcome(tables: &Tables, request: RequestId, command: &Command) -> Option<Outcome> {
    // A command that creates an object has succeeded if any object has the request's ID. IDs of all kinds are printed
    // in the same way.
    let new = request.object_id();
    if ObjectKey::of_all_kinds(new).any(|key| tables.get(key).is_some()) {
        return Some(Outcome::Created(ServiceId::from_u128(new).to_string()));
    }

    // Other commands count as executed if the state is as they wanted it, whoever has caused that.
    let done = |is_done: bool| is_done.then_some(Outcome::Done);
    match command {
        Command::AdmitNode { id, .. } => tables.nodes.get(*id).map(|node| Outcome::Created(node.id.to_string())),
        Command::UpdateCluster { spec, rotate_worker_token, rotate_manager_token, rotate_unlock_key, .. } => {
            let rotates = *rotate_worker_token || *rotate_manager_token || *rotate_unlock_key;
            done(!rotates && tables.cluster()?.spec == *spec)
        }
        Command::UpdateService { id, change: ServiceChange::Spec(spec) | ServiceChange::Restart(spec), .. } => {
            // Complete the spec in the same way as the command does before it stores the spec.
            let mut wanted = (**spec).clone();
            network::resolve(tables, &mut wanted).ok()?;
            let stored = tables.services.get(*id)?;
            service::set_labels(tables, stored.owner, &mut wanted);
            wanted.author = stored.spec.author;
            wanted.chosen_by.clone_from(&stored.spec.chosen_by);
            done(stored.spec == wanted)
        }
        Command::StartService { id, .. } => done(!tables.services.get(*id)?.stopped),
        Command::TriggerJob { id, number } => {
            let runs = &tables.services.get(*id)?.schedule_status.runs;
            done(runs.iter().any(|run| run.number == *number && run.due.is_none()))
        }
        Command::UpdateNode { id, spec, .. } => {
            // A demotion turns off automatic promotion.
            let mut demoted = spec.clone();
            demoted.auto_promote &= spec.role == NodeRole::Manager;
            done([spec, &demoted].contains(&&tables.nodes.get(*id)?.spec))
        }
        Command::UpdateSecret { id, spec, .. } => done(tables.secrets.get(*id)?.spec.labels == spec.labels),
        Command::UpdateConfig { id, spec, .. } => done(tables.configs.get(*id)?.spec.labels == spec.labels),
        Command::UpdateVolume { id, spec, .. } => done(tables.csi_volumes.get(*id)?.spec == *spec),
        Command::RemoveService { id } => done(tables.services.get(*id).is_none_or(|service| service.removed)),
        Command::RemoveNode { id, .. } | Command::StartNodeRemoval { id, .. } => done(tables.nodes.get(*id).is_none()),
        Command::RemoveSecret { id, .. } => done(tables.secrets.get(*id).is_none()),
        Command::RemoveConfig { id, .. } => done(tables.configs.get(*id).is_none()),
        Command::RemoveNetwork { id } => done(tables.networks.get(*id).is_none()),
        Command::RemoveVolume { id, .. } => {
            done(tables.csi_volumes.get(*id).is_none_or(|volume| volume.pending_delete))
        }
        // A new removal is found above, by its operation.
        Command::RemoveApplication { name, .. } => {
            done(tables.applications.by_name(name).is_none_or(|application| application.current == 0))
        }
        Command::Access { command: AccessCommand::RemoveUser { id } } => done(tables.users.get(*id).is_none()),
        Command::Alerts { command: AlertCommand::Remove { id } } => done(tables.alert_receivers.get(*id).is_none()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use skep_model::{ConfigId, ConfigSpec, SecretBytes, Timestamp};
    use skep_tables::Transaction;

    use super::*;
    use crate::services::payload::create_config;

    /// Creates a config and returns the outcome, or `None` if the store rejects it.
    fn create(tables: &mut Tables, request: RequestId, spec: &ConfigSpec) -> Option<Outcome> {
        let mut transaction = Transaction::new(Timestamp::from_nanos(1));
        let outcome = create_config(
            tables,
            &mut transaction,
            ConfigId::from_u128(request.object_id()),
            skep_model::Owner::Cluster,
            skep_model::owner::Author::Admin,
            spec.clone(),
        )
        .unwrap();
        tables.apply_for_test(tables.index + 1, transaction).ok().map(|()| outcome)
    }

    #[test]
    fn executed_command_is_recognized_by_its_effect() {
        let mut tables = Tables::default();
        let spec = ConfigSpec { name: "a".into(), data: SecretBytes::new(vec![1]), ..ConfigSpec::default() };
        let command = Command::CreateConfig { application: None, spec: spec.clone() };
        let (first, other) = (RequestId::random(), RequestId::random());
        assert_eq!(existing_outcome(&tables, first, &command), None);

        let outcome = create(&mut tables, first, &spec).unwrap();
        assert_eq!(create(&mut tables, first, &spec), None, "the command cannot be executed twice");
        assert_eq!(existing_outcome(&tables, first, &command), Some(outcome));
        assert_eq!(
            existing_outcome(&tables, other, &command),
            None,
            "another request created a config of the same name"
        );

        let removal = Command::RemoveConfig { id: ConfigId::from_u128(first.object_id()), force: false };
        assert_eq!(existing_outcome(&tables, other, &removal), None);
        let never_existed = Command::RemoveConfig { id: ConfigId::from_u128(other.object_id()), force: false };
        assert_eq!(existing_outcome(&tables, other, &never_existed), Some(Outcome::Done));
    }

    #[test]
    fn update_that_became_stale_may_have_succeeded() {
        let mut tables = Tables::default();
        let request = RequestId::random();
        let spec = ConfigSpec { name: "a".into(), data: SecretBytes::new(vec![1]), ..ConfigSpec::default() };
        create(&mut tables, request, &spec).unwrap();
        let id = ConfigId::from_u128(request.object_id());
        let spec = ConfigSpec { labels: [("by".into(), "us".into())].into(), ..spec };
        let update = Command::UpdateConfig { id, version: 0, spec };

        // The first attempt had an unknown outcome, and the config does not have the new label. The retry fails.
        let answer = |reason| {
            let (error, unknown) =
                (ControlError::new(reason, "second"), ControlError::new(ControlErrorKind::Unknown, "first"));
            outcome_after_retry(&tables, RequestId::random(), &update, error, unknown).unwrap_err().reason
        };
        assert_eq!(answer(ControlErrorKind::Stale), ControlErrorKind::Unknown);
        assert_eq!(answer(ControlErrorKind::Invalid), ControlErrorKind::Invalid);
    }
}
