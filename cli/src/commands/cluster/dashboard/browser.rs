//! Opens a secret link in the user's browser.
//!
//! Every account on a computer can read the command lines of its processes, so the link is never an argument.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::process::Command;

use crate::endpoint::from_environment;

/// The time in which the browser must start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_LEN_MAX: u64 = 64 << 10;

/// Opens `link`, unless there is no screen, or the browser would run as root. Ignores errors: the user still has the link.
pub(super) async fn open(link: String) {
    if from_environment(&["SUDO_USER"]).is_some() {
        return;
    }
    if cfg!(target_os = "macos") {
        drop(open_on_macos(&link).await);
        return;
    }
    let default = || from_environment(&["DISPLAY", "WAYLAND_DISPLAY"]).map(|_| "xdg-open".to_owned());
    if let Some(program) = from_environment(&["BROWSER"]).or_else(default) {
        drop(tokio::time::timeout(START_TIMEOUT, redirect(&program, &link)).await);
    }
}

fn quiet(program: &str) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}

async fn open_on_macos(link: &str) -> io::Result<()> {
    let mut child = quiet("osascript").stdin(Stdio::piped()).spawn()?;
    let mut script = child.stdin.take().expect("the input is a pipe");
    script.write_all(format!("open location {link:?}\n").as_bytes()).await
}

/// Sends the browser to a local port, which redirects the first request of this account to `link`.
async fn redirect(program: &str, link: &str) -> io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let server = listener.local_addr()?;
    quiet(program).arg(format!("http://{server}/")).spawn()?;
    loop {
        let (mut stream, client) = listener.accept().await?;
        let sockets = fs::read_to_string("/proc/net/tcp")?;
        let own = owner(&sockets, server, SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)));
        if own.is_none() || owner(&sockets, client, server) != own {
            continue;
        }

        // Closing a connection with an unread request would reset it.
        let mut lines = BufReader::new((&mut stream).take(REQUEST_LEN_MAX)).lines();
        while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
        let head =
            format!("HTTP/1.1 303 See Other\r\nLocation: {link}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        return stream.write_all(head.as_bytes()).await;
    }
}

/// Returns the user ID of an open socket. `sockets` is the content of `/proc/net/tcp`.
fn owner(sockets: &str, local: SocketAddr, remote: SocketAddr) -> Option<&str> {
    let encode = |address: SocketAddr| match address {
        SocketAddr::V4(address) => format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port()),
        SocketAddr::V6(_) => String::new(),
    };
    let addresses = [encode(local), encode(remote)];
    let mut rows = sockets.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    // A socket that its program has closed has no inode, and seems to belong to root.
    rows.find(|row| row.len() > 9 && row[1..3] == addresses && row[9] != "0").map(|row| row[7])
}
