//! Dynamic updates (RFC 2136), with requests and responses signed by TSIG (RFC 8945).

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv6Addr;
use std::time::SystemTime;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hickory_proto::op::{Message, OpCode, ResponseCode, UpdateMessage as _};
use hickory_proto::rr::rdata::tsig::{TsigAlgorithm, TsigError};
use hickory_proto::rr::{self, DNSClass, Name, Record, TSigner};
use reqwest::Url;
use skep_secret_bytes::SecretBytes;

use crate::error::Error;
use crate::record::{RecordType, Zone, normalize_name, parse_name};
use crate::tcp;

/// The difference between the two clocks that a signature allows, as RFC 8945 recommends.
const CLOCK_SKEW_SECONDS_MAX: u16 = 300;

pub(crate) struct Rfc2136 {
    /// The address as `HOST:PORT`.
    server: String,
    signer: TSigner,
}

impl Rfc2136 {
    pub(crate) fn new(server: &str, key_name: &str, algorithm: &str, secret: &SecretBytes) -> Result<Self, Error> {
        let invalid_server = || Error::Invalid(format!("invalid DNS server {server:?}: must be HOST or HOST:PORT"));
        let server = with_port(server).ok_or_else(invalid_server)?;
        let name = parse_name(&normalize_name(key_name))
            .map_err(|_| Error::Invalid(format!("invalid key name {key_name:?}: must look like a domain name")))?;
        let algorithm = match normalize_name(algorithm).as_str() {
            "hmac-sha256" => TsigAlgorithm::HmacSha256,
            "hmac-sha384" => TsigAlgorithm::HmacSha384,
            "hmac-sha512" => TsigAlgorithm::HmacSha512,
            _ => {
                return Err(Error::Invalid(format!(
                    "invalid algorithm {algorithm:?}: must be hmac-sha256, hmac-sha384 or hmac-sha512"
                )));
            }
        };
        let key = BASE64_STANDARD.decode(secret.expose().trim_ascii()).ok().filter(|key| !key.is_empty());
        let key = key.ok_or_else(|| {
            Error::Invalid("invalid secret: must be only the Base64 text of the key, without its name or quotes".into())
        })?;
        let signer = TSigner::new(key, algorithm, name, CLOCK_SKEW_SECONDS_MAX).expect("the algorithm is supported");
        Ok(Self { server, signer })
    }

    /// Sends a signed query. Any name will do, because only the server's opinion of the signature matters.
    pub(crate) async fn check(&self) -> Result<(), Error> {
        self.query(self.signer.signer_name(), rr::RecordType::SOA).await.map(drop)
    }

    pub(crate) async fn zone_of(&self, name: &str) -> Result<Option<Zone>, Error> {
        // Ask for each parent in turn. The SOA record in a negative answer may be that of a CNAME's target.
        let mut candidate = parse_name(name)?;
        while !candidate.is_root() {
            let response = self.query(&candidate, rr::RecordType::SOA).await?;
            match response.response_code {
                ResponseCode::NoError | ResponseCode::NXDomain if response.authoritative => {}
                // The server has no such zone, or has delegated the name to another server.
                ResponseCode::NoError | ResponseCode::NXDomain | ResponseCode::Refused => return Ok(None),
                code => return Err(self.failure(name, code)),
            }
            if !tcp::values(&response.answers, &candidate, rr::RecordType::SOA).is_empty() {
                return Ok(Some(Zone::without_id(&normalize_name(&candidate.to_ascii()))));
            }
            candidate = candidate.base_name();
        }
        Ok(None)
    }

