//! Seals values for an application, and opens them in its deployments (ADR 78).

use std::sync::Arc;

use axum::Json;
use axum::extract::Path;
use skep_api_types::application::{DeployRequest, SealRequest, Sealed};
use skep_manager_core::control::Command;
use skep_model::user::Principal;
use skep_model::{SecretBytes, ServiceSpec};
use skep_raft_store::Tables;
use skep_sealed::{OpenError, SealingKey};

use crate::json::{JsonBody, parse};
use crate::{ApiError, State};

/// The deployments that can open a value. It has a name and not an ID, so that the values in a repository outlast
/// `skep down`.
struct Audience {
    application: String,
    is_previews: bool,
}

impl Audience {
    fn of_deployment(tables: &Tables, name: &str) -> Self {
        let found = tables.applications.by_name(name);
        match found.and_then(|found| tables.applications.get(found.copy_of?)) {
            Some(original) => Self { application: original.name.clone(), is_previews: true },
            None => Self { application: name.to_owned(), is_previews: false },
        }
    }

    /// Returns `None` if the cluster has never sealed anything, and was created by an earlier version.
    fn key(&self, tables: &Tables) -> Option<SealingKey> {
        let root = tables.cluster().map(|cluster| &cluster.sealing_key).filter(|key| !key.is_empty())?;
        let kind = if self.is_previews { "previews" } else { "application" };
        Some(SealingKey::derive(root.expose(), &format!("{kind} {}", self.application.to_lowercase())))
    }
}

pub(crate) async fn seal(state: State, Path(name): Path<String>, body: JsonBody) -> Result<Json<Sealed>, ApiError> {
    let SealRequest { values, for_previews } = parse(&body)?;
    if values.iter().any(|value| skep_sealed::has_old_format(value.expose())) {
        let reason = OpenError::OldFormat;
        return Err(ApiError::bad_request(format!("cannot seal a value again: {reason}. Seal the original value")));
    }

    let manager = state.swarm.manager().await?;
    let mut tables = manager.read().await?;
    let mut audience = Audience::of_deployment(&tables, &name);
    audience.is_previews |= for_previews;

    if audience.key(&tables).is_none() {
        let key = SecretBytes::new(rand::random::<[u8; 32]>().to_vec());
        manager.execute(Principal::Root, Command::AddSealingKey { key }).await?;
        tables = manager.read().await?;
    }
    let key = audience.key(&tables).ok_or_else(|| ApiError::internal("the cluster has no key for sealed values"))?;

    let seal = |value: &SecretBytes| match skep_sealed::is_in(value.expose()) {
        true => String::from_utf8_lossy(value.expose()).into_owned(),
        false => key.seal(value.expose()),
    };
    Ok(Json(Sealed { values: values.iter().map(seal).collect(), recipient: key.recipient() }))
}

/// Replaces the sealed values in the secrets, configs, variables and commands of a deployment. Fails if another
/// setting has one.
pub(crate) fn open(tables: &Tables, application: &str, request: &mut DeployRequest) -> Result<(), ApiError> {
    let audience = Audience::of_deployment(tables, application);
    let opener = Opener { key: audience.key(tables), audience };

    for (kind, payloads) in [("secret", &mut request.secrets), ("config", &mut request.configs)] {
        for payload in payloads.iter_mut().filter(|payload| skep_sealed::is_in(payload.data.expose())) {
            payload.data = SecretBytes::new(opener.open(payload.data.expose(), &format!("{kind} {}", payload.name))?);
        }
    }
    request.services.iter_mut().try_for_each(|service| opener.open_service(&mut service.spec))
}

struct Opener {
    audience: Audience,
    key: Option<SealingKey>,
}

impl Opener {
    /// `place` names the setting for an error.
    fn open(&self, text: &[u8], place: &str) -> Result<Vec<u8>, ApiError> {
        let Audience { application, is_previews } = &self.audience;
        let reason = match self.key.as_ref().map_or(Err(OpenError::OtherKey), |key| key.open_all(text)) {
            Ok(opened) => return Ok(opened),
            Err(OpenError::OtherKey) if *is_previews => format!(
                "it is not for the previews of {application} on this cluster. Give them their own value, with \
                 'skep secret seal -p {application} --previews'"
            ),
            Err(OpenError::OtherKey) => format!(
                "it is not for application {application} on this cluster. Seal it with 'skep secret seal -p {application}'"
            ),
            Err(error @ OpenError::OldFormat) => {
                let flag = if *is_previews { " --previews" } else { "" };
                format!(
                    "{error}. Seal the original value again with 'skep secret seal -p {application}{flag}'. Public \
                     keys that start with 'age1' no longer work: add --recipient to get the key for libsodium"
                )
            }
            Err(error @ OpenError::Damaged) => error.to_string(),
        };
        Err(ApiError::bad_request(format!("cannot open the sealed value in {place}: {reason}")))
    }

    fn open_service(&self, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        let has_sealed = |spec: &ServiceSpec| serde_json::to_vec(spec).is_ok_and(|json| skep_sealed::is_in(&json));
        if !has_sealed(spec) {
            return Ok(());
        }
        let service = spec.name.clone();
        let container = &mut Arc::make_mut(&mut spec.task_template).container;

        for variable in &mut container.env {
            let name = variable.split('=').next().unwrap_or_default();
            self.open_text(variable, &format!("variable {name:.100} of service {service}"))?;
        }
        let check = container.healthcheck.iter_mut().flat_map(|check| &mut check.test);
        for word in container.command.iter_mut().chain(&mut container.args).chain(check) {
            self.open_text(word, &format!("a command of service {service}"))?;
        }

        if has_sealed(spec) {
            return Err(ApiError::bad_request(format!(
                "service {service} has a sealed value in a setting that cannot be secret: they only work in \
                 variables, commands, secrets and configs"
            )));
        }
        Ok(())
    }

    fn open_text(&self, text: &mut String, place: &str) -> Result<(), ApiError> {
        if skep_sealed::is_in(text.as_bytes()) {
            let binary = |_| ApiError::bad_request(format!("the sealed value in {place} is not text: use a secret"));
            *text = String::from_utf8(self.open(text.as_bytes(), place)?).map_err(binary)?;
        }
        Ok(())
    }
}
