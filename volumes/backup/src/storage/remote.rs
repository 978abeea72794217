//! A repository in a directory of another node.
//!
//! The client sends a [`Call`] and waits for the [`Reply`]. The content of a file follows either
//! of them in a second frame. The server runs in the daemon, and does not trust its client.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use skep_model::encoding::{DECODED_LEN_MAX, encode};
use skep_model::work::{Access, WorkError};
use skep_model::{Extensible, with_causes};
use tokio::io::{AsyncRead, AsyncWrite};

use super::directory::Directory;
use super::{FILE_LEN_MAX, Kind, Listed, Name, Span, Storage};
use crate::frames;
use crate::outcome::{Result, permanent, temporary};

/// The maximum size of an encoded [`Call`], in bytes.
const CALL_LEN_MAX: usize = 256;
/// The client fails if the server neither sends nor receives anything for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug, Extensible)]
enum Call {
    Prepare,
    List(Kind),
    Read(Name, Option<Span>),
    Write(Name),
    Remove(Name),
}

#[derive(Debug, Extensible)]
enum Reply {
    /// The call has succeeded, or the file to read does not exist.
    Done,
    Files(Vec<Listed>),
    Content,
    Failed(WorkError),
}

impl Call {
    const fn required_access(self) -> Access {
        match self {
            Self::List(_) | Self::Read(..) => Access::Read,
            Self::Write(Name { kind: Kind::Snapshot | Kind::Index | Kind::Pack, .. }) => Access::Append,
            Self::Write(_) | Self::Prepare | Self::Remove(_) => Access::Full,
        }
    }
}

/// Serves the repository in `dir` to one client. Returns the error that has ended the stream.
pub async fn serve(mut stream: impl AsyncRead + AsyncWrite + Unpin, dir: &Path, access: Access) -> io::Error {
    loop {
        if let Err(error) = serve_call(&mut stream, Directory(dir.to_owned()), access).await {
            return error;
        }
    }
}

async fn serve_call(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    directory: Directory,
    access: Access,
) -> io::Result<()> {
    let call: Call = frames::decode(&frames::receive(stream, CALL_LEN_MAX).await?)?;
    let content = if let Call::Write(_) = call { frames::receive(stream, FILE_LEN_MAX).await? } else { Vec::new() };
    let answered = tokio::task::spawn_blocking(move || answer(&directory, access, call, content)).await?;
    let (reply, content) = answered.unwrap_or_else(|error| (Reply::Failed(error), Vec::new()));
    frames::send(stream, &encode(&reply)).await?;
    if let Reply::Content = reply { frames::send(stream, &content).await } else { Ok(()) }
}

fn answer(directory: &Directory, access: Access, call: Call, content: Vec<u8>) -> Result<(Reply, Vec<u8>)> {
    if access < call.required_access() {
        return Err(permanent("the client is not allowed to change the repository in this way"));
    }
    match call {
        Call::Prepare => directory.prepare()?,
        Call::List(kind) => return Ok((Reply::Files(directory.list(kind)?), Vec::new())),
        Call::Read(name, span) => {
            if let Some(content) = directory.read(name, span)? {
                return Ok((Reply::Content, content));
            }
        }
        // The name is the hash of the content, so a client cannot give a file another content.
        Call::Write(name) if name.matches(&content) => directory.write(name, content.into())?,
        Call::Write(name) => return Err(permanent(format!("the content of {} does not match its name", name.path()))),
        Call::Remove(name) => directory.remove(name)?,
    }
    Ok((Reply::Done, Vec::new()))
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
        Err(temporary(format!("cannot use the repository on node {node}: {reason}")))
    }

    fn exchange(&self, call: Call, content: &[u8]) -> io::Result<(Reply, Vec<u8>)> {
        let stream = &mut *self.stream.lock().expect("no thread panics while holding the lock");
        frames::write(stream, &encode(&call))?;
        if let Call::Write(_) = call {
            frames::write(stream, content)?;
        }
        let reply = frames::decode(&frames::read(stream, DECODED_LEN_MAX)?)?;
        let content = if let Reply::Content = reply { frames::read(stream, FILE_LEN_MAX)? } else { Vec::new() };
        Ok((reply, content))
    }
}

impl Storage for Remote {
    fn describe(&self) -> String {
        format!("the directory on node {}", self.node)
    }

    fn prepare(&self) -> Result<()> {
        self.call(Call::Prepare, &[]).map(drop)
    }

    fn list(&self, kind: Kind) -> Result<Vec<Listed>> {
        match self.call(Call::List(kind), &[])?.0 {
            Reply::Files(files) => Ok(files),
            Reply::Done | Reply::Content | Reply::Failed(_) => {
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

#[cfg(test)]
#[test]
fn fuzz_repository_calls() {
    let dir = tempfile::tempdir().unwrap();
    let directory = Directory(dir.path().join("repository"));
    bolero::check!().with_iterations(2_000).for_each(|bytes: &[u8]| {
        let Ok(call) = frames::decode::<Call>(bytes) else { return };
        drop(answer(&directory, Access::Append, call, Vec::new()));
        assert!(!directory.0.exists(), "{call:?} has created the repository");
    });
}
