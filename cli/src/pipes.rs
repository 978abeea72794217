//! Streaming of request and response bodies between asynchronous HTTP and blocking readers and
//! writers, without holding them in memory.

use std::io::{self, BufWriter, IsTerminal as _, Read, Write};
use std::path::Path;

use anyhow::Context as _;
use bytes::{Buf as _, Bytes};
use futures::stream;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::Response;
use hyper::body::{Frame, Incoming};
use tokio::sync::mpsc;

/// Size in bytes of one chunk of a streamed HTTP body.
const CHUNK_LEN: usize = 128 << 10;
const MAX_CHUNKS: usize = 4;

pub(crate) type Body = UnsyncBoxBody<Bytes, io::Error>;

/// Returns a body with the given content.
pub(crate) fn full_body(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// Returns a body with the data that `write` produces on its own thread. If `write` fails, so does
/// the request.
pub(crate) fn streamed_body(write: impl FnOnce(&mut dyn Write) -> anyhow::Result<()> + Send + 'static) -> Body {
    let (chunks, receiver) = mpsc::channel(MAX_CHUNKS);
    std::thread::spawn(move || {
        let mut pipe = BufWriter::with_capacity(CHUNK_LEN, ChannelWriter(chunks.clone()));
        if let Err(error) = write(&mut pipe).and_then(|()| Ok(pipe.flush()?)) {
            // The client only shows the root cause, which must therefore name the file.
            let error = io::Error::other(format!("{error:#}"));
            // Ignore errors: sending only fails if the request has already ended.
            drop(chunks.blocking_send(Err(error)));
        }
    });
    let chunks = stream::unfold(receiver, |mut receiver: mpsc::Receiver<io::Result<Bytes>>| async {
        let chunk = receiver.recv().await?;
        Some((chunk.map(Frame::data), receiver))
    });
    StreamBody::new(chunks).boxed_unsync()
}

/// Passes a response body to the blocking function `read`.
pub(crate) async fn read_body_with<T: Send + 'static>(
    response: Response<Incoming>,
    read: impl FnOnce(&mut dyn Read) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let (chunks, receiver) = mpsc::channel(MAX_CHUNKS);
    let reading = tokio::task::spawn_blocking(move || read(&mut ChannelReader { receiver, chunk: Bytes::new() }));
    let mut body = response.into_body();
    while let Some(frame) = body.frame().await {
        if let Ok(data) = frame?.into_data()
            && chunks.send(data).await.is_err()
        {
            // The reader has finished or failed.
            break;
        }
    }
    drop(chunks);
    reading.await?
}

/// Writes a response body as it arrives.
pub(crate) async fn write_body(response: Response<Incoming>, to: &mut impl Write) -> anyhow::Result<()> {
    let mut body = response.into_body();
    while let Some(frame) = body.frame().await {
        if let Ok(data) = frame?.into_data() {
            to.write_all(&data)?;
            to.flush()?;
        }
    }
    Ok(())
}

/// Writes a response body to a file, or to standard output if that is not a terminal.
pub(crate) async fn write_to(response: Response<Incoming>, output: Option<&Path>) -> anyhow::Result<()> {
    if let Some(path) = output {
        let file = std::fs::File::create(path).with_context(|| format!("cannot write {}", path.display()))?;
        return write_body(response, &mut BufWriter::new(file)).await;
    }
    refuse_terminal()?;
    write_body(response, &mut io::stdout()).await
}

/// Fails if standard output, which is about to get an archive, is a terminal.
pub(crate) fn refuse_terminal() -> anyhow::Result<()> {
    anyhow::ensure!(
        !io::stdout().is_terminal(),
        "cannot write an archive to a terminal: use --output or redirect standard output"
    );
    Ok(())
}

/// A blocking writer that sends chunks through a channel to an HTTP request body.
struct ChannelWriter(mpsc::Sender<io::Result<Bytes>>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes)));
        sent.map(|()| bytes.len()).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A blocking reader that receives chunks of an HTTP response body through a channel.
struct ChannelReader {
    receiver: mpsc::Receiver<Bytes>,
    chunk: Bytes,
}

impl Read for ChannelReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while !self.chunk.has_remaining() {
            match self.receiver.blocking_recv() {
                Some(chunk) => self.chunk = chunk,
                None => return Ok(0),
            }
        }
        let len = into.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut into[..len]);
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn written_body_contains_the_data_or_the_error() {
        let long: Vec<u8> = (0..1_000_000u32).map(|n| n.to_le_bytes()[0]).collect();
        let wanted = long.clone();
        let body = streamed_body(move |to| Ok(to.write_all(&long)?));
        assert_eq!(body.collect().await.unwrap().to_bytes(), wanted);
        let body = streamed_body(|to| {
            to.write_all(b"half")?;
            anyhow::bail!("the disk is gone")
        });
        assert!(body.collect().await.unwrap_err().to_string().contains("the disk is gone"));
    }
}
