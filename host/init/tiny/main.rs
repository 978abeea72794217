//! `skep-init`: the program in Skep's built-in image, and the init process of containers with
//! `--init`.
//!
//! - `whoami [PORT]` serves HTTP. Responses contain the host name and information about the
//!   request. After SIGTERM or SIGINT, it finishes current requests and closes idle connections, so
//!   that no client gets an error.
//! - `notes FILE` is the same server with data, for the demo and the tutorial. `GET` returns the file, `POST` adds
//!   the request's body as a line, and `DELETE` empties it.
//! - `show FILE…` is the same server for the demo. Responses contain the host name and the content of the files.
//! - `check [PORT]` sends a request to `whoami`. It is the image's health check.
//! - `init -- COMMAND…` runs a command as a container's first process: it forwards signals and
//!   reaps orphaned processes.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicUsize, Ordering};
use std::time::Duration;

const PORT: u16 = 8000;
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval for checking whether the server should stop.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// While the server is stopping, it closes connections that are idle for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let port = || args.get(1).and_then(|port| port.parse().ok()).unwrap_or(PORT);
    match args.first().map(String::as_str) {
        None | Some("whoami") => serve(port(), Page::Request),
        Some("notes") if args.len() == 2 => serve(PORT, Page::Notes(args[1].clone())),
        Some("show") => serve(PORT, Page::Files(args[1..].to_vec())),
        Some("check") => check(port()),
        Some("init") => init(args.iter().skip(1).skip_while(|arg| *arg == "--").cloned().collect()),
        Some(other) => {
            eprintln!("unknown command {other:?}: use whoami, notes, show, check or init");
            ExitCode::from(2)
        }
    }
}

unsafe extern "C" {
    fn signal(number: i32, handler: usize) -> usize;
    fn kill(pid: i32, number: i32) -> i32;
    fn waitpid(pid: i32, status: *mut i32, options: i32) -> i32;
    fn poll(poll_fd: *mut PollFd, count: usize, timeout_millis: i32) -> i32;
}

/// The C `struct pollfd`, an argument of `poll(2)`.
#[repr(C)]
struct PollFd {
    fd: i32,
    events: i16,
    found: i16,
}

const POLLIN: i16 = 1;

const SIGINT: i32 = 2;
const SIGKILL: i32 = 9;
const SIGTERM: i32 = 15;
const SIGCHLD: i32 = 17;
const SIGNALS: std::ops::RangeInclusive<i32> = 1..=31;

static CHILD: AtomicI32 = AtomicI32::new(0);

extern "C" fn forward_signal(number: i32) {
    let child = CHILD.load(Ordering::Relaxed);
    if child > 0 {
        // SAFETY: `kill` does not access memory and is safe in a signal handler.
        unsafe { kill(child, number) };
    }
}

static STOPPING: AtomicBool = AtomicBool::new(false);
static CONNECTIONS: AtomicUsize = AtomicUsize::new(0);

extern "C" fn request_stop(_number: i32) {
    STOPPING.store(true, Ordering::Relaxed);
}

/// Returns whether there are connections that have not been accepted yet.
fn has_pending_connections(listener: i32) -> bool {
    let mut poll_fd = PollFd { fd: listener, events: POLLIN, found: 0 };
    // SAFETY: `poll_fd` outlives the call, and the count of 1 matches the single entry.
    unsafe { poll(&raw mut poll_fd, 1, 0) > 0 }
}

/// Waits until the server should stop and has no more connections, then exits the process.
fn exit_when_idle(listener: i32) {
    let mut idle = 0;
    while idle < 2 {
        std::thread::sleep(CHECK_INTERVAL);
        let done = STOPPING.load(Ordering::Relaxed)
            && CONNECTIONS.load(Ordering::Relaxed) == 0
            // Do not exit while connections wait in the listen backlog: on a busy host, accepting
            // them may take several check intervals.
            && !has_pending_connections(listener);
        idle = if done { idle + 1 } else { 0 };
    }
    std::process::exit(0);
}

