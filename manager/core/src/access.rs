//! Decides what the user of a command may change, and which applications are trusted.
//!
//! The checks look at the transaction that results from a command. The same rules therefore hold for a
//! deployment, a rollback, `service update`, and any later command.
//!
//! - `deployers` keeps deployers to their own, confined applications.
//! - `grants` gives an application what an admin deploys, and makes it trusted if it needs that.
//! - `protection` keeps deployers from weakening the protection of routes and ports that an admin has set.
//! - `users` manages users and join tokens.
//!
//! `ownership`, `confinement`, `owned_images`, `preview_limits` and `registry_logins` say what an application has.
//!
//! `docs/design/access.md` explains the design.

pub mod confinement;
mod deployers;
mod grants;
pub mod owned_images;
pub mod ownership;
pub mod preview_limits;
pub(crate) mod protection;
pub mod registry_logins;
mod users;

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::owner::{Author, Trust};
use skep_model::preview::PreviewData;
use skep_model::user::{Principal, Role};
use skep_model::{Application, Owner, ServiceSpec, Task, Timestamp, User};
use skep_tables::{Action, Tables, Transaction};

use crate::outcome::ControlError;
use crate::plan::draft::Draft;

pub use self::grants::AccessChange;
pub(crate) use self::grants::{grant_image, grant_names, update_access};
pub use self::users::AccessCommand;
pub(crate) use self::users::{execute, use_join_token};

/// The rights with which a command runs.
#[derive(Clone, Debug)]
pub enum Rights {
    Admin,
    Deployer(Arc<User>),
}

impl Rights {
    /// Returns the rights of a principal.
    ///
    /// # Errors
    ///
    /// `Forbidden` if the user was removed, has expired, or is a viewer.
    pub fn of(tables: &Tables, principal: Principal, now: Timestamp) -> Result<Self, ControlError> {
        let Principal::User(id) = principal else { return Ok(Self::Admin) };
        let user = tables.users.get(id).filter(|user| !user.spec.has_expired(now));
        let user = user.ok_or_else(|| ControlError::forbidden("the token was revoked, or has expired"))?;
        match user.spec.role {
            Role::Admin => Ok(Self::Admin),
            Role::Deployer => Ok(Self::Deployer(user.clone())),
            Role::Viewer => {
                Err(ControlError::forbidden(format!("{} is a viewer, and may change nothing", user.spec.name)))
            }
        }
    }

    #[must_use]
    pub const fn author(&self) -> Author {
        match self {
            Self::Admin => Author::Admin,
            Self::Deployer(_) => Author::Deployer,
        }
    }

    /// Returns the ID of the user, unless it is an admin.
    pub(crate) fn deployer(&self) -> Option<skep_model::UserId> {
        match self {
            Self::Admin => None,
            Self::Deployer(user) => Some(user.id),
        }
    }

    /// Returns the author of a spec that the user sends for a single service.
    pub(crate) fn author_of(&self, tables: &Tables, spec: &ServiceSpec) -> Author {
        let container = &spec.task_template.container;
        let of_secrets = container.secrets.iter().filter_map(|used| Some(tables.secrets.get(used.secret_id)?.author));
        let of_configs = container.configs.iter().filter_map(|used| Some(tables.configs.get(used.config_id)?.author));
        of_secrets.chain(of_configs).fold(self.author(), Ord::max)
    }

    /// Fails unless the user may change the objects of `owner`. `subject` names the object for the message.
    pub(crate) fn require(&self, tables: &Tables, owner: Owner, subject: &str) -> Result<(), ControlError> {
        match self {
            Self::Admin => Ok(()),
            Self::Deployer(user) => check_change(tables, user, owner, subject).map_err(ControlError::forbidden),
        }
    }

    /// Fails unless the user may create and remove the previews of an application.
    pub(crate) fn require_previews(&self, tables: &Tables, application: &str) -> Result<(), ControlError> {
        let Self::Deployer(user) = self else { return Ok(()) };
        match tables.applications.by_name(application).filter(|found| user.applications.contains(&found.id)) {
            Some(_) => Ok(()),
            None => Err(ControlError::forbidden(format!("{} is not a deployer of {application}", user.spec.name))),
        }
    }

    /// Returns the owner of a new object. A deployer need not name an application, because only one may have an
    /// object of this name.
    pub(crate) fn owner_for(
        &self,
        draft: &mut Draft<'_>,
        application: Option<&str>,
        name: &str,
    ) -> Result<Owner, ControlError> {
        let found = match (self, application) {
            (_, Some(application)) => Some(ownership::ensure_application(draft, application)?),
            (Self::Admin, None) => None,
            (Self::Deployer(_), None) => ownership::reserving_application(draft.tables(), name, &['_']).cloned(),
        };
        let owner = found.map_or(Owner::Cluster, |application| application.owner());
        self.require(draft.base(), owner, name).map(|()| owner)
    }

