//! Endpoints for sealed values.

use axum::Json;
use axum::extract::Path;
use skep_api_types::application::{SealRequest, Sealed, SealingKeyRequest};
use skep_http::json::{JsonBody, parse};
use skep_http::sealing::{Audience, Opener, random_key};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::control::Command;
use skep_model::SecretBytes;

pub(crate) async fn seal(state: State, Path(name): Path<String>, body: JsonBody) -> Result<Json<Sealed>, ApiError> {
    let SealRequest { values, for_previews } = parse(&body)?;
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let mut audience = Audience::of_deployment(&tables, &name);
    audience.is_previews |= for_previews;

    let key = audience.key(&tables).ok_or_else(|| ApiError::internal("this manager has no state yet"))?;

    let opener = Opener::new(&tables, audience);
    let seal = |value: &SecretBytes| {
        let text = value.expose();
        if skep_sealed::is_in(text) && key.open_all(text).is_ok() {
            return Ok(String::from_utf8_lossy(text).into_owned());
        }
        opener.open(text, "the input").map(|plain| key.seal(&plain))
    };
    Ok(Json(Sealed { values: values.iter().map(seal).collect::<Result<_, _>>()?, recipient: key.recipient() }))
}

pub(crate) async fn rotate_key(state: State, caller: Caller, body: JsonBody) -> Result<(), ApiError> {
    let SealingKeyRequest { finish } = parse(&body)?;
    let command =
        if finish { Command::DeletePreviousSealingKey } else { Command::RotateSealingKey { key: random_key() } };
    state.swarm.manager().await?.execute(caller.principal(), command).await?;
    Ok(())
}
