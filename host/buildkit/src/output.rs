//! Export of a build's result: as an image of this daemon, or as files for the client.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io::{self, Read as _, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use hyper::http::uri::PathAndQuery;
use skep_builder::{BuildSession as _, join_variants};
use skep_buildkit_protocol::session::packet::Type;
use skep_buildkit_protocol::session::{Packet, Stat};
use skep_buildkit_protocol::upload::BytesMessage;
use skep_buildkit_protocol::{Exporter, SolveRequest};
use skep_images::archive::ImageToSave;
use skep_images::store::Image;
use skep_model::with_causes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codec::Streaming;
use tonic::{Status, client};
use tonic_prost::ProstCodec;
use tonic_prost::prost::Message;

use super::caches::registry_of;
use super::files::go_mode;
use super::job::{BuildJob, BuildResult};
use super::progress::InternalStep;
use super::provenance::PREDICATE_TYPE;
use super::session::Session;
use crate::BuildKit;

/// The maximum number of file bytes in one message to the client.
const CHUNK_LEN: usize = 32 << 10;
const QUEUED_CHUNKS_MAX: usize = 64;
/// The client's gRPC method that receives files as well as archives.
const SEND: &str = "/moby.filesync.v1.FileSend/DiffCopy";

/// The output of a build, as in `--output`.
#[derive(Debug, PartialEq, Eq)]
pub enum Output {
    /// An image with these names in the daemon's image store. Also pushed to registries if `push`.
    Image { names: Vec<String>, push: bool },
    /// An archive in OCI image layout, with these names for the image.
    Layout(Vec<String>),
    /// The image's files, written to a directory of the client.
    Directory,
    /// A tar archive of the image's files.
    Archive,
    /// No export: the image is only stored, without a name.
    Nothing,
}

impl Output {
    /// Returns the outputs of a request, in its order.
    pub fn read(request: &SolveRequest) -> Result<Vec<Self>, Status> {
        let old = (!request.exporter.is_empty())
            .then(|| Exporter { kind: request.exporter.clone(), attrs: request.exporter_attrs.clone() });
        let exporters = if request.exporters.is_empty() { old.as_slice() } else { &request.exporters };
        exporters.iter().map(Self::of_exporter).collect()
    }

    fn of_exporter(exporter: &Exporter) -> Result<Self, Status> {
        let names = exporter.attrs.get("name").map(String::as_str).unwrap_or_default();
        let names: Vec<_> = names.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect();
        for name in &names {
            skep_images::normalize_new_tag(name).map_err(|error| Status::invalid_argument(error.to_string()))?;
        }
        let is_on = |name: &str| exporter.attrs.get(name).is_some_and(|value| value == "true");
        if is_on("push-by-digest") {
            return Err(Status::unimplemented("push-by-digest=true is not supported: push by name"));
        }
        if is_on("rewrite-timestamp") {
            return Err(Status::unimplemented("rewrite-timestamp=true is not supported: files keep their times"));
        }
        if exporter.attrs.keys().any(|name| name.starts_with("annotation")) {
            return Err(Status::unimplemented("--annotation is not supported: use --label"));
        }
        match exporter.kind.as_str() {
            "" => Ok(Self::Nothing),
            "moby" | "image" if is_on("push") && names.is_empty() => {
                Err(Status::invalid_argument("cannot push an image without a name: set one with --tag"))
            }
            "moby" | "image" => Ok(Self::Image { names, push: is_on("push") }),
            "oci" | "docker" if exporter.attrs.get("tar").is_some_and(|value| value == "false") => {
                Err(Status::unimplemented("tar=false is not supported: only archives can be exported"))
            }
            "oci" | "docker" => Ok(Self::Layout(names)),
            "local" => Ok(Self::Directory),
            "tar" => Ok(Self::Archive),
            other => Err(Status::unimplemented(format!(
                "--output type={other} is not supported by this builder: use image, docker, oci, local or tar"
            ))),
        }
    }

