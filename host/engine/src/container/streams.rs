//! Copies a process's standard streams: its output to the log and to all attached clients, and
//! their input to the process. This runs in the shim, so that nothing is lost when the daemon
//! restarts or crashes.
//!
//! Clients connect to a Unix socket. They send frames that consist of a kind, a length and the
//! content. They receive frames in the format in which the Engine API multiplexes output. If a
//! client stops reading, the process blocks on its next writes, as with a full pipe. Therefore, no
//! output is lost and no buffer grows without limit.

use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant, SystemTime};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::{read, write};
use skep_log_drivers::{LogWriter, Stream};
use skep_model::Timestamp;

use crate::sys;

/// The kind of a frame from an attached client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum FrameKind {
    /// Bytes for the process's standard input.
    Input = 0,
    /// Closes the process's standard input, for all clients.
    EndOfInput = 1,
    /// The terminal's new size: rows and columns as big-endian 16-bit numbers.
    Resize = 2,
}

/// The length of a frame's header: the kind (1 byte) and the length of the content (4 bytes).
pub(crate) const FRAME_HEADER_LEN: usize = 5;
/// The maximum payload length of an input frame, in bytes.
pub(crate) const INPUT_LEN_MAX: usize = 4096;
const OUTPUT_LEN_MAX: usize = 16 << 10;
/// How long the shim waits for more output after the first process has exited. It cannot wait for
/// EOF, because other processes may hold the pipes open. Docker waits equally long.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// After [`DRAIN_TIMEOUT`], the shim still copies the output that is already waiting, in at most
/// this many reads. That is enough to empty the largest pipe.
const LAST_READS_MAX: usize = 256;
/// The maximum time that an exiting shim waits for a client to read the remaining output.
const CLIENT_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The size in bytes to which the send buffers of client sockets grow after the process's exit. It
/// exceeds the capacity of a pipe, so that all remaining output fits.
const LAST_SEND_BUFFER: usize = 1 << 20;
/// The time without any activity after which [`StdioRelay::run`] calls `on_idle`, in milliseconds.
const IDLE_MILLIS: u16 = 500;
/// The maximum number of attached clients. Further clients wait until another one disconnects.
const CLIENTS_MAX: usize = 64;

/// Encodes a frame that a client sends to the shim.
pub(crate) fn frame(kind: FrameKind, bytes: &[u8]) -> Vec<u8> {
    let len = u32::try_from(bytes.len()).expect("a frame is short");
    [[kind as u8].as_slice(), &len.to_be_bytes(), bytes].concat()
}

/// The shim's ends of a process's standard streams.
pub(crate) struct StdioFds {
    /// The pipes of standard output and standard error, or the terminal's master side and `None`.
    pub(crate) outputs: [Option<OwnedFd>; 2],
    /// The write end of standard input. `None` if it is closed.
    pub(crate) input: Option<OwnedFd>,
    /// Whether input and output are one terminal.
    pub(crate) terminal: bool,
}

/// An attached client.
struct AttachedClient {
    socket: UnixStream,
    /// The received part of an incomplete frame.
    received: Vec<u8>,
    /// Output that has not been sent yet.
    pending: Vec<u8>,
    /// Whether the client may still send input.
    open: bool,
    is_closed: bool,
}

/// Copies the standard streams of one process until it has exited.
pub(crate) struct StdioRelay {
    fds: StdioFds,
    listener: Option<UnixListener>,
    clients: Vec<AttachedClient>,
    writer: Option<LogWriter>,
    /// Input that has not been written to the process yet.
    input: Vec<u8>,
    end_of_input: bool,
}

/// The source of an event in the poll loop.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PollSource {
    ProcessExit,
    Listener,
    Input,
    Output(usize),
    AttachedClient(usize),
    /// A client that has ended its input closes the connection.
    Disconnect(usize),
}

