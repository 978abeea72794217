//! Turns the results of requests, and the commands of users, into changes of the store.

use skep_model::certificate::{Attempt, Order};
use skep_model::{Certificate, RouteSettings, SecretBytes, Timestamp};
use skep_pki::server_certificate;
use skep_tables::{Tables, Transaction};

use super::acme::{AcmeError, Reply, Request};
use super::plan::wanted_hosts;
use super::schedule::{self, HOUR};
use crate::outcome::{ControlError, ControlErrorKind, Outcome};
use crate::plan::entry_limits::ACTIONS_PER_ENTRY_MAX;

/// Returns the transaction that stores the result of a request. It is empty if the certificate no longer
/// waits for this request, for example because the user has chosen another CA.
pub fn record(tables: &Tables, request: &Request, result: &Result<Reply, AcmeError>, now: Timestamp) -> Transaction {
    let mut tx = Transaction::new(now);
    record_account(tables, &mut tx, request, result);
    let affected: Vec<_> = match request.host() {
        Some(host) => tables.certificates.by_name(host).into_iter().collect(),
        // All names that wait for the account share its failure. Each has a chain of some kilobytes.
        None => tables
            .certificates
            .iter()
            .filter(|certificate| awaits(certificate, request))
            .take(ACTIONS_PER_ENTRY_MAX / 4)
            .collect(),
    };
    for stored in affected.into_iter().filter(|stored| awaits(stored, request)) {
        let mut next = Certificate::clone(stored);
        match (request, result) {
            (_, Ok(reply)) => record_reply(&mut next, request, reply.clone(), now),
            // The time of the renewal stays as it is.
            (Request::RenewalWindow { .. }, Err(_)) => ask_again(&mut next, Some(now.plus(HOUR))),
            (_, Err(error)) => schedule::fail(&mut next, error, now),
        }
        if next != **stored {
            tx.update(next);
        }
    }
    tx
}

/// Returns whether a certificate is still in the state for which `request` was planned.
fn awaits(certificate: &Certificate, request: &Request) -> bool {
    match (request, &certificate.attempt) {
        (Request::Check { .. }, None) => true,
        (Request::Register { settings, .. }, Some(Attempt::Checked(_))) => {
            certificate.directory == settings.directory_url()
        }
        (Request::Order { login, .. }, Some(Attempt::Checked(_))) => certificate.directory == login.account.directory,
        (Request::Complete { order, .. }, Some(Attempt::Ordered(stored))) => order.url == stored.url,
        (Request::RenewalWindow { chain_pem, .. }, _) => {
            certificate.issued.as_ref().is_some_and(|issued| issued.chain_pem == *chain_pem)
        }
        (Request::Check { .. } | Request::Register { .. } | Request::Order { .. } | Request::Complete { .. }, _) => {
            false
        }
    }
}

/// Stores a new account, or deletes one that the CA no longer knows.
fn record_account(tables: &Tables, tx: &mut Transaction, request: &Request, result: &Result<Reply, AcmeError>) {
    let stored = tables.route_settings.iter().next();
    let mut settings = stored.map(|stored| RouteSettings::clone(stored)).unwrap_or_default();
    match (request, result) {
        (_, Ok(Reply::Registered(account))) => {
            settings.accounts.retain(|other| other.directory != account.directory);
            settings.accounts.push(account.clone());
        }
        (Request::Register { existing: Some(account), .. }, Err(AcmeError::UnknownAccount)) => {
            settings.accounts.retain(|other| other != account);
        }
        (Request::Order { login, .. } | Request::Complete { login, .. }, Err(AcmeError::UnknownAccount)) => {
            settings.accounts.retain(|other| *other != login.account);
        }
        _ => return,
    }
    if stored.is_some() { tx.update(settings) } else { tx.create(settings) }
}

