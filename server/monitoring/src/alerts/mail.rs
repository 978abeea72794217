//! Sends an alert by e-mail.

use std::time::Duration;

use lettre::address::Envelope;
use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::transport::smtp;
use lettre::transport::smtp::extension::ClientId;
use lettre::{SmtpTransport, Transport as _};
use reqwest::Url;
use skep_manager::alerts::{SendError, SendResult};
use skep_model::alert::ReceiverSpec;
use skep_model::with_causes;

use super::text::Text;

const TIMEOUT: Duration = Duration::from_secs(10);
/// The delays before further attempts for a recipient who is refused for the moment, as greylisting does.
pub(super) const RETRY_DELAYS: &[Duration] =
    &[Duration::from_secs(30), Duration::from_mins(5), Duration::from_mins(15), Duration::from_mins(40)];

pub(super) fn mailbox(address: &str) -> Result<Mailbox, String> {
    address.parse().map_err(|_| format!("invalid e-mail address {address:?}"))
}

/// `smtp://` requires STARTTLS, unless the URL has `?tls=off`.
pub(super) fn server(mut url: Url, sender: &str) -> Result<SmtpTransport, String> {
    let query = match (url.scheme(), url.query()) {
        ("smtps", None) | ("smtp", Some("tls=off")) => None,
        ("smtp", None) => Some("tls=required"),
        _ => return Err("invalid URL of the mail server: the only option is ?tls=off, for smtp://".to_owned()),
    };
    url.set_query(query);
    let mut builder = SmtpTransport::from_url(url.as_str()).map_err(|error| with_causes(&error))?;
    // The URL's path is the name in the greeting. Google's relay wants one of the sender's domains there.
    if url.path().len() <= 1 {
        builder = builder.hello_name(ClientId::Domain(mailbox(sender)?.email.domain().to_owned()));
    }
    Ok(builder.timeout(Some(TIMEOUT)).build())
}

fn failed(error: &smtp::Error) -> SendError {
    SendError { reason: error.to_string(), is_permanent: error.is_permanent() }
}

/// Blocks.
pub(super) fn log_in(server: &SmtpTransport) -> Result<(), SendError> {
    server.test_connection().map(drop).map_err(|error| failed(&error))
}

