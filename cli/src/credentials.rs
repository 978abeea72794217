//! Registry credentials. They are stored in the `config.json` and credential helpers of the Docker
//! CLI, so that both clients share logins.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE};
use serde::{Deserialize, Serialize};
use skep_api_types::system::AuthConfig;

use crate::output::print_warning;

/// Name of the built-in context, which is configured by command-line options and environment
/// variables.
pub(crate) const DEFAULT_CONTEXT: &str = "default";

/// Key of Docker Hub in `config.json`.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";
/// User name that a credential helper returns if the secret is an identity token.
const TOKEN_USER: &str = "<token>";
/// Part of the message that a credential helper prints if it has no credentials for a registry.
const NOT_FOUND: &str = "credentials not found";

/// The configuration file of the Docker CLI, `config.json`.
pub(crate) struct DockerCliConfig {
    path: PathBuf,
    content: DockerConfigJson,
}

/// The content of `config.json`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct DockerConfigJson {
    /// The credentials, by registry.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    auths: BTreeMap<String, RegistryAuthEntry>,
    /// The names of credential helpers, by registry.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    cred_helpers: BTreeMap<String, String>,
    /// The credential helper for registries without an entry in `credHelpers`.
    #[serde(skip_serializing_if = "String::is_empty")]
    creds_store: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    current_context: String,
    /// The keys of `config.json` that Skep does not use. Rewriting the file preserves them.
    #[serde(flatten)]
    others: BTreeMap<String, serde_json::Value>,
}

/// The credentials for a registry in `config.json`. Empty if a credential helper has them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct RegistryAuthEntry {
    /// `USER:PASSWORD` in Base64.
    #[serde(skip_serializing_if = "String::is_empty")]
    auth: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    identitytoken: String,
    #[serde(flatten)]
    others: BTreeMap<String, serde_json::Value>,
}

/// Credentials in the format of credential helpers.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct CredentialHelperEntry {
    #[serde(rename = "ServerURL")]
    server_url: String,
    username: String,
    secret: String,
}

/// Directory given by `--config`.
static DIR: OnceLock<PathBuf> = OnceLock::new();

impl DockerCliConfig {
    /// Sets the configuration directory, which takes precedence over the environment.
    pub(crate) fn set_dir(dir: PathBuf) {
        // `OnceLock::set` cannot fail, because `set_dir` is called at most once, at startup.
        let _ = DIR.set(dir);
    }

