//! The `awslogs` log driver, for Amazon `CloudWatch` Logs.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use regex::Regex;
use reqsign::aws::{
    DefaultCredentialProvider, DefaultSigner, ECSCredentialProvider, IMDSv2RegionProvider, RequestSigner,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::{BatchConfig, CloudEntry, CloudError, CloudLog, client, runtime};
use crate::options::{DriverOptions, LogConfigError};

/// The configuration of the `awslogs` log driver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloudWatchConfig {
    /// The AWS region. If empty, the host's region is used.
    pub region: String,
    /// The URL of the `CloudWatch` Logs API. If empty, the region's default endpoint is used.
    endpoint: String,
    group: String,
    /// The log stream. If empty, it is named after the container's tag or id.
    stream: String,
    #[serde(rename = "makes_group")]
    creates_group: bool,
    #[serde(rename = "makes_stream")]
    creates_stream: bool,
    /// Whether lines contain embedded metrics (`json/emf`).
    #[serde(rename = "holds_metrics")]
    has_embedded_metrics: bool,
    /// A pattern that matches the first line of each multi-line entry.
    first_line: Option<String>,
    interval_seconds: u64,
    waiting_max: usize,
    /// The path at which the ECS agent provides credentials.
    credentials_path: String,
}

pub(crate) const OPTIONS: [&str; 12] = [
    "awslogs-create-group",
    "awslogs-create-stream",
    "awslogs-credentials-endpoint",
    "awslogs-datetime-format",
    "awslogs-endpoint",
    "awslogs-force-flush-interval-seconds",
    "awslogs-format",
    "awslogs-group",
    "awslogs-max-buffered-events",
    "awslogs-multiline-pattern",
    "awslogs-region",
    "awslogs-stream",
];

const EMBEDDED_METRICS: &str = "json/emf";
const INTERVAL_SECONDS: u64 = 5;
const WAITING_MAX: usize = 4096;

/// Regular expressions for the conversion characters of `strftime`.
const TIME_LETTERS: [(char, &str); 20] = [
    ('A', "(?:Mon|Tues|Wednes|Thurs|Fri|Satur|Sun)day"),
    ('a', "(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun)"),
    ('B', "(?:January|February|March|April|May|June|July|August|September|October|November|December)"),
    ('b', "(?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)"),
    ('d', r"\d{2}"),
    ('f', r"\d{6}"),
    ('H', r"\d{2}"),
    ('I', r"\d{2}"),
    ('j', r"\d{3}"),
    ('L', r"\d{3}"),
    ('M', r"\d{2}"),
    ('m', r"\d{2}"),
    ('p', "[AP]M"),
    ('S', r"\d{2}"),
    ('w', r"\d"),
    ('Y', r"\d{4}"),
    ('y', r"\d{2}"),
    ('Z', "[A-Z]{1,4}T"),
    ('z', r"[+-]\d{4}"),
    ('%', "%"),
];

/// Returns a regular expression for times in a format such as `%Y-%m-%d`, or `None` if the format
/// contains an unknown character.
fn time_expression(format: &str) -> Option<String> {
    let mut expression = String::new();
    let mut letters = format.chars();
    while let Some(letter) = letters.next() {
        if letter == '%' {
            let expected = letters.next()?;
            expression.push_str(TIME_LETTERS.iter().find(|(known, _)| *known == expected)?.1);
        } else {
            expression.push_str(&regex::escape(letter.encode_utf8(&mut [0; 4])));
        }
    }
    Some(expression)
}

impl CloudWatchConfig {
    pub(crate) fn parse(options: &BTreeMap<String, String>) -> Result<Self, LogConfigError> {
        let options = DriverOptions(options);
        let text = |key: &str| options.get(key).to_owned();
        if options.get("awslogs-group").is_empty() {
            return Err(options.invalid("awslogs-group", "required option: must be the name of a log group"));
        }
        let endpoint = options.get("awslogs-endpoint").trim_end_matches('/');
        if !endpoint.is_empty() && !endpoint.starts_with("https://") && !endpoint.starts_with("http://") {
            return Err(options.invalid("awslogs-endpoint", "must be https://HOST"));
        }
        let has_embedded_metrics = match options.get("awslogs-format") {
            "" => false,
            EMBEDDED_METRICS => true,
            _ => return Err(options.invalid("awslogs-format", "must be json/emf")),
        };
        let first_line = match (options.get("awslogs-datetime-format"), options.get("awslogs-multiline-pattern")) {
            ("", "") => None,
            (_, _) if has_embedded_metrics => {
                return Err(options
                    .invalid("awslogs-format", "json/emf cannot be combined with a pattern for multi-line entries"));
            }
            (format, "") => Some(time_expression(format).ok_or_else(|| {
                options.invalid("awslogs-datetime-format", "must be a format of strftime such as %Y-%m-%d %H:%M:%S")
            })?),
            ("", pattern) if Regex::new(pattern).is_ok() => Some(pattern.to_owned()),
            ("", _) => return Err(options.invalid("awslogs-multiline-pattern", "must be a regular expression")),
            (_, _) => {
                return Err(
                    options.invalid("awslogs-datetime-format", "cannot be combined with awslogs-multiline-pattern")
                );
            }
        };
        let waiting_max = options.number("awslogs-max-buffered-events", WAITING_MAX as u64)?;
        Ok(Self {
            region: text("awslogs-region"),
            endpoint: endpoint.to_owned(),
            group: text("awslogs-group"),
            stream: text("awslogs-stream"),
            creates_group: options.boolean("awslogs-create-group", false)?,
            creates_stream: options.boolean("awslogs-create-stream", true)?,
            has_embedded_metrics,
            first_line,
            interval_seconds: options.number("awslogs-force-flush-interval-seconds", INTERVAL_SECONDS)?,
            waiting_max: usize::try_from(waiting_max).unwrap_or(WAITING_MAX),
            credentials_path: text("awslogs-credentials-endpoint"),
        })
    }