impl StdioRelay {
    pub(crate) fn new(fds: StdioFds, listener: Option<UnixListener>, writer: Option<LogWriter>) -> io::Result<Self> {
        if let Some(listener) = &listener {
            listener.set_nonblocking(true)?;
        }
        for fd in fds.input.iter().chain(fds.outputs.iter().flatten()) {
            sys::set_nonblocking(fd)?;
        }
        let mut streams = Self { fds, listener, clients: Vec::new(), writer, input: Vec::new(), end_of_input: false };
        // Accept waiting clients right away, so that they receive the process's output from the
        // start.
        streams.accept();
        Ok(streams)
    }

    /// Copies until the process has exited and all output has been copied. `pidfd` becomes readable
    /// when the process exits. Calls `kill` if the process runs for longer than `limit`. Calls
    /// `on_idle` once, after the first period without activity.
    pub(crate) fn run(
        &mut self,
        pidfd: &OwnedFd,
        limit: Option<Duration>,
        kill: &dyn Fn(),
        on_idle: &dyn Fn(),
    ) -> io::Result<()> {
        let mut deadline = limit.map(|limit| Instant::now() + limit);
        let mut running = true;
        let mut last_reads = 0;
        let mut was_idle = limit.is_some();
        while running || self.fds.outputs.iter().any(Option::is_some) {
            let sources = self.sources(running);
            let idle_timeout = if was_idle { PollTimeout::NONE } else { PollTimeout::from(IDLE_MILLIS) };
            let timeout = deadline.map_or(idle_timeout, |at| {
                PollTimeout::try_from(at.saturating_duration_since(Instant::now())).unwrap_or(PollTimeout::MAX)
            });
            let ready = {
                let mut polled: Vec<_> = sources.iter().map(|&source| self.poll_fd(source, pidfd)).collect();
                match poll(&mut polled, timeout) {
                    Err(nix::Error::EINTR) => continue,
                    Err(error) => return Err(error.into()),
                    Ok(0) if !was_idle => {
                        was_idle = true;
                        on_idle();
                    }
                    Ok(_) => {}
                }
                polled.iter().map(|fd| fd.any().unwrap_or(false)).collect::<Vec<_>>()
            };
            if deadline.is_some_and(|at| at <= Instant::now()) {
                if running {
                    kill();
                    deadline = None;
                } else if ready.contains(&true) && last_reads < LAST_READS_MAX {
                    last_reads += 1;
                } else {
                    break;
                }
            }
            for (&source, _) in sources.iter().zip(&ready).filter(|(_, ready)| **ready) {
                if source == PollSource::ProcessExit {
                    running = false;
                    deadline = Some(Instant::now() + DRAIN_TIMEOUT);
                    self.enlarge_send_buffers();
                } else {
                    self.handle(source);
                }
            }
            self.clients.retain(|client| !client.is_closed);
        }
        self.finish()
    }

    fn sources(&self, running: bool) -> Vec<PollSource> {
        let mut sources = Vec::with_capacity(5 + self.clients.len());
        // Accept new clients before reading output, so that they do not miss that output.
        if self.listener.is_some() && self.clients.len() < CLIENTS_MAX {
            sources.push(PollSource::Listener);
        }
        if running {
            sources.push(PollSource::ProcessExit);
        }
        if !self.input.is_empty() && self.fds.input.is_some() {
            sources.push(PollSource::Input);
        }
        if self.clients.iter().all(|client| client.pending.is_empty()) {
            sources.extend((0..2).filter(|&slot| self.fds.outputs[slot].is_some()).map(PollSource::Output));
        }
        for (slot, client) in self.clients.iter().enumerate() {
            if !client.pending.is_empty() || (client.open && self.input.is_empty()) {
                sources.push(PollSource::AttachedClient(slot));
            } else if !client.open {
                sources.push(PollSource::Disconnect(slot));
            }
        }
        sources
    }

