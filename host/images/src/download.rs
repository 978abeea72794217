//! Downloads layers, and resumes a download after the connection was lost.

use std::io::{self, SeekFrom};
use std::time::Duration;

use reqwest::{Response, StatusCode};
use skep_errors::with_causes;
use tokio::fs::File;
use tokio::io::{AsyncSeekExt as _, AsyncWriteExt as _, BufWriter};

use crate::digest::{Digest, Sha256};
use crate::registry::{RegistryClient, RegistryError};

/// A download fails after this many consecutive attempts without new data.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A download is interrupted and resumed if the registry sends nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The size of the write buffer. It is large, because tokio passes each write to another thread.
const BUFFER_LEN: usize = 1 << 20;
/// The download of a layer whose size is not in the manifest fails after this many bytes.
pub(super) const UNKNOWN_LEN_MAX: u64 = 10 << 30;

/// The reason why a layer could not be downloaded.
#[derive(Debug, thiserror::Error)]
pub(super) enum DownloadError {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error("cannot download layer {digest}: {ATTEMPTS_MAX} attempts failed, the last one with: {reason}")]
    RetriesExhausted { digest: Digest, reason: String },
    #[error("layer {digest} is damaged: {reason}")]
    Damaged { digest: Digest, reason: String },
    #[error("layer {digest} exceeds the limit of {UNKNOWN_LEN_MAX} bytes for layers without a size in the manifest")]
    TooLarge { digest: Digest },
    #[error("cannot write the layer to disk")]
    Disk(#[source] io::Error),
}

/// A download of one layer into a file.
pub(super) struct Download<'a> {
    client: &'a RegistryClient,
    digest: &'a Digest,
    /// The length according to the manifest, if known.
    len: Option<u64>,
    file: BufWriter<&'a mut File>,
    hash: Sha256,
    received_bytes: u64,
}

impl<'a> Download<'a> {
    pub(super) fn new(client: &'a RegistryClient, digest: &'a Digest, len: Option<u64>, file: &'a mut File) -> Self {
        let file = BufWriter::with_capacity(BUFFER_LEN, file);
        Self { client, digest, len, file, hash: Sha256::new(), received_bytes: 0 }
    }

    /// Downloads the layer, verifies its digest and returns its length in bytes. Calls
    /// `on_progress` with the number of bytes received so far.
    pub(super) async fn run(mut self, on_progress: impl Fn(u64)) -> Result<u64, DownloadError> {
        let mut attempts = 0;
        loop {
            let before = self.received_bytes;
            let result = match self.request().await {
                Ok(response) => self.receive(response, &on_progress).await?,
                // No data of this layer has been received yet, so there is nothing to resume: fail
                // without retrying.
                Err(DownloadError::Registry(error)) if self.received_bytes == 0 => return Err(error.into()),
                Err(DownloadError::Registry(error)) => Err(with_causes(&error)),
                Err(other) => return Err(other),
            };
            let reason = match result {
                Ok(()) if self.is_complete() => return self.finish().await,
                Ok(()) => "the connection was closed".to_owned(),
                Err(_) if self.len == Some(self.received_bytes) => return self.finish().await,
                Err(reason) => reason,
            };
            attempts = if self.received_bytes > before { 1 } else { attempts + 1 };
            if attempts > ATTEMPTS_MAX {
                return Err(DownloadError::RetriesExhausted { digest: self.digest.clone(), reason });
            }
            tracing::debug!(layer = %self.digest, at = self.received_bytes, reason, "resuming an interrupted download");
            tokio::time::sleep(RETRY_DELAY * attempts).await;
        }
    }

    /// Requests the rest of the layer. Starts again from the beginning if the registry does not
    /// support range requests.
    async fn request(&mut self) -> Result<Response, DownloadError> {
        let response = self.client.blob(self.digest, self.received_bytes).await?;
        if self.received_bytes > 0 && response.status() != StatusCode::PARTIAL_CONTENT {
            self.file.seek(SeekFrom::Start(0)).await.map_err(DownloadError::Disk)?;
            self.file.get_mut().set_len(0).await.map_err(DownloadError::Disk)?;
            self.hash = Sha256::new();
            self.received_bytes = 0;
        }
        Ok(response)
    }

    /// Writes the received data to the file until the stream ends. Returns `Ok(Err(reason))` if the
    /// connection was lost or has stalled: the caller can then resume the download.
    async fn receive(
        &mut self,
        mut response: Response,
        on_progress: &impl Fn(u64),
    ) -> Result<Result<(), String>, DownloadError> {
        loop {
            let chunk = match tokio::time::timeout(STALL_TIMEOUT, response.chunk()).await {
                Err(_) => return Ok(Err(format!("received no data for {STALL_TIMEOUT:?}"))),
                Ok(Ok(None)) => return Ok(Ok(())),
                Ok(Err(error)) => return Ok(Err(with_causes(&error))),
                Ok(Ok(Some(chunk))) => chunk,
            };
            self.file.write_all(&chunk).await.map_err(DownloadError::Disk)?;
            self.hash.update(&chunk);
            self.received_bytes += chunk.len() as u64;
            if let Some(len) = self.len.filter(|&len| self.received_bytes > len) {
                return Err(self.damaged(format!("received more than the {len} bytes stated in the manifest")));
            }
            if self.len.is_none() && self.received_bytes > UNKNOWN_LEN_MAX {
                return Err(DownloadError::TooLarge { digest: self.digest.clone() });
            }
            on_progress(self.received_bytes);
        }
    }

    fn is_complete(&self) -> bool {
        self.len.is_none_or(|len| self.received_bytes == len)
    }

    async fn finish(mut self) -> Result<u64, DownloadError> {
        let found = Digest::finish(self.hash.clone());
        if found != *self.digest {
            return Err(self.damaged(format!("the received data has the digest {found}")));
        }
        self.file.flush().await.map_err(DownloadError::Disk)?;
        Ok(self.received_bytes)
    }

    fn damaged(&self, reason: String) -> DownloadError {
        DownloadError::Damaged { digest: self.digest.clone(), reason }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::credentials::Credentials;
    use crate::registry::tests::{client, serve};

    #[tokio::test]
    async fn layer_of_unknown_size_is_limited() {
        let client = client(serve(|_| ("206".into(), "ab".into())), Credentials::Anonymous).await;
        let (digest, mut file) = (Digest::of(b"ab"), File::from_std(tempfile::tempfile().unwrap()));
        assert_eq!(Download::new(&client, &digest, None, &mut file).run(|_| ()).await.unwrap(), 2);
        let mut download = Download::new(&client, &digest, None, &mut file);
        download.received_bytes = UNKNOWN_LEN_MAX - 1;
        assert_matches!(download.run(|_| ()).await, Err(DownloadError::TooLarge { .. }));
    }
}
