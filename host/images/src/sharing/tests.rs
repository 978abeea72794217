use parking_lot::Mutex;

use super::*;
use crate::layer::LayerBlob;
use crate::pull::RegistryConfig;
use crate::push;
use crate::store::RootFs;

const NAME: &str = "docker.io/library/shop:latest";

/// How a peer deviates from the protocol.
#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    /// Changes a byte of each chunk.
    WrongChunks,
    /// Changes a byte of each document.
    WrongDocuments,
    /// Sends chunks of a wrong length.
    ShortChunks,
    /// Claims to have everything, but sends nothing.
    Silent,
    /// Never answers a request for documents.
    Frozen,
    /// Cannot be connected to.
    Unreachable,
}

/// A test double for another node that shares images. It serves the images in `store`, and
/// misbehaves as `fault` specifies.
struct FakePeer {
    name: String,
    store: Arc<ImageStore>,
    /// The digest of the image that is being fetched.
    image: Digest,
    fault: Fault,
    /// The number of chunks that the peer has sent.
    sent: Mutex<u32>,
}

impl ImagePeer for FakePeer {
    fn name(&self) -> &str {
        &self.name
    }

    fn documents<'a>(&'a self, image: &'a Digest) -> BoxFuture<'a, Result<ManifestsAndConfigs, String>> {
        let mut received = self.store.documents(image);
        if self.fault == Fault::WrongDocuments {
            received.documents.iter_mut().for_each(|document| document[0] ^= 1);
        }
        match self.fault {
            Fault::Frozen => Box::pin(std::future::pending()),
            Fault::Unreachable => Box::pin(async { Err("connection refused".to_owned()) }),
            _ => Box::pin(async move { Ok(received) }),
        }
    }

    fn chunk<'a>(&'a self, layer: &'a SharedLayer, number: Option<u32>) -> BoxFuture<'a, Result<LayerChunk, String>> {
        let mut chunk = shared_chunk(&self.store, &PartialLayers::default(), &self.image, layer, number).unwrap();
        *self.sent.lock() += u32::from(chunk.data.is_some());
        match (&mut chunk.data, self.fault) {
            (Some(data), Fault::WrongChunks) => data[0] ^= 1,
            (Some(data), Fault::ShortChunks) => drop(data.pop()),
            (data, Fault::Silent) => *data = None,
            _ => {}
        }
        Box::pin(async move { Ok(chunk) })
    }
}

/// Stores an image with two layers. The first one has several chunks.
fn build(store: &ImageStore, platform: Platform) -> Image {
    let layer = |content: Vec<u8>| {
        let dir = store.create_staging_dir().unwrap();
        std::fs::write(dir.join("file"), content).unwrap();
        store.commit_layer(&dir).unwrap().0
    };
    let random = (0..5 * CHUNK_LEN / 16).flat_map(|_| rand::random::<[u8; 16]>()).collect();
    let diff_ids = vec![layer(random), layer(b"text".to_vec())];
    let config =
        ConfigBlob { rootfs: RootFs { kind: "layers".into(), diff_ids }, ..ConfigBlob::for_platform(platform) };
    store
        .insert_image(&serde_json::to_vec(&config).unwrap(), BTreeSet::from([NAME.to_owned()]), BTreeSet::new())
        .unwrap()
}

async fn compress_and_pin(store: &ImageStore, images: &[Image]) -> String {
    for layer in images.iter().flat_map(|image| &image.layers) {
        push::compressed(store, layer).await.unwrap();
    }
    format!("{NAME}@{}", store.assign_digest(images, "docker.io/library/shop").unwrap())
}

/// Fetches an image into `store` from peers that have the images of `from`, one with each fault.
async fn fetch(
    store: &Arc<ImageStore>,
    image: &str,
    from: &Arc<ImageStore>,
    faults: &[Fault],
) -> Result<Image, PullError> {
    let peer = |(number, &fault): (usize, &Fault)| {
        let image = image.split_once('@').unwrap().1.parse().unwrap();
        let peer = FakePeer { name: format!("n{number}"), store: from.clone(), image, fault, sent: Mutex::default() };
        Arc::new(peer) as Arc<dyn ImagePeer>
    };
    let peers: Vec<_> = faults.iter().enumerate().map(peer).collect();
    let transfer = ImageTransfer::new(RegistryConfig::default(), store.clone());
    let pull = PeerPull { image, recipient: Recipient::Host, peers: &peers, on_progress: &|_, _| () };
    transfer.pull_from_peers(pull).await
}

fn open(dir: &std::path::Path, name: &str) -> Arc<ImageStore> {
    Arc::new(ImageStore::open(&dir.join(name)))
}

