//! Creates previews, and removes them when they expire.
//!
//! A preview is a temporary application. It exists before its first deployment, so that its builds have an owner and
//! a budget. `preview_deployment` adapts its deployments, and `backup_tests` prepares its data.

mod enforcement;
mod first_deployment;

use std::sync::Arc;
use std::time::Duration;

use skep_model::application::ApplicationKind;
use skep_model::name::check_object_name;
use skep_model::operation::OperationResult;
use skep_model::owner::Grants;
pub use skep_model::preview::SettingsChange;
use skep_model::preview::{self, DataGrant, NamedDataGrant, Preview, PreviewData, PreviewLimits, PreviewSettings};
use skep_model::route::check_host;
use skep_model::units::{Nanos, describe_duration};
use skep_model::{Application, ApplicationId, Extensible, SecretBytes, Timestamp, with_causes};
use skep_tables::{Key, Tables, Transaction};

use crate::access::ownership::previews_of;
use crate::applications::{backup_tests, temporary};
use crate::operations;
use crate::outcome::{ControlError, ControlErrorKind, Outcome};
use crate::plan::draft::Draft;
use crate::plan::wakeup::NextWakeup;

pub use self::enforcement::has_failed;
pub(crate) use self::enforcement::is_stopping;
pub(crate) use self::first_deployment::{deploy_after_data, wants_data};

/// The highest value of [`PreviewSettings::limit`].
const LIMIT_MAX: u32 = 100;
/// The time after which a preview without a deployment gives up its place. Its client has probably been killed.
const BUILD_TIME_MAX: Duration = Duration::from_secs(3 * 3600);

/// A command for the previews of an application.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum PreviewCommand {
    /// Creates a preview, or extends its life.
    Up(PreviewRequest),
    /// Removes the preview with this name, and its data.
    Down(String),
    Configure(SettingsChange),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct PreviewRequest {
    /// A result of [`preview::name_for`].
    pub name: String,
    pub lifetime: Option<Nanos>,
    pub password: Option<SecretBytes>,
    /// The name of the application on whose backups a new preview starts.
    pub data_from: Option<String>,
    /// Random bytes for a new preview.
    pub seed: SecretBytes,
}

/// Makes the changes of a command for the application `name`. `id` becomes the ID of a new preview.
pub(crate) fn execute(
    draft: &mut Draft<'_>,
    id: u128,
    name: &str,
    command: PreviewCommand,
) -> Result<Outcome, ControlError> {
    let tables = draft.base();
    let original = find_original(tables, name)?;
    match command {
        PreviewCommand::Up(request) => up(draft, original, ApplicationId::from_u128(id), request)?,
        PreviewCommand::Down(name) => {
            let found = find(tables, original.id, &name).ok_or_else(|| ControlError::not_found("preview", &name))?;
            return down(draft, found);
        }
        PreviewCommand::Configure(change) => {
            let preview_settings = Some(changed_settings(tables, original, change)?);
            draft.put(Application { preview_settings, ..Application::clone(original) })?;
        }
    }
    Ok(Outcome::Done)
}

fn find_original<'a>(tables: &'a Tables, name: &str) -> Result<&'a Arc<Application>, ControlError> {
    let found = tables.applications.by_name(name).filter(|found| found.original().is_none());
    found.ok_or_else(|| ControlError::not_found("application", name))
}

/// Returns the application that is the preview `name` of `original`.
#[must_use]
pub fn find<'a>(tables: &'a Tables, original: ApplicationId, name: &str) -> Option<&'a Arc<Application>> {
    previews_of(tables, original).find(|(_, preview)| preview.name == name).map(|(application, _)| application)
}

/// Returns whether a preview has got nothing but images, and has no failure to show.
#[must_use]
pub fn is_empty(tables: &Tables, application: &Application) -> bool {
    let Some(preview) = application.preview() else { return false };
    let key = || Key::Owner(application.owner());
    let has_objects = tables.releases.has(key()) || tables.services.has(key()) || tables.managed_volumes.has(key());
    matches!(preview.data, PreviewData::Own | PreviewData::Wanted(_)) && preview.stop_reason.is_none() && !has_objects
}