    /// Returns the transaction for the changes of a command, if the user may make them.
    pub(crate) fn finish(&self, mut draft: Draft<'_>) -> Result<Transaction, ControlError> {
        let before = draft.base();
        if matches!(self, Self::Admin) {
            grants::grant_and_trust(&mut draft)?;
            protection::record(&mut draft)?;
        }

        // Writing the applications makes this transaction fail if another one changes their trust or their grants
        // first, or deletes them.
        let changes = draft.transaction();
        let mut owners = confinement::affected_owners(before, &changes);
        for action in &changes.actions {
            if let Action::Create(object) = action {
                owners.extend(object.owner());
            }
        }
        for owner in owners {
            if let Some(application) = draft.tables().application(owner) {
                draft.put(Application::clone(application))?;
            }
        }

        let transaction = draft.transaction();
        if let Self::Deployer(user) = self {
            deployers::check(user, before, draft.tables(), &transaction).map_err(ControlError::forbidden)?;
            protection::check(&draft)?;
        }
        confinement::check(before, &transaction).map_err(ControlError::forbidden)?;
        self.check_images_and_limits(before, draft.tables(), &transaction).map_err(ControlError::forbidden)?;
        Ok(transaction)
    }

    /// Checks the applications that a deployer changes. A preview runs a branch, so it is checked for admins, too.
    fn check_images_and_limits(
        &self,
        before: &Tables,
        after: &Tables,
        transaction: &Transaction,
    ) -> Result<(), String> {
        let owners: BTreeSet<Owner> =
            transaction.actions.iter().filter_map(|action| after.get(action.key())?.owner()).collect();
        for application in owners.into_iter().filter_map(|owner| after.application(owner)) {
            if self.deployer().is_some() || preview_limits::of(after, application).is_some() {
                owned_images::check(before, after, application)?;
                preview_limits::check(before, after, application)?;
            }
        }
        Ok(())
    }
}

/// Returns whether a user may see the variables, commands, labels and configs of an owner. Those of a trusted
/// application can lead to a host, so its deployers see as much as a viewer.
#[must_use]
pub fn may_see_details(tables: &Tables, user: &User, owner: Owner) -> bool {
    check_change(tables, user, owner, "").is_ok()
}

/// Returns whether a user may know of the objects of an owner. Only a deployer of previews does not see everything.
#[must_use]
pub fn is_visible(tables: &Tables, user: &User, owner: Owner) -> bool {
    !user.spec.previews_only || tables.application(owner).is_some_and(|application| user.is_deployer_of(application))
}

/// Checks that a user may change the objects of an owner. `subject` names the object in the message: "service web".
///
/// # Errors
///
/// Never fails for an admin. For other users, returns a message if:
///
/// - The user is not a deployer of the owner's application.
/// - The application is trusted, so only admins may change it.
/// - The application is a temporary copy whose data is still being prepared, or a preview that was stopped or has not
///   got its data.
pub fn check_change(tables: &Tables, user: &User, owner: Owner, subject: &str) -> Result<(), String> {
    let user_name = &user.spec.name;
    if user.spec.role == Role::Admin {
        return Ok(());
    }
    let Some(application) = tables.application(owner).filter(|application| user.is_deployer_of(application)) else {
        let own = Vec::from_iter(user.spec.applications.iter().cloned()).join(", ");
        return Err(match user.spec.role {
            Role::Deployer if user.spec.previews_only => {
                format!("{user_name} may only change the previews of {own}, and {subject} is not part of one")
            }
            Role::Deployer => format!("{user_name} may only change {own}, and {subject} is not part of it"),
            Role::Viewer | Role::Admin => format!("{user_name} is a viewer, and has no access to {subject}"),
        });
    };
    let name = &application.name;
    // Its volumes still have personal data, and its services have the secrets of the original.
    if application.test_run().is_some() {
        return Err(format!("only admins have access to {name} while its data is prepared"));
    }
    if let Some(reason) = application.preview().and_then(|preview| preview.stop_reason.as_ref()) {
        return Err(format!("{name} was stopped: {reason}"));
    }
    // The next attempt would meet whatever a deployer has left there.
    if application.preview().is_some_and(|preview| matches!(preview.data, PreviewData::Failed(_))) {
        return Err(format!("{name} has not received its data: run 'skep preview up' again"));
    }
    if application.trust == Trust::Confined {
        return Ok(());
    }
    let reason = confinement::reason_for_trust(tables, application);
    let reason = reason.unwrap_or_else(|| format!("an admin can run 'skep app update -p {name} --confine'"));
    Err(format!("only admins may change application {name}, which is trusted: {reason}"))
}

/// Checks that a user may run a command in the container of a task.
///
/// # Errors
///
/// Returns a message if [`check_change`] fails for the task's owner, or if the user is no admin and the task started
/// while its application was trusted.
pub fn check_exec(tables: &Tables, user: &User, task: &Task) -> Result<(), String> {
    check_change(tables, user, task.owner, &format!("service {}", task.service_name))?;
    if task.is_confined || user.spec.role == Role::Admin {
        return Ok(());
    }
    Err(format!("task {} has started while its application was trusted: restart the service first", task.name()))
}
