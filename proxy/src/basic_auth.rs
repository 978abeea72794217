//! Basic authentication (RFC 7617).

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::header::AUTHORIZATION;
use http::{HeaderMap, StatusCode};
use ring::digest::{Digest, SHA256, digest};
use skep_model::route::{Password, parse_users};
use subtle::ConstantTimeEq as _;
use tokio::sync::Semaphore;

/// The costs that `htpasswd` can create. The highest takes about 10 s.
const COSTS: RangeInclusive<u32> = 4..=17;
/// bcrypt runs on one thread at a time, so that wrong passwords cannot use up the host's CPUs.
static BCRYPT_THREADS: Semaphore = Semaphore::const_new(1);
/// The time for which a request waits for its turn at bcrypt. Then it gets status 429.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The users who have access to a route.
#[derive(Default)]
pub(crate) struct Users {
    /// The users by the digest of their name.
    by_name: HashMap<Vec<u8>, User>,
    /// The hash that is checked for unknown users, so that the delay does not reveal who exists.
    decoy: Option<Arc<str>>,
}

struct User {
    hash: Option<Arc<str>>,
    /// The digest of the password, once it is known. With this, bcrypt runs once per user.
    password: OnceLock<Digest>,
}

impl Users {
    pub(crate) fn parse(secret: &[u8]) -> Result<Self, String> {
        let mut users = Self::default();
        for (name, password) in parse_users(secret)? {
            let user = match password {
                Password::Plain(password) => User { hash: None, password: digest(&SHA256, password.as_bytes()).into() },
                Password::Bcrypt(hash) => {
                    let hash = hash.trim_end();
                    if !hash.parse::<bcrypt::HashParts>().is_ok_and(|parts| COSTS.contains(&parts.get_cost())) {
                        return Err(format!("the hash of user {name} is invalid or too expensive"));
                    }
                    users.decoy = Some(hash.into());
                    User { hash: Some(hash.into()), password: OnceLock::new() }
                }
            };
            users.by_name.insert(digest(&SHA256, name.as_bytes()).as_ref().to_vec(), user);
        }
        Ok(users)
    }

    /// Checks the credentials of a request. The error is the status of the response.
    pub(crate) async fn check(&self, headers: &HeaderMap) -> Result<(), StatusCode> {
        let (name, password) = credentials(headers).ok_or(StatusCode::UNAUTHORIZED)?;
        let user = self.by_name.get(digest(&SHA256, &name).as_ref());
        let offered = digest(&SHA256, &password);
        let is_known = || {
            let known = user.and_then(|user| user.password.get());
            known.is_some_and(|known| known.as_ref().ct_eq(offered.as_ref()).into())
        };
        if is_known() {
            return Ok(());
        }
        let own_hash = user.and_then(|user| user.hash.as_ref());
        let hash = Arc::clone(own_hash.or(self.decoy.as_ref()).ok_or(StatusCode::UNAUTHORIZED)?);
        let Ok(Ok(permit)) = tokio::time::timeout(QUEUE_TIMEOUT, BCRYPT_THREADS.acquire()).await else {
            return Err(StatusCode::TOO_MANY_REQUESTS);
        };
        // Browsers send several requests at once. An earlier one may have verified the password.
        if is_known() {
            return Ok(());
        }
        let verify = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            bcrypt::verify(password, &hash).unwrap_or(false)
        });
        let is_correct = verify.await.unwrap_or(false) && own_hash.is_some();
        let user = user.filter(|_| is_correct).ok_or(StatusCode::UNAUTHORIZED)?;
        user.password.get_or_init(|| offered);
        Ok(())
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
