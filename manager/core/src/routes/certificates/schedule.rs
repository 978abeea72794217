//! The rules for when to try again after a failure, and when to renew a certificate.

use std::ops::Range;
use std::time::Duration;

use skep_model::certificate::{Failure, FailureKind, IssuedCertificate};
use skep_model::units::Nanos;
use skep_model::{Certificate, SecretBytes, Timestamp};
use skep_pki::server_certificate::Validity;

use super::acme::AcmeError;

const MINUTE: Duration = Duration::from_secs(60);
pub(super) const HOUR: Duration = Duration::from_secs(3600);
/// Let's Encrypt allows 5 failed validations per name and hour.
const REFUSALS_PER_HOUR: usize = 4;
const TEMPORARY_DELAY_MAX: Duration = Duration::from_secs(300);
const REFUSED_DELAY_MAX: Duration = Duration::from_secs(6 * 3600);
/// The longest rate limit of Let's Encrypt is a week. Longer delays are shortened to this.
const RATE_LIMIT_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum number of characters of a stored reason. Longer ones are truncated.
const REASON_LEN_MAX: usize = 600;

/// Records a failure and starts its back-off. A refusal also ends the order.
pub(super) fn fail(certificate: &mut Certificate, error: &AcmeError, now: Timestamp) {
    let count = |kind| {
        let last = certificate.failure.as_ref().filter(|last| last.kind == kind);
        last.map_or(1, |last| last.count.saturating_add(1))
    };
    let (kind, delay) = match error {
        // 1, 4, 9, 16 seconds and so on: the user is probably correcting DNS right now.
        AcmeError::Temporary(_) | AcmeError::UnknownAccount => {
            let seconds = u64::from(count(FailureKind::Temporary)).pow(2);
            (FailureKind::Temporary, Duration::from_secs(seconds).min(TEMPORARY_DELAY_MAX))
        }
        // 1, 4, 16, 64 minutes and so on.
        AcmeError::Refused(_) => {
            let factor = 4_u32.saturating_pow(count(FailureKind::Refused) - 1);
            (FailureKind::Refused, MINUTE.saturating_mul(factor).min(REFUSED_DELAY_MAX))
        }
        AcmeError::RateLimited { retry_after, .. } => {
            (FailureKind::RateLimited, (*retry_after).clamp(Duration::from_secs(1), RATE_LIMIT_MAX))
        }
    };
    // The text may come from a remote server, and is printed on terminals.
    let reason = error.to_string().replace(char::is_control, " ").chars().take(REASON_LEN_MAX).collect();
    let delay = Nanos(i64::try_from(delay.as_nanos()).unwrap_or(i64::MAX));
    certificate.failure = Some(Failure { kind, reason, at: now, count: count(kind), delay });
    if kind == FailureKind::Refused {
        end_attempt(certificate);
        certificate.refusals.push(now);
        let excess = certificate.refusals.len().saturating_sub(REFUSALS_PER_HOUR);
        certificate.refusals.drain(..excess);
    }
}

pub(super) fn end_attempt(certificate: &mut Certificate) {
    certificate.attempt = None;
    certificate.challenge = None;
}

/// Ends the back-off, unless the CA has asked for it.
pub(super) fn end_backoff(certificate: &mut Certificate) {
    if let Some(failure) = certificate.failure.as_mut().filter(|failure| failure.kind != FailureKind::RateLimited) {
        failure.delay = Nanos(0);
    }
}

/// Returns the time until which the back-off or a rate limit forbids the next attempt, if they do.
pub(super) fn blocked_until(certificate: &Certificate, now: Timestamp) -> Option<Timestamp> {
    let failure = certificate.failure.as_ref().filter(|failure| !failure.delay.is_zero());
    let backoff = failure.and_then(|failure| now.end_of_wait(failure.at, failure.delay.duration()));
    let oldest = certificate.refusals.first().filter(|_| certificate.refusals.len() >= REFUSALS_PER_HOUR);
    backoff.max(oldest.and_then(|&oldest| now.end_of_wait(oldest, HOUR)))
}

/// Returns a new certificate that is renewed after two thirds of its lifetime. `directory` is empty
/// for the cluster's own CA.
pub(super) fn issued(
    chain_pem: String,
    key_pem: SecretBytes,
    validity: Validity,
    directory: &str,
    now: Timestamp,
) -> IssuedCertificate {
    let Validity { not_before, not_after } = validity;
    let (directory, ask_at) = (directory.to_owned(), (!directory.is_empty()).then_some(now));
    let mut issued = IssuedCertificate {
        chain_pem,
        key_pem,
        not_before,
        not_after,
        directory,
        obtained_at: now,
        renew_at: now,
        ask_at,
    };
    set_renewal(&mut issued, not_before.plus(not_after.since(not_before) * 2 / 3));
    issued
}

/// Moves the renewal into the window that the CA suggests. The certificate's ID selects the point, so
/// that renewals are spread, and the same window always gives the same time.
pub(super) fn follow_window(certificate: &mut Certificate, window: &Range<Timestamp>) {
    let [.., position] = certificate.id.to_bytes();
    if let Some(issued) = certificate.issued.as_mut().filter(|_| !window.is_empty()) {
        set_renewal(issued, window.start.plus(window.end.since(window.start) * u32::from(position) / 256));
    }
}

/// Sets the time of the renewal, within limits. A faulty CA or clock can then neither cause a loop of
/// orders, nor let the certificate expire.
fn set_renewal(issued: &mut IssuedCertificate, wanted: Timestamp) {
    let usable = issued.not_after.since(issued.obtained_at);
    let earliest = HOUR.min(usable / 3);
    let latest = usable * 9 / 10;
    issued.renew_at = wanted.clamp(issued.obtained_at.plus(earliest), issued.obtained_at.plus(latest));
}

/// Returns when to ask the CA for the window again (RFC 9773, section 4.3.2).
pub(super) fn next_question(now: Timestamp, suggested: Duration) -> Timestamp {
    now.plus(suggested.clamp(MINUTE, 24 * HOUR))
}

/// Formats a duration for messages, rounded up: "40 seconds", "3 hours".
pub(super) fn in_words(duration: Duration) -> String {
    match duration.as_millis().div_ceil(1000) {
        0 | 1 => "1 second".to_owned(),
        seconds @ 2..120 => format!("{seconds} seconds"),
        seconds @ 120..7200 => format!("{} minutes", seconds.div_ceil(60)),
        seconds @ 7200..172_800 => format!("{} hours", seconds.div_ceil(3600)),
        seconds => format!("{} days", seconds.div_ceil(86_400)),
    }
}