    /// Returns the configuration with the host's region if none is configured.
    pub(crate) fn with_host_metadata(mut self) -> io::Result<Self> {
        if self.region.is_empty() {
            let named = ["AWS_REGION", "AWS_DEFAULT_REGION"].into_iter().find_map(|name| std::env::var(name).ok());
            let region = match named.filter(|region| !region.is_empty()) {
                Some(region) => Some(region),
                None => runtime()?.block_on(async {
                    IMDSv2RegionProvider::new().resolve_region(&reqsign::default_context()).await.ok().flatten()
                }),
            };
            self.region = region.ok_or_else(|| io::Error::other("cannot determine the region: set awslogs-region"))?;
        }
        Ok(self)
    }

    pub(crate) fn batch_config(&self) -> BatchConfig {
        BatchConfig {
            interval: Duration::from_secs(self.interval_seconds),
            waiting_max: self.waiting_max,
            first_line: self.first_line.as_ref().and_then(|text| Regex::new(text).ok()),
        }
    }

    /// Returns the URL of the service.
    fn url(&self) -> String {
        if !self.endpoint.is_empty() {
            return format!("{}/", self.endpoint);
        }
        let domain = if self.region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
        format!("https://logs.{}.{domain}/", self.region)
    }
}

/// A client of the `CloudWatch` Logs API.
pub(crate) struct CloudWatchClient {
    config: CloudWatchConfig,
    stream: String,
    http: reqwest::Client,
    signer: DefaultSigner,
}

impl CloudWatchClient {
    /// Creates a client. `tag` is the name of the log stream unless one is configured.
    pub(crate) fn new(config: CloudWatchConfig, tag: &str) -> reqwest::Result<Self> {
        let credentials = match config.credentials_path.as_str() {
            "" => DefaultCredentialProvider::new(),
            path => DefaultCredentialProvider::builder()
                .no_env()
                .no_profile()
                .no_sso()
                .no_web_identity()
                .no_process()
                .no_imds()
                .ecs(ECSCredentialProvider::new().with_relative_uri(path))
                .build(),
        };
        let http = client()?;
        let signer =
            DefaultSigner::new(reqsign::default_context(), credentials, RequestSigner::new("logs", &config.region));
        let stream = if config.stream.is_empty() { tag } else { &config.stream };
        // AWS does not allow `:` or `*` in the names of log streams.
        let stream = stream.replace([':', '*'], "_");
        Ok(Self { config, stream, http, signer })
    }

    async fn call(&self, action: &str, body: &Value) -> Result<(), AwsError> {
        let body = body.to_string();
        let mut request = http::Request::post(self.config.url())
            .header(http::header::CONTENT_TYPE, "application/x-amz-json-1.1")
            .header("x-amz-target", format!("Logs_20140328.{action}"))
            .header("x-amz-content-sha256", hex::encode(Sha256::digest(&body)));
        if self.config.has_embedded_metrics {
            request = request.header("x-amzn-logs-format", EMBEDDED_METRICS);
        }
        let (mut head, ()) = request.body(()).map_err(CloudError::permanent)?.into_parts();
        self.signer.sign(&mut head, None).await.map_err(CloudError::temporary)?;
        let request = reqwest::Request::try_from(http::Request::from_parts(head, body)).map_err(CloudError::from)?;
        let response = self.http.execute(request).await.map_err(CloudError::from)?;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }
        let body: Value = response.json().await.unwrap_or_default();
        let kind = body["__type"].as_str().unwrap_or_default();
        let kind = kind.rsplit('#').next().unwrap_or_default().to_owned();
        let message = body["message"].as_str().or_else(|| body["Message"].as_str()).unwrap_or_default();
        let reason = format!("{action} failed with status {status} {kind}: {message}");
        let is_temporary = status.is_server_error() || status.as_u16() == 429 || kind.contains("Throttling");
        Err(AwsError { kind, error: CloudError { reason, is_temporary } })
    }

    /// Creates a log group or log stream unless it exists.
    async fn create(&self, action: &str, body: &Value) -> Result<(), AwsError> {
        match self.call(action, body).await {
            Err(failure) if failure.kind == "ResourceAlreadyExistsException" => Ok(()),
            other => other,
        }
    }
}

