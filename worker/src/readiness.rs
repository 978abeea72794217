//! Runs the readiness check of a task, and reports its result.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant, SystemTime};

use hyper::header::{CONNECTION, HOST, USER_AGENT};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use skep_engine::Engine;
use skep_host_net::Netns;
use skep_model::readiness::{Probe, ReadinessCheck};
use skep_model::{Task, Timestamp, with_causes};
use tokio::net::TcpSocket;
use tokio_util::task::AbortOnDropHandle;

use crate::reporter::TaskStatusReporter;

/// Maximum number of characters of a command's output that a task's status gets.
const OUTPUT_LEN_MAX: usize = 200;
/// The time before a task that stays unready reports another reason. It doubles with each report, because the output of
/// a command may differ every time, and each report is an entry in Raft's log.
const FIRST_REASON_DELAY: Duration = Duration::from_secs(1);

/// Checks a running task, whose first process is `pid`, until the future is dropped.
pub(crate) async fn watch(
    engine: &Engine,
    reporter: &TaskStatusReporter,
    task: &Task,
    check: &ReadinessCheck,
    pid: i32,
) {
    let name = task.name();
    let mut monitor = ReadinessMonitor::new(task.status.ready == Some(true), check.retries());
    loop {
        let result = engine.containers().unless_frozen(&name, probe(engine, task, check, pid)).await;
        if let Some(result) = result.filter(|result| monitor.is_news(result, Instant::now())) {
            tracing::info!(
                task = name,
                ready = result.is_ok(),
                reason = result.as_ref().err(),
                "checked a task's readiness"
            );
            reporter.amend(task.id, |status| {
                status.timestamp = Timestamp::from_system(SystemTime::now());
                status.ready = Some(result.is_ok());
                status.message = result.map_or_else(|reason| format!("not ready: {reason}"), |()| "ready".to_owned());
            });
        }
        tokio::time::sleep(check.interval()).await;
    }
}

/// Asks the task once. Returns the reason if it is not ready.
async fn probe(engine: &Engine, task: &Task, check: &ReadinessCheck, pid: i32) -> Result<(), String> {
    let timeout = check.timeout();
    match &check.probe {
        Probe::Command(command) => match engine.containers().run_check(&task.name(), command, timeout).await {
            (0, _) => Ok(()),
            (code, output) if output.trim().is_empty() => Err(format!("the command exited with code {code}")),
            (_, output) => Err(format!("{:.OUTPUT_LEN_MAX$}", output.trim())),
        },
        Probe::Http { port, path } => {
            // A server that only listens on the loopback interface is of no use to its clients.
            // One that listens on its host name has the address in the task's first network, apart from the ingress network.
            let named = task.networks.iter().find(|joined| task.named_networks().any(|id| id == joined.network));
            let address = named.or_else(|| task.networks.first()).map_or(Ipv4Addr::LOCALHOST, |joined| joined.address);
            let outcome = match tokio::time::timeout(timeout, get(pid, (address, *port).into(), path)).await {
                Ok(Ok(status)) if status.is_success() || status.is_redirection() => return Ok(()),
                Ok(Ok(status)) => format!("status {status}"),
                Ok(Err(error)) => with_causes(&*error),
                Err(_) => format!("no answer within {timeout:?}"),
            };
            Err(format!("GET {path} on port {port}: {outcome}"))
        }
    }
}

/// Sends a request from within the network namespace of process `pid`.
async fn get(
    pid: i32,
    address: SocketAddr,
    path: &str,
) -> Result<StatusCode, Box<dyn std::error::Error + Send + Sync>> {
    let socket = Netns::open(format!("/proc/{pid}/ns/net").as_ref())?.run(TcpSocket::new_v4).await?;
    let stream = socket.connect(address).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
    // Frameworks that check the host name usually allow this one.
    let request = Request::get(path).header(HOST, format!("localhost:{}", address.port()));
    let request = request.header(USER_AGENT, "skep-ready").header(CONNECTION, "close").body(String::new())?;
    let (head, mut body) = sender.send_request(request).await?.into_parts();
    // Some servers log an error if the client leaves before the end of the response.
    while let Some(Ok(_)) =
        std::future::poll_fn(|cx| hyper::body::Body::poll_frame(std::pin::Pin::new(&mut body), cx)).await
    {}
    Ok(head.status)
}

/// Decides which results of a check the leader must hear about. The caller supplies the time.
#[derive(Debug)]
struct ReadinessMonitor {
    retries: u32,
    state: MonitorState,
}

#[derive(Debug)]
enum MonitorState {
    /// No result has been reported.
    New,
    Ready {
        failures: u32,
    },
    NotReady {
        reason: String,
        reported_at: Instant,
        delay: Duration,
    },
}

impl ReadinessMonitor {
    const fn new(is_ready: bool, retries: u32) -> Self {
        Self { retries, state: if is_ready { MonitorState::Ready { failures: 0 } } else { MonitorState::New } }
    }

    /// Takes the result of a probe, and returns whether to report it.
    fn is_news(&mut self, result: &Result<(), String>, now: Instant) -> bool {
        let Err(new_reason) = result else {
            let before = std::mem::replace(&mut self.state, MonitorState::Ready { failures: 0 });
            return !matches!(before, MonitorState::Ready { .. });
        };
        let delay = match &mut self.state {
            MonitorState::Ready { failures } if *failures + 1 < self.retries => {
                *failures += 1;
                return false;
            }
            MonitorState::New | MonitorState::Ready { .. } => FIRST_REASON_DELAY,
            MonitorState::NotReady { reason, reported_at, delay } => {
                if reason == new_reason || now < *reported_at + *delay {
                    return false;
                }
                *delay * 2
            }
        };
        self.state = MonitorState::NotReady { reason: new_reason.clone(), reported_at: now, delay };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the reported ones of one result per second. `+` is a success, and a letter is the reason of a failure.
    fn reports(is_ready: bool, results: &str) -> String {
        let mut monitor = ReadinessMonitor::new(is_ready, 2);
        let start = Instant::now();
        let report = |(letter, second): (char, u64)| {
            let result = if letter == '+' { Ok(()) } else { Err(letter.to_string()) };
            if monitor.is_news(&result, start + Duration::from_secs(second)) { letter } else { '.' }
        };
        results.chars().zip(0..).map(report).collect()
    }

    #[test]
    fn only_changes_are_reported_and_one_failure_is_tolerated() {
        assert_eq!(reports(false, "aa++a+aaa+"), "a.+....a.+");
        assert_eq!(reports(true, "+a+"), "...", "a restarted daemon keeps the task ready");
        assert_eq!(reports(false, "abcdefghijklmnop"), "ab.d...h.......p");
    }
}
