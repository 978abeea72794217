//! Sends requests to a real ACME server, with `instant-acme`.

#[cfg(test)]
mod tests;
mod transport;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Error, ExternalAccountKey,
    Identifier, NewAccount, NewOrder, OrderStatus, Problem,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use skep_manager_core::routes::certificates::{AcmeError, Login, Reply, Request};
use skep_model::certificate::{AcmeAccount, AcmeSettings, Challenge, Order};
use skep_model::dns::DnsConnection;
use skep_model::{SecretBytes, Timestamp, with_causes};
use skep_pki::server_certificate;
use tokio::sync::Mutex;
use tokio::time::Instant;
use transport::{RATE_LIMIT_DELAY, Transport};

use super::acme::{Acme, AcmeFuture};
use super::name_check;
use crate::dns::DnsClient;

/// The pauses between the requests for an order's status. After the last one, other orders get a turn.
const POLL_DELAYS_MILLIS: [u64; 7] = [100, 200, 400, 800, 1500, 3000, 3000];
/// Time after which a DNS-01 challenge is validated although the leader has not seen it. A firewall may keep it from asking.
const PROPAGATION_TIME_MAX: Duration = Duration::from_secs(180);
/// Time after which the directory and the host's root certificates are read again.
const SESSION_LIFETIME: Duration = Duration::from_secs(600);

/// The client of real ACME servers.
pub(crate) struct AcmeClient {
    dns: Arc<DnsClient>,
    session: Mutex<Option<Session>>,
}

/// The last account that was used, with its directory and its open connections.
struct Session {
    login: Login,
    account: Account,
    since: Instant,
}

impl Acme for AcmeClient {
    fn send<'a>(&'a self, request: &'a Request) -> AcmeFuture<'a> {
        Box::pin(async move {
            match request {
                Request::Check { host, cluster, nodes, down } => name_check::check(host, *cluster, nodes, down)
                    .await
                    .map(|()| Reply::Checked)
                    .map_err(AcmeError::Temporary),
                Request::Register { settings, existing: None } => register(settings).await,
                Request::Register { settings, existing: Some(account) } => {
                    self.update_contact(Login { settings: settings.clone(), account: account.clone() }).await
                }
                Request::Order { login, host, replaces, uses_dns } => {
                    create_order(&self.open(login).await?, host, replaces.as_deref(), *uses_dns).await
                }
                Request::Complete { login, host, order, dns } => match dns.as_ref().zip(order.dns_value.as_ref()) {
                    Some((dns, value)) => self.complete_with_dns(login, host, order, dns, value).await,
                    None => complete(&self.open(login).await?, host, order).await,
                },
                Request::RenewalWindow { login, chain_pem, .. } => {
                    renewal_window(&self.open(login).await?, chain_pem).await
                }
            }
        })
    }
}

impl AcmeClient {
    pub(crate) fn new(dns: Arc<DnsClient>) -> Self {
        Self { dns, session: Mutex::default() }
    }

    /// Completes an order while its challenge is in DNS.
    async fn complete_with_dns(
        &self,
        login: &Login,
        host: &str,
        order: &Order,
        dns: &DnsConnection,
        value: &str,
    ) -> Result<Reply, AcmeError> {
        let is_served = self.dns.add_challenge(dns, host, value).await.map_err(AcmeError::Refused)?;
        if !is_served && Timestamp::from_system(SystemTime::now()).since(order.created_at) < PROPAGATION_TIME_MAX {
            return Ok(Reply::InProgress);
        }
        let result = complete(&self.open(login).await?, host, order).await;
        if matches!(result, Ok(Reply::Issued { .. }) | Err(AcmeError::Refused(_))) {
            self.dns.remove_challenge(dns, host, value).await;
        }
        result
    }

    async fn open(&self, login: &Login) -> Result<Account, AcmeError> {
        let mut session = self.session.lock().await;
        if let Some(open) = session.as_ref().filter(|it| it.login == *login && it.since.elapsed() < SESSION_LIFETIME) {
            return Ok(open.account.clone());
        }
        let builder = Account::builder_with_http(Box::new(Transport::new(&login.settings.ca_pem).await?));
        let AcmeAccount { url, key_der, directory, .. } = &login.account;
        let key = PrivatePkcs8KeyDer::from(key_der.expose());
        let account = builder.from_parts(url.clone(), key, directory.clone()).await.map_err(classify)?;
        *session = Some(Session { login: login.clone(), account: account.clone(), since: Instant::now() });
        Ok(account)
    }

