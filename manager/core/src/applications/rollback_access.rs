//! Applies the rules of `services::restrictions` to the rollback of a whole application.

use std::sync::Arc;

use skep_model::application::{ApplicationSpec, Fallback, ReleaseState};
use skep_model::{Application, Service, ServiceSpec};
use skep_tables::Tables;

use crate::queries::releases::{release, releases, services_of};
use crate::services::restrictions::{self, AccessNote, Policy, Present};

/// An earlier spec with the access restrictions that its application has now.
#[derive(Debug)]
pub struct RestrictedSpec {
    pub(super) spec: ApplicationSpec,
    notes: Vec<AccessNote>,
}

impl RestrictedSpec {
    /// Applies `policy` to the changes that have succeeded since `earlier`, and [`Policy::UndoFailure`] to the others.
    #[must_use]
    pub fn new(tables: &Tables, application: &Application, earlier: &ApplicationSpec, policy: Policy) -> Self {
        let mut restricted = Self { spec: earlier.clone(), notes: Vec::new() };
        let running =
            Vec::from_iter(services_of(tables, application).map(|service| requested_spec(application, service)));
        let current = release(tables, application, application.current);
        let is_deploying = current.is_some_and(|current| current.state == ReleaseState::Deploying);
        let fallback = application.rollout.as_ref().and_then(|rollout| rollout.fallback.as_ref());

        if running.is_empty() {
            // After `docker stack rm`, only the releases say who had access.
            for later in releases(tables, application).into_iter().filter(|later| later.number >= application.current) {
                let policy = if later.number == application.current { policy } else { Policy::UndoFailure };
                restricted.add(&Present { tables, services: services(&later.spec), policy });
            }
        } else if let Some(last_good) = fallback.filter(|_| is_deploying) {
            restricted.add(&Present { tables, services: services(&last_good.spec), policy });
            restricted.add(&Present { tables, services: running, policy: Policy::UndoFailure });
        } else {
            restricted.add(&Present { tables, services: running, policy });
        }
        restricted
    }

    fn add(&mut self, present: &Present<'_>) {
        let mut earlier = Vec::from_iter(self.spec.services.iter_mut().map(|service| &mut service.spec));
        self.notes.extend(restrictions::keep(present, &mut earlier));
        self.notes.sort();
        self.notes.dedup();
    }

    /// Returns whether an old address stays closed while a new one is removed, which may leave a service unreachable.
    pub(super) fn loses_address(&self) -> bool {
        self.notes.iter().any(|note| matches!(note, AccessNote::Lost(_)))
    }

    /// Returns the routes and ports that stay closed, each with its article.
    fn closed(&self) -> Vec<String> {
        let describe = |note: &AccessNote| match note {
            AccessNote::StaysClosed(entry) => Some(format!("the {entry}")),
            _ => None,
        };
        self.notes.iter().filter_map(describe).collect()
    }

    /// Returns the question for the user if release `number` has routes or ports that are closed now.
    pub(super) fn question(&self, application: &Application, number: u64) -> Option<String> {
        let closed = self.closed().join(", ");
        let name = &application.name;
        (!closed.is_empty()).then(|| {
            format!(
                "release {number} would open what was closed since: {closed}. Choose with 'skep rollback -p {name} \
                 --reopen {number}' or 'skep rollback -p {name} --keep-closed {number}'"
            )
        })
    }

    /// Fails if the spec, which is that of release `number`, lacks a service that checks the logins of its routes.
    pub(super) fn check(&self, tables: &Tables, application: &Application, number: u64) -> Result<(), String> {
        let routes = self.spec.services.iter().flat_map(|service| &service.spec.routes);
        for name in routes.filter_map(|route| Some(&route.forward_auth.as_ref()?.service)) {
            if tables.service_of(application.owner(), name).is_some() && self.spec.service(name).is_none() {
                return Err(format!(
                    "release {number} lacks service {name}, which checks the logins of a route, so Skep has not returned \
                     to it. To give up that check, run '{}'",
                    restore_command(application, number)
                ));
            }
        }
        Ok(())
    }

    /// Returns the sentences for the user after a rollback to release `number`.
    #[must_use]
    pub fn report(&self, application: &Application, number: u64) -> Vec<String> {
        let mut sentences = Vec::from_iter(self.notes.iter().map(ToString::to_string));
        if self.notes.iter().any(AccessNote::is_restriction) {
            let command = restore_command(application, number);
            sentences.push(format!("To restore the access that release {number} gave, run '{command}'."));
        }
        sentences
    }

    /// Returns the sentences for the user after a rollback with `--restore-access`, which only concern secrets.
    #[must_use]
    pub fn report_secrets(&self) -> Vec<String> {
        let of_secrets = self.notes.iter().filter(|note| matches!(note, AccessNote::SecretRestored { .. }));
        of_secrets.map(ToString::to_string).collect()
    }
}

/// Adds the restrictions that are in force `before` a deployment to a fallback that is older than the running services.
/// Routes and ports only stay closed if they are also closed `after` it.
pub(super) fn update_fallback(
    before: &Tables,
    after: &Tables,
    application: &Application,
    fallback: Fallback,
) -> Fallback {
    let restrict = |tables, policy| RestrictedSpec::new(tables, application, &fallback.spec, policy);
    let mut restricted = restrict(before, Policy::KeepClosed);
    if restricted.loses_address() || restricted.closed() != restrict(after, Policy::KeepClosed).closed() {
        restricted = restrict(before, Policy::Reopen);
    }
    Fallback { spec: Arc::new(restricted.spec), ..fallback }
}

fn services(spec: &ApplicationSpec) -> Vec<&ServiceSpec> {
    spec.services.iter().map(|service| &service.spec).collect()
}

fn restore_command(application: &Application, number: u64) -> String {
    format!("skep rollback -p {} --restore-access {number}", application.name)
}

/// Returns the spec that the user has last asked for.
fn requested_spec<'a>(application: &Application, service: &'a Arc<Service>) -> &'a ServiceSpec {
    service.previous_spec.as_ref().filter(|_| has_rolled_itself_back(application, service)).unwrap_or(&service.spec)
}

/// Returns whether a service has returned to its previous spec during the application's rollout.
pub(super) fn has_rolled_itself_back(application: &Application, service: &Service) -> bool {
    use skep_model::service::UpdateState::{RollbackCompleted, RollbackPaused, RollbackStarted};

    let state = service.update_status.as_ref().map(|status| status.state);
    application.rollout.is_some()
        && service.meta.spec_version > application.meta.spec_version
        && matches!(state, Some(RollbackStarted | RollbackPaused | RollbackCompleted))
}
