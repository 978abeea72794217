//! Reads the location, the credentials and the key of a repository from the command line.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use skep_api_types::backup::{BackupLocation, Repository};
use skep_model::SecretBytes;

use crate::endpoint::from_environment;

const DEFAULT_REGION: &str = "us-east-1";

/// The options that `skep backup init` and `skep recover` share.
#[derive(clap::Args)]
pub(crate) struct RepositoryArgs {
    /// File with the key of the backups
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Region of the S3 bucket [env: AWS_REGION, AWS_DEFAULT_REGION] [default: us-east-1]
    #[arg(long)]
    region: Option<String>,
    /// URL of an S3 service other than Amazon's [env: AWS_ENDPOINT_URL]
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
}

impl RepositoryArgs {
    pub(crate) const fn is_used(&self) -> bool {
        self.key_file.is_some() || self.region.is_some() || self.endpoint.is_some()
    }

    /// Returns the repository at `target`. Its key is empty without `--key-file`.
    pub(crate) fn read(&self, target: &str) -> anyhow::Result<Repository> {
        let region = self.region.clone().or_else(|| from_environment(&["AWS_REGION", "AWS_DEFAULT_REGION"]));
        let endpoint = self.endpoint.clone().or_else(|| from_environment(&["AWS_ENDPOINT_URL"]));
        let location = parse_location(target, region.as_deref().unwrap_or(DEFAULT_REGION), endpoint)?;
        anyhow::ensure!(
            matches!(location, BackupLocation::Directory { .. }) || from_environment(&["AWS_SESSION_TOKEN"]).is_none(),
            "these credentials for S3 expire within hours, and the backups would then fail: create a permanent access key, \
             and unset AWS_SESSION_TOKEN"
        );
        let credential = |name: &str| match location {
            BackupLocation::Directory { .. } => Ok(String::new()),
            BackupLocation::S3 { .. } => from_environment(&[name])
                .context("the credentials for S3 are missing: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"),
        };
        Ok(Repository {
            access_key_id: credential("AWS_ACCESS_KEY_ID")?,
            secret_access_key: SecretBytes::new(credential("AWS_SECRET_ACCESS_KEY")?.into_bytes()),
            key: self.key_file.as_deref().map(read_key).transpose()?.unwrap_or_default(),
            location,
        })
    }
}

/// Reads a key. As in restic, white space around it is ignored.
fn read_key(file: &Path) -> anyhow::Result<SecretBytes> {
    let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    anyhow::ensure!(!text.trim().is_empty(), "the key file {} is empty", file.display());
    Ok(SecretBytes::new(text.trim().into()))
}

fn parse_location(target: &str, region: &str, endpoint: Option<String>) -> anyhow::Result<BackupLocation> {
    let invalid = || {
        anyhow::anyhow!(
            "invalid target {target:?}: expected s3://BUCKET[/PREFIX], s3:https://HOST/BUCKET[/PREFIX], NODE:/PATH or \
             /PATH"
        )
    };
    let (endpoint, path) = if let Some(path) = target.strip_prefix("s3://") {
        (endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com")), path)
    } else if let Some(url) = target.strip_prefix("s3:").filter(|url| !url.starts_with('/')) {
        let (scheme, rest) = url.split_once("://").unwrap_or(("https", url));
        let (host, path) = rest.split_once('/').ok_or_else(invalid)?;
        (format!("{scheme}://{host}"), path)
    } else {
        let (node, path) = target.split_once(':').filter(|_| !target.starts_with('/')).unwrap_or(("", target));
        let location = BackupLocation::Directory { node: node.to_owned(), path: path.to_owned() };
        return if path.starts_with('/') && !path.starts_with("//") { Ok(location) } else { Err(invalid()) };
    };
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    let region = region.to_owned();
    let bucket = bucket.to_owned();
    let prefix = prefix.trim_matches('/').to_owned();
    if bucket.is_empty() { Err(invalid()) } else { Ok(BackupLocation::S3 { endpoint, region, bucket, prefix }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_parsed_or_refused() {
        for (target, endpoint, want) in [
            ("s3://b", None, Some("s3:https://s3.eu-west-1.amazonaws.com/b")),
            ("s3://b/x/y/", Some("http://h:9000"), Some("s3:http://h:9000/b/x/y")),
            ("s3:http://h:9000/b/x", Some("http://other"), Some("s3:http://h:9000/b/x")),
            ("s3:h/b", None, Some("s3:https://h/b")),
            ("n2:/srv/b", None, Some("n2:/srv/b")),
            ("/srv/a:b", None, Some("/srv/a:b")),
            ("s3://", None, None),
            ("s3:https://h", None, None),
            ("https://h/b", None, None),
            ("backups", None, None),
        ] {
            let parsed = parse_location(target, "eu-west-1", endpoint.map(str::to_owned));
            assert_eq!(parsed.ok().map(|location| location.to_string()).as_deref(), want, "{target}");
        }
    }
}