    async fn update_contact(&self, login: Login) -> Result<Reply, AcmeError> {
        let contact = contact(&login.settings);
        self.open(&login).await?.update_contacts(contact.as_deref().as_slice()).await.map_err(classify)?;
        Ok(Reply::Registered(AcmeAccount { email: login.settings.email, ..login.account }))
    }
}

/// Checks that this host can read the directory of a CA. Creates no account.
///
/// # Errors
///
/// Fails if the root certificates in `settings` are invalid, if the CA does not answer, or if its answer is not an ACME
/// directory.
pub async fn check_authority(settings: &AcmeSettings) -> Result<(), AcmeError> {
    Transport::new(&settings.ca_pem).await?.read_directory(settings.directory_url()).await
}

fn contact(settings: &AcmeSettings) -> Option<String> {
    (!settings.email.is_empty()).then(|| format!("mailto:{}", settings.email))
}

async fn register(settings: &AcmeSettings) -> Result<Reply, AcmeError> {
    let binding = (!settings.eab_key_id.is_empty()).then(|| {
        let key = settings.eab_key.expose();
        let decoded = BASE64_URL_SAFE_NO_PAD.decode(String::from_utf8_lossy(key).trim().trim_end_matches('='));
        ExternalAccountKey::new(settings.eab_key_id.clone(), decoded.as_deref().unwrap_or(key))
    });
    let contact = contact(settings);
    let directory = settings.directory_url().to_owned();
    let contact = contact.as_deref();
    let new = NewAccount { contact: contact.as_slice(), terms_of_service_agreed: true, only_return_existing: false };
    let builder = Account::builder_with_http(Box::new(Transport::new(&settings.ca_pem).await?));
    let (account, credentials) = builder.create(&new, directory.clone(), binding.as_ref()).await.map_err(classify)?;
    Ok(Reply::Registered(AcmeAccount {
        directory,
        url: account.id().to_owned(),
        key_der: SecretBytes::new(credentials.private_key().secret_pkcs8_der().to_vec()),
        email: settings.email.clone(),
        eab_key_id: settings.eab_key_id.clone(),
    }))
}

async fn create_order(
    account: &Account,
    host: &str,
    replaces: Option<&str>,
    uses_dns: bool,
) -> Result<Reply, AcmeError> {
    let key_pem = server_certificate::generate_key();
    let key_pem = key_pem.map_err(|error| AcmeError::Temporary(format!("cannot generate a key: {error}")))?;
    let names = [Identifier::Dns(host.to_owned())];
    let mut created = None;
    if let Some(replaced) = replaces.and_then(identifier) {
        created = match account.new_order(&NewOrder::new(&names).replaces(replaced)).await {
            Ok(order) => Some(order),
            Err(Error::Other(error)) if error.is::<AcmeError>() => return Err(classify(Error::Other(error))),
            // The CA has no ARI, or an order that was never stored already replaces the certificate.
            Err(_) => None,
        };
    }
    let mut order = match created {
        Some(order) => order,
        None => account.new_order(&NewOrder::new(&names)).await.map_err(classify)?,
    };
    let url = order.url().to_owned();
    let mut authorizations = order.authorizations();
    let mut challenge = None;
    let mut dns_value = None;
    if let Some(mut authorization) = authorizations.next().await.transpose().map_err(classify)?
        && authorization.status == AuthorizationStatus::Pending
    {
        let missing = || {
            AcmeError::Refused(format!("the CA offers no {} challenge", if uses_dns { "DNS-01" } else { "HTTP-01" }))
        };
        let offered = authorization.challenge(challenge_type(uses_dns)).ok_or_else(missing)?;
        let answer = offered.key_authorization();
        if uses_dns {
            dns_value = Some(answer.dns_value());
        } else {
            challenge = Some(Challenge { token: offered.token.clone(), key_authorization: answer.as_str().to_owned() });
        }
    }
    Ok(Reply::Ordered { url, key_pem, challenge, dns_value })
}

const fn challenge_type(uses_dns: bool) -> ChallengeType {
    if uses_dns { ChallengeType::Dns01 } else { ChallengeType::Http01 }
}

async fn complete(account: &Account, host: &str, stored: &Order) -> Result<Reply, AcmeError> {
    let mut order = account.order(stored.url.clone()).await.map_err(classify)?;
    if order.state().status == OrderStatus::Pending {
        start_validation(&mut order, challenge_type(stored.dns_value.is_some())).await?;
    }
    for delay in POLL_DELAYS_MILLIS {
        if order.state().status == OrderStatus::Ready {
            let request = server_certificate::request(host, &stored.key_pem);
            let request = request.map_err(|error| AcmeError::Refused(format!("cannot create the request: {error}")))?;
            order.finalize_csr(&request).await.map_err(classify)?;
        }
        let status = order.state().status;
        match status {
            OrderStatus::Valid => return download(&mut order, host, stored).await,
            OrderStatus::Invalid => return Err(explain_invalid(&mut order, host).await),
            OrderStatus::Pending | OrderStatus::Ready | OrderStatus::Processing => {}
        }
        tokio::time::sleep(Duration::from_millis(delay)).await;
        order.refresh().await.map_err(classify)?;
    }
    Ok(Reply::InProgress)
}

