//! Distributes an image to nodes before they need it: a manager orders each node to fetch the image.

use std::time::SystemTime;

use skep_engine::EngineError;
use skep_images::Recipient;
use skep_images::sharing::PeerPull;
use skep_manager_core::nodes::images::ImageSource;
use skep_model::{Extensible, NodeId};

use super::BulkEndpoint;
use super::tickets::ImageTicket;

/// A manager's order to a node to fetch an image from other nodes.
#[derive(Clone, Debug, Extensible)]
pub struct FetchOrder {
    /// The name of the image with its digest.
    image: String,
    /// The tag that the node gives the image.
    tag: String,
    sources: Vec<ImageSource>,
    ticket: ImageTicket,
}

impl BulkEndpoint {
    /// Creates an order that allows `node` to fetch `image`, which is a name with a digest.
    pub fn order_fetch(
        &self,
        node: NodeId,
        image: &str,
        tag: &str,
        sources: Vec<ImageSource>,
    ) -> anyhow::Result<FetchOrder> {
        let ticket = ImageTicket::issue(&self.tls, node, image, SystemTime::now())?;
        Ok(FetchOrder { image: image.to_owned(), tag: tag.to_owned(), sources, ticket })
    }

    /// Fetches an image from other nodes. Calls `on_progress` with the numbers of received and total
    /// bytes.
    pub async fn fetch(
        &self,
        order: FetchOrder,
        recipient: Recipient,
        on_progress: &(dyn Fn(u64, u64) + Send + Sync),
    ) -> Result<(), EngineError> {
        let peers = self.image_peers(order.sources, &order.ticket);
        self.engine
            .images()
            .pull_from_peers(PeerPull { image: &order.image, peers: &peers, on_progress, recipient })
            .await?;
        if order.tag.is_empty() { Ok(()) } else { self.engine.images().tag_for(recipient, &order.image, &order.tag) }
    }
}
