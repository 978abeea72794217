//! Connects the client's standard streams and terminal to a process in a container.

use std::io::{IsTerminal as _, Write as _};
use std::process::ExitCode;

use http_body_util::BodyExt as _;
use hyper::Method;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::signal::unix::{SignalKind, signal};

use crate::client::Client;

/// The standard streams that are connected to a process.
pub(crate) struct AttachedStreams {
    pub(crate) tty: bool,
    pub(crate) interactive: bool,
    /// Whether to show standard output and standard error.
    pub(crate) outputs: [bool; 2],
}

/// A guard for the terminal's raw mode. It restores the saved terminal settings when dropped.
struct RawModeGuard(Termios);

impl RawModeGuard {
    fn enter() -> anyhow::Result<Self> {
        let before = tcgetattr(std::io::stdin())?;
        let mut raw = before.clone();
        cfmakeraw(&mut raw);
        tcsetattr(std::io::stdin(), SetArg::TCSANOW, &raw)?;
        Ok(Self(before))
    }
}

impl Drop for RawModeGuard {
    fn drop(&mut self) {
        // Ignore errors: restoring the settings only fails if the terminal was closed.
        let _ = tcsetattr(std::io::stdin(), SetArg::TCSANOW, &self.0);
    }
}

/// Returns whether standard input and standard output are both a terminal.
pub(crate) fn has_terminal() -> bool {
    std::io::stdin().is_terminal() && std::io::stdout().is_terminal()
}

/// Returns the rows and columns of the client's terminal, or `None` if `tty` is false.
pub(crate) fn terminal_size(tty: bool) -> Option<[u16; 2]> {
    if tty { console::Term::stdout().size_checked().map(Into::into) } else { None }
}

impl AttachedStreams {
    /// Creates a stream selection that includes both standard output and standard error.
    pub(crate) const fn new(tty: bool, interactive: bool) -> Self {
        Self { tty, interactive, outputs: [true, true] }
    }

    /// Returns an error if a terminal is requested but standard input is not one.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        let missing = self.tty && self.interactive && !std::io::stdin().is_terminal();
        anyhow::ensure!(!missing, "the input device is not a terminal: remove --tty, or run the command in a terminal");
        Ok(())
    }

    /// Copies the standard streams until the process's output ends. Terminal size changes are sent
    /// to the container or exec instance at the API path `resize`.
    pub(crate) async fn copy_streams(&self, client: &Client, connection: Upgraded, resize: &str) -> anyhow::Result<()> {
        let _raw = (self.tty && self.interactive).then(RawModeGuard::enter).transpose()?;
        let (mut from, mut to) = tokio::io::split(TokioIo::new(connection));
        let interactive = self.interactive;
        let input = tokio::spawn(async move {
            let mut stdin = tokio::io::stdin();
            if interactive {
                // Ignore errors: the process may exit before it has read all input.
                drop(tokio::io::copy(&mut stdin, &mut to).await);
            }
            drop(to.shutdown().await);
            std::future::pending::<()>().await;
        });
        let resizing = async {
            if !self.tty {
                return std::future::pending().await;
            }
            let Ok(mut changes) = signal(SignalKind::window_change()) else { return std::future::pending().await };
            loop {
                let (rows, columns) = console::Term::stdout().size();
                // Ignore errors: resizing fails if the process has not started yet.
                drop(client.post(&format!("{resize}/resize?h={rows}&w={columns}")).await);
                if changes.recv().await.is_none() {
                    return std::future::pending().await;
                }
            }
        };
        let output = async { if self.tty { copy_raw(&mut from).await } else { copy_frames(&mut from).await } };
        let copied = tokio::select! {
            copied = output => copied,
            () = resizing => Ok(()),
        };
        input.abort();
        copied
    }
}

