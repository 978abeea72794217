//! Endpoints for previews.

use axum::Json;
use axum::extract::Path;
use skep_api_types::preview as api;
use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::applications::previews::{self, PreviewCommand, PreviewRequest, SettingsChange};
use skep_manager_core::applications::{self};
use skep_manager_core::control::Command;
use skep_model::preview::{PreviewData, name_for};
use skep_model::user::Role;
use skep_model::{Application, SecretBytes};
use skep_raft_store::{Key, Tables};

async fn execute(state: &State, caller: &Caller, application: &str, command: PreviewCommand) -> Result<(), ApiError> {
    let command = Command::Preview { application: application.to_owned(), command };
    state.swarm.manager().await?.execute(caller.principal(), command).await?;
    Ok(())
}

/// Returns all previews, sorted by the names of their applications.
#[must_use]
pub fn describe_previews(tables: &Tables) -> Vec<api::Preview> {
    let mut all: Vec<_> = tables.applications.find(Key::Preview).filter_map(|found| describe(tables, found)).collect();
    all.sort_by(|one, other| one.application.cmp(&other.application));
    all
}

fn describe(tables: &Tables, application: &Application) -> Option<api::Preview> {
    let preview = application.preview()?;
    let release = applications::release(tables, application, application.current);
    Some(api::Preview {
        name: preview.name.clone(),
        original: tables.applications.get(application.original()?)?.name.clone(),
        application: application.name.clone(),
        host: preview.host.clone(),
        expires: preview.expires,
        is_removing: preview.is_removing(),
        is_empty: previews::is_empty(tables, application),
        has_pending_deployment: preview.pending.is_some(),
        stop_reason: preview.stop_reason.clone(),
        has_failed: previews::has_failed(tables, application),
        has_password: !preview.password.is_empty(),
        release: application.current,
        commit: release.map(|release| release.origin.commit.clone()).unwrap_or_default(),
        preparation: application.test_run().map(|run| run.phase),
        omissions: application.test_run().iter().flat_map(|run| run.omissions.clone()).collect(),
        backup_time: if let PreviewData::Backup(time) = preview.data { Some(time) } else { None },
        data_error: if let PreviewData::Failed(error) = &preview.data { Some(error.clone()) } else { None },
    })
}

pub(crate) async fn list(state: State) -> Result<Json<Vec<api::Preview>>, ApiError> {
    Ok(Json(describe_previews(&*state.swarm.manager().await?.read().await?)))
}

pub(crate) async fn up(
    state: State,
    caller: Caller,
    Path(original): Path<String>,
    body: JsonBody,
) -> Result<Json<api::Preview>, ApiError> {
    let api::PreviewRequest { name, lifetime, password, data_from } = parse(&body)?;
    let name = name_for(&original, &name);
    let seed = SecretBytes::new(rand::random::<[u8; 32]>().to_vec());
    let request = PreviewRequest { name: name.clone(), lifetime, password, data_from, seed };
    execute(&state, &caller, &original, PreviewCommand::Up(request)).await?;

    let tables = state.swarm.manager().await?.read().await?;
    let found = tables.applications.by_name(&original).and_then(|original| previews::find(&tables, original.id, &name));
    let described = found.and_then(|found| describe(&tables, found));
    described.map(Json).ok_or_else(|| ApiError::conflict(format!("preview {name} was removed in the meantime")))
}

pub(crate) async fn down(
    state: State,
    caller: Caller,
    Path(original): Path<String>,
    body: JsonBody,
) -> Result<Json<skep_api_types::operation::Started>, ApiError> {
    let api::PreviewRequest { name, .. } = parse(&body)?;
    let command = PreviewCommand::Down(name_for(&original, &name));
    crate::operations::start(&state, &caller, Command::Preview { application: original, command }).await
}

pub(crate) async fn settings(
    state: State,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<api::Settings>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let missing = || ApiError::not_found(format!("application {name} does not exist: 'skep up' creates it"));
    let application = tables.applications.by_name(&name).ok_or_else(missing)?;
    let Some(settings) = &application.preview_settings else { return Ok(Json(api::Settings::default())) };
    let data = settings.data.as_ref().and_then(|grant| {
        let mut cleaning = grant.cleaning.clone();
        // The command may contain a password.
        if caller.role() != Role::Admin && !cleaning.command.is_empty() {
            cleaning.command = vec!["(hidden)".to_owned()];
        }
        Some(api::NamedDataGrant { source: tables.applications.get(grant.source)?.name.clone(), cleaning })
    });
    Ok(Json(api::Settings {
        domain: settings.domain.clone(),
        limit: settings.limit,
        limits: settings.limits.clone(),
        lifetime: settings.lifetime,
        has_password: !settings.password.is_empty(),
        data,
    }))
}

pub(crate) async fn configure(
    state: State,
    caller: Caller,
    Path(name): Path<String>,
    body: JsonBody,
) -> Result<(), ApiError> {
    let mut change: SettingsChange = parse(&body)?;
    change.domain =
        change.domain.map(|domain| domain.trim_start_matches("*.").trim_end_matches('.').to_ascii_lowercase());
    execute(&state, &caller, &name, PreviewCommand::Configure(change)).await
}