/// Returns the reason why an application cannot get a further preview, if there is one.
#[must_use]
pub fn failed_precondition(tables: &Tables, original: &Application) -> Option<String> {
    let name = &original.name;
    let Some(settings) = &original.preview_settings else {
        return Some(format!(
            "{name} has no domain for previews: an admin can run 'skep preview settings -p {name} --domain DOMAIN'"
        ));
    };
    let count = previews_of(tables, original.id)
        .filter(|(copy, preview)| !preview.is_removing() && !has_failed(tables, copy))
        .count();
    (count >= settings.limit as usize).then(|| {
        format!(
            "{name} has reached its limit for previews ({}): remove one with 'skep preview down', or ask an admin \
             to run 'skep preview settings -p {name} --limit NUMBER'",
            settings.limit
        )
    })
}

fn up(
    draft: &mut Draft<'_>,
    original: &Application,
    id: ApplicationId,
    request: PreviewRequest,
) -> Result<(), ControlError> {
    let tables = draft.base();
    let name = &request.name;
    let conflict = |reason: &str| ControlError::new(ControlErrorKind::Conflict, format!("preview {name} {reason}"));
    let existing = find(tables, original.id, name);
    let refusal = failed_precondition(tables, original);
    let Some(settings) = original.preview_settings.as_ref().filter(|_| existing.is_some() || refusal.is_none()) else {
        return Err(ControlError::invalid(refusal.unwrap_or_default()));
    };

    let lifetime = request.lifetime.unwrap_or(settings.lifetime);
    if !(1..=settings.lifetime.0).contains(&lifetime.0) {
        let longest = describe_duration(settings.lifetime.duration());
        return Err(ControlError::invalid(format!("a preview of {} can stay for at most {longest}", original.name)));
    }
    request.password.as_ref().map_or(Ok(()), check_password)?;

    let mut application = match existing {
        Some(existing) => Application::clone(existing),
        None => new_preview(tables, original, settings, id, &request)?,
    };
    if existing.is_none() {
        free_place(draft, original, settings)?;
    } else if is_stopping(tables, &application) {
        return Err(conflict("is still being stopped: try again in a moment"));
    }
    let is_preparing = application.test_run().is_some();
    let preview = application.preview_mut().expect("both are previews");
    if preview.is_removing() {
        return Err(conflict("is still being removed: try again in a moment"));
    }
    preview.stop_reason = None;
    preview.expires = draft.now().plus(lifetime.duration());
    if let Some(password) = request.password.filter(|password| !password.is_empty()) {
        preview.password = password;
    }

    // Only a preview that has never run can get other data.
    let lacks_data = matches!(preview.data, PreviewData::Failed(_) | PreviewData::Wanted(_)) && !is_preparing;
    let is_empty = existing.is_none() || lacks_data;
    let grant = match &request.data_from {
        Some(source) if is_empty => Some(find_grant(tables, original, settings, source)?),
        Some(_) if preview.data == PreviewData::Own => {
            return Err(conflict("already has its own data: remove it first with 'skep preview down'"));
        }
        Some(_) | None => None,
    };
    if is_empty {
        preview.data = grant.map_or(PreviewData::Own, |source| PreviewData::Wanted(source.id));
        preview.pending = None;
    }
    draft.put(application)?;
    // Writing the original makes one of two commands fail that would exceed the limit together.
    draft.put(original.clone())
}

