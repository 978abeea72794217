//! A user's script as a provider. `docs/reference/dns-providers.md` describes its commands.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_secret_bytes::SecretBytes;

use crate::error::Error;
use crate::record::{RecordType, Zone, normalize_name, parse_name};

const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Script(SecretBytes);

impl Script {
    pub(crate) fn new(script: SecretBytes) -> Result<Self, Error> {
        skep_process::script::validate(script.expose()).map_err(|error| Error::Invalid(error.to_string()))?;
        Ok(Self(script))
    }

    pub(crate) async fn zones(&self) -> Result<Vec<Zone>, Error> {
        let mut zones = Vec::new();
        for line in self.run(&["zones"]).await? {
            let name = normalize_name(&line);
            if parse_name(&name).is_err() {
                return Err(Error::Failed("the script's command \"zones\" must only print one zone per line".into()));
            }
            zones.push(Zone::without_id(&name));
        }
        Ok(zones)
    }

    pub(crate) async fn get(&self, zone: &Zone, name: &str, kind: RecordType) -> Result<BTreeSet<String>, Error> {
        let lines = self.run(&["get", &zone.name, name, &kind.to_string()]).await?;
        lines.iter().map(|line| kind.read(line)).collect()
    }

    pub(crate) async fn set(
        &self,
        zone: &Zone,
        name: &str,
        kind: RecordType,
        values: &BTreeSet<String>,
        ttl_seconds: u32,
    ) -> Result<(), Error> {
        let kind = kind.to_string();
        let ttl = ttl_seconds.to_string();
        let mut args = vec!["set", &zone.name, name, &kind, &ttl];
        args.extend(values.iter().map(String::as_str));
        self.run(&args).await.map(drop)
    }

    /// Returns the lines of the output that are not empty.
    async fn run(&self, args: &[&str]) -> Result<Vec<String>, Error> {
        let output = skep_process::script::run(self.0.expose(), args, &[], TIMEOUT).await;
        let output = output.map_err(|error| Error::Failed(format!("DNS command \"{}\": {error}", args.join(" "))))?;
        Ok(output.lines().map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned).collect())
    }
}