    /// Returns the attributes of the result for the client, such as the image's digest.
    fn response(&self, images: &[Image]) -> HashMap<String, String> {
        let (Self::Image { names, .. } | Self::Layout(names)) = self else { return HashMap::new() };
        let ids = images.iter().map(|image| ("containerimage.digest".to_owned(), image.id.to_string()));
        let mut response: HashMap<_, _> = ids.rev().collect();
        if let [image] = images {
            response.insert("containerimage.config.digest".to_owned(), image.id.to_string());
        }
        if !names.is_empty() {
            response.insert("image.name".to_owned(), names.join(","));
        }
        response
    }
}

impl BuildKit {
    /// Exports the result of a build. Returns its attributes for the client. `number` is the output's position in the request.
    pub(super) async fn export(
        &self,
        job: &BuildJob,
        built: BuildResult,
        output: &Output,
        number: usize,
    ) -> Result<HashMap<String, String>, Status> {
        let (what, line) = match output {
            Output::Image { .. } => ("exporting to image", "exporting layers"),
            Output::Layout(_) => ("exporting to oci image format", "sending tarball"),
            Output::Directory => ("exporting to client directory", "copying files"),
            Output::Archive => ("exporting to client tarball", "sending tarball"),
            Output::Nothing => return Ok(HashMap::new()),
        };
        let step = job.progress.begin(what);
        job.progress.update(step, line, 0, false);
        let result = async {
            let images = self.attest(built, output).await?;
            self.write_output(job, &images, output, number, step).await
        };
        let result = result.await;
        job.progress.update(step, line, 0, true);
        job.progress.finish(step, result.as_ref().err().map(Status::message));
        result
    }

    /// Attaches the provenance to the images, if the client requested it for this kind of output.
    async fn attest(&self, built: BuildResult, output: &Output) -> Result<Vec<Image>, Status> {
        let BuildResult { mut images, provenance, .. } = built;
        let (names, is_exported) = match output {
            Output::Image { names, push } => (names, *push),
            Output::Layout(names) => (names, true),
            Output::Directory | Output::Archive | Output::Nothing => return Ok(images),
        };
        let Some(provenance) = provenance.filter(|wanted| is_exported || !wanted.is_export_only) else {
            return Ok(images);
        };
        for image in &mut images {
            let statement = provenance.predicate(&image.platform());
            let attested = self.engine.images().attest(image, names, PREDICATE_TYPE, statement).await;
            *image = attested.map_err(|error| Status::internal(with_causes(&error)))?;
        }
        Ok(images)
    }

    async fn write_output(
        &self,
        job: &BuildJob,
        images: &[Image],
        output: &Output,
        number: usize,
        step: InternalStep,
    ) -> Result<HashMap<String, String>, Status> {
        let engine = &self.engine;
        let session = async || self.sessions.get(&job.session).await;
        let internal = |error: &dyn std::error::Error| Status::internal(with_causes(error));
        match (output, images) {
            (Output::Nothing, _) | (_, []) => {}
            (Output::Image { names, push }, _) => {
                self.name(job, images, names, step)?;
                if *push {
                    let digest = self.push(job, &session().await?, names, step).await?;
                    // Report the digest that the image has in the registry, because clients pin the
                    // image by that digest.
                    let mut response = output.response(images);
                    response.extend(digest.map(|digest| ("containerimage.digest".to_owned(), digest)));
                    return Ok(response);
                }
            }
            (Output::Layout(names), _) => {
                let tags = names.iter().filter_map(|name| skep_images::normalize(name)).collect();
                let saved = vec![ImageToSave { variants: images.to_vec(), tags }];
                let engine = engine.clone();
                send_archive(&session().await?, number, move |to| engine.images().save(&saved, to)).await?;
            }
            (Output::Directory, [image]) => {
                let files = engine.images().files(image).map_err(|error| internal(&error))?;
                send_files(&session().await?, number, files.root()).await?;
            }
            (Output::Archive, [image]) => {
                let files = engine.images().files(image).map_err(|error| internal(&error))?;
                send_archive(&session().await?, number, move |to| files.archive(to)).await?;
            }
            (Output::Directory | Output::Archive, _) => {
                return Err(Status::unimplemented(
                    "cannot export the files of several platforms: select one platform, or use --output type=oci",
                ));
            }
        }
        Ok(output.response(images))
    }

