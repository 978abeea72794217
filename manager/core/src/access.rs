//! Manages users and join tokens, and checks the commands of users (ADR 55).
//!
//! The leader does not look at a deployer's command, but at the transaction that results from it. The
//! same rules therefore hold for a deployment, a rollback, `service update`, and any later command.

mod confinement;
mod ownership;
#[cfg(test)]
mod tests;

pub use ownership::{application_of, check_exec, owner};
use skep_model::cluster::TemporaryToken;
use skep_model::name::check_object_name;
use skep_model::user::{Principal, Role, TokenDigest, UserSpec};
use skep_model::{Cluster, Extensible, Meta, ObjectKey, Timestamp, User, UserId};
use skep_tables::{Tables, Transaction};

use crate::outcome::{ControlError, ControlErrorKind, Outcome};

/// Maximum number of users, and of join tokens that have not expired.
const CREDENTIALS_MAX: usize = 1000;

/// A command that creates or revokes a credential.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub enum AccessCommand {
    AddUser { spec: UserSpec, token: TokenDigest },
    RemoveUser { id: UserId },
    AddJoinToken { token: TemporaryToken },
}

/// Fills the transaction for a command. `id` becomes the ID of a new user.
pub(crate) fn execute(
    tables: &Tables,
    tx: &mut Transaction,
    id: u128,
    command: AccessCommand,
) -> Result<Outcome, ControlError> {
    let too_many = |kind| ControlError::invalid(format!("the cluster already has {CREDENTIALS_MAX} {kind}"));
    match command {
        AccessCommand::AddUser { .. } if tables.users.len() >= CREDENTIALS_MAX => return Err(too_many("users")),
        AccessCommand::AddUser { spec, token } => {
            check_spec(&spec, tx.at).map_err(ControlError::invalid)?;
            tx.create(User { id: UserId::from_u128(id), meta: Meta::default(), spec, token });
        }
        AccessCommand::RemoveUser { id } => {
            let user = tables.users.get(id).ok_or_else(|| ControlError::not_found("user", id))?;
            tx.delete(ObjectKey::User(id), user.meta.version);
        }
        AccessCommand::AddJoinToken { token } => {
            let mut cluster = Cluster::clone(tables.cluster().ok_or_else(ControlError::no_leader)?);
            cluster.temporary_tokens.retain(|other| other.expires > tx.at && other.digest != token.digest);
            if cluster.temporary_tokens.len() >= CREDENTIALS_MAX {
                return Err(too_many("join tokens"));
            }
            cluster.temporary_tokens.push(token);
            tx.update(cluster);
        }
    }
    Ok(Outcome::Done)
}

fn check_spec(spec: &UserSpec, now: Timestamp) -> Result<(), String> {
    check_object_name("user", &spec.name).map_err(|error| error.to_string())?;
    for name in &spec.applications {
        check_object_name("application", name.trim_end_matches(['-', '_'])).map_err(|error| error.to_string())?;
    }
    let problem = match (spec.role, spec.applications.is_empty()) {
        _ if spec.name.eq_ignore_ascii_case("root") => {
            "the name root is reserved for the clients of the daemon's socket"
        }
        _ if spec.has_expired(now) => "the user would already have expired",
        (Role::Deployer, true) => "a deployer needs at least one application: add --app NAME",
        (Role::Viewer | Role::Admin, false) => "only a deployer can be limited to applications: remove --app",
        _ => return Ok(()),
    };
    Err(problem.to_owned())
}

/// Uses a temporary join token for one node. Fails if it has expired or was used up meanwhile.
pub(crate) fn use_join_token(tables: &Tables, tx: &mut Transaction, digest: &TokenDigest) -> Result<(), ControlError> {
    let mut cluster = Cluster::clone(tables.cluster().ok_or_else(ControlError::no_leader)?);
    let found = cluster.temporary_tokens.iter().position(|token| token.digest == *digest && token.expires > tx.at);
    let index = found.ok_or_else(|| forbidden("the join token has expired, or another node has used it"))?;
    if cluster.temporary_tokens.remove(index).is_single_use {
        tx.update(cluster);
    }
    Ok(())
}

/// Checks the names in a deployment against the rights of its sender.
pub(crate) fn check_declared(
    tables: &Tables,
    principal: Principal,
    deployment: &crate::applications::Deployment,
) -> Result<(), ControlError> {
    let Principal::User(id) = principal else { return Ok(()) };
    let user = tables.users.get(id).filter(|user| user.spec.role != Role::Admin);
    user.map_or(Ok(()), |user| ownership::check_declared(tables, &user.spec, deployment).map_err(forbidden))
}

fn forbidden(message: impl ToString) -> ControlError {
    ControlError::new(ControlErrorKind::Forbidden, message)
}

/// Fails unless a user may make all changes of a transaction.
pub fn check(tables: &Tables, user: UserId, transaction: &Transaction) -> Result<(), ControlError> {
    let user = tables.users.get(user).filter(|user| !user.spec.has_expired(transaction.at));
    let user = &user.ok_or_else(|| forbidden("the token was revoked, or has expired"))?.spec;
    match user.role {
        Role::Admin => Ok(()),
        Role::Viewer => Err(forbidden(format!("{} is a viewer, and may change nothing", user.name))),
        Role::Deployer => {
            let mut after = tables.clone();
            after.apply_to_copy(transaction.clone())?;
            ownership::check_changes(user, tables, &after, transaction).map_err(forbidden)
        }
    }
}