async fn start_validation(order: &mut instant_acme::Order, kind: ChallengeType) -> Result<(), AcmeError> {
    let mut authorizations = order.authorizations();
    let Some(mut authorization) = authorizations.next().await.transpose().map_err(classify)? else { return Ok(()) };
    let Some(mut challenge) = authorization.challenge(kind) else { return Ok(()) };
    if challenge.status != ChallengeStatus::Pending {
        return Ok(());
    }
    challenge.set_ready().await.map_err(|error| match classify(error) {
        // The previous leader may just have started it. The order's status will show a real refusal.
        AcmeError::Refused(reason) => AcmeError::Temporary(reason),
        other => other,
    })
}

async fn download(order: &mut instant_acme::Order, host: &str, stored: &Order) -> Result<Reply, AcmeError> {
    let Some(chain_pem) = order.certificate().await.map_err(classify)? else { return Ok(Reply::InProgress) };
    let pem = SecretBytes::new([chain_pem.as_bytes(), b"\n", stored.key_pem.expose()].concat());
    match server_certificate::check(pem.expose(), host) {
        Ok(validity) => Ok(Reply::Issued { chain_pem, validity }),
        Err(error) => Err(AcmeError::Refused(format!("cannot use the CA's response: {error}"))),
    }
}

/// Returns the reason why an order has failed. The challenge has more details than the order.
async fn explain_invalid(order: &mut instant_acme::Order, host: &str) -> AcmeError {
    let general = order.state().error.clone();
    let mut authorizations = order.authorizations();
    let authorization = authorizations.next().await.and_then(Result::ok);
    let specific = authorization.and_then(|it| it.challenges.iter().find_map(|challenge| challenge.error.clone()));
    let detail = specific.or(general).map_or_else(|| "the order has expired".to_owned(), |problem| detail(&problem));
    AcmeError::Refused(format!("the CA cannot validate {host}: {detail}"))
}

async fn renewal_window(account: &Account, chain_pem: &str) -> Result<Reply, AcmeError> {
    let Some(id) = identifier(chain_pem) else { return Ok(Reply::NoRenewalWindow) };
    match account.renewal_info(&id).await {
        Ok((info, ask_again_in)) => {
            let window = info.suggested_window;
            let [start, end] = [window.start, window.end].map(|time| Timestamp::from_system(time.into()));
            Ok(Reply::RenewalWindow { window: start..end, ask_again_in })
        }
        Err(Error::Unsupported(_)) => Ok(Reply::NoRenewalWindow),
        Err(error) => Err(classify(error)),
    }
}

/// Returns the identifier of a chain's first certificate (RFC 9773, section 4.1).
fn identifier(chain_pem: &str) -> Option<CertificateIdentifier<'static>> {
    let der = CertificateDer::from_pem_slice(chain_pem.as_bytes()).ok()?;
    CertificateIdentifier::try_from(&der).ok().map(CertificateIdentifier::into_owned)
}

fn detail(problem: &Problem) -> String {
    problem.detail.clone().unwrap_or_else(|| problem.to_string())
}

/// Converts an error of the ACME library.
fn classify(error: Error) -> AcmeError {
    let problem = match error {
        Error::Api(problem) => problem,
        Error::Other(error) => {
            return error
                .downcast::<AcmeError>()
                .map_or_else(|other| AcmeError::Temporary(with_causes(&*other)), |own| *own);
        }
        other => return AcmeError::Temporary(format!("the CA sent an invalid response: {}", with_causes(&other))),
    };
    let reason = format!("the CA refused the request: {}", detail(&problem));
    // The types are listed in RFC 8555, section 6.7.
    match problem.r#type.as_deref().and_then(|kind| kind.strip_prefix("urn:ietf:params:acme:error:")) {
        Some("accountDoesNotExist") => AcmeError::UnknownAccount,
        Some("rateLimited") => AcmeError::RateLimited { reason, retry_after: RATE_LIMIT_DELAY },
        Some("badNonce" | "orderNotReady" | "serverInternal") => AcmeError::Temporary(reason),
        _ => AcmeError::Refused(reason),
    }
}
