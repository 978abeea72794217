//! Starts the proxy process: gets the listeners as root, confines itself, and starts its threads.
//!
//! Its standard input is a connection to the daemon, and its standard error is its log.

use std::io::{self, Write as _};
use std::num::NonZero;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::path::Path;

use skep_model::route::PROXY_PORTS;
use skep_model::with_causes;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::listeners::Listeners;
use crate::message::{Reply, SOCKET_FILE, frame};
use crate::peer_process::PeerProcess;
use crate::server::Server;
use crate::state::SharedState;
use crate::tasks::THREADS_MAX;
use crate::timeout::ServerTimeouts;
use crate::{confinement, log};

/// The maximum number of connections from clients. Further ones are closed at once.
const CONNECTIONS_MAX: usize = 32_768;

/// Runs `skep proxy DIR NETNS`, and returns the exit code.
#[must_use]
pub fn proxy_main(dir: &Path, netns: &Path) -> i32 {
    let Err(error) = run(dir, netns) else { return 0 };
    let reason = with_causes(&error);
    log::write(format_args!("{reason}"));
    // Ignore errors: the daemon may have exited.
    drop(daemon_connection().and_then(|mut daemon| daemon.write_all(&frame(&Reply::Failed { reason }))));
    1
}

fn daemon_connection() -> io::Result<UnixStream> {
    io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from)
}

fn run(dir: &Path, netns: &Path) -> io::Result<()> {
    // Signals for the daemon's process group must not reach the proxy. This only fails if the
    // process already leads a group.
    let _ = nix::unistd::setsid();
    confinement::close_inherited_files()?;
    // Each client also needs a connection to a task, or several with HTTP/2.
    let open_files = usize::try_from(confinement::raise_open_files()?).unwrap_or(usize::MAX);
    let state = SharedState::new(CONNECTIONS_MAX.min(open_files / 3), ServerTimeouts::DEFAULT);
    let thread_count = std::thread::available_parallelism().map_or(1, NonZero::get).min(THREADS_MAX);
    let (listeners, predecessor) = open_listeners(&dir.join(SOCKET_FILE))?;
    confinement::confine(dir, netns)?;

    let runtime = new_runtime()?;
    let mut threads = vec![runtime.handle().clone()];
    for _ in 1..thread_count {
        threads.push(start_thread()?);
    }
    let register = |stream: UnixStream| stream.set_nonblocking(true).and_then(|()| stream.try_into());
    let result = runtime.block_on(async {
        let daemon = register(daemon_connection()?)?;
        let predecessor = predecessor.map(register).transpose()?;
        tokio::spawn(Server { state, listeners, daemon, predecessor, threads }.run()).await?
    });
    runtime.shutdown_background();
    result
}

/// Takes the listeners of a running proxy, and also returns the connection to it. Opens new
/// listeners if there is no such proxy, or if it does not cooperate.
fn open_listeners(socket: &Path) -> io::Result<(Listeners, Option<UnixStream>)> {
    if let Ok(predecessor) = UnixStream::connect(socket) {
        match Listeners::take_over(&predecessor, PROXY_PORTS, socket) {
            Ok(listeners) => return Ok((listeners, Some(predecessor))),
            Err(error) => log::write(format_args!("killing the previous proxy: {}", with_causes(&error))),
        }
        if let Some(process) = PeerProcess::of(&predecessor) {
            process.kill();
        }
    }
    Ok((Listeners::bind(PROXY_PORTS, socket)?, None))
}

/// Creates a runtime with one thread. A request and its connection to a task stay on that thread.
fn new_runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

/// Starts a thread that runs until the process exits.
fn start_thread() -> io::Result<Handle> {
    let runtime = new_runtime()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new().spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}