fn record_reply(certificate: &mut Certificate, request: &Request, reply: Reply, now: Timestamp) {
    match (request, reply) {
        (_, Reply::Checked) => certificate.attempt = Some(Attempt::Checked(now)),
        (Request::Order { login, .. }, Reply::Ordered { url, key_pem, challenge, dns_value }) => {
            let account = login.account.url.clone();
            let order = Order { url, account, key_pem, created_at: now, polled_at: Timestamp::NEVER, dns_value };
            certificate.attempt = Some(Attempt::Ordered(order));
            certificate.challenge = challenge;
        }
        (Request::Complete { order, .. }, Reply::InProgress) => {
            certificate.attempt = Some(Attempt::Ordered(Order { polled_at: now, ..order.clone() }));
        }
        (_, Reply::Issued { validity, .. }) if validity.not_after <= now => {
            let reason = "the new certificate has already expired: check the leader's clock";
            schedule::fail(certificate, &AcmeError::Refused(reason.to_owned()), now);
        }
        (Request::Complete { order, .. }, Reply::Issued { chain_pem, validity }) => {
            let issued = schedule::issued(chain_pem, order.key_pem.clone(), validity, &certificate.directory, now);
            certificate.issued = Some(issued);
            certificate.failure = None;
            schedule::end_attempt(certificate);
        }
        (_, Reply::RenewalWindow { window, ask_again_in }) => {
            schedule::follow_window(certificate, &window);
            ask_again(certificate, Some(schedule::next_question(now, ask_again_in)));
        }
        (_, Reply::NoRenewalWindow) => ask_again(certificate, None),
        (_, Reply::Registered(_) | Reply::Ordered { .. } | Reply::InProgress | Reply::Issued { .. }) => {}
    }
}

fn ask_again(certificate: &mut Certificate, at: Option<Timestamp>) {
    if let Some(issued) = &mut certificate.issued {
        issued.ask_at = at;
    }
}

/// Ends the back-off of a name. Fails if a rate limit of the CA forbids another attempt.
pub(crate) fn retry(tables: &Tables, tx: &mut Transaction, host: &str) -> Result<Outcome, ControlError> {
    let host = host.to_ascii_lowercase();
    if !wanted_hosts(tables).contains_key(host.as_str()) {
        let message = format!("no route needs a certificate for {host} from a CA: see 'skep route ls'");
        return Err(ControlError::new(ControlErrorKind::NotFound, message));
    }
    let Some(stored) = tables.certificates.by_name(&host) else { return Ok(Outcome::Done) };
    let mut next = Certificate::clone(stored);
    schedule::end_backoff(&mut next);
    if let Some(time) = schedule::blocked_until(&next, tx.at) {
        let wait = schedule::in_words(time.since(tx.at));
        let message = format!("the CA's rate limit allows no attempt for {host} now: the next one starts in {wait}");
        return Err(ControlError::new(ControlErrorKind::Conflict, message));
    }
    // The failure stays until the next result, but no longer counts towards the back-off.
    if let Some(failure) = &mut next.failure {
        failure.count = 0;
        tx.update(next);
    }
    Ok(Outcome::Done)
}

/// Stores a certificate that another program has obtained. The cluster renews it like its own. Does nothing if the
/// host has a certificate, or if `pem` has no valid chain and key for it.
pub(crate) fn import(tables: &Tables, tx: &mut Transaction, host: &str, pem: &SecretBytes) {
    let stored = tables.certificates.by_name(host);
    let validity = server_certificate::check(pem.expose(), host).ok().filter(|validity| tx.at < validity.not_after);
    let Some(validity) = validity.filter(|_| stored.is_none_or(|certificate| certificate.issued.is_none())) else {
        return;
    };
    // The key follows the chain.
    let text = String::from_utf8_lossy(pem.expose());
    let end = "-----END CERTIFICATE-----";
    let Some(chain_len) = text.rfind(end).map(|start| start + end.len()) else { return };
    let (chain, key) = text.split_at(chain_len);
    if chain.contains("PRIVATE KEY") {
        return;
    }

    let settings = tables.route_settings.iter().next().map(|settings| settings.spec.clone()).unwrap_or_default();
    let directory = if skep_model::route::is_private_name(host) { "" } else { settings.acme.directory_url() };
    let key_pem = SecretBytes::new(key.trim_start().as_bytes().to_vec());
    let issued = schedule::issued(format!("{chain}\n"), key_pem, validity, directory, tx.at);
    let certificate = Certificate {
        id: stored.map_or_else(skep_model::CertificateId::random, |certificate| certificate.id),
        meta: stored.map(|certificate| certificate.meta).unwrap_or_default(),
        host: host.to_owned(),
        // The cluster's CA may not be the one that knows this certificate.
        issued: Some(skep_model::certificate::IssuedCertificate { ask_at: None, ..issued }),
        challenge: None,
        directory: directory.to_owned(),
        attempt: None,
        failure: None,
        refusals: Vec::new(),
    };
    if stored.is_some() { tx.update(certificate) } else { tx.create(certificate) }
}