async fn copy_raw(from: &mut (impl tokio::io::AsyncRead + Unpin)) -> anyhow::Result<()> {
    let mut buffer = [0; 16 << 10];
    loop {
        let len = from.read(&mut buffer).await?;
        if len == 0 {
            return Ok(());
        }
        let mut out = std::io::stdout();
        out.write_all(&buffer[..len])?;
        out.flush()?;
    }
}

async fn copy_frames(from: &mut (impl tokio::io::AsyncRead + Unpin)) -> anyhow::Result<()> {
    let mut header = [0; 8];
    while from.read_exact(&mut header).await.is_ok() {
        let [stream, _, _, _, len @ ..] = header;
        let mut bytes = vec![0; u32::from_be_bytes(len) as usize];
        from.read_exact(&mut bytes).await?;
        if stream == 2 {
            std::io::stderr().write_all(&bytes)?;
        } else {
            std::io::stdout().write_all(&bytes)?;
            std::io::stdout().flush()?;
        }
    }
    Ok(())
}

/// Forwards termination and user-defined signals of the client to the container.
pub(crate) async fn forward_signals(client: &Client, container: &str) -> anyhow::Result<()> {
    let kinds = [
        ("INT", SignalKind::interrupt()),
        ("TERM", SignalKind::terminate()),
        ("QUIT", SignalKind::quit()),
        ("HUP", SignalKind::hangup()),
        ("USR1", SignalKind::user_defined1()),
        ("USR2", SignalKind::user_defined2()),
    ];
    let mut signals = Vec::new();
    for (name, kind) in kinds {
        signals.push((name, signal(kind)?));
    }
    loop {
        let next = signals.iter_mut().map(|(name, signal)| {
            let name = *name;
            Box::pin(async move {
                signal.recv().await;
                name
            })
        });
        let (name, ..) = futures::future::select_all(next).await;
        // Ignore errors: the container may already have exited.
        drop(client.post(&format!("{container}/kill?signal={name}")).await);
    }
}

/// Converts the exit code of a process to that of the client.
pub(crate) fn exit_code(code: i64) -> ExitCode {
    ExitCode::from(u8::try_from(code).unwrap_or(1))
}

/// Calls `handle` with each chunk of log output and a flag that is true for standard error. Returns
/// when the log ends or `handle` fails.
pub(crate) async fn for_each_frame(
    client: &Client,
    path: &str,
    mut handle: impl FnMut(String, bool) -> std::io::Result<()>,
) -> anyhow::Result<()> {
    let response = client.send(Method::GET, path).await?;
    let raw = response.headers().get("content-type").is_some_and(|kind| kind == "application/vnd.docker.raw-stream");
    let mut body = response.into_body();
    let mut buffer: Vec<u8> = Vec::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame?.into_data() else { continue };
        buffer.extend_from_slice(&data);
        while let Some(chunk) = if raw { first_line(&buffer) } else { first_frame(&buffer) } {
            let text = String::from_utf8_lossy(&buffer[chunk.clone()]).into_owned();
            if handle(text, !raw && buffer[0] == 2).is_err() {
                return Ok(());
            }
            buffer.drain(..chunk.end);
        }
    }
    if raw && !buffer.is_empty() {
        drop(handle(String::from_utf8_lossy(&buffer).into_owned(), false));
    }
    Ok(())
}

/// Returns the range of the first complete line.
pub(crate) fn first_line(buffer: &[u8]) -> Option<std::ops::Range<usize>> {
    Some(0..buffer.iter().position(|&byte| byte == b'\n')? + 1)
}

/// Returns the payload range of the first frame of a multiplexed log stream, if it is complete.
pub(crate) fn first_frame(buffer: &[u8]) -> Option<std::ops::Range<usize>> {
    let (header, rest) = buffer.split_first_chunk::<8>()?;
    let [.., a, b, c, d] = *header;
    let len = usize::try_from(u32::from_be_bytes([a, b, c, d])).ok()?;
    (rest.len() >= len).then_some(8..8 + len)
}