fn init(command: Vec<String>) -> ExitCode {
    let Some((program, args)) = command.split_first() else { return ExitCode::from(127) };
    let child = match Command::new(program).args(args).process_group(0).spawn() {
        Ok(child) => child,
        Err(error) => {
            // A whole command line that was given as the name can have a password, and viewers read the log.
            let name = program.split([' ', '\t', '\n', '=', ':']).next().unwrap_or_default();
            eprintln!("{name}{}: {error}", if name == program { "" } else { "…" });
            return ExitCode::from(if error.kind() == std::io::ErrorKind::NotFound { 127 } else { 126 });
        }
    };
    let child = i32::try_from(child.id()).expect("a pid is positive");
    CHILD.store(child, Ordering::Relaxed);
    for number in SIGNALS.filter(|&number| number != SIGKILL && number != SIGCHLD && number != 19) {
        // SAFETY: the handler only loads an atomic and calls `kill`.
        unsafe { signal(number, forward_signal as *const () as usize) };
    }
    loop {
        let mut status = 0;
        // SAFETY: `status` is valid for writing.
        let exited_pid = unsafe { waitpid(-1, &mut status, 0) };
        if exited_pid == child {
            let code = if status & 0x7f == 0 { status >> 8 & 0xff } else { 128 + (status & 0x7f) };
            return ExitCode::from(u8::try_from(code).unwrap_or(255));
        }
    }
}

/// What the server responds with.
#[derive(Clone)]
enum Page {
    /// A description of the container and the request.
    Request,
    /// The notes in the file at this path.
    Notes(String),
    /// The host name, and the content of the files at these paths.
    Files(Vec<String>),
}

fn serve(port: u16, page: Page) -> ExitCode {
    for number in [SIGINT, SIGTERM] {
        // SAFETY: the handler only stores a flag.
        unsafe { signal(number, request_stop as *const () as usize) };
    }
    // An IPv6 socket also accepts IPv4 connections. Without IPv6, use an IPv4 socket.
    let dual_stack = TcpListener::bind((Ipv6Addr::UNSPECIFIED, port));
    let listener = match dual_stack.or_else(|_| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))) {
        Ok(listener) => listener,
        Err(error) => {
            eprintln!("cannot listen on port {port}: {error}");
            return ExitCode::FAILURE;
        }
    };
    println!("whoami listens on port {port}");
    let listener_fd = listener.as_raw_fd();
    std::thread::spawn(move || exit_when_idle(listener_fd));
    for stream in listener.incoming().flatten() {
        CONNECTIONS.fetch_add(1, Ordering::Relaxed);
        let page = page.clone();
        std::thread::spawn(move || {
            // Ignore I/O errors, which only mean that the client has disconnected.
            drop(handle_connection(stream, &page));
            CONNECTIONS.fetch_sub(1, Ordering::Relaxed);
        });
    }
    ExitCode::SUCCESS
}

fn handle_connection(stream: TcpStream, page: &Page) -> std::io::Result<()> {
    stream.set_write_timeout(Some(CLIENT_TIMEOUT))?;
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream.try_clone()?);
    loop {
        if reader.buffer().is_empty() {
            await_request(&stream)?;
        }
        let mut limited = (&mut reader).take(16 << 10);
        let mut request = String::new();
        if limited.read_line(&mut request)? == 0 {
            return Ok(());
        }
        let mut keep_alive = request.trim_end().ends_with("HTTP/1.1");
        let mut body_len = 0;
        let mut header = String::new();
        while limited.read_line(&mut header)? > 2 {
            let lower = header.to_ascii_lowercase();
            if let Some(value) = lower.strip_prefix("connection:") {
                keep_alive = value.contains("keep-alive") || (keep_alive && !value.contains("close"));
            } else if let Some(value) = lower.strip_prefix("content-length:") {
                body_len = value.trim().parse().unwrap_or(0);
            }
            header.clear();
        }
        keep_alive &= !STOPPING.load(Ordering::Relaxed);
        let content = match page {
            Page::Notes(path) => {
                let mut body = String::new();
                // The rest of a body that exceeds the limit is not a request.
                keep_alive &= u64::try_from(limited.take(body_len).read_to_string(&mut body)?) == Ok(body_len);
                edit_notes(path, &request, &body)
            }
            Page::Request => describe(&stream, &request),
            Page::Files(paths) => show_files(paths),
        };
        respond(&stream, content, keep_alive)?;
        if !keep_alive {
            return Ok(());
        }
    }
}

