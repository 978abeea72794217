//! Seals values for an application, and opens them in its deployments.

use std::collections::BTreeMap;
use std::convert::identity;
use std::sync::Arc;

use skep_api_types::application::DeployRequest;
use skep_model::{SecretBytes, ServiceSpec};
use skep_raft_store::Tables;
use skep_sealed::{OpenError, SealingKey};

use crate::{ApiError, Caller};

/// The deployments that can open a value. It has a name and not an ID, so that the values in a repository outlast
/// `skep down`.
#[derive(Debug)]
pub struct Audience {
    application: String,
    pub is_previews: bool,
}

impl Audience {
    pub fn of_deployment(tables: &Tables, name: &str) -> Self {
        let found = tables.applications.by_name(name);
        match found.and_then(|found| tables.applications.get(found.original()?)) {
            Some(original) => Self { application: original.name.clone(), is_previews: true },
            None => Self { application: name.to_owned(), is_previews: false },
        }
    }

    /// Returns `None` if this manager has no state yet.
    pub fn key(&self, tables: &Tables) -> Option<SealingKey> {
        Some(self.derive(&tables.cluster()?.sealing_key))
    }

    fn previous_key(&self, tables: &Tables) -> Option<SealingKey> {
        Some(self.derive(tables.cluster()?.previous_sealing_key.as_ref()?))
    }

    fn derive(&self, root: &SecretBytes) -> SealingKey {
        let kind = if self.is_previews { "previews" } else { "application" };
        SealingKey::derive(root.expose(), &format!("{kind} {}", self.application.to_lowercase()))
    }
}

pub fn random_key() -> SecretBytes {
    SecretBytes::new(rand::random::<[u8; 32]>().to_vec())
}

/// Replaces the sealed values in the secrets of a build. The build can print them, so the caller must be allowed to deploy
/// the application.
pub fn open_for_build(
    tables: &Tables,
    caller: &Caller,
    application: &str,
    secrets: &mut BTreeMap<String, SecretBytes>,
) -> Result<(), ApiError> {
    let owner = tables.applications.by_name(application).map(|found| found.owner()).unwrap_or_default();
    if !caller.may_see_details(tables, owner) {
        return Err(ApiError::forbidden(format!("only the deployers of {application} may use its sealed values")));
    }
    let opener = Opener::new(tables, Audience::of_deployment(tables, application));
    for (id, value) in secrets {
        *value = SecretBytes::new(opener.open(value.expose(), &format!("build secret {id}"))?);
    }
    Ok(())
}

/// Replaces the sealed values in the secrets, configs, variables and commands of a deployment. Fails if another
/// setting has one.
pub fn open(tables: &Tables, application: &str, request: &mut DeployRequest) -> Result<(), ApiError> {
    let opener = Opener::new(tables, Audience::of_deployment(tables, application));

    for (kind, payloads) in [("secret", &mut request.secrets), ("config", &mut request.configs)] {
        for payload in payloads.iter_mut().filter(|payload| skep_sealed::is_in(payload.data.expose())) {
            payload.data = SecretBytes::new(opener.open(payload.data.expose(), &format!("{kind} {}", payload.name))?);
        }
    }
    request.services.iter_mut().try_for_each(|service| opener.open_service(&mut service.spec))
}

/// A function that turns an opened value into the syntax of the text around it.
type Quote = fn(Vec<u8>) -> Vec<u8>;

/// The variables of a service are templates, but a sealed value is data: a password may contain `{{`.
fn quote_for_template(value: Vec<u8>) -> Vec<u8> {
    match String::from_utf8(value) {
        Ok(text) => skep_model::expansion::escape(&text).into_bytes(),
        Err(binary) => binary.into_bytes(),
    }
}

#[derive(Debug)]
pub struct Opener {
    audience: Audience,
    key: Option<SealingKey>,
    previous_key: Option<SealingKey>,
}

impl Opener {
    pub fn new(tables: &Tables, audience: Audience) -> Self {
        Self { key: audience.key(tables), previous_key: audience.previous_key(tables), audience }
    }

    /// `place` names the setting for an error.
    pub fn open(&self, text: &[u8], place: &str) -> Result<Vec<u8>, ApiError> {
        self.open_quoted(text, place, identity)
    }

    fn open_quoted(&self, text: &[u8], place: &str, quote: Quote) -> Result<Vec<u8>, ApiError> {
        let Audience { application, is_previews } = &self.audience;
        let reason = match self
            .key
            .as_ref()
            .map_or(Err(OpenError::OtherKey), |key| key.open_all_with(self.previous_key.as_ref(), text, quote))
        {
            Ok(opened) => return Ok(opened),
            Err(OpenError::OtherKey) if *is_previews => format!(
                "it is not for the previews of {application} on this cluster. Give them their own value, with \
                 'skep secret seal -p {application} --previews'"
            ),
            Err(OpenError::OtherKey) => format!(
                "it is not for application {application} on this cluster, or has a key that was rotated. Seal the \
                 original value with 'skep secret seal -p {application}'"
            ),
            Err(error @ OpenError::UnknownKind) => {
                let flag = if *is_previews { " --previews" } else { "" };
                format!("{error}. Seal the original value again with 'skep secret seal -p {application}{flag}'")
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
            self.open_text(variable, &format!("variable {name:.100} of service {service}"), quote_for_template)?;
        }
        let check = container.healthcheck.iter_mut().flat_map(|check| &mut check.test);
        for word in container.command.iter_mut().chain(&mut container.args).chain(check) {
            self.open_text(word, &format!("a command of service {service}"), identity)?;
        }

        for hook in container.extra.hooks_mut() {
            for text in hook.command.iter_mut().chain(&mut hook.env) {
                self.open_text(text, &format!("a hook of service {service}"), identity)?;
            }
        }

        if has_sealed(spec) {
            return Err(ApiError::bad_request(format!(
                "service {service} has a sealed value in a setting that cannot be secret: they only work in \
                 variables, commands, secrets and configs"
            )));
        }
        Ok(())
    }

    fn open_text(&self, text: &mut String, place: &str, quote: Quote) -> Result<(), ApiError> {
        if skep_sealed::is_in(text.as_bytes()) {
            let binary = |_| ApiError::bad_request(format!("the sealed value in {place} is not text: use a secret"));
            *text = String::from_utf8(self.open_quoted(text.as_bytes(), place, quote)?).map_err(binary)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use skep_model::expansion::TemplateContext;

    use super::*;

    #[test]
    fn sealed_value_in_a_variable_is_no_template() {
        let key = SealingKey::derive(&[1; 32], "shop");
        let mut spec = ServiceSpec { name: "web".into(), ..ServiceSpec::default() };
        let variable = format!("GREETING={{{{.Service.Name}}}}: {}", key.seal(b"Hi {{ name }} {{.Node.ID}}"));
        Arc::make_mut(&mut spec.task_template).container.env.push(variable);

        let audience = Audience { application: "shop".into(), is_previews: false };
        Opener { audience, key: Some(key), previous_key: None }.open_service(&mut spec).unwrap();
        let expanded =
            spec.task_template.container.expanded(&TemplateContext::sample("web", &BTreeMap::new())).unwrap();
        assert_eq!(expanded.env, ["GREETING=web: Hi {{ name }} {{.Node.ID}}"]);
    }
}
