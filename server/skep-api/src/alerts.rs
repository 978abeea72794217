//! Endpoints for the receivers of alerts.

use std::sync::Arc;

use axum::Json;
use axum::extract::Path;
use skep_api_types::monitoring as api;
use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, Caller, State};
use skep_manager::alerts::{AlertSender as _, SendError};
use skep_manager_core::control::Command;
use skep_manager_core::problems::alerts::{AlertCommand, Message};
use skep_model::AlertReceiver;
use skep_model::alert::ReceiverSpec;
use skep_monitoring::alerts::{Sender, describe_target, receiver_spec};
use skep_raft_store::Tables;

fn find<'a>(tables: &'a Tables, name: &str) -> Result<&'a Arc<AlertReceiver>, ApiError> {
    let missing = || ApiError::not_found(format!("there is no receiver of alerts named {name}: see 'skep alert ls'"));
    tables.alert_receivers.by_name(name).ok_or_else(missing)
}

fn describe(spec: &ReceiverSpec) -> api::Receiver {
    let ReceiverSpec { name, format, delay, .. } = spec.clone();
    api::Receiver { name, format, target: describe_target(spec), delay, ..api::Receiver::default() }
}

pub(super) async fn list(state: State) -> Result<Json<Vec<api::Receiver>>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let receivers = tables.alert_receivers.iter();
    Ok(Json(
        receivers
            .map(|it| api::Receiver {
                open: it.open.len(),
                error: it.error.clone().unwrap_or_else(|| it.refused_recipients.join("; ")),
                ..describe(&it.spec)
            })
            .collect(),
    ))
}

pub(super) async fn add(state: State, caller: Caller, body: JsonBody) -> Result<Json<api::Receiver>, ApiError> {
    let mut spec = receiver_spec(parse(&body)?).map_err(ApiError::bad_request)?;
    let manager = state.swarm.manager().await?;
    if spec.name.is_empty() {
        let tables = manager.read().await?;
        let base = format!("{:?}", spec.format).to_lowercase();
        let mut names = std::iter::once(base.clone()).chain((2..).map(|number: u32| format!("{base}-{number}")));
        spec.name = names.find(|name| tables.alert_receivers.by_name(name).is_none()).unwrap_or_default();
    }
    // A server that is only away for now is a problem of the cluster until it returns.
    if let Err(SendError { reason, is_permanent: true }) = Sender(manager.clone()).log_in(&spec).await {
        return Err(ApiError::bad_request(format!("the mail server refuses the login: {reason}")));
    }
    let described = describe(&spec);
    manager.execute(caller.principal(), Command::Alerts { command: AlertCommand::Add { spec } }).await?;
    Ok(Json(described))
}

pub(super) async fn remove(state: State, caller: Caller, Path(name): Path<String>) -> Result<(), ApiError> {
    let manager = state.swarm.manager().await?;
    let id = find(&*manager.read().await?, &name)?.id;
    manager.execute(caller.principal(), Command::Alerts { command: AlertCommand::Remove { id } }).await?;
    Ok(())
}

pub(super) async fn test(state: State, caller: Caller, Path(name): Path<String>) -> Result<(), ApiError> {
    let manager = state.swarm.manager().await?;
    let receiver = find(&*manager.read().await?, &name)?.clone();
    let sent = Sender(manager.clone()).send(&receiver.spec, &Message::default()).await;
    match sent {
        Ok(refused) if refused.is_empty() => {
            if receiver.error.is_some() || !receiver.refused_recipients.is_empty() {
                let command = AlertCommand::ClearError { id: receiver.id };
                manager.execute(caller.principal(), Command::Alerts { command }).await?;
            }
            Ok(())
        }
        Ok(refused) => {
            Err(ApiError::unavailable(format!("only some recipients of {name} got it: {}", refused.join("; "))))
        }
        Err(error) => Err(ApiError::unavailable(format!("cannot send an alert to {name}: {}", error.reason))),
    }
}
