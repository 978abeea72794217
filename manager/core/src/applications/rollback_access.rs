//! Applies the rules of `services::restrictions` to the rollback of a whole application.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::application::{ApplicationSpec, ReleaseReason};
use skep_model::{Application, Release, Service, ServiceSpec, TaskState};
use skep_tables::{Key, Tables};

use crate::queries::releases::{release, releases, services_of};
use crate::services::restrictions::{self, AccessNote, EntryPoint, Policy, Present};

/// The version to which a rollback returns.
#[derive(Clone, Copy, Debug)]
pub struct RollbackTarget<'a> {
    /// The number of the release.
    pub number: u64,
    pub spec: &'a ApplicationSpec,
    /// The service whose failure causes the rollback.
    pub failed_service: Option<&'a str>,
}

impl<'a> From<&'a Arc<Release>> for RollbackTarget<'a> {
    fn from(release: &'a Arc<Release>) -> Self {
        Self { number: release.number, spec: &release.spec, failed_service: None }
    }
}

/// An earlier spec with the access restrictions that its application has now.
#[derive(Debug)]
pub struct RestrictedSpec {
    pub(super) spec: ApplicationSpec,
    /// The application's name and the number of the release, for the commands in messages.
    application: String,
    number: u64,
    notes: Vec<AccessNote>,
}

impl RestrictedSpec {
    /// Applies `policy` to the changes that have succeeded since `target`, and [`Policy::UndoFailure`] to the others.
    #[must_use]
    pub fn new(tables: &Tables, application: &Application, target: RollbackTarget<'_>, policy: Policy) -> Self {
        let mut restricted = Self {
            spec: target.spec.clone(),
            application: application.name.clone(),
            number: target.number,
            notes: Vec::new(),
        };
        let all = releases(tables, application);
        let successful = Vec::from_iter(all.iter().rev().filter(|release| release.has_ever_succeeded()));
        let since_target = successful.iter().filter(|release| release.number > target.number);
        let history = since_target.map(|release| services(&release.spec)).collect();
        let running =
            Vec::from_iter(services_of(tables, application).map(|service| requested_spec(application, service)));

        if !running.is_empty() && successful.iter().any(|release| release.number == application.current) {
            restricted.add(&Present { tables, services: running, history, policy });
            return restricted;
        }

        let last_success = successful.first();
        if let Some(last) = last_success {
            let spec = application.last_successful_state.as_ref().unwrap_or(&last.spec);
            restricted.add(&Present { tables, services: services(spec), history, policy });
        }

        if running.is_empty() {
            // After `docker stack rm`, only the releases say who had access.
            for failed in all.iter().filter(|release| last_success.is_none_or(|last| release.number > last.number)) {
                restricted.add(&Present::new(tables, services(&failed.spec), Policy::UndoFailure));
            }
        } else if !is_leaving_older_rollback(tables, application, target) {
            let mut running = Vec::from_iter(running.into_iter().cloned());
            restricted.remove_broken_checks(tables, target, &mut running);
            restricted.add(&Present::new(tables, running.iter().collect(), Policy::UndoFailure));
        }
        restricted
    }

    /// Removes the checks by new login services that do not work from `running`. They would lock out everybody.
    fn remove_broken_checks(&mut self, tables: &Tables, target: RollbackTarget<'_>, running: &mut [ServiceSpec]) {
        let checks =
            self.spec.services.iter().flat_map(|service| &service.spec.routes).flat_map(|route| &route.forward_auth);
        let needed = BTreeSet::from_iter(checks.map(|check| check.service.as_str()));
        let is_broken = |name: &str| target.failed_service == Some(name) || !has_running_task(tables, name);

        for route in running.iter_mut().flat_map(|spec| &mut spec.routes) {
            let is_new = |name: &str| target.spec.service(name).is_none() && !needed.contains(name);
            if let Some(check) = route.forward_auth.take_if(|check| is_new(&check.service) && is_broken(&check.service))
            {
                self.notes.push(AccessNote::LoginServiceRemoved { route: route.address(), service: check.service });
            }
        }
    }

    fn add(&mut self, present: &Present<'_>) {
        let mut earlier = Vec::from_iter(self.spec.services.iter_mut().map(|service| &mut service.spec));
        self.notes.extend(restrictions::keep(present, &mut earlier));
        let kept = BTreeSet::from_iter(earlier.iter().map(|spec| spec.name.clone()));
        self.spec.services.retain(|service| kept.contains(&service.spec.name));
        self.notes.sort();
        self.notes.dedup();
    }

    /// Returns the routes and ports of the release that stay closed, as a list in a sentence.
    fn closed(&self) -> Option<String> {
        list(
            self.notes
                .iter()
                .filter_map(|note| if let AccessNote::StaysClosed(entry) = note { Some(entry) } else { None }),
        )
    }

    /// Returns the working routes and ports that the rollback removes, as a list in a sentence.
    fn lost(&self) -> Option<String> {
        list(self.notes.iter().filter_map(|note| if let AccessNote::Lost(entry) = note { Some(entry) } else { None }))
    }