    /// Returns the configuration directory of the Docker CLI, by default `~/.docker`.
    pub(crate) fn dir() -> anyhow::Result<PathBuf> {
        let dir = DIR.get().cloned().or_else(|| std::env::var_os("DOCKER_CONFIG").map(PathBuf::from));
        let dir = dir.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".docker")));
        dir.context("cannot find the client configuration: set DOCKER_CONFIG or HOME")
    }

    /// Returns the context that is selected with `skep context use`.
    pub(crate) fn context(&self) -> Option<&str> {
        Some(self.content.current_context.as_str()).filter(|name| !name.is_empty())
    }

    /// Selects the context for future commands.
    pub(crate) fn set_context(&mut self, name: &str) -> anyhow::Result<()> {
        let stored = if name == DEFAULT_CONTEXT { "" } else { name };
        stored.clone_into(&mut self.content.current_context);
        self.write()
    }

    pub(crate) fn load() -> anyhow::Result<Self> {
        let path = Self::dir()?.join("config.json");
        let content = match std::fs::read(&path) {
            Ok(bytes) => {
                skep_api_types::json::read(&bytes).with_context(|| format!("cannot read {}", path.display()))?
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => DockerConfigJson::default(),
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        Ok(Self { path, content })
    }

    /// Returns the `X-Registry-Auth` header for requests about an image, or `None` if the user is
    /// not logged in to its registry.
    pub(crate) fn header_for_image(image: &str) -> anyhow::Result<Option<String>> {
        let found = Self::load()?.find_or_warn(&registry_of(image));
        found.map(|auth| Ok(BASE64_URL_SAFE.encode(serde_json::to_vec(&auth)?))).transpose()
    }

    /// Returns the `X-Registry-Config` header for builds, with the credentials of all registries.
    pub(crate) fn header_for_build() -> anyhow::Result<String> {
        let config = Self::load()?;
        let registries: BTreeSet<_> = config.content.auths.keys().chain(config.content.cred_helpers.keys()).collect();
        let mut all = BTreeMap::new();
        for registry in registries {
            if let Some(auth) = config.find_or_warn(registry) {
                all.insert(registry, auth);
            }
        }
        Ok(BASE64_URL_SAFE.encode(serde_json::to_vec(&all)?))
    }

    fn helper(&self, registry: &str) -> Option<&str> {
        let name = self.content.cred_helpers.get(registry).unwrap_or(&self.content.creds_store);
        Some(name.as_str()).filter(|name| !name.is_empty())
    }

    /// Like Docker's client, goes on without credentials if they cannot be read. The image may be public, or not needed.
    fn find_or_warn(&self, registry: &str) -> Option<AuthConfig> {
        let warn = |error: &anyhow::Error| print_warning(format!("going on without a login for {registry}: {error:#}"));
        self.find(registry).inspect_err(warn).ok()?
    }

    fn find(&self, registry: &str) -> anyhow::Result<Option<AuthConfig>> {
        let serveraddress = registry.to_owned();
        let with_token =
            |identitytoken| AuthConfig { identitytoken, serveraddress: registry.to_owned(), ..AuthConfig::default() };
        if let Some(helper) = self.helper(registry) {
            let Some(stdout_text) = run_helper(helper, "get", registry)? else { return Ok(None) };
            let CredentialHelperEntry { username, secret, .. } = serde_json::from_str(&stdout_text)
                .with_context(|| format!("cannot parse the output of docker-credential-{helper}"))?;
            return Ok(Some(if username == TOKEN_USER {
                with_token(secret)
            } else {
                AuthConfig { username, password: secret, serveraddress, ..AuthConfig::default() }
            }));
        }
        // Other tools write a URL as the key, such as `https://ghcr.io/v1/`.
        let by_url =
            || self.content.auths.iter().find(|(key, _)| registry_key(key) == registry).map(|(_, entry)| entry);
        let Some(RegistryAuthEntry { auth, identitytoken, .. }) = self.content.auths.get(registry).or_else(by_url)
        else {
            return Ok(None);
        };
        if !identitytoken.is_empty() {
            return Ok(Some(with_token(identitytoken.clone())));
        }
        if auth.is_empty() {
            return Ok(None);
        }
        let invalid = || format!("invalid credentials for {registry} in {}: log in again", self.path.display());
        let decoded = String::from_utf8(BASE64_STANDARD.decode(auth).with_context(invalid)?).with_context(invalid)?;
        let (user, password) = decoded.trim_end_matches('\0').split_once(':').with_context(invalid)?;
        let username = user.to_owned();
        let password = password.to_owned();
        Ok(Some(AuthConfig { username, password, serveraddress, ..AuthConfig::default() }))
    }

    /// Stores credentials, in a credential helper if one is configured. Returns true if they were
    /// written to `config.json`, which is unencrypted.
    pub(crate) fn store(&mut self, registry: &str, auth: &AuthConfig) -> anyhow::Result<bool> {
        let AuthConfig { username, password, identitytoken: token, .. } = auth;
        let helper = self.helper(registry).map(str::to_owned);
        let login = if let Some(helper) = &helper {
            let (username, secret) = if token.is_empty() { (username.as_str(), password) } else { (TOKEN_USER, token) };
            let login = CredentialHelperEntry {
                server_url: registry.to_owned(),
                username: username.to_owned(),
                secret: secret.clone(),
            };
            run_helper(helper, "store", &serde_json::to_string(&login)?)?;
            RegistryAuthEntry::default()
        } else {
            let password = if token.is_empty() { password } else { "" };
            let auth = BASE64_STANDARD.encode(format!("{username}:{password}"));
            RegistryAuthEntry { auth, identitytoken: token.clone(), ..RegistryAuthEntry::default() }
        };
        self.content.auths.insert(registry.to_owned(), login);
        self.write().map(|()| helper.is_none())
    }

    /// Deletes the credentials for a registry. Returns false if there were none.
    pub(crate) fn delete(&mut self, registry: &str) -> anyhow::Result<bool> {
        let known = self.find(registry)?.is_some();
        if let Some(helper) = self.helper(registry) {
            run_helper(helper, "erase", registry)?;
        }
        let entry = self.content.auths.remove(registry);
        if entry.is_some() {
            self.write()?;
        }
        Ok(known || entry.is_some())
    }

    /// Replaces `config.json` atomically with a file that only its owner can read.
    fn write(&self) -> anyhow::Result<()> {
        let failed = || format!("cannot write {}", self.path.display());
        if let Some(dir) = self.path.parent() {
            std::fs::create_dir_all(dir).with_context(failed)?;
        }
        // If `config.json` is a symbolic link, write to its target to preserve the link.
        let path = std::fs::canonicalize(&self.path).unwrap_or_else(|_| self.path.clone());
        let next = path.with_extension(format!("json.{}", std::process::id()));
        let mut file = std::fs::OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(&next)?;
        file.write_all(serde_json::to_string_pretty(&self.content)?.as_bytes()).with_context(failed)?;
        std::fs::rename(&next, &path).with_context(failed)
    }
}

/// Runs a credential helper. Returns `None` if it has no credentials for the registry.
fn run_helper(helper: &str, verb: &str, input: &str) -> anyhow::Result<Option<String>> {
    let program = format!("docker-credential-{helper}");
    let result =
        Command::new(&program).arg(verb).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().and_then(|mut child| {
            // A helper need not read its input.
            drop(child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes())));
            child.wait_with_output()
        });
    let output =
        result.with_context(|| format!("cannot run credential helper {program}: check that it is installed"))?;
    let stdout_text = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        return Ok(Some(stdout_text));
    }
    if stdout_text.contains(NOT_FOUND) {
        return Ok(None);
    }
    bail!("credential helper failed: {program} {verb}: {}", stdout_text.trim());
}

