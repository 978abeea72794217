//! Distributes an image to nodes before they need it: a manager asks each node to fetch the image.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quinn::{RecvStream, SendStream};
use skep_engine::{Engine, EngineError};
use skep_images::sharing::{ImagePeer, PeerPull};
use skep_manager::ImageSource;
use skep_model::{Extensible, Node, encoding, with_causes};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::tickets::ImageTicket;
use super::{ALPN, BulkEndpoint, FRAME_LEN_MAX, Request, read_frame, write_frame};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// A request to a node to fetch an image from other nodes.
#[derive(Clone, Debug, Extensible)]
pub struct FetchImageRequest {
    /// The name of the image with its digest.
    pub image: String,
    /// The tag that the node gives the image.
    pub tag: String,
    pub sources: Vec<ImageSource>,
}

/// A progress message from a node that is fetching an image.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum FetchProgress {
    /// The number of bytes received so far, and the total number.
    Progress {
        received: u64,
        total: u64,
    },
    Done,
    Failed {
        reason: String,
    },
}

impl BulkEndpoint {
    /// Asks a node to fetch an image, and waits until the node has finished. Sends the numbers of
    /// received and total bytes to `steps`.
    pub async fn request_image_fetch(
        &self,
        node: &Node,
        request: FetchImageRequest,
        steps: &mpsc::Sender<(u64, u64)>,
    ) -> anyhow::Result<()> {
        let addr = std::net::SocketAddr::new(node.status.addr.parse()?, node.bulk_port);
        let connection = timeout(CONNECT_TIMEOUT, self.connect(addr, &skep_pki::ca::tls_name(node.id), ALPN)).await??;
        let (mut send, mut recv) = connection.open_bi().await?;
        let ticket = ImageTicket::issue(&self.tls, node.id, &request.image, SystemTime::now())?;
        write_frame(&mut send, &encoding::encode(&Request::FetchImage { request, ticket })).await?;
        send.finish()?;
        loop {
            match next_step(&mut recv).await? {
                // Ignore a closed `steps` channel: keep waiting for the result even if nobody reads
                // the progress.
                FetchProgress::Progress { received, total } => drop(steps.send((received, total)).await),
                FetchProgress::Done => return Ok(()),
                FetchProgress::Failed { reason } => anyhow::bail!(reason),
            }
        }
    }

    /// Handles a manager's [`FetchImageRequest`]: downloads the image from other nodes to this
    /// node, and writes the progress and the result to `send`, the reply stream to the manager.
    pub(super) async fn fetch_image(
        &self,
        request: FetchImageRequest,
        ticket: &ImageTicket,
        send: &mut SendStream,
    ) -> anyhow::Result<()> {
        let peers = self.image_peers(request.sources.clone(), ticket);
        let (progress, mut changes) = watch::channel((0, 0));
        let mut fetch = std::pin::pin!(fetch(&self.engine, &request, &peers, &progress));
        let last = loop {
            tokio::select! {
                fetched = &mut fetch => break match fetched {
                    Ok(()) => FetchProgress::Done,
                    Err(error) => FetchProgress::Failed { reason: with_causes(&error) },
                },
                () = tokio::time::sleep(PROGRESS_INTERVAL) => {}
            }
            if changes.has_changed().unwrap_or(false) {
                let (received, total) = *changes.borrow_and_update();
                write_frame(send, &encoding::encode(&FetchProgress::Progress { received, total })).await?;
            }
        };
        write_frame(send, &encoding::encode(&last)).await
    }
}

async fn next_step(recv: &mut RecvStream) -> anyhow::Result<FetchProgress> {
    Ok(encoding::decode(&read_frame(recv, FRAME_LEN_MAX).await?)?)
}

async fn fetch(
    engine: &Engine,
    request: &FetchImageRequest,
    peers: &[Arc<dyn ImagePeer>],
    progress: &watch::Sender<(u64, u64)>,
) -> Result<(), EngineError> {
    let on_progress = |received, total| {
        progress.send_replace((received, total));
    };
    let image = &request.image;
    engine.pull_from_peers(PeerPull { image, peers, on_progress: &on_progress }).await?;
    engine.tag(image, &request.tag)
}
