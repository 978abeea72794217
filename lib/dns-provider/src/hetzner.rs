//! The zones of the Hetzner Cloud API: <https://docs.hetzner.cloud/reference/cloud#zones>.

use std::collections::BTreeSet;
use std::time::Duration;

use reqwest::{Method, RequestBuilder, StatusCode};
use serde::{Deserialize, Serialize};
use skep_secret_bytes::SecretBytes;

use crate::error::Error;
use crate::record::{RecordType, Zone, normalize_name};
use crate::request_budget::Rate;
use crate::rest::{Api, PAGES_MAX, Service};

const TTL_SECONDS_MIN: u32 = 60;
/// The delay before asking about a running action. It doubles each time, because a project only has 3,600 requests
/// per hour.
const POLL_DELAY_MIN: Duration = Duration::from_millis(250);
const POLL_DELAY_MAX: Duration = Duration::from_secs(2);

static SERVICE: Service = Service {
    name: "Hetzner",
    endpoint: "https://api.hetzner.cloud/v1",
    // Hetzner allows 3,600 in an hour. With a shorter period, an outage cannot use up the requests for its end.
    rate: Rate { requests: 800, period: Duration::from_secs(900) },
    needed_token: "a Read & Write token of the zone's project in the Hetzner Console",
    error_message: |body| problem_in(body).map(|problem| problem.describe()),
};

#[derive(Debug)]
pub(crate) struct Hetzner(Api);

impl Hetzner {
    pub(crate) fn new(token: &SecretBytes, endpoint: Option<&str>) -> Result<Self, Error> {
        Api::new(&SERVICE, token, endpoint).map(Self)
    }

    /// Returns the primary zones. The records of a secondary zone cannot be changed.
    pub(crate) async fn zones(&self) -> Result<Vec<Zone>, Error> {
        let mut zones = Vec::new();
        for page in 1..=PAGES_MAX {
            let path = format!("zones?mode=primary&page={page}&per_page=50");
            let list: ZoneList = self.0.send(self.0.request(Method::GET, &path).await?).await?;
            zones.extend(
                list.zones.iter().map(|zone| Zone { name: normalize_name(&zone.name), id: zone.id.to_string() }),
            );
            if list.meta.pagination.next_page.is_none() {
                return Ok(zones);
            }
        }
        Err(Error::Failed("Hetzner lists too many zones: move those that you need to a project of their own".into()))
    }

    pub(crate) async fn get(&self, zone: &Zone, name: &str, kind: RecordType) -> Result<BTreeSet<String>, Error> {
        match self.record_set(zone, name, kind).await? {
            Some(set) => set.values(zone, kind),
            None => Ok(BTreeSet::new()),
        }
    }