/// Removes failed previews until there is a place for a new one. Those that would expire first go first.
fn free_place(draft: &mut Draft<'_>, original: &Application, settings: &PreviewSettings) -> Result<(), ControlError> {
    let tables = draft.base();
    let mut all: Vec<_> = previews_of(tables, original.id).filter(|(_, preview)| !preview.is_removing()).collect();
    all.sort_by_key(|(_, preview)| preview.expires);
    let surplus = (all.len() + 1).saturating_sub(settings.limit as usize);
    let failed = all.into_iter().map(|(copy, _)| copy).filter(|copy| has_failed(tables, copy));
    failed.take(surplus).try_for_each(|copy| start_removal(draft, copy))
}

fn new_preview(
    tables: &Tables,
    original: &Application,
    settings: &PreviewSettings,
    id: ApplicationId,
    PreviewRequest { name, seed, .. }: &PreviewRequest,
) -> Result<Application, ControlError> {
    let application = preview::application_name(&original.name, name);
    let host = format!("{name}.{}", settings.domain);
    if preview::name_for(&original.name, name) != *name || check_host(&host).is_err() {
        return Err(ControlError::invalid(format!("invalid name {name:?} for a preview")));
    }
    check_object_name("application", &application).map_err(ControlError::invalid)?;
    if tables.applications.by_name(&application).is_some() {
        let message = format!("there is already an application {application}: give the preview another name");
        return Err(ControlError::new(ControlErrorKind::Conflict, message));
    }

    let grants = Grants { domains: [format!("*.{host}"), host.clone()].into(), ..Grants::default() };
    let preview = Preview {
        name: name.clone(),
        host,
        expires: Timestamp::NEVER.plus(settings.lifetime.duration()),
        password: settings.password.clone(),
        seed: seed.clone(),
        data: PreviewData::Own,
        stop_reason: None,
        pending: None,
    };
    let kind = ApplicationKind::Preview { original: original.id, preview, preparation: None };
    Ok(Application { id, kind, grants, ..Application::new(&application) })
}

/// Returns the application `source`, if an admin has allowed the previews to get its data.
fn find_grant<'a>(
    tables: &'a Tables,
    original: &Application,
    settings: &'a PreviewSettings,
    source: &str,
) -> Result<&'a Application, ControlError> {
    let found = find_original(tables, source)?;
    match settings.data.as_ref().filter(|grant| grant.source == found.id) {
        Some(_) => Ok(found),
        None => Err(ControlError::forbidden(format!(
            "previews of {0} may not get the data of {source}: an admin can run 'skep preview settings -p {0} \
             --allow-data-from {source} -- COMMAND', with a command that removes personal data",
            original.name
        ))),
    }
}

fn check_password(password: &SecretBytes) -> Result<(), ControlError> {
    match std::str::from_utf8(password.expose()) {
        Ok(text) if text.len() <= 200 && !text.contains(char::is_control) => Ok(()),
        Ok(_) | Err(_) => Err(ControlError::invalid("the password must be one line of at most 200 bytes")),
    }
}

fn changed_settings(
    tables: &Tables,
    original: &Application,
    change: SettingsChange,
) -> Result<PreviewSettings, ControlError> {
    let before = original.preview_settings.clone().unwrap_or_else(|| PreviewSettings {
        domain: String::new(),
        limit: preview::LIMIT_DEFAULT,
        lifetime: preview::LIFETIME_DEFAULT,
        password: SecretBytes::default(),
        data: None,
        limits: PreviewLimits::default(),
    });
    let data = match change.data {
        None => before.data,
        Some(grant) if grant.source.is_empty() => None,
        Some(NamedDataGrant { source, cleaning }) => {
            let source = find_original(tables, &source)?;
            let refuse = |error| ControlError::invalid(format!("cannot use the data of {}: {error}", source.name));
            backup_tests::check_spec(tables, source, &cleaning).map_err(refuse)?;
            Some(DataGrant { source: source.id, cleaning })
        }
    };
    let settings = PreviewSettings {
        domain: change.domain.unwrap_or(before.domain),
        limit: change.limit.unwrap_or(before.limit),
        lifetime: change.lifetime.unwrap_or(before.lifetime),
        password: change.password.unwrap_or(before.password),
        data,
        limits: change.limits.unwrap_or(before.limits),
    };

    let domain = &settings.domain;
    if domain.is_empty() {
        return Err(ControlError::invalid("previews need a domain: add --domain, such as preview.example.com"));
    }
    check_host(domain).map_err(|reason| ControlError::invalid(format!("invalid domain {domain:?}: {reason}")))?;
    let uses_domain = |other: &&Arc<Application>| {
        other.id != original.id && other.preview_settings.as_ref().is_some_and(|other| other.domain == *domain)
    };
    if let Some(other) = tables.applications.iter().find(uses_domain) {
        return Err(ControlError::invalid(format!("the previews of {} use {domain}: choose another", other.name)));
    }
    if settings.limit > LIMIT_MAX || settings.lifetime.0 <= 0 {
        return Err(ControlError::invalid(format!("the limit must be at most {LIMIT_MAX}, and the lifetime positive")));
    }
    check_limits(&settings.limits)?;
    check_password(&settings.password).map(|()| settings)
}