/// Returns the registry of an image, as the key used in `config.json`.
fn registry_of(image: &str) -> String {
    match image.split_once('/') {
        Some((first, _)) if first.contains(['.', ':']) || first == "localhost" => registry_key(first),
        _ => DOCKER_HUB_KEY.to_owned(),
    }
}

/// Returns the key of a registry in `config.json` for a server name or URL given by the user.
pub(crate) fn registry_key(server: &str) -> String {
    let bare = server.trim_start_matches("https://").trim_start_matches("http://");
    let host = bare.split('/').next().unwrap_or(bare);
    match host {
        "" | "docker.io" | "index.docker.io" => DOCKER_HUB_KEY.to_owned(),
        host => host.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(content: &str) -> (tempfile::TempDir, DockerCliConfig) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("docker/config.json");
        (dir, DockerCliConfig { path, content: serde_json::from_str(content).unwrap() })
    }

    #[test]
    fn registry_keys_match_those_of_docker() {
        for (image, want) in [
            ("busybox", DOCKER_HUB_KEY),
            ("library/busybox:1", DOCKER_HUB_KEY),
            ("docker.io/library/busybox", DOCKER_HUB_KEY),
            ("registry.example:5000/a/b:1", "registry.example:5000"),
            ("localhost/a", "localhost"),
        ] {
            assert_eq!(registry_of(image), want, "{image}");
        }
        assert_eq!(registry_key("https://registry.example/v2/"), "registry.example");
    }

    #[test]
    fn credentials_are_stored_found_and_deleted() {
        let (_dir, mut config) = config(r#"{"HttpHeaders": {"X": "y"}}"#);
        let (username, password) = ("ann".to_owned(), "se:cret".to_owned());
        let auth = AuthConfig { username, password, ..AuthConfig::default() };
        assert!(config.store("registry.example", &auth).unwrap());
        let again = DockerCliConfig {
            path: config.path.clone(),
            content: serde_json::from_slice(&std::fs::read(&config.path).unwrap()).unwrap(),
        };
        let found = again.find("registry.example").unwrap().unwrap();
        assert_eq!((found.username.as_str(), found.password.as_str()), ("ann", "se:cret"));
        assert_eq!(again.content.others["HttpHeaders"]["X"], "y", "the rest of the file stays");
        let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&config.path).unwrap().permissions());
        assert_eq!(mode & 0o777, 0o600);
        assert!(config.delete("registry.example").unwrap());
        assert!(!config.delete("registry.example").unwrap());
        assert!(config.find("registry.example").unwrap().is_none());
    }

    #[test]
    fn damaged_credentials_and_missing_helpers_are_reported() {
        let (_dir, config) =
            config(r#"{"auths": {"a.example": {"auth": "!"}}, "credHelpers": {"b.example": "none-such"}}"#);
        assert!(config.find("a.example").unwrap_err().to_string().contains("log in again"));
        assert!(config.find("b.example").unwrap_err().to_string().contains("docker-credential-none-such"));
    }
}