/// Blocks. If only some recipients are refused for the moment, a thread tries again after each of the `retry_delays`.
pub(super) fn send(receiver: &ReceiverSpec, url: Url, text: Text, retry_delays: &'static [Duration]) -> SendResult {
    let from = mailbox(&receiver.from)?;
    let mut mail = lettre::Message::builder().from(from.clone()).subject(text.title).header(ContentType::TEXT_PLAIN);
    for address in &receiver.to {
        mail = mail.to(mailbox(address)?);
    }
    let id = format!("<{:032x}@{}>", rand::random::<u128>(), from.email.domain());
    let mail = mail.message_id(Some(id)).body(text.body).map_err(|error| with_causes(&error))?;
    let server = server(url, &receiver.from)?;
    let recipients = mail.envelope().to();

    let Err(error) = server.send(&mail) else { return Ok(Vec::new()) };
    // Each further attempt with a wrong password would bring the account closer to being locked.
    let is_about_login = error.status().is_none_or(|code| matches!(code.into(), 454_u16 | 530..=539));
    if recipients.len() == 1 || is_about_login {
        return Err(failed(&error));
    }

    // The library gives the whole mail up if the server refuses one recipient.
    let content = mail.formatted();
    let mut refused = Vec::new();
    let mut postponed = Vec::new();
    for recipient in recipients {
        let envelope = Envelope::new(Some(from.email.clone()), vec![recipient.clone()]);
        let envelope = envelope.map_err(|error| error.to_string())?;
        if let Err(error) = server.send_raw(&envelope, &content) {
            refused.push(format!("the mail server refuses {recipient}: {:.200}", error.to_string()));
            postponed.extend((!error.is_permanent()).then_some(envelope));
        }
    }
    if refused.len() == recipients.len() {
        return Err(failed(&error));
    }

    // To repeat the whole message would flood the other recipients.
    if !postponed.is_empty() {
        std::thread::spawn(move || {
            for &delay in retry_delays {
                std::thread::sleep(delay);
                postponed
                    .retain(|envelope| server.send_raw(envelope, &content).is_err_and(|error| !error.is_permanent()));
                if postponed.is_empty() {
                    break;
                }
            }
        });
    }
    Ok(refused)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::{TcpListener, TcpStream};
    use std::sync::mpsc;

    use skep_manager_core::problems::alerts::Message;

    use super::*;

    /// Serves one connection like Google's relay, and reports the recipients of each mail. It does not know carl, and
    /// refuses grace until `refusals` is used up.
    fn serve(connection: &TcpStream, delivered: &mpsc::Sender<String>, refusals: &mut u32) {
        let say = |text: &str| drop(write!(&mut &*connection, "{text}\r\n"));
        let mut lines = BufReader::new(connection).lines().map_while(Result::ok);
        let mut recipients = Vec::new();
        say("220 relay");
        while let Some(line) = lines.next() {
            match line.split([' ', ':']).next().unwrap_or_default() {
                "EHLO" if line != "EHLO shop.test" => {
                    return say("421 4.7.0 Try again later, closing connection. (EHLO)");
                }
                "EHLO" => say("250-relay\r\n250 AUTH PLAIN"),
                // Base64 of the user ann with the password "right".
                "AUTH" if line.ends_with("AGFubgByaWdodA==") => say("235 2.7.0 Accepted"),
                "AUTH" => say("535 5.7.8 Username and Password not accepted"),
                "RCPT" if line.contains("carl") => say("550 5.1.1 User unknown"),
                "RCPT" if line.contains("grace") && *refusals > 0 => {
                    *refusals -= 1;
                    say("450 4.2.0 Greylisted");
                }
                "RCPT" => {
                    recipients.push(line.replace("RCPT TO:", ""));
                    say("250 ok");
                }
                "DATA" => {
                    say("354 go on");
                    lines.find(|line| line == ".");
                    recipients.drain(..).for_each(|recipient| delivered.send(recipient).unwrap());
                    say("250 queued");
                }
                "QUIT" => return say("221 bye"),
                _ => say("250 ok"),
            }
        }
    }

    /// Returns the server's URL, and the recipients of its mails.
    fn start(password: &str) -> (Url, mpsc::Receiver<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("smtp://ann:{password}@{}?tls=off", listener.local_addr().unwrap()).parse().unwrap();
        let (sender, delivered) = mpsc::channel();
        let mut refusals = 3;
        std::thread::spawn(move || {
            listener.incoming().flatten().for_each(|connection| serve(&connection, &sender, &mut refusals));
        });
        (url, delivered)
    }

    /// Returns the result, and the recipients that got the mail.
    fn send_to(names: &[&str]) -> (SendResult, mpsc::Receiver<String>) {
        let (url, delivered) = start("right");
        let to = names.iter().map(|name| format!("{name}@shop.test")).collect();
        let receiver = ReceiverSpec { from: "skep@shop.test".into(), to, ..ReceiverSpec::default() };
        (send(&receiver, url, Text::new("shop", &Message::default()), &[Duration::ZERO; 3]), delivered)
    }

    #[test]
    fn wrong_password_is_found_without_a_mail() {
        let log_in_with = |password| log_in(&server(start(password).0, "skep@shop.test").unwrap());
        assert_eq!(log_in_with("right"), Ok(()));
        let error = log_in_with("expired").unwrap_err();
        assert!(error.is_permanent && error.reason.contains("Password not accepted"), "{error:?}");
    }

    #[test]
    fn deleted_mailbox_keeps_the_alert_from_nobody_else() {
        let (result, delivered) = send_to(&["ann", "carl", "bob"]);
        assert_eq!(Vec::from_iter(delivered.try_iter()), ["<ann@shop.test>", "<bob@shop.test>"]);
        let refused = result.unwrap().concat();
        assert!(refused.contains("carl@shop.test") && refused.contains("User unknown"), "{refused}");
        assert!(send_to(&["carl"]).0.unwrap_err().is_permanent);
    }

    #[test]
    fn recipient_who_is_refused_for_the_moment_gets_the_alert_later() {
        let (result, delivered) = send_to(&["ann", "grace"]);
        assert!(result.unwrap().concat().contains("Greylisted"));
        let next = || delivered.recv_timeout(TIMEOUT).unwrap();
        assert_eq!([next(), next()], ["<ann@shop.test>", "<grace@shop.test>"]);
    }
}