fn check_limits(limits: &PreviewLimits) -> Result<(), ControlError> {
    if limits.memory.0 < 16 << 20 || limits.disk.0 < 1 << 20 || limits.processes < 16 || limits.tasks == 0 {
        return Err(ControlError::invalid(
            "a preview needs at least 16m of memory, 1m of disk space, 16 processes and one task",
        ));
    }
    for text in &limits.constraints {
        text.parse::<skep_model::constraint::Constraint>().map_err(ControlError::invalid)?;
    }
    Ok(())
}

/// Starts to remove a preview for a user. The outcome is the ID of the operation.
pub(crate) fn down(draft: &mut Draft<'_>, application: &Application) -> Result<Outcome, ControlError> {
    start_removal(draft, application)?;
    Ok(Outcome::Created(operations::preview_removal_id(application.id).to_string()))
}

/// Takes the next step in removing a preview.
fn remove(draft: &mut Draft<'_>, application: &Application) -> Result<(), ControlError> {
    backup_tests::cancel_operations(draft, application)?;
    if temporary::remove(draft, application)? {
        operations::end_in(draft, operations::preview_removal_id(application.id), OperationResult::Succeeded)?;
    }
    Ok(())
}

/// Cancels a preview's rollout, and marks the preview so that [`plan`] removes it.
pub(crate) fn start_removal(draft: &mut Draft<'_>, application: &Application) -> Result<(), ControlError> {
    let mut marked = Application { rollout: None, monitoring_windows: Vec::new(), ..application.clone() };
    if let Some(preview) = marked.preview_mut() {
        preview.expires = Timestamp::NEVER;
    }
    draft.put(marked)
}

/// Returns the next step in removing one preview that has expired, or in stopping one that has exceeded a limit.
pub fn plan(tables: &Tables, now: Timestamp) -> (Transaction, NextWakeup) {
    let mut wakeup = NextWakeup::default();
    for application in tables.applications.find(Key::Preview) {
        let Some(preview) = application.preview() else { continue };
        let mut draft = Draft::new(tables, now);
        let step = if preview.is_removing() {
            remove(&mut draft, application)
        } else if preview.expires <= now
            || is_empty(tables, application) && wakeup.has_passed(application.meta.updated_at, BUILD_TIME_MAX, now)
        {
            start_removal(&mut draft, application)
        } else if preview.pending.is_some() && application.test_run().is_none() {
            first_deployment::resume(&mut draft, application, preview)
        } else {
            wakeup.request(preview.expires);
            enforcement::step(&mut draft, application, preview)
        };
        match step.map(|()| operations::transaction_of(&draft)) {
            Ok(transaction) if transaction.is_empty() => {}
            Ok(transaction) => return (transaction, wakeup),
            Err(error) => {
                tracing::error!(application.name, error = with_causes(&error), "cannot stop or remove a preview")
            }
        }
    }
    (Transaction::new(now), wakeup)
}
