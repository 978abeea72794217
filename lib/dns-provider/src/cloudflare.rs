//! Cloudflare's API, version 4: <https://developers.cloudflare.com/api/resources/dns/subresources/records/>.

use std::collections::BTreeSet;
use std::time::Duration;

use reqwest::Method;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use skep_secret_bytes::SecretBytes;

use crate::error::Error;
use crate::record::{RecordType, Zone, normalize_name};
use crate::request_budget::Rate;
use crate::rest::{Api, PAGES_MAX, Service};

const TTL_SECONDS_MIN: u32 = 60;
const TTL_SECONDS_MAX: u32 = 86_400;
/// The TTL that means "automatic". Proxied records always have it.
const TTL_AUTOMATIC: u32 = 1;

static SERVICE: Service = Service {
    name: "Cloudflare",
    endpoint: "https://api.cloudflare.com/client/v4",
    // Cloudflare allows 1,200.
    rate: Rate { requests: 1000, period: Duration::from_secs(300) },
    needed_token: "an API token with the permissions Zone:Read and DNS:Edit for the zone",
    error_message: |body| serde_json::from_slice::<Response<IgnoredAny>>(body).ok()?.error_message(),
};

#[derive(Debug)]
pub(crate) struct Cloudflare(Api);

impl Cloudflare {
    pub(crate) fn new(token: &SecretBytes, endpoint: Option<&str>) -> Result<Self, Error> {
        Api::new(&SERVICE, token, endpoint).map(Self)
    }

    pub(crate) async fn zones(&self) -> Result<Vec<Zone>, Error> {
        let mut zones: Vec<ListedZone> = self.list("zones", &[]).await?;
        // Two accounts can have a zone of the same name, but only one of them is active.
        let active: BTreeSet<_> = zones.iter().filter(|it| it.status == "active").map(|it| it.name.clone()).collect();
        zones.retain(|zone| zone.status == "active" || (zone.status == "pending" && !active.contains(&zone.name)));
        Ok(zones.into_iter().map(|zone| Zone { name: normalize_name(&zone.name), id: zone.id }).collect())
    }

    pub(crate) async fn get(&self, zone: &Zone, name: &str, kind: RecordType) -> Result<BTreeSet<String>, Error> {
        self.records(zone, name, kind).await?.iter().map(|record| kind.read(&record.content)).collect()
    }

    /// Changes one record at a time. A batch would delete first, and does not reach the name servers atomically.
    pub(crate) async fn set(
        &self,
        zone: &Zone,
        name: &str,
        kind: RecordType,
        values: &BTreeSet<String>,
        ttl_seconds: u32,
    ) -> Result<(), Error> {
        let records = self.records(zone, name, kind).await?;
        let proxied = records.iter().any(|record| record.proxied);
        let ttl = if proxied { TTL_AUTOMATIC } else { ttl_seconds.clamp(TTL_SECONDS_MIN, TTL_SECONDS_MAX) };
        let body = |value: &str| {
            let content = if kind == RecordType::Txt { kind.to_zone_file(value) } else { value.to_owned() };
            Some(NewRecord { name, r#type: kind.to_string(), content, ttl, proxied })
        };

        let mut missing = values.clone();
        let mut unwanted = Vec::new();
        for record in &records {
            let value = kind.read(&record.content)?;
            if !missing.remove(&value) {
                unwanted.push(record);
            } else if record.ttl != ttl && record.proxied == proxied {
                self.change(Method::PATCH, zone, Some(record), body(&value)).await?;
            }
        }
        // Reuse unwanted records. That keeps their comments, and a name cannot have two CNAME records for a moment.
        for value in &missing {
            match unwanted.pop() {
                Some(record) => self.change(Method::PATCH, zone, Some(record), body(value)).await?,
                None => self.change(Method::POST, zone, None, body(value)).await?,
            }
        }
        for record in unwanted {
            self.change(Method::DELETE, zone, Some(record), None).await?;
        }
        Ok(())
    }

    async fn records(&self, zone: &Zone, name: &str, kind: RecordType) -> Result<Vec<Record>, Error> {
        let kind = kind.to_string();
        let path = format!("zones/{}/dns_records", zone.id);
        let mut records: Vec<Record> = self.list(&path, &[("name.exact", name), ("type", &kind)]).await?;
        // If the API ever ignored a filter, `set` would delete the whole zone.
        records.retain(|record| normalize_name(&record.name) == name && record.r#type == kind);
        Ok(records)
    }

    async fn list<T: DeserializeOwned>(&self, path: &str, filters: &[(&str, &str)]) -> Result<Vec<T>, Error> {
        let mut items = Vec::new();
        for page in 1..=PAGES_MAX {
            let request = self.0.request(Method::GET, path).await?;
            let request = request.query(filters).query(&[("page", page), ("per_page", 50)]);
            let response: Response<Vec<T>> = self.0.send(request).await?;
            self.check_success(&response)?;
            items.extend(response.result.into_iter().flatten());
            if response.result_info.is_none_or(|info| page >= info.total_pages) {
                return Ok(items);
            }
        }
        Err(Error::Failed("Cloudflare lists too many entries: limit the token to the zones that you need".into()))
    }

    async fn change(
        &self,
        method: Method,
        zone: &Zone,
        record: Option<&Record>,
        body: Option<NewRecord<'_>>,
    ) -> Result<(), Error> {
        let mut path = format!("zones/{}/dns_records", zone.id);
        if let Some(record) = record {
            path = format!("{path}/{}", record.id);
        }
        let mut request = self.0.request(method, &path).await?;
        if let Some(body) = body {
            request = request.json(&body);
        }
        self.check_success(&self.0.send::<Response<IgnoredAny>>(request).await?)
    }

    /// Fails if the body has errors, which is possible even with the status 200.
    fn check_success<T>(&self, response: &Response<T>) -> Result<(), Error> {
        match response.error_message() {
            Some(text) => Err(Error::Failed(format!("the request to Cloudflare failed: {}", self.0.sanitize(&text)))),
            None => Ok(()),
        }
    }
}

#[derive(Deserialize)]
struct Response<T> {
    errors: Option<Vec<Problem>>,
    result: Option<T>,
    result_info: Option<Pages>,
}

impl<T> Response<T> {
    fn error_message(&self) -> Option<String> {
        self.errors.as_ref()?.first().map(|problem| format!("{}, code {}", problem.message, problem.code))
    }
}

#[derive(Deserialize)]
struct Problem {
    code: u32,
    message: String,
}

#[derive(Deserialize)]
struct Pages {
    total_pages: u32,
}

#[derive(Deserialize)]
struct ListedZone {
    id: String,
    name: String,
    status: String,
}

#[derive(Deserialize)]
struct Record {
    id: String,
    name: String,
    r#type: String,
    content: String,
    ttl: u32,
    #[serde(default)]
    proxied: bool,
}

#[derive(Serialize)]
struct NewRecord<'a> {
    name: &'a str,
    r#type: String,
    content: String,
    ttl: u32,
    proxied: bool,
}