    fn name(&self, job: &BuildJob, images: &[Image], names: &[String], step: InternalStep) -> Result<(), Status> {
        for image in images {
            job.progress.update(step, &format!("writing image {}", image.id), 0, true);
        }
        let engine = &self.engine;
        if let [image] = images {
            for name in names {
                engine.images().tag(&image.id, name).map_err(|error| Status::invalid_argument(error.to_string()))?;
            }
        } else {
            join_variants(engine, images, names).map_err(|error| Status::invalid_argument(error.to_string()))?;
        }
        for name in names.iter().filter_map(|name| skep_images::normalize(name)) {
            job.progress.update(step, &format!("naming to {name}"), 0, true);
        }
        Ok(())
    }

    /// Pushes the image under all its names. Returns its digest in the registry.
    async fn push(
        &self,
        job: &BuildJob,
        session: &Session,
        names: &[String],
        step: InternalStep,
    ) -> Result<Option<String>, Status> {
        let mut digest = None;
        for name in names {
            let credentials = session.credentials(&registry_of(name)).await;
            let line = format!("pushing {name}");
            job.progress.update(step, &line, 0, false);
            // Discard per-layer push progress, which is not shown to clients.
            let (progress, _) = mpsc::channel(1);
            let pushed = self.engine.images().push(name, None, &credentials, &progress).await;
            digest = Some(pushed.map_err(|error| Status::unknown(with_causes(&error)))?.digest);
            job.progress.update(step, &line, 0, true);
        }
        Ok(digest)
    }
}

/// Streams `messages` to the gRPC method through which the client accepts exported files.
async fn call<Out, In>(session: &Session, output: usize, messages: mpsc::Receiver<Out>) -> Result<Streaming<In>, Status>
where
    Out: Message + 'static,
    In: Message + Default + 'static,
{
    if !session.serves(SEND) {
        return Err(Status::failed_precondition("the client does not accept files: set a destination with --output"));
    }
    let (channel, origin) = session.channel();
    let mut grpc = client::Grpc::with_origin(channel, origin);
    grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let codec: ProstCodec<Out, In> = ProstCodec::default();
    let mut request = tonic::Request::new(ReceiverStream::new(messages));
    request.metadata_mut().insert("buildkit-attachable-exporter-id", output.into());
    Ok(grpc.streaming(request, PathAndQuery::from_static(SEND), codec).await?.into_inner())
}

/// Streams the output of `write` to the client.
async fn send_archive(
    session: &Session,
    output: usize,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
) -> Result<(), Status> {
    let (chunks, incoming) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let writing = tokio::task::spawn_blocking(move || {
        let mut to = io::BufWriter::with_capacity(CHUNK_LEN, ChunkWriter(chunks));
        write(&mut to)?;
        to.flush()
    });
    // Make the call while the archive is being written: the client only responds after receiving
    // data.
    let mut responses = call::<BytesMessage, BytesMessage>(session, output, incoming).await?;
    let written = writing.await.map_err(|error| Status::internal(error.to_string()))?;
    // Read all responses: if the client aborted the transfer, the stream ends with the client's
    // error.
    while responses.message().await?.is_some() {}
    written.map_err(|error| Status::internal(with_causes(&error)))
}