#[tokio::test(flavor = "multi_thread")]
async fn faulty_peers_cannot_change_an_image() {
    let top = tempfile::tempdir().unwrap();
    let from = open(top.path(), "from");
    let image = build(&from, Platform::host());
    let name = compress_and_pin(&from, std::slice::from_ref(&image)).await;
    for (number, faults) in [
        &[Fault::None][..],
        &[Fault::None, Fault::None, Fault::None],
        &[Fault::WrongChunks, Fault::None],
        &[Fault::WrongDocuments, Fault::ShortChunks, Fault::None, Fault::Silent],
    ]
    .into_iter()
    .enumerate()
    {
        let store = open(top.path(), &number.to_string());
        let fetched = fetch(&store, &name, &from, faults).await.unwrap();
        assert_eq!((&fetched.id, &fetched.layers), (&image.id, &image.layers));
        for layer in &image.layers {
            let (path, blob) = store.blob(layer).unwrap();
            assert!(store.has_layer(layer) && LayerBlob::from_file(&path).unwrap() == blob);
            assert_eq!(blob.digest, from.blob(layer).unwrap().1.digest);
        }
        // The node can find the image by its name, and can send it to other nodes.
        assert_eq!(store.find(&name).unwrap().id, image.id);
        let (_, digest) = name.split_once('@').unwrap();
        assert_eq!(store.documents(&digest.parse().unwrap()), from.documents(&digest.parse().unwrap()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_stored_if_all_peers_are_faulty() {
    let top = tempfile::tempdir().unwrap();
    let from = open(top.path(), "from");
    let name = compress_and_pin(&from, &[build(&from, Platform::host())]).await;
    let store = open(top.path(), "to");
    for (faults, want) in [
        (&[][..], "found no other node to ask"),
        (&[Fault::Frozen, Fault::Unreachable], "node n1 for it: connection refused; node n0 did not answer within 5s"),
        (&[Fault::WrongDocuments], "invalid image metadata"),
        (&[Fault::WrongChunks, Fault::WrongChunks], "does not match its digest"),
    ] {
        let error = with_causes(&fetch(&store, &name, &from, faults).await.unwrap_err());
        assert!(error.contains(want), "{error}");
        assert!(store.list().is_empty());
        assert_eq!(std::fs::read_dir(top.path().join("to/incoming")).unwrap().count(), 0);
    }
    let other = format!("{NAME}@{}", Digest::of(b"other"));
    let error = with_causes(&fetch(&store, &other, &from, &[Fault::None]).await.unwrap_err());
    assert!(error.contains("none of the other nodes that are up has it"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_fetches_its_variant_of_a_multi_platform_image() {
    let top = tempfile::tempdir().unwrap();
    let from = open(top.path(), "from");
    let images = [build(&from, Platform::host()), build(&from, "linux/s390x".parse().unwrap())];
    from.combine_variants(&images, &BTreeSet::from([NAME.to_owned()])).unwrap();
    let name = compress_and_pin(&from, &images).await;
    let store = open(top.path(), "to");
    assert_eq!(fetch(&store, &name, &from, &[Fault::None]).await.unwrap().id, images[0].id);
    assert_eq!(store.list().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn permission_for_an_image_does_not_cover_the_layers_of_others() {
    let top = tempfile::tempdir().unwrap();
    let store = open(top.path(), "from");
    let [allowed, other] = [(); 2].map(|()| build(&store, Platform::host()));
    let name = compress_and_pin(&store, std::slice::from_ref(&allowed)).await;
    compress_and_pin(&store, std::slice::from_ref(&other)).await;
    let digest = name.split_once('@').unwrap().1.parse().unwrap();
    let is_sent = [allowed, other].map(|image| {
        let (diff_id, (_, blob)) = (image.layers[0].clone(), store.blob(&image.layers[0]).unwrap());
        let layer = SharedLayer { diff_id, digest: blob.digest, size_bytes: blob.size_bytes };
        shared_chunk(&store, &PartialLayers::default(), &digest, &layer, Some(0)).unwrap().data.is_some()
    });
    assert_eq!(is_sent, [true, false]);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_shares_an_image_whose_layers_it_has_in_another_compression() {
    let top = tempfile::tempdir().unwrap();
    let from = open(top.path(), "from");
    let image = build(&from, Platform::host());
    let name =
        format!("{NAME}@{}", from.assign_digest(std::slice::from_ref(&image), "docker.io/library/shop").unwrap());
    push::compressed(&from, &image.layers[1]).await.unwrap();
    assert!(directory::export(&from, &name, top.path()).unwrap().is_some());
    assert_eq!(fetch(&open(top.path(), "to"), &name, &from, &[Fault::None]).await.unwrap().id, image.id);
}

#[tokio::test(flavor = "multi_thread")]
async fn document_that_a_node_has_stored_as_a_manifest_does_not_count_as_a_configuration() {
    let top = tempfile::tempdir().unwrap();
    let from = open(top.path(), "from");
    let digest = from.assign_digest(&[build(&from, Platform::host())], "shop").unwrap();
    let mut received = from.documents(&digest);
    assert!(VerifiedDocuments::find(NAME, &digest, received.clone()).is_ok());
    received.documents.swap(1, 2);
    assert!(VerifiedDocuments::find(NAME, &digest, received).is_err());
}
