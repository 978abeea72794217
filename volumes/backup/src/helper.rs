//! The helper process, and the daemon's side of it.
//!
//! The helper's standard input is a socket. It carries the request with its secrets, and afterwards
//! the connection to the node with the repository, if any. Events return on standard output.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use skep_model::encoding::{DECODED_LEN_MAX, encode};
use skep_model::work::{Progress, WorkError, WorkOutput};
use skep_model::{Extensible, with_causes};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::process::{Child, ChildStdout, Command};
use zeroize::Zeroizing;

use crate::frames;
use crate::job::{Job, Request};
use crate::outcome::{Result, Status, permanent, temporary};

/// The interval of progress events. The helper exits when it cannot send one, so it outlives the
/// daemon by at most this long.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Extensible)]
enum Event {
    Progress { done_bytes: u64, total_bytes: u64 },
    Ended(std::result::Result<WorkOutput, WorkError>),
}

/// Runs a job in a helper process of `program`, which is Skep's binary. `peer` is the stream for
/// [`Place::Peer`](skep_model::work::Place::Peer). If `cancelled` completes first, kills the process
/// and waits for its end.
pub async fn run(
    program: &Path,
    request: &Request,
    peer: Option<impl AsyncRead + AsyncWrite + Unpin>,
    on_progress: impl Fn(Progress),
    cancelled: impl Future<Output = ()>,
) -> std::result::Result<WorkOutput, WorkError> {
    let started = spawn(program);
    let (mut child, mut socket) =
        started.map_err(|error| temporary(format!("cannot start the backup process: {}", with_causes(&error))))?;
    let events = child.stdout.take().expect("the output is piped");
    let feed = async move {
        // After an error, the socket is closed, and the helper reports the consequence.
        if frames::send(&mut socket, &Zeroizing::new(encode(request))).await.is_ok()
            && let Some(mut peer) = peer
        {
            drop(tokio::io::copy_bidirectional(&mut socket, &mut peer).await);
        }
        drop(socket);
        std::future::pending().await
    };
    let result = tokio::select! {
        result = read_events(events, on_progress) => result.ok(),
        () = cancelled => Some(Err(temporary("the work was cancelled"))),
        result = feed => result,
    };
    // This fails if the process has exited already.
    drop(child.start_kill());
    let status = child.wait().await.map_or_else(|error| error.to_string(), |status| status.to_string());
    result.unwrap_or_else(|| Err(temporary(format!("the backup process ended unexpectedly ({status})"))))
}

fn spawn(program: &Path) -> io::Result<(Child, tokio::net::UnixStream)> {
    let (socket, helper_socket) = UnixStream::pair()?;
    socket.set_nonblocking(true)?;
    let mut command = Command::new(program);
    // `rustic_core` writes the times of files in the local time zone, which must not change their hashes.
    command.arg0("skep").arg("backup-helper").env("TZ", "UTC0").current_dir("/").kill_on_drop(true);
    let child = command.stdin(OwnedFd::from(helper_socket)).stdout(Stdio::piped()).spawn()?;
    Ok((child, tokio::net::UnixStream::from_std(socket)?))
}

async fn read_events(mut events: ChildStdout, on_progress: impl Fn(Progress)) -> io::Result<Result<WorkOutput>> {
    loop {
        match frames::decode(&Zeroizing::new(frames::receive(&mut events, DECODED_LEN_MAX).await?))? {
            Event::Progress { done_bytes, total_bytes } => on_progress(Progress { done_bytes, total_bytes }),
            Event::Ended(result) => return Ok(result),
        }
    }
}

/// Runs the helper process, `skep backup-helper`. Returns its exit code.
#[must_use]
pub fn helper_main() -> i32 {
    i32::from(serve_daemon().is_err())
}

fn serve_daemon() -> io::Result<()> {
    let mut socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let request: Request = frames::decode(&frames::read(&mut socket, DECODED_LEN_MAX)?)?;
    // If memory runs out, the kernel should kill this process rather than a service.
    drop(std::fs::write("/proc/self/oom_score_adj", "1000"));
    // Somebody waits for a restore, which begins by opening the repository.
    if !matches!(request.job, Job::Open { .. } | Job::Restore(_)) {
        crate::priority::lower();
    }
    let (status, (sender, ended)) = (Arc::<Status>::default(), mpsc::channel());
    let shared = status.clone();
    std::thread::spawn(move || drop(sender.send(request.execute(socket, &shared))));
    let result = loop {
        match ended.recv_timeout(REPORT_INTERVAL) {
            Ok(result) => break result,
            Err(RecvTimeoutError::Disconnected) => {
                break Err(permanent("the backup process crashed: see the daemon's log"));
            }
            // Do not wait until all threads have noticed a failure.
            Err(RecvTimeoutError::Timeout) if let Err(error) = status.check() => break Err(error),
            Err(RecvTimeoutError::Timeout) => {
                let Progress { done_bytes, total_bytes } = status.progress();
                frames::write(&mut io::stdout(), &encode(&Event::Progress { done_bytes, total_bytes }))?;
            }
        }
    };
    frames::write(&mut io::stdout(), &encode(&Event::Ended(result)))
}