/// An error with the service's error code.
struct AwsError {
    kind: String,
    error: CloudError,
}

impl AwsError {
    fn is_missing(&self) -> bool {
        self.kind == "ResourceNotFoundException"
    }
}

impl From<CloudError> for AwsError {
    fn from(error: CloudError) -> Self {
        Self { kind: String::new(), error }
    }
}

impl From<AwsError> for CloudError {
    fn from(failure: AwsError) -> Self {
        failure.error
    }
}

impl CloudLog for CloudWatchClient {
    const ENTRIES_MAX: usize = 10_000;
    const BATCH_LEN_MAX: usize = 1_048_576;
    const ENTRY_LEN: usize = 26;
    const TEXT_LEN_MAX: usize = 262_144 - Self::ENTRY_LEN;

    async fn open(&mut self) -> Result<(), CloudError> {
        if !self.config.creates_stream {
            return Ok(());
        }
        let group = json!({"logGroupName": self.config.group});
        let stream = json!({"logGroupName": self.config.group, "logStreamName": self.stream});
        match self.create("CreateLogStream", &stream).await {
            Err(failure) if failure.is_missing() && self.config.creates_group => {
                self.create("CreateLogGroup", &group).await?;
                Ok(self.create("CreateLogStream", &stream).await?)
            }
            other => Ok(other?),
        }
    }

    async fn put(&mut self, entries: &[CloudEntry]) -> Result<(), CloudError> {
        let events: Vec<_> = entries
            .iter()
            .map(|entry| json!({"timestamp": entry.at.as_nanos() / 1_000_000, "message": entry.text}))
            .collect();
        let request = json!({"logGroupName": self.config.group, "logStreamName": self.stream, "logEvents": events});
        match self.call("PutLogEvents", &request).await {
            // The CloudWatch log stream was deleted. Recreate it and resend the events.
            Err(failure) if failure.is_missing() => {
                self.open().await?;
                Ok(self.call("PutLogEvents", &request).await?)
            }
            other => Ok(other?),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(options: &[(&str, &str)]) -> Result<CloudWatchConfig, LogConfigError> {
        let group = [("awslogs-group", "bees")];
        let options = group.iter().chain(options).map(|&(key, value)| (key.to_owned(), value.to_owned()));
        CloudWatchConfig::parse(&options.collect())
    }

    #[test]
    fn options_are_validated() {
        let default = parse(&[("awslogs-region", "eu-west-1")]).unwrap();
        assert_eq!(default.url(), "https://logs.eu-west-1.amazonaws.com/");
        assert_eq!(
            parse(&[("awslogs-region", "cn-north-1")]).unwrap().url(),
            "https://logs.cn-north-1.amazonaws.com.cn/"
        );
        assert_eq!(parse(&[("awslogs-endpoint", "http://h:1/")]).unwrap().url(), "http://h:1/");
        for (key, value) in [
            ("awslogs-group", ""),
            ("awslogs-endpoint", "logs.example"),
            ("awslogs-format", "xml"),
            ("awslogs-create-group", "perhaps"),
            ("awslogs-datetime-format", "%Q"),
            ("awslogs-multiline-pattern", "("),
            ("awslogs-max-buffered-events", "0"),
        ] {
            let error = parse(&[(key, value)]).unwrap_err().to_string();
            assert!(error.contains(key) && error.contains(value), "{error}");
        }
        let both = [("awslogs-datetime-format", "%Y"), ("awslogs-multiline-pattern", "^a")];
        assert!(parse(&both).unwrap_err().to_string().contains("cannot be combined with awslogs-multiline-pattern"));
        assert!(parse(&[both[1], ("awslogs-format", "json/emf")]).is_err());
    }

    #[test]
    fn first_lines_are_recognized_by_their_time() {
        let first = parse(&[("awslogs-datetime-format", "[%b %d, %Y %H:%M:%S]")]).unwrap().batch_config().first_line;
        let first = first.unwrap();
        assert!(first.is_match("[May 01, 2026 19:00:01] one") && !first.is_match("  at 2026"));
    }
}