struct ChunkWriter(mpsc::Sender<BytesMessage>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = BytesMessage { data: bytes.to_vec() };
        self.0.blocking_send(chunk).map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Sends the files of a directory. The client first receives the metadata of all files and then
/// requests the content of those it needs.
async fn send_files(session: &Session, output: usize, root: PathBuf) -> Result<(), Status> {
    let (packets, incoming) = mpsc::channel(QUEUED_CHUNKS_MAX);
    // The channel is unbounded, but the client can request each listed file only once.
    let (requests, wanted) = std::sync::mpsc::channel();
    let sending = tokio::task::spawn_blocking(move || {
        FileSender { root, packets, files: BTreeMap::new(), first_names: BTreeMap::new(), listed: 0 }.send(&wanted)
    });
    let mut requested = call::<Packet, Packet>(session, output, incoming).await?;
    while let Some(packet) = requested.message().await? {
        match packet.r#type() {
            Type::Req | Type::Fin => drop(requests.send((packet.r#type() == Type::Req).then_some(packet.id))),
            Type::Err => return Err(Status::unknown(String::from_utf8_lossy(&packet.data).into_owned())),
            Type::Stat | Type::Data => {}
        }
    }
    drop(requests);
    let sent = sending.await.map_err(|error| Status::internal(error.to_string()))?;
    sent.map_err(|error| Status::internal(with_causes(&error)))
}

/// Lists files and sends the content of requested ones.
struct FileSender {
    root: PathBuf,
    packets: mpsc::Sender<Packet>,
    files: BTreeMap<u32, PathBuf>,
    /// The first path of each file that has hard links, by device and inode.
    first_names: BTreeMap<(u64, u64), PathBuf>,
    listed: u32,
}

impl FileSender {
    fn send(mut self, wanted: &std::sync::mpsc::Receiver<Option<u32>>) -> io::Result<()> {
        self.list(Path::new(""))?;
        self.send_packet(Packet::default())?;
        while let Ok(Some(number)) = wanted.recv() {
            let unknown =
                || io::Error::new(io::ErrorKind::InvalidData, "the client requested a file that was not listed");
            let mut file = fs::File::open(self.files.remove(&number).ok_or_else(unknown)?)?;
            let mut buffer = vec![0; CHUNK_LEN];
            loop {
                let len = file.read(&mut buffer)?;
                // An empty packet marks the end of the file.
                let data = buffer[..len].to_vec();
                self.send_packet(Packet { r#type: Type::Data.into(), id: number, data, ..Packet::default() })?;
                if len == 0 {
                    break;
                }
            }
        }
        self.send_packet(Packet { r#type: Type::Fin.into(), ..Packet::default() })
    }

    fn send_packet(&self, packet: Packet) -> io::Result<()> {
        self.packets.blocking_send(packet).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Returns the path under which a file was already listed, or an empty path. The client then creates a hard link.
    fn earlier_name(&mut self, path: &Path, meta: &fs::Metadata) -> PathBuf {
        if !meta.is_file() || meta.nlink() < 2 {
            return PathBuf::new();
        }
        let first = self.first_names.entry((meta.dev(), meta.ino())).or_insert_with(|| path.to_owned());
        if first == path { PathBuf::new() } else { first.clone() }
    }

    /// Sends the metadata of all files, each directory before its content. Skips sockets, pipes and
    /// devices.
    fn list(&mut self, dir: &Path) -> io::Result<()> {
        let mut names: Vec<_> = fs::read_dir(self.root.join(dir))?.flatten().map(|entry| entry.file_name()).collect();
        names.sort();
        for name in names {
            let path = dir.join(name);
            let full = self.root.join(&path);
            let meta = fs::symlink_metadata(&full)?;
            let Some(mode) = go_mode(&meta) else { continue };
            let link = if meta.is_symlink() { fs::read_link(&full)? } else { self.earlier_name(&path, &meta) };
            let stat = Stat {
                path: path.to_string_lossy().into_owned(),
                mode,
                uid: meta.uid(),
                gid: meta.gid(),
                size: i64::try_from(meta.len()).unwrap_or(i64::MAX),
                modified: meta.mtime().saturating_mul(1_000_000_000).saturating_add(meta.mtime_nsec()),
                link: link.to_string_lossy().into_owned(),
                ..Stat::default()
            };
            self.send_packet(Packet { stat: Some(stat), ..Packet::default() })?;
            if meta.is_file() {
                self.files.insert(self.listed, full);
            }
            self.listed += 1;
            if meta.is_dir() {
                self.list(&path)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_export_options_are_refused() {
        for option in ["push-by-digest", "rewrite-timestamp"] {
            let attrs = HashMap::from([(option.to_owned(), "true".to_owned())]);
            let exporters = vec![Exporter { kind: "image".into(), attrs }];
            let refused = Output::read(&SolveRequest { exporters, ..SolveRequest::default() }).err().unwrap();
            assert!(refused.message().contains(option), "{refused}");
        }
    }
}