    /// Returns whether an old address stays closed while a new one is removed. A service may have moved between the two.
    pub(super) fn may_have_moved(&self) -> bool {
        self.closed().is_some() && self.lost().is_some()
    }

    /// Returns the question for the user if the release has routes or ports that are closed now.
    pub(super) fn question(&self) -> Option<String> {
        let closed = self.closed()?;
        let loss = self.lost().map(|lost| format!(", which also removes {lost}")).unwrap_or_default();
        Some(format!(
            "release {} would reopen what was closed or moved since: {closed}. To reopen it, run '{}'. To keep it \
             closed, run '{}'{loss}",
            self.number,
            self.command("--reopen"),
            self.keep_closed_command()
        ))
    }

    /// Returns whether the rollback removes the last route of the application, or its last address of any kind.
    fn goes_offline(&self) -> bool {
        let restored = services(&self.spec);
        let loses_route = self.notes.iter().any(|note| matches!(note, AccessNote::Lost(EntryPoint::Route(_))));
        if loses_route {
            return !restored.into_iter().any(restrictions::serves_pages);
        }
        self.lost().is_some() && !restored.into_iter().any(restrictions::is_reachable)
    }

    /// Returns the command that confirms this rollback, if its policy is [`Policy::KeepClosed`].
    fn keep_closed_command(&self) -> String {
        self.command(if self.goes_offline() { "--keep-closed --yes" } else { "--keep-closed" })
    }

    /// Fails if the application would go offline. `reopens` is the user's answer to the [question](Self::question).
    pub(super) fn check_online(&self, reopens: Option<bool>) -> Result<(), String> {
        let Some(lost) = self.lost().filter(|_| self.goes_offline()) else { return Ok(()) };
        let command = match reopens {
            Some(true) => self.command("--reopen --yes"),
            Some(false) => self.keep_closed_command(),
            None => self.command("--yes"),
        };
        Err(format!(
            "nothing was changed, because {} would go offline: the rollback removes {lost}. If you mean it, run '{command}'",
            self.application
        ))
    }

    /// Fails if the spec lacks a service that checks the logins of its routes.
    pub(super) fn check(&self, tables: &Tables, application: &Application) -> Result<(), String> {
        let routes = self.spec.services.iter().flat_map(|service| &service.spec.routes);
        for name in routes.filter_map(|route| Some(&route.forward_auth.as_ref()?.service)) {
            if tables.service_of(application.owner(), name).is_some() && self.spec.service(name).is_none() {
                return Err(format!(
                    "release {} lacks service {name}, which checks the logins of a route, so Skep has not returned to \
                     it. To give up that check, run '{}'",
                    self.number,
                    self.command("--restore-access")
                ));
            }
        }
        Ok(())
    }

    /// Returns the sentences for the user after the rollback.
    #[must_use]
    pub fn report(&self) -> Vec<String> {
        let is_closed = |note: &AccessNote| matches!(note, AccessNote::StaysClosed(_));
        let mut sentences = Vec::from_iter(self.notes.iter().map(ToString::to_string));
        if self.notes.iter().any(is_closed) {
            sentences.push(format!("To reopen closed routes, ports and services, run '{}'.", self.command("--reopen")));
        }
        if self.notes.iter().any(|note| note.is_restriction() && !is_closed(note)) {
            let command = self.command("--restore-access");
            sentences.push(format!("To admit everybody whom release {} admitted, run '{command}'.", self.number));
        }
        sentences
    }

    /// Returns the sentences for the user after a rollback with `--restore-access`. The policy must be [`Policy::Reopen`].
    #[must_use]
    pub fn report_restored_access(&self) -> Vec<String> {
        let notes = BTreeSet::from_iter(self.notes.iter().map(AccessNote::without_restriction));
        notes.iter().map(ToString::to_string).collect()
    }

    fn command(&self, option: &str) -> String {
        format!("skep rollback -p {} {option} {}", self.application, self.number)
    }
}

fn list<'a>(entries: impl Iterator<Item = &'a EntryPoint>) -> Option<String> {
    let names = Vec::from_iter(entries.map(|entry| format!("the {entry}")));
    (!names.is_empty()).then(|| names.join(", "))
}

/// Returns whether the current release is a rollback to a release before `target`. Its restrictions are then old ones,
/// which the team has lifted since.
fn is_leaving_older_rollback(tables: &Tables, application: &Application, target: RollbackTarget<'_>) -> bool {
    let current = release(tables, application, application.current);
    current.is_some_and(|current| matches!(current.reason, ReleaseReason::Rollback(to) if to < target.number))
}

fn has_running_task(tables: &Tables, service: &str) -> bool {
    let Some(service) = tables.services.by_name(service) else { return false };
    tables.tasks.find(Key::Service(service.id)).any(|task| task.status.state == TaskState::Running)
}

fn services(spec: &ApplicationSpec) -> Vec<&ServiceSpec> {
    spec.services.iter().map(|service| &service.spec).collect()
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