    fn poll_fd<'a>(&'a self, source: PollSource, pidfd: &'a OwnedFd) -> PollFd<'a> {
        let (fd, flags): (BorrowedFd<'a>, PollFlags) = match source {
            PollSource::ProcessExit => (pidfd.as_fd(), PollFlags::POLLIN),
            PollSource::Listener => {
                (self.listener.as_ref().expect("only open descriptors are polled").as_fd(), PollFlags::POLLIN)
            }
            PollSource::Input => {
                (self.fds.input.as_ref().expect("only open descriptors are polled").as_fd(), PollFlags::POLLOUT)
            }
            PollSource::Output(slot) => {
                (self.fds.outputs[slot].as_ref().expect("only open descriptors are polled").as_fd(), PollFlags::POLLIN)
            }
            PollSource::AttachedClient(slot) => {
                let client = &self.clients[slot];
                let mut flags = PollFlags::empty();
                flags.set(PollFlags::POLLOUT, !client.pending.is_empty());
                flags.set(PollFlags::POLLIN, client.open && self.input.is_empty());
                (client.socket.as_fd(), flags)
            }
            // `poll` always reports a hangup.
            PollSource::Disconnect(slot) => (self.clients[slot].socket.as_fd(), PollFlags::empty()),
        };
        PollFd::new(fd, flags)
    }

    fn handle(&mut self, source: PollSource) {
        match source {
            PollSource::ProcessExit => {}
            PollSource::Listener => self.accept(),
            PollSource::Input => self.write_input(),
            PollSource::Output(slot) => self.copy_output(slot),
            PollSource::AttachedClient(slot) => {
                self.clients[slot].flush();
                self.receive(slot);
            }
            PollSource::Disconnect(slot) => self.clients[slot].is_closed = true,
        }
    }

    fn accept(&mut self) {
        while self.clients.len() < CLIENTS_MAX {
            let Some(Ok((socket, _))) = self.listener.as_ref().map(UnixListener::accept) else { return };
            if socket.set_nonblocking(true).is_ok() {
                self.clients.push(AttachedClient {
                    socket,
                    received: Vec::new(),
                    pending: Vec::new(),
                    open: true,
                    is_closed: false,
                });
            }
        }
    }

    /// Forwards available data from stdout or stderr, and closes that stream at EOF.
    fn copy_output(&mut self, slot: usize) {
        let Some(fd) = &self.fds.outputs[slot] else { return };
        let mut buffer = [0; OUTPUT_LEN_MAX];
        let len = match read(fd, &mut buffer) {
            Ok(len) if len > 0 => len,
            Err(nix::Error::EINTR | nix::Error::EAGAIN) => return,
            // Reading from a terminal fails when no process has it open any more.
            Ok(_) | Err(_) => {
                self.fds.outputs[slot] = None;
                return;
            }
        };
        let (stream, number) = if slot == 0 { (Stream::Stdout, 1) } else { (Stream::Stderr, 2) };
        if let Some(writer) = &mut self.writer {
            // If the disk is full, the output is dropped. Blocking the container would be worse.
            let _ = writer.write(stream, &buffer[..len], now());
        }
        let header = u32::try_from(len).unwrap_or(0).to_be_bytes();
        for client in &mut self.clients {
            client.pending.extend_from_slice(&[number, 0, 0, 0]);
            client.pending.extend_from_slice(&header);
            client.pending.extend_from_slice(&buffer[..len]);
            client.flush();
        }
    }

    /// Receives frames from a client, unless earlier input is still waiting for the process.
    fn receive(&mut self, slot: usize) {
        if !self.input.is_empty() || !self.clients[slot].open {
            return;
        }
        let client = &mut self.clients[slot];
        let mut buffer = [0; INPUT_LEN_MAX + FRAME_HEADER_LEN];
        match client.socket.read(&mut buffer) {
            Ok(0) => client.open = false,
            Ok(len) => client.received.extend_from_slice(&buffer[..len]),
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => return,
            Err(_) => client.is_closed = true,
        }
        while let Some((kind, bytes)) = self.clients[slot].next_frame() {
            match kind {
                0 if self.fds.input.is_some() => self.input.extend_from_slice(&bytes),
                1 => self.end_of_input = true,
                2 => self.resize(&bytes),
                _ => {}
            }
        }
        self.write_input();
    }