    pub(crate) async fn get(&self, zone: &Zone, name: &str, kind: RecordType) -> Result<BTreeSet<String>, Error> {
        let owner = parse_name(name)?;
        let response = self.query(&owner, kind.code()).await?;
        if !matches!(response.response_code, ResponseCode::NoError | ResponseCode::NXDomain) {
            return Err(self.failure(name, response.response_code));
        }
        if !response.authoritative {
            return Err(Error::Failed(format!("DNS server {} is not authoritative for {name}", self.server)));
        }
        let values = tcp::values(&response.answers, &owner, kind.code());
        if values.is_empty() {
            return Ok(values);
        }

        // The answer may come from a wildcard. The prerequisites of an update ignore wildcards (section 1.1.3).
        let mut update = empty_update(zone)?;
        update.add_pre_requisite(whole_set(&owner, kind));
        match self.send(update).await?.response_code {
            ResponseCode::NoError => Ok(values),
            ResponseCode::NXRRSet | ResponseCode::NXDomain => Ok(BTreeSet::new()),
            code => Err(self.failure(name, code)),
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
        let owner = parse_name(name)?;
        let mut update = empty_update(zone)?;
        update.add_update(whole_set(&owner, kind));
        for value in values {
            update.add_update(Record::from_rdata(owner.clone(), ttl_seconds, kind.data(value)?));
        }
        match self.send(update).await?.response_code {
            ResponseCode::NoError => {}
            code => return Err(self.failure(name, code)),
        }

        // A server reports success even if it ignores records that conflict with a CNAME (section 3.4.2.2).
        if self.get(zone, name, kind).await? != *values {
            return Err(Error::Failed(format!(
                "DNS server {} ignored the new {kind} records of {name}: a name cannot have both a CNAME and \
                 other records",
                self.server
            )));
        }
        Ok(())
    }

    async fn query(&self, name: &Name, kind: rr::RecordType) -> Result<Message, Error> {
        self.send(tcp::query(name, kind)).await
    }

    /// Signs and sends a request, and verifies the response.
    pub(crate) async fn send(&self, mut request: Message) -> Result<Message, Error> {
        let server = &self.server;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let verifier = request.finalize(&self.signer, now).ok().flatten();
        let mut verifier = verifier.ok_or_else(|| Error::Failed("cannot sign the DNS request".to_owned()))?;
        let (response, bytes) = tcp::exchange(server, &request)
            .await
            .map_err(|error| Error::Failed(format!("cannot query DNS server {server} over TCP: {error}")))?;

        if let Some(error) = response.signature().and_then(|signature| signature.data.error) {
            return Err(self.rejection(error));
        }
        // Knot does not sign its refusal for a zone that it does not have. A refusal has no data that could be forged.
        let is_refusal = matches!(response.response_code, ResponseCode::Refused | ResponseCode::NotAuth);
        if !is_refusal && verifier.verify(&bytes).is_err() {
            return Err(Error::Failed(format!(
                "the response of DNS server {server} ({}) has no valid signature: check that this is the zone's \
                 primary server, and that it has the key",
                response.response_code
            )));
        }
        Ok(response)
    }

    fn rejection(&self, error: TsigError) -> Error {
        let advice = match error {
            TsigError::BadKey => "check the key's name and algorithm, and that the zone's ACL lets it make updates",
            TsigError::BadSig => "the secret is wrong",
            TsigError::BadTime => "its clock and this node's differ by more than 5 minutes: synchronize both with NTP",
            TsigError::BadTrunc | TsigError::Unknown(_) => "its log has the reason",
        };
        let key = normalize_name(&self.signer.signer_name().to_ascii());
        Error::Denied(format!("DNS server {} rejected the key {key}: {advice}", self.server))
    }

    fn failure(&self, name: &str, code: ResponseCode) -> Error {
        let server = &self.server;
        match code {
            ResponseCode::Refused | ResponseCode::NotAuth => Error::Denied(format!(
                "DNS server {server} refused the request for {name}: check that it is the zone's primary server, and \
                 that the zone's ACL lets the key make updates"
            )),
            _ => Error::Failed(format!("DNS server {server} answered \"{code}\" for {name}: its log has the reason")),
        }
    }
}

impl fmt::Debug for Rfc2136 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rfc2136").field("server", &self.server).finish_non_exhaustive()
    }
}

/// Converts `HOST[:PORT]` to `HOST:PORT`. An IPv6 address only needs brackets if it has a port.
fn with_port(server: &str) -> Option<String> {
    if server.parse::<Ipv6Addr>().is_ok() {
        return Some(format!("[{server}]:{}", tcp::PORT));
    }
    if server.contains(['/', '@', '?', '#']) {
        return None;
    }
    let url = Url::parse(&format!("dns://{server}")).ok()?;
    Some(format!("{}:{}", url.host_str()?, url.port().unwrap_or(tcp::PORT)))
}

fn empty_update(zone: &Zone) -> Result<Message, Error> {
    let mut message = tcp::query(&parse_name(&zone.name)?, rr::RecordType::SOA);
    message.metadata.op_code = OpCode::Update;
    Ok(message)
}

/// Returns the record that stands for all records of a name and type. As a prerequisite, it means that they must
/// exist (section 2.4.1). As an update, it deletes them (section 2.5.2).
fn whole_set(name: &Name, kind: RecordType) -> Record {
    let mut record = Record::update0(name.clone(), 0, kind.code());
    record.dns_class = DNSClass::ANY;
    record
}
