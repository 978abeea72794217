//! Stores the logins for registries, and chooses the one for an image.

use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::registry_login::RegistryLogin;
use skep_model::remedy::Remedy;
use skep_model::{Application, Cluster, Extensible, Owner, Timestamp};
use skep_tables::Tables;

use crate::access::ownership::ensure_application;
use crate::outcome::{ControlError, Outcome};
use crate::plan::draft::Draft;

/// A change of the logins of the cluster, or of one application.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum LoginCommand {
    Set(RegistryLogin),
    /// Removes the login for this registry.
    Remove(String),
    /// Stores the result of a login's command, unless the login is no longer the one that was renewed at `previous`.
    Renew {
        previous: Timestamp,
        login: RegistryLogin,
    },
}

/// Returns all logins, each with its application if it has one.
pub fn all(tables: &Tables) -> impl Iterator<Item = (Option<&Application>, &RegistryLogin)> {
    let of_cluster =
        tables.cluster().into_iter().flat_map(|cluster| &cluster.registry_logins).map(|login| (None, login));
    let of_applications = tables
        .applications
        .iter()
        .flat_map(|owner| owner.registry_logins.iter().map(move |login| (Some(&**owner), login)));
    of_cluster.chain(of_applications)
}

/// Returns the logins that an owner may use, its own first. A temporary copy has those of its original.
pub fn of_owner(tables: &Tables, owner: Owner) -> impl Iterator<Item = &RegistryLogin> {
    let application = tables.application(owner);
    let is_preview = application.is_some_and(|application| application.preview().is_some());
    let original =
        application.and_then(|application| tables.applications.get(application.original().unwrap_or(application.id)));
    let own = original.into_iter().flat_map(|original| &original.registry_logins);
    let of_cluster = tables.cluster().into_iter().flat_map(|cluster| &cluster.registry_logins);
    own.chain(of_cluster).filter(move |login| login.is_for_previews || !is_preview)
}

/// Returns the login for an image, with only the fields that a pull needs.
#[must_use]
pub fn for_image(tables: &Tables, owner: Owner, image: &str) -> Option<RegistryLogin> {
    let RegistryLogin { registry, username, password, .. } =
        of_owner(tables, owner).find(|login| login.covers(image))?.clone();
    Some(RegistryLogin { registry, username, password, ..RegistryLogin::default() })
}

/// Changes the logins of the application with this name, or else those of the cluster.
pub(crate) fn execute(
    draft: &mut Draft<'_>,
    application: Option<&str>,
    command: LoginCommand,
) -> Result<Outcome, ControlError> {
    if let Some(name) = application {
        let mut application = Application::clone(&*ensure_application(draft, name)?);
        apply(&mut application.registry_logins, command)?;
        draft.put(application)?;
    } else {
        let mut cluster = Cluster::clone(draft.tables().cluster().ok_or_else(ControlError::no_leader)?);
        apply(&mut cluster.registry_logins, command)?;
        draft.put(cluster)?;
    }
    Ok(Outcome::Done)
}

fn apply(logins: &mut Vec<RegistryLogin>, command: LoginCommand) -> Result<(), ControlError> {
    let missing = |registry: &str| ControlError::not_found("login for", registry);
    match command {
        LoginCommand::Set(login) => {
            logins.retain(|old| old.registry != login.registry);
            logins.push(login);
        }
        LoginCommand::Remove(registry) => {
            let index = logins.iter().position(|old| old.registry == registry).ok_or_else(|| missing(&registry))?;
            logins.remove(index);
        }
        LoginCommand::Renew { previous, login } => {
            let found = logins.iter_mut().find(|old| old.registry == login.registry && old.renewed_at == previous);
            let stored = found.ok_or_else(|| missing(&login.registry))?;
            *stored = login;
        }
    }
    Ok(())
}

/// Returns a problem for each password that is refused, or cannot be renewed. Viewers see problems, so these lack the
/// command's output.
pub(crate) fn problems(tables: &Tables) -> impl Iterator<Item = Problem> {
    all(tables).filter(|(_, login)| login.error.is_some()).map(|(application, login)| {
        let subject = application.map_or(ProblemSubject::Cluster, |owner| ProblemSubject::Application(owner.id));
        let registry = &login.registry;
        let kind = ProblemKind::RegistryLogin(registry.clone());
        if !login.command.is_empty() {
            return Problem::new("the command that prints the password has failed")
                .about(subject, kind, format!("cannot renew the password for registry {registry}"))
                .with_remedy(Remedy::run("Before the password expires, see its command's error", "skep registry ls"));
        }
        let command = match application.map(|application| &application.name) {
            Some(name) => format!("skep registry login -p {name} -u USER {registry}"),
            None => format!("skep registry login -u USER {registry}"),
        };
        Problem::new("nodes cannot pull its private images, and the check for newer ones fails")
            .about(subject, kind, format!("registry {registry} refuses the stored password"))
            .with_remedy(Remedy::run("Store a new password", command))
    })
}