    fn resize(&self, bytes: &[u8]) {
        if let (true, Some(fd), &[r0, r1, c0, c1]) = (self.fds.terminal, &self.fds.outputs[0], bytes) {
            // Ignore errors: resizing fails if the terminal has been closed.
            let _ = sys::set_terminal_size(fd, u16::from_be_bytes([r0, r1]), u16::from_be_bytes([c0, c1]));
        }
    }

    /// Writes pending input to the process. Once a client has ended the input and everything is
    /// written, closes the process's standard input, unless that is a terminal.
    fn write_input(&mut self) {
        while !self.input.is_empty() {
            let Some(fd) = &self.fds.input else {
                self.input.clear();
                return;
            };
            match write(fd, &self.input) {
                Ok(len) => drop(self.input.drain(..len)),
                Err(nix::Error::EINTR) => {}
                Err(nix::Error::EAGAIN) => return,
                // The process has closed its standard input.
                Err(_) => self.fds.input = None,
            }
        }
        if self.end_of_input && !self.fds.terminal {
            self.fds.input = None;
        }
    }

    /// Enlarges the send buffers so that all remaining output fits. The shim then does not have to
    /// wait for slow clients.
    fn enlarge_send_buffers(&mut self) {
        for client in &mut self.clients {
            // Ignore errors: with a smaller buffer, the shim waits a limited time for the client to
            // read.
            let _ =
                nix::sys::socket::setsockopt(&client.socket, nix::sys::socket::sockopt::SndBufForce, &LAST_SEND_BUFFER);
            client.flush();
        }
    }

    /// Writes the remaining output to the log and to the clients.
    fn finish(&mut self) -> io::Result<()> {
        if let Some(writer) = &mut self.writer {
            // Ignore log errors: the exit code must be reported even if the disk is full.
            let _ = writer.finish(now());
        }
        self.accept();
        self.listener = None;
        for client in &mut self.clients {
            client.socket.set_nonblocking(false)?;
            client.socket.set_write_timeout(Some(CLIENT_WRITE_TIMEOUT))?;
            // Ignore a write timeout: a client that does not read must not keep the shim from
            // exiting.
            let _ = client.socket.write_all(&client.pending);
        }
        self.clients.clear();
        Ok(())
    }
}

impl AttachedClient {
    fn flush(&mut self) {
        while !self.pending.is_empty() && !self.is_closed {
            match self.socket.write(&self.pending) {
                Ok(len) => drop(self.pending.drain(..len)),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(_) => self.is_closed = true,
            }
        }
        self.pending.shrink_to(0);
    }

    fn next_frame(&mut self) -> Option<(u8, Vec<u8>)> {
        let &[kind, l0, l1, l2, l3] = self.received.first_chunk::<FRAME_HEADER_LEN>()?;
        let len = u32::from_be_bytes([l0, l1, l2, l3]) as usize;
        if len > INPUT_LEN_MAX {
            self.is_closed = true;
            return None;
        }
        if self.received.len() < FRAME_HEADER_LEN + len {
            return None;
        }
        let bytes = self.received[FRAME_HEADER_LEN..FRAME_HEADER_LEN + len].to_vec();
        self.received.drain(..FRAME_HEADER_LEN + len);
        Some((kind, bytes))
    }
}

pub(crate) fn now() -> Timestamp {
    Timestamp::from_system(SystemTime::now())
}

#[cfg(test)]
mod tests {
    use nix::unistd::pipe;

    use super::*;

