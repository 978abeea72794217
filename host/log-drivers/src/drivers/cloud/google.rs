//! The `gcplogs` log driver, for Google Cloud Logging.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use gcp_auth::TokenProvider;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{BatchConfig, CloudEntry, CloudError, CloudLog, client, runtime};
use crate::drivers::protocol::ContainerMetadata;
use crate::options::{DriverOptions, LogConfigError};

/// The configuration of the `gcplogs` log driver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloudLoggingConfig {
    /// The Google Cloud project. If empty, the project of the credentials is used.
    project: String,
    endpoint: String,
    /// Whether entries contain the container's command.
    #[serde(rename = "tells_command")]
    includes_command: bool,
    /// The zone, name and id of the host's VM instance.
    instance: BTreeMap<String, String>,
}

pub(crate) const OPTIONS: [&str; 6] =
    ["gcp-endpoint", "gcp-log-cmd", "gcp-meta-id", "gcp-meta-name", "gcp-meta-zone", "gcp-project"];

const ENDPOINT: &str = "https://logging.googleapis.com";
const SCOPES: [&str; 1] = ["https://www.googleapis.com/auth/logging.write"];
/// The name of the log, the same as in Docker.
const LOG: &str = "gcplogs-docker-driver";
const INTERVAL: Duration = Duration::from_secs(1);
const WAITING_MAX: usize = 4096;
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);

impl CloudLoggingConfig {
    pub(crate) fn parse(options: &BTreeMap<String, String>) -> Result<Self, LogConfigError> {
        let options = DriverOptions(options);
        let endpoint = match options.get("gcp-endpoint").trim_end_matches('/') {
            "" => ENDPOINT,
            url if url.starts_with("https://") || url.starts_with("http://") => url,
            _ => return Err(options.invalid("gcp-endpoint", "must be https://HOST")),
        };
        let instance =
            ["zone", "name", "id"].map(|name| (name.to_owned(), options.get(&format!("gcp-meta-{name}")).to_owned()));
        Ok(Self {
            project: options.get("gcp-project").to_owned(),
            endpoint: endpoint.to_owned(),
            includes_command: options.boolean("gcp-log-cmd", false)?,
            instance: instance.into_iter().filter(|(_, value)| !value.is_empty()).collect(),
        })
    }
}

impl CloudLoggingConfig {
    /// Returns the configuration completed with the zone, name and id of the host's VM instance, if
    /// it runs on Google Cloud.
    pub(crate) fn with_host_metadata(mut self) -> io::Result<Self> {
        let Some(host) = metadata_host() else { return Ok(self) };
        runtime()?.block_on(async {
            let http = client().map_err(io::Error::other)?;
            for name in ["zone", "name", "id"] {
                if self.instance.contains_key(name) {
                    continue;
                }
                let url = format!("http://{host}/computeMetadata/v1/instance/{name}");
                let result = http.get(url).header("metadata-flavor", "Google").timeout(METADATA_TIMEOUT).send().await;
                if let Ok(body) = result.and_then(reqwest::Response::error_for_status) {
                    let body = body.text().await.unwrap_or_default();
                    // Keep only the last path segment, because the metadata server returns the zone
                    // as `projects/PROJECT/zones/ZONE`.
                    let body = body.rsplit('/').next().unwrap_or_default().to_owned();
                    self.instance.insert(name.to_owned(), body);
                }
            }
            Ok(self)
        })
    }
}

/// Returns the host name of the metadata server, or `None` if this host does not run on Google
/// Cloud.
fn metadata_host() -> Option<String> {
    let named = std::env::var("GCE_METADATA_HOST").ok().filter(|host| !host.is_empty());
    named.or_else(|| {
        let product = fs::read_to_string("/sys/class/dmi/id/product_name").ok()?;
        product.starts_with("Google").then(|| "metadata.google.internal".to_owned())
    })
}

/// A client of the Cloud Logging API.
pub(crate) struct CloudLoggingClient {
    config: CloudLoggingConfig,
    /// The fields that are the same in all entries.
    common: Value,
    http: reqwest::Client,
    /// The credentials and the project's name, after the first request.
    credentials: Option<(Arc<dyn TokenProvider>, String)>,
}

impl CloudLoggingClient {
    pub(crate) fn new(config: CloudLoggingConfig, container: &ContainerMetadata) -> reqwest::Result<Self> {
        let mut fields = json!({
            "name": container.name, "id": container.id, "imageName": container.image, "imageId": container.image_id,
            "created": container.created,
        });
        if config.includes_command {
            fields["command"] = json!(container.command);
        }
        if !container.attributes.is_empty() {
            fields["metadata"] = json!(container.attributes);
        }
        let mut common = json!({"container": fields});
        if !config.instance.is_empty() {
            common["instance"] = json!(config.instance);
        }
        Ok(Self { config, common, http: client()?, credentials: None })
    }

    async fn write(&mut self, entries: &[CloudEntry], is_dry_run: bool) -> Result<(), CloudError> {
        let (credentials, project) = match &self.credentials {
            Some(known) => known,
            None => {
                let found = gcp_auth::provider().await.map_err(CloudError::temporary)?;
                let project = match self.config.project.as_str() {
                    "" => found.project_id().await.map_err(CloudError::permanent)?.to_string(),
                    named => named.to_owned(),
                };
                self.credentials.insert((found, project))
            }
        };
        let token = credentials.token(&SCOPES).await.map_err(CloudError::temporary)?;
        let resource = match (self.config.instance.get("zone"), self.config.instance.get("id")) {
            (Some(zone), Some(id)) => json!({"type": "gce_instance",
                "labels": {"project_id": project, "zone": zone, "instance_id": id}}),
            _ => json!({"type": "global", "labels": {"project_id": project}}),
        };
        let entry = |entry: &CloudEntry| {
            let mut payload = self.common.clone();
            payload["message"] = json!(entry.text);
            json!({"timestamp": entry.at, "jsonPayload": payload})
        };
        let body = json!({
            "logName": format!("projects/{project}/logs/{LOG}"), "resource": resource, "dryRun": is_dry_run,
            "entries": entries.iter().map(entry).collect::<Vec<_>>(),
        });
        let url = format!("{}/v2/entries:write", self.config.endpoint);
        let request = self.http.post(url).bearer_auth(token.as_str());
        let request = request.header(http::header::CONTENT_TYPE, "application/json").body(body.to_string());
        let response = request.send().await?;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }
        let body: Value = response.json().await.unwrap_or_default();
        let message = body["error"]["message"].as_str().unwrap_or_default();
        let reason = format!("writing log entries failed with status {status}: {message}");
        Err(CloudError { reason, is_temporary: status.is_server_error() || status.as_u16() == 429 })
    }
}

impl CloudLog for CloudLoggingClient {
    const ENTRIES_MAX: usize = 1000;
    const BATCH_LEN_MAX: usize = 8 << 20;
    /// The estimated size of the container's metadata in each entry.
    const ENTRY_LEN: usize = 4 << 10;
    const TEXT_LEN_MAX: usize = 240 << 10;

    async fn open(&mut self) -> Result<(), CloudError> {
        self.write(&[], true).await
    }

    async fn put(&mut self, entries: &[CloudEntry]) -> Result<(), CloudError> {
        self.write(entries, false).await
    }
}

pub(crate) fn batch_config() -> BatchConfig {
    BatchConfig { interval: INTERVAL, waiting_max: WAITING_MAX, first_line: None }
}
