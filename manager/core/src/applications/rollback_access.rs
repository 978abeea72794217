//! Applies the rules of `services::restrictions` to the rollback of a whole application.

use std::sync::Arc;

use skep_model::application::ApplicationSpec;
use skep_model::{Application, Service, ServiceSpec};
use skep_tables::Tables;

use crate::queries::releases::{release, services_of};
use crate::services::restrictions::{self, AccessNote, Removals};

/// An earlier spec with the access restrictions that its application has now.
#[derive(Debug)]
pub struct RestrictedSpec {
    pub(super) spec: ApplicationSpec,
    notes: Vec<AccessNote>,
}

impl RestrictedSpec {
    #[must_use]
    pub fn new(tables: &Tables, application: &Application, earlier: &ApplicationSpec, removals: Removals) -> Self {
        let mut present =
            Vec::from_iter(services_of(tables, application).map(|service| requested_spec(application, service)));
        // After `docker stack rm`, only the last release says who had access.
        if present.is_empty()
            && let Some(last) = release(tables, application, application.current)
        {
            present.extend(last.spec.services.iter().map(|service| &service.spec));
        }
        let mut spec = earlier.clone();
        let mut services = Vec::from_iter(spec.services.iter_mut().map(|service| &mut service.spec));
        let notes = restrictions::keep(&present, &mut services, removals);
        Self { spec, notes }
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