    #[test]
    fn input_reaches_the_process_and_output_all_clients() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("io.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let mut first = UnixStream::connect(&path).unwrap();
        let mut second = UnixStream::connect(&path).unwrap();
        let (out_read, out_write) = pipe().unwrap();
        let (in_read, in_write) = pipe().unwrap();
        let (end_read, end_write) = pipe().unwrap();
        let fds = StdioFds { outputs: [Some(out_read), None], input: Some(in_write), terminal: false };
        let shim_pid = std::thread::spawn(move || {
            StdioRelay::new(fds, Some(listener), None).unwrap().run(&end_read, None, &|| (), &|| ()).unwrap();
        });
        first.write_all(&frame(FrameKind::Input, b"que")).unwrap();
        // Frames may arrive in chunks.
        let frames = [frame(FrameKind::Input, b"stion"), frame(FrameKind::EndOfInput, b"")].concat();
        for chunk in frames.chunks(3) {
            first.write_all(chunk).unwrap();
        }
        let mut question = String::new();
        std::fs::File::from(in_read).read_to_string(&mut question).unwrap();
        assert_eq!(question, "question");
        write(&out_write, b"answer").unwrap();
        drop(out_write);
        drop(end_write);
        shim_pid.join().unwrap();
        for socket in [&mut first, &mut second] {
            let mut got = Vec::new();
            socket.read_to_end(&mut got).unwrap();
            assert_eq!(got, b"\x01\0\0\0\0\0\0\x06answer");
        }
    }

    #[test]
    fn slow_client_blocks_the_process_and_loses_nothing() {
        const LEN: usize = 4 << 20;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("io.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let mut slow = UnixStream::connect(&path).unwrap();
        let (out_read, out_write) = pipe().unwrap();
        let (end_read, end_write) = pipe().unwrap();
        let fds = StdioFds { outputs: [Some(out_read), None], input: None, terminal: false };
        let shim_pid = std::thread::spawn(move || {
            StdioRelay::new(fds, Some(listener), None).unwrap().run(&end_read, None, &|| (), &|| ()).unwrap();
        });
        let writer = std::thread::spawn(move || {
            let mut out = std::fs::File::from(out_write);
            out.write_all(&vec![b'x'; LEN]).unwrap();
            drop(end_write);
        });
        std::thread::sleep(Duration::from_millis(100));
        assert!(!writer.is_finished(), "the process must be blocked");
        let mut got = Vec::new();
        slow.read_to_end(&mut got).unwrap();
        writer.join().unwrap();
        shim_pid.join().unwrap();
        assert_eq!(got.iter().filter(|&&byte| byte == b'x').count(), LEN);
    }

    #[test]
    fn background_process_that_keeps_writing_does_not_keep_the_shim_alive() {
        let (out_read, out_write) = pipe().unwrap();
        let (exited, _) = pipe().unwrap();
        let fds = StdioFds { outputs: [Some(out_read), None], input: None, terminal: false };
        let shim = std::thread::spawn(move || {
            StdioRelay::new(fds, None, None).unwrap().run(&exited, None, &|| (), &|| ()).unwrap();
        });
        let start = Instant::now();
        while !shim.is_finished() && write(&out_write, b"x").is_ok() {
            assert!(start.elapsed() < 20 * DRAIN_TIMEOUT, "the shim is still reading");
            std::thread::sleep(DRAIN_TIMEOUT / 10);
        }
        shim.join().unwrap();
    }

    #[test]
    fn disconnected_clients_do_not_count_towards_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("io.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let (mut stdin, input) = UnixStream::pair().unwrap();
        let (end_read, end_write) = pipe().unwrap();
        let fds = StdioFds { outputs: [None, None], input: Some(input.into()), terminal: false };
        let shim = std::thread::spawn(move || {
            StdioRelay::new(fds, Some(listener), None).unwrap().run(&end_read, None, &|| (), &|| ()).unwrap();
        });
        (0..CLIENTS_MAX).for_each(|_| drop(UnixStream::connect(&path).unwrap()));
        UnixStream::connect(&path).unwrap().write_all(&frame(FrameKind::Input, b"x")).unwrap();
        stdin.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        stdin.read_exact(&mut [0]).unwrap();
        drop(end_write);
        shim.join().unwrap();
    }
}