    pub(crate) async fn set(
        &self,
        zone: &Zone,
        name: &str,
        kind: RecordType,
        values: &BTreeSet<String>,
        ttl_seconds: u32,
    ) -> Result<(), Error> {
        let path = path_of(zone, name, kind);
        let ttl = ttl_seconds.max(TTL_SECONDS_MIN);
        let records = values.iter().map(|value| Record { value: kind.to_zone_file(value) }).collect();

        let Some(current) = self.record_set(zone, name, kind).await? else {
            if values.is_empty() {
                return Ok(());
            }
            let body = NewRecordSet { name: relative(zone, name), r#type: kind.to_string(), ttl, records };
            return self.post(&format!("zones/{}/rrsets", zone.id), &body).await;
        };
        if values.is_empty() {
            return self.run_action(self.0.request(Method::DELETE, &path).await?).await;
        }
        if current.values(zone, kind)? != *values {
            self.post(&format!("{path}/actions/set_records"), &SetRecords { records }).await?;
        }
        if current.ttl != Some(ttl) {
            self.post(&format!("{path}/actions/change_ttl"), &ChangeTtl { ttl }).await?;
        }
        Ok(())
    }

    async fn record_set(&self, zone: &Zone, name: &str, kind: RecordType) -> Result<Option<RecordSet>, Error> {
        let (status, body) = self.0.receive(self.0.request(Method::GET, &path_of(zone, name, kind)).await?).await?;
        if status == StatusCode::NOT_FOUND && problem_in(&body).is_some_and(|problem| problem.code == "not_found") {
            return Ok(None);
        }
        Ok(Some(self.0.decode::<RecordSetResponse>(status, &body)?.rrset))
    }

    async fn post(&self, path: &str, body: &impl Serialize) -> Result<(), Error> {
        self.run_action(self.0.request(Method::POST, path).await?.json(body)).await
    }

    /// Sends a request that starts an action, and waits until the action ends. The caller limits the time.
    async fn run_action(&self, mut request: RequestBuilder) -> Result<(), Error> {
        let mut delay = POLL_DELAY_MIN;
        loop {
            let ActionResponse { action } = self.0.send(request).await?;
            match action.status {
                ActionStatus::Running => {}
                ActionStatus::Success => return Ok(()),
                ActionStatus::Error => {
                    let reason = action.error.map_or_else(|| "no reason given".to_owned(), |it| it.describe());
                    return Err(Error::Failed(format!("the change at Hetzner failed: {}", self.0.sanitize(&reason))));
                }
            }
            tokio::time::sleep(delay).await;
            delay = POLL_DELAY_MAX.min(2 * delay);
            request = self.0.request(Method::GET, &format!("zones/actions/{}", action.id)).await?;
        }
    }
}

fn relative<'a>(zone: &Zone, name: &'a str) -> &'a str {
    zone.relative(name).expect("the provider has validated the name")
}

fn path_of(zone: &Zone, name: &str, kind: RecordType) -> String {
    format!("zones/{}/rrsets/{}/{kind}", zone.id, relative(zone, name))
}

fn problem_in(body: &[u8]) -> Option<Problem> {
    serde_json::from_slice::<ErrorResponse>(body).ok().map(|response| response.error)
}

#[derive(Deserialize)]
struct ErrorResponse {
    error: Problem,
}

#[derive(Deserialize)]
struct Problem {
    code: String,
    message: String,
}

impl Problem {
    fn describe(&self) -> String {
        format!("{}, code {}", self.message, self.code)
    }
}

#[derive(Deserialize)]
struct ZoneList {
    zones: Vec<ListedZone>,
    meta: Meta,
}

#[derive(Deserialize)]
struct ListedZone {
    id: u64,
    name: String,
}

#[derive(Deserialize)]
struct Meta {
    pagination: Pagination,
}

#[derive(Deserialize)]
struct Pagination {
    next_page: Option<u32>,
}

#[derive(Deserialize)]
struct RecordSetResponse {
    rrset: RecordSet,
}

#[derive(Deserialize)]
struct RecordSet {
    /// The TTL in seconds, or `None` for the zone's default.
    ttl: Option<u32>,
    records: Vec<Record>,
}

impl RecordSet {
    fn values(&self, zone: &Zone, kind: RecordType) -> Result<BTreeSet<String>, Error> {
        let read = |record: &Record| match (kind, record.value.as_str()) {
            // As in a zone file, a name without a dot at its end is relative to the zone.
            (RecordType::Cname, "@") => Ok(zone.name.clone()),
            (RecordType::Cname, target) if !target.ends_with('.') => kind.read(&format!("{target}.{}", zone.name)),
            (_, value) => kind.read(value),
        };
        self.records.iter().map(read).collect()
    }
}

#[derive(Deserialize, Serialize)]
struct Record {
    value: String,
}

#[derive(Serialize)]
struct NewRecordSet<'a> {
    name: &'a str,
    r#type: String,
    ttl: u32,
    records: Vec<Record>,
}

#[derive(Serialize)]
struct SetRecords {
    records: Vec<Record>,
}

#[derive(Serialize)]
struct ChangeTtl {
    ttl: u32,
}

#[derive(Deserialize)]
struct ActionResponse {
    action: Action,
}

#[derive(Deserialize)]
struct Action {
    id: u64,
    status: ActionStatus,
    error: Option<Problem>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum ActionStatus {
    Running,
    Success,
    Error,
}