/// Waits for the next request. Returns an error if the client stays idle for too long.
fn await_request(stream: &TcpStream) -> std::io::Result<()> {
    let start = std::time::Instant::now();
    loop {
        stream.set_read_timeout(Some(CHECK_INTERVAL))?;
        match stream.peek(&mut [0]) {
            Err(error) if matches!(error.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut) => {
                let limit = if STOPPING.load(Ordering::Relaxed) { IDLE_TIMEOUT } else { CLIENT_TIMEOUT };
                if start.elapsed() > limit {
                    return Err(error);
                }
            }
            found => {
                stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
                return found.map(drop);
            }
        }
    }
}

/// Applies a request to the file with the notes, and returns its new content.
fn edit_notes(path: &str, request: &str, body: &str) -> std::io::Result<String> {
    let mut file = std::fs::OpenOptions::new().create(true).append(true).open(path)?;
    if request.starts_with("POST ") {
        file.write_all(format!("{}\n", body.trim_end()).as_bytes())?;
    } else if request.starts_with("DELETE ") {
        file.set_len(0)?;
    }
    file.sync_all()?;
    std::fs::read_to_string(path)
}

/// Returns a line such as `web1 has /motd = Hello`.
fn show_files(paths: &[String]) -> std::io::Result<String> {
    let mut files = Vec::new();
    for path in paths {
        files.push(format!("{path} = {}", std::fs::read_to_string(path)?.trim_end()));
    }
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname")?;
    Ok(format!("{} has {}\n", host.trim_end(), files.join(", ")))
}

/// Describes the container and a request.
fn describe(stream: &TcpStream, request: &str) -> std::io::Result<String> {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let mut body = format!("Hostname: {}", read("/proc/sys/kernel/hostname"));
    let peer = stream.peer_addr()?;
    body += &format!("RemoteAddr: {}\n", SocketAddr::new(peer.ip().to_canonical(), peer.port()));
    body += &format!("Request: {}\n", request.trim_end());
    let variables: BTreeMap<String, String> = std::env::vars().collect();
    for (name, value) in variables.iter().filter(|(name, _)| *name != "PATH" && *name != "HOME") {
        body += &format!("Env: {name}={value}\n");
    }
    Ok(body)
}

fn respond(mut stream: &TcpStream, page: std::io::Result<String>, keep_alive: bool) -> std::io::Result<()> {
    let (status, body) = match page {
        Ok(body) => ("200 OK", body),
        Err(error) => ("500 Internal Server Error", format!("{error}\n")),
    };
    let connection = if keep_alive { "keep-alive" } else { "close" };
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {}\r\nConnection: {connection}\r\n\r\n",
        body.len()
    );
    stream.write_all((head + &body).as_bytes())
}

fn check(port: u16) -> ExitCode {
    let send_request = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        let mut reply = String::new();
        stream.take(64 << 10).read_to_string(&mut reply)?;
        Ok(reply)
    };
    match send_request() {
        Ok(reply) if reply.starts_with("HTTP/1.1 200") => ExitCode::SUCCESS,
        Ok(reply) => {
            eprintln!("unexpected reply: {}", reply.lines().next().unwrap_or_default());
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("no reply: {error}");
            ExitCode::FAILURE
        }
    }
}
