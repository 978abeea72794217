//! Manages users, their sessions, and temporary join tokens.

use std::collections::BTreeSet;

use skep_model::cluster::TemporaryToken;
use skep_model::name::check_object_name;
use skep_model::user::{Role, SessionId, TokenDigest, UserSpec};
use skep_model::{Cluster, Extensible, Meta, Object, ObjectKey, Timestamp, User, UserId};
use skep_tables::{Tables, Transaction};

use crate::access::ownership::ensure_application;
use crate::outcome::{ControlError, Outcome};
use crate::plan::draft::Draft;

/// Maximum number of users, and of join tokens that have not expired.
const CREDENTIALS_MAX: usize = 1000;

/// A command that creates or revokes a credential.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub enum AccessCommand {
    AddUser { spec: UserSpec, token: TokenDigest },
    RemoveUser { id: UserId },
    AddJoinToken { token: TemporaryToken },
    EndSession { session: SessionId },
}

/// Carries out a command. `id` becomes the ID of a new user.
pub(crate) fn execute(draft: &mut Draft<'_>, id: u128, command: AccessCommand) -> Result<Outcome, ControlError> {
    let tables = draft.base();
    let now = draft.now();
    let too_many = |kind| ControlError::invalid(format!("the cluster already has {CREDENTIALS_MAX} {kind}"));
    match command {
        AccessCommand::AddUser { .. } if tables.users.len() >= CREDENTIALS_MAX => return Err(too_many("users")),
        AccessCommand::AddUser { spec, token } => {
            check_spec(&spec, now).map_err(ControlError::invalid)?;
            let mut applications = BTreeSet::new();
            for name in &spec.applications {
                let application = ensure_application(draft, name)?;
                applications.insert(application.id);
                // The leader may be about to delete it. This write makes that fail.
                draft.put(Object::Application(application))?;
            }
            let user = User { id: UserId::from_u128(id), meta: Meta::default(), spec, applications, token };
            draft.create(user)?;
        }
        AccessCommand::RemoveUser { id } => {
            let name = &tables.users.get(id).ok_or_else(|| ControlError::not_found("user", id))?.spec.name;
            if tables.git_sources.iter().any(|source| [source.deployer, source.preview_deployer].contains(&id)) {
                return Err(ControlError::invalid(format!("{name} deploys a repository: 'skep git rm' removes it")));
            }
            draft.delete(ObjectKey::User(id))?;
        }
        AccessCommand::AddJoinToken { token } => {
            let mut cluster = Cluster::clone(tables.cluster().ok_or_else(ControlError::no_leader)?);
            cluster.temporary_tokens.retain(|other| other.expires > now && other.digest != token.digest);
            if cluster.temporary_tokens.len() >= CREDENTIALS_MAX {
                return Err(too_many("join tokens"));
            }
            cluster.temporary_tokens.push(token);
            draft.put(cluster)?;
        }
        AccessCommand::EndSession { session } => {
            let mut cluster = Cluster::clone(tables.cluster().ok_or_else(ControlError::no_leader)?);
            cluster.ended_sessions.add(session, now);
            draft.put(cluster)?;
        }
    }
    Ok(Outcome::Done)
}

fn check_spec(spec: &UserSpec, now: Timestamp) -> Result<(), String> {
    check_object_name("user", &spec.name).map_err(|error| error.to_string())?;
    let problem = match (spec.role, spec.applications.is_empty()) {
        _ if spec.name.eq_ignore_ascii_case("root") => {
            "the name root is reserved for the clients of the daemon's socket"
        }
        _ if spec.has_expired(now) => "the user would already have expired",
        (Role::Viewer | Role::Admin, _) if spec.previews_only => "only a deployer can be limited to previews",
        (Role::Deployer, true) => "a deployer needs at least one application: add -p NAME",
        (Role::Viewer | Role::Admin, false) => "only a deployer can be limited to applications: remove -p",
        _ => return Ok(()),
    };
    Err(problem.to_owned())
}

/// Uses a temporary join token for one node. Fails if it has expired or was used up meanwhile.
pub(crate) fn use_join_token(tables: &Tables, tx: &mut Transaction, digest: &TokenDigest) -> Result<(), ControlError> {
    let mut cluster = Cluster::clone(tables.cluster().ok_or_else(ControlError::no_leader)?);
    let found = cluster.temporary_tokens.iter().position(|token| token.digest == *digest && token.expires > tx.at);
    let index =
        found.ok_or_else(|| ControlError::forbidden("the join token has expired, or another node has used it"))?;
    if cluster.temporary_tokens.remove(index).is_single_use {
        tx.update(cluster);
    }
    Ok(())
}
