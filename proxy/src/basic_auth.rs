//! Basic authentication (RFC 7617).

mod apr1;

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use parking_lot::Mutex;
use ring::digest::{Digest, SHA256, digest};
use skep_model::route::{Password, RequestRate, parse_users};
use subtle::ConstantTimeEq as _;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use crate::admission::counted_address;
use crate::client_limits::{ClientLimits, RetryAfter};

/// The costs that `htpasswd` can create. The highest takes about 10 s.
const COSTS: RangeInclusive<u32> = 4..=17;
/// bcrypt runs on one thread at a time, so that wrong passwords cannot use up the host's CPUs.
static BCRYPT_THREADS: Semaphore = Semaphore::const_new(1);
/// The time for which a request waits for its turn at bcrypt. Then it gets status 429.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of passwords that one address may try. Further attempts get status 429, even with the
/// right password: otherwise, they would still reveal which one is right.
const ATTEMPTS: RequestRate = RequestRate::per_minute(NonZeroU32::new(30).expect("it is not zero"));
/// The number of requests of one address that may wait for a check. Further ones get status 429.
const WAITING_MAX: Option<NonZeroU32> = NonZeroU32::new(128);
/// The number of addresses that are remembered for a user. At this limit, all are forgotten.
const ADDRESSES_MAX: usize = 1024;
const BUSY: Refusal = Refusal::TooManyAttempts(RetryAfter(QUEUE_TIMEOUT));

/// The reason why a request has no access.
pub(crate) enum Refusal {
    WrongCredentials,
    TooManyAttempts(RetryAfter),
}

/// The users who have access to a route.
pub(crate) struct Users {
    /// The users by the digest of their name.
    by_name: HashMap<Vec<u8>, User>,
    /// The hash that is checked for unknown users, so that the delay does not reveal who exists.
    decoy: Option<Arc<str>>,
    attempts: ClientLimits,
}

struct User {
    hash: Option<Arc<str>>,
    /// The digest of the password, once it is known. With this, bcrypt runs once per user.
    password: OnceLock<Digest>,
    /// The addresses that have sent the right password. It is accepted from there without any limit.
    addresses: Mutex<HashSet<IpAddr>>,
}

impl Users {
    pub(crate) fn parse(secret: &[u8]) -> Result<Self, String> {
        let attempts = ClientLimits::new(Some(ATTEMPTS), WAITING_MAX);
        let mut users = Self { by_name: HashMap::new(), decoy: None, attempts };
        for (name, password) in parse_users(secret)? {
            let user = match password {
                Password::Plain(password) => User::new(None, digest(&SHA256, password.as_bytes()).into()),
                Password::Apr1(hash) => {
                    let hash = hash.trim_end();
                    users.decoy.get_or_insert_with(|| hash.into());
                    User::new(Some(hash.into()), OnceLock::new())
                }
                Password::Bcrypt(hash) => {
                    let hash = hash.trim_end();
                    if !hash.parse::<bcrypt::HashParts>().is_ok_and(|parts| COSTS.contains(&parts.get_cost())) {
                        return Err(format!("the hash of user {name} is invalid or too expensive"));
                    }
                    users.decoy = Some(hash.into());
                    User::new(Some(hash.into()), OnceLock::new())
                }
            };
            users.by_name.insert(digest(&SHA256, name.as_bytes()).as_ref().to_vec(), user);
        }
        Ok(users)
    }

    /// Checks the credentials of a request from `address`.
    pub(crate) async fn check(&self, headers: &HeaderMap, address: IpAddr) -> Result<(), Refusal> {
        let (name, password) = credentials(headers).ok_or(Refusal::WrongCredentials)?;
        let user = self.by_name.get(digest(&SHA256, &name).as_ref());
        let offered = digest(&SHA256, &password);
        let is_returning = || user.is_some_and(|user| user.has_password(&offered) && user.has_used(address));
        if is_returning() {
            return Ok(());
        }

        // Each address has one place in the queue for bcrypt, however many requests it sends.
        let request = self.attempts.try_open(address, Instant::now()).map_err(Refusal::TooManyAttempts)?;
        let deadline = Instant::now() + QUEUE_TIMEOUT;
        let _turn = timeout_at(deadline, request.turn()).await.map_err(|_| BUSY)?;
        // Browsers send several requests at once. An earlier one may have verified the password.
        if is_returning() {
            return Ok(());
        }
        request.try_charge(Instant::now()).map_err(Refusal::TooManyAttempts)?;

        let is_known = user.is_some_and(|user| user.has_password(&offered));
        let is_correct = is_known || self.verify_hash(user, password, deadline).await?;
        let user = user.filter(|_| is_correct).ok_or(Refusal::WrongCredentials)?;
        user.password.get_or_init(|| offered);
        user.remember(address);
        Ok(())
    }

    /// Returns whether `password` matches the user's hash. Takes as long if there is no such user or hash.
    async fn verify_hash(&self, user: Option<&User>, password: Vec<u8>, deadline: Instant) -> Result<bool, Refusal> {
        let own_hash = user.and_then(|user| user.hash.as_ref());
        let Some(hash) = own_hash.or(self.decoy.as_ref()).cloned() else { return Ok(false) };
        let Ok(Ok(permit)) = timeout_at(deadline, BCRYPT_THREADS.acquire()).await else { return Err(BUSY) };
        let verify = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            apr1::verify(&password, &hash).unwrap_or_else(|| bcrypt::verify(password, &hash).unwrap_or(false))
        });
        Ok(verify.await.unwrap_or(false) && own_hash.is_some())
    }
}

impl User {
    fn new(hash: Option<Arc<str>>, password: OnceLock<Digest>) -> Self {
        Self { hash, password, addresses: Mutex::default() }
    }

    fn has_password(&self, offered: &Digest) -> bool {
        self.password.get().is_some_and(|known| known.as_ref().ct_eq(offered.as_ref()).into())
    }

    fn has_used(&self, address: IpAddr) -> bool {
        self.addresses.lock().contains(&counted_address(address))
    }

    fn remember(&self, address: IpAddr) {
        let mut addresses = self.addresses.lock();
        if addresses.len() >= ADDRESSES_MAX {
            addresses.clear();
        }
        addresses.insert(counted_address(address));
    }
}

/// Returns the name and the password in the `Authorization` header. With several such headers, the
/// application could read another name than the proxy, so there must be exactly one.
pub(crate) fn credentials(headers: &HeaderMap) -> Option<(Vec<u8>, Vec<u8>)> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let (scheme, encoded) = values.next()?.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") || values.next().is_some() {
        return None;
    }
    let decoded = BASE64_STANDARD.decode(encoded.trim()).ok()?;
    let colon = decoded.iter().position(|&byte| byte == b':')?;
    Some((decoded[..colon].to_vec(), decoded[colon + 1..].to_vec()))
}
