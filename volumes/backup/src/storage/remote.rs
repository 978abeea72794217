//! A repository that another node serves.
//!
//! The client sends a [`Call`] and waits for the [`Reply`]. The content of a file follows either
//! of them in a second frame.

use std::io;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use skep_model::encoding::{DECODED_LEN_MAX, encode};
use skep_model::work::WorkError;
use skep_model::{Extensible, with_causes};

use super::{FILE_LEN_MAX, Kind, Listed, Name, Span, Storage};
use crate::frames;
use crate::outcome::{Result, permanent, temporary};

/// The client fails if the server neither sends nor receives anything for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug, Extensible)]
pub(crate) enum Call {
    Prepare,
    List(Kind),
    Read(Name, Option<Span>),
    Write(Name),
    Remove(Name),
}

#[derive(Debug, Extensible)]
pub(crate) enum Reply {
    /// The call has succeeded, or the file to read does not exist.
    Done,
    Files(Vec<Listed>),
    Content,
    Failed(WorkError),
    /// The server still waits for its storage. Another reply follows.
    Working,
}

/// The client. The daemon connects its socket to the other node.
pub(crate) struct Remote {
    node: String,
    stream: Mutex<UnixStream>,
}

impl Remote {
    pub(crate) fn new(node: &str, stream: UnixStream) -> Result<Self> {
        let timeout = Some(STALL_TIMEOUT);
        let limited = stream.set_read_timeout(timeout).and_then(|()| stream.set_write_timeout(timeout));
        limited.map_err(|error| permanent(format!("cannot set the timeout of a socket: {error}")))?;
        Ok(Self { node: node.to_owned(), stream: Mutex::new(stream) })
    }

    fn call(&self, call: Call, content: &[u8]) -> Result<(Reply, Vec<u8>)> {
        let node = &self.node;
        let reason = match self.exchange(call, content) {
            Ok((Reply::Failed(error), _)) => {
                return Err(WorkError { message: format!("node {node}: {}", error.message), ..error });
            }
            Ok(reply) => return Ok(reply),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => "it does not answer".to_owned(),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => with_causes(&error),
            Err(_) => "the connection was closed".to_owned(),
        };
        Err(temporary(format!("cannot use the repository through node {node}: {reason}")))
    }

    fn exchange(&self, call: Call, content: &[u8]) -> io::Result<(Reply, Vec<u8>)> {
        let stream = &mut *self.stream.lock();
        frames::write(stream, &encode(&call))?;
        if let Call::Write(_) = call {
            frames::write(stream, content)?;
        }
        let mut reply = Reply::Working;
        while let Reply::Working = reply {
            reply = frames::decode(&frames::read(stream, DECODED_LEN_MAX)?)?;
        }
        let content = if let Reply::Content = reply { frames::read(stream, FILE_LEN_MAX)? } else { Vec::new() };
        Ok((reply, content))
    }
}

impl Storage for Remote {
    fn describe(&self) -> String {
        format!("the target that node {} serves", self.node)
    }

    fn prepare(&self) -> Result<()> {
        self.call(Call::Prepare, &[]).map(drop)
    }

    fn list(&self, kind: Kind) -> Result<Vec<Listed>> {
        match self.call(Call::List(kind), &[])?.0 {
            Reply::Files(files) => Ok(files),
            Reply::Done | Reply::Content | Reply::Failed(_) | Reply::Working => {
                Err(permanent(format!("node {} sent an invalid list of files", self.node)))
            }
        }
    }

    fn read(&self, name: Name, span: Option<Span>) -> Result<Option<Vec<u8>>> {
        let (reply, content) = self.call(Call::Read(name, span), &[])?;
        Ok(matches!(reply, Reply::Content).then_some(content))
    }

    fn write(&self, name: Name, content: Bytes) -> Result<()> {
        self.call(Call::Write(name), &content).map(drop)
    }

    fn remove(&self, name: Name) -> Result<()> {
        self.call(Call::Remove(name), &[]).map(drop)
    }
}
