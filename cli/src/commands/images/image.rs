//! Image commands: `skep pull`, `push`, `tag` and so on.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use hyper::body::Incoming;
use hyper::{Method, Response};
use serde::Serialize;
use skep_api_types::Empty;
use skep_api_types::image::{DeletedItem, HistoryItem, ImageSummary};
use skep_image_spec::name::with_default_tag;

use crate::client::{Client, escape, read_json};
use crate::commands::build::{BuildArgs, build};
use crate::commands::inspect::{InspectArgs, inspect};
use crate::commands::prune::{self, PruneAllArgs};
use crate::credentials::DockerCliConfig;
use crate::output::{CollectedErrors, ListArgs, age, print_line, print_note, short_id};
use crate::pipes::{Body, full_body, streamed_body, write_to};
use crate::progress::{for_each_message, print_message, status_text};

/// Commands that exist both at the top level and in `skep image`.
#[derive(clap::Subcommand)]
pub(crate) enum ImageCommand {
    /// Download an image from a registry
    Pull(PullArgs),
    /// Upload an image to a registry
    Push(PushArgs),
    /// Build an image from a Dockerfile
    Build(Box<BuildArgs>),
    /// Create a tag TARGET_IMAGE that refers to SOURCE_IMAGE
    Tag {
        /// Name or ID of the existing image
        #[arg(value_name = "SOURCE_IMAGE")]
        image: String,
        /// New name, with an optional tag
        #[arg(value_name = "TARGET_IMAGE")]
        name: String,
    },
    /// Save one or more images to a tar archive
    Save {
        /// Write to a file, instead of STDOUT
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
        #[command(flatten)]
        platform: PlatformArg,
        /// Names or IDs of the images
        #[arg(required = true)]
        images: Vec<String>,
    },
    /// Load images from a tar archive or STDIN
    Load {
        /// Read from a tar archive file, instead of STDIN
        #[arg(short, long, value_name = "FILE")]
        input: Option<PathBuf>,
        #[command(flatten)]
        platform: PlatformArg,
        /// Suppress the load output
        #[arg(short, long)]
        quiet: bool,
    },
    /// Import the contents from a tarball to create a filesystem image
    Import {
        /// Set commit message for imported image
        #[arg(short, long, default_value = "", hide_default_value = true)]
        message: String,
        /// Apply a Dockerfile instruction to the created image, such as CMD ["sh"] (repeatable)
        #[arg(short, long = "change", value_name = "INSTRUCTION")]
        changes: Vec<String>,
        /// Set the platform of the image, such as linux/arm64
        #[arg(long, default_value = "", hide_default_value = true)]
        platform: String,
        /// Tar archive: a local file, a URL that the daemon downloads, or - for standard input
        file: PathBuf,
        /// Name of the new image, with an optional tag
        #[arg(default_value = "", hide_default_value = true)]
        image: String,
    },
}

/// `skep image …`
#[derive(clap::Subcommand)]
pub(crate) enum ImageSubcommand {
    #[command(flatten)]
    Shared(ImageCommand),
    /// Show the history of an image
    History {
        #[command(flatten)]
        list: ListArgs,
        /// Don't truncate output
        #[arg(long)]
        no_trunc: bool,
        /// Print sizes and dates in human readable format
        #[arg(short = 'H', long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", action = clap::ArgAction::Set, value_name = "BOOL", hide_possible_values = true)]
        human: bool,
        #[command(flatten)]
        platform: PlatformArg,
        /// Name or ID of the image
        image: String,
    },
    /// List images
    #[command(visible_alias = "list")]
    Ls(ImagesArgs),
    /// Display detailed information on one or more images
    Inspect {
        #[command(flatten)]
        platform: PlatformArg,
        #[command(flatten)]
        args: InspectArgs,
    },
    /// Remove one or more images
    Rm(RemoveArgs),
    /// Remove unused images
    Prune(PruneAllArgs),
    /// Copy an image from this node to all other nodes of the cluster
    ///
    /// This is optional, because nodes fetch missing images on demand. Copying in advance makes new
    /// tasks start faster, and keeps the image available if this node fails.
    Distribute {
        /// Name of the image, with an optional tag
        image: String,
    },
}

/// The `--platform` option.
#[derive(clap::Args)]
pub(crate) struct PlatformArg {
    /// Select a platform of the image, such as linux/arm64
    #[arg(long = "platform", value_name = "PLATFORM")]
    name: Option<String>,
}

impl PlatformArg {
    /// Returns the `platform` query parameter, prefixed with `separator` (`?` or `&`), or an empty
    /// string if no platform is given.
    fn query(&self, separator: char) -> anyhow::Result<String> {
        let Some(name) = &self.name else { return Ok(String::new()) };
        let platform: skep_image_spec::platform::Platform = name.parse()?;
        Ok(format!("{separator}platform={}", escape(&serde_json::to_string(&platform)?)))
    }
}

#[derive(clap::Args)]
pub(crate) struct ImagesArgs {
    /// Show all images [default: hide intermediate images]
    #[arg(short, long)]
    all: bool,
    /// Show digests
    #[arg(long)]
    digests: bool,
    /// Don't truncate output
    #[arg(long)]
    no_trunc: bool,
    #[command(flatten)]
    list: ListArgs,
    /// Only show images of this repository, with an optional tag
    repository: Option<String>,
}

#[derive(clap::Args)]
pub(crate) struct RemoveArgs {
    /// Force removal of the image
    #[arg(short, long)]
    force: bool,
    /// Accepted for compatibility with docker; has no effect
    #[arg(long, hide = true)]
    no_prune: bool,
    #[command(flatten)]
    platform: PlatformArg,
    /// Names or IDs of the images
    #[arg(required = true)]
    images: Vec<String>,
}

#[derive(clap::Args)]
pub(crate) struct PullArgs {
    /// Download all tagged images in the repository
    #[arg(short, long)]
    all_tags: bool,
    /// Set the target platform, such as linux/arm64
    #[arg(long, default_value = "", hide_default_value = true)]
    platform: String,
    #[command(flatten)]
    trust: ContentTrustArg,
    /// Suppress verbose output
    #[arg(short, long)]
    quiet: bool,
    /// Name of the image, with an optional tag or digest
    image: String,
}

/// The option for Docker Content Trust, which is not supported.
#[derive(clap::Args)]
pub(crate) struct ContentTrustArg {
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide = true)]
    disable_content_trust: Option<bool>,
}

#[derive(clap::Args)]
pub(crate) struct PushArgs {
    /// Push all tags of an image to the repository
    #[arg(short, long)]
    all_tags: bool,
    #[command(flatten)]
    platform: PlatformArg,
    #[command(flatten)]
    trust: ContentTrustArg,
    /// Suppress verbose output
    #[arg(short, long)]
    quiet: bool,
    /// Name of the image, with an optional tag
    image: String,
}

pub(crate) async fn run(client: &Client, command: ImageCommand) -> anyhow::Result<()> {
    match command {
        ImageCommand::Pull(args) if args.all_tags => {
            let last = args.image.rsplit('/').next().unwrap_or(&args.image);
            anyhow::ensure!(!last.contains([':', '@']), "tag can't be used with --all-tags/-a");
            let path = format!("/images/create?fromImage={}&platform={}", escape(&args.image), escape(&args.platform));
            send_pull(client, &path, &args.image, args.quiet).await
        }
        ImageCommand::Pull(args) => pull(client, &args.image, &args.platform, args.quiet).await,
        ImageCommand::Push(args) => push(client, &args).await,
        ImageCommand::Build(args) => build(client, args).await,
        ImageCommand::Tag { image, name } => client.post(&format!("/images/{image}/tag?repo={}", escape(&name))).await,
        ImageCommand::Save { output, platform, images } => save(client, &images, &platform, output.as_deref()).await,
        ImageCommand::Load { input, platform, quiet } => load(client, input.as_deref(), &platform, quiet).await,
        ImageCommand::Import { message, changes, platform, file, image } => {
            let remote = file.to_str().filter(|url| url.starts_with("http://") || url.starts_with("https://"));
            let repo = escape(&image);
            let message = escape(&message);
            let platform = escape(&platform);
            let source = escape(remote.unwrap_or("-"));
            let mut query = format!("fromSrc={source}&repo={repo}&message={message}&platform={platform}");
            changes.iter().for_each(|change| query += &format!("&changes={}", escape(change)));
            let archive = match remote {
                Some(_) => full_body(""),
                None => file_body(Some(&file).filter(|file| file.as_os_str() != "-").map(PathBuf::as_path))?,
            };
            let path = format!("/images/create?{query}");
            print_progress(client.send_archive(&path, archive).await?).await
        }
    }
}

pub(crate) async fn run_group(client: &Client, command: ImageSubcommand) -> anyhow::Result<()> {
    match command {
        ImageSubcommand::Shared(command) => run(client, command).await,
        ImageSubcommand::History { list, no_trunc, human, platform, image } => {
            let steps: Vec<HistoryItem> =
                client.get(&format!("/images/{image}/history{}", platform.query('?')?)).await?;
            history(&list, &steps, no_trunc, human)
        }
        ImageSubcommand::Ls(args) => list(client, &args).await,
        ImageSubcommand::Inspect { platform, args } => {
            inspect(client, &args, Some("image"), &platform.query('&')?).await
        }
        ImageSubcommand::Rm(args) => remove(client, &args).await,
        ImageSubcommand::Prune(args) => prune::run_images(client, &args).await,
        ImageSubcommand::Distribute { image } => distribute(client, &image).await,
    }
}

/// A table row of `skep images`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ImageRow<'a> {
    #[serde(rename = "ID")]
    id: String,
    repository: &'a str,
    tag: &'a str,
    digest: &'a str,
    created_since: String,
    size: String,
    created_at: i64,
    containers: String,
}

pub(crate) async fn list(client: &Client, args: &ImagesArgs) -> anyhow::Result<()> {
    let mut filters = args.list.filters()?;
    if let Some(repository) = &args.repository {
        filters.set("reference", std::slice::from_ref(repository));
    }
    let path = format!("/images/json?all={}&digests=true&{}", args.all, filters.query());
    let images: Vec<ImageSummary> = client.get(&path).await?;
    let mut rows = Vec::new();
    for image in &images {
        let digest = image.repo_digests.first().and_then(|digest| digest.split('@').nth(1)).unwrap_or("<none>");
        let names = image.repo_tags.iter().map(String::as_str);
        for name in names.chain(image.repo_tags.is_empty().then_some("<none>:<none>")) {
            let (repository, tag) = name.rsplit_once(':').unwrap_or((name, ""));
            rows.push(ImageRow {
                id: if args.no_trunc { image.id.clone() } else { short_id(&image.id) },
                repository,
                tag,
                digest,
                created_since: age(image.created.max(0).cast_unsigned()),
                size: megabytes(image.size),
                created_at: image.created,
                containers: image.containers.to_string(),
            });
        }
    }
    let columns = [
        ("Repository", "REPOSITORY"),
        ("Tag", "TAG"),
        ("Digest", "DIGEST"),
        ("ID", "IMAGE ID"),
        ("CreatedSince", "CREATED"),
        ("Size", "SIZE"),
    ];
    let columns: Vec<_> = columns.into_iter().filter(|(key, _)| args.digests || *key != "Digest").collect();
    args.list.print(&columns, &rows)
}

/// Formats a size as `1.5 MB`.
fn megabytes(bytes: u64) -> String {
    let tenths = bytes.saturating_add(50_000) / 100_000;
    format!("{}.{} MB", tenths / 10, tenths % 10)
}

/// A table row of `skep image history`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct HistoryRow<'a> {
    #[serde(rename = "ID")]
    id: String,
    created_since: String,
    created_at: String,
    created_by: String,
    comment: &'a str,
    size: String,
}

fn history(list: &ListArgs, steps: &[HistoryItem], no_trunc: bool, human: bool) -> anyhow::Result<()> {
    let short = |text: &str, len: usize| match text.char_indices().nth(len) {
        Some((at, _)) if !no_trunc => format!("{}…", &text[..at]),
        _ => text.to_owned(),
    };
    let rows = steps.iter().map(|step| {
        let created_at = jiff::Timestamp::from_second(step.created).unwrap_or_default().to_string();
        HistoryRow {
            id: if no_trunc { step.id.clone() } else { short_id(&step.id) },
            created_since: if human { age(step.created.max(0).cast_unsigned()) } else { created_at.clone() },
            created_at,
            created_by: short(&step.created_by, 44),
            comment: &step.comment,
            size: if human { megabytes(step.size) } else { step.size.to_string() },
        }
    });
    let rows: Vec<_> = rows.collect();
    let columns = [
        ("ID", "IMAGE"),
        ("CreatedSince", if human { "CREATED" } else { "CREATED AT" }),
        ("CreatedBy", "CREATED BY"),
        ("Size", "SIZE"),
        ("Comment", "COMMENT"),
    ];
    list.print(&columns, &rows)
}

/// Pulls an image with the user's credentials for its registry, if there are any.
pub(crate) async fn pull(client: &Client, image: &str, platform: &str, quiet: bool) -> anyhow::Result<()> {
    send_pull(client, &pull_path(image, platform), image, quiet).await
}

fn pull_path(image: &str, platform: &str) -> String {
    format!("/images/create?fromImage={}&platform={}", escape(&with_default_tag(image)), escape(platform))
}

/// Pulls an image for a container. Prints the progress to standard error, because scripts read the
/// container's ID from standard output.
pub(crate) async fn pull_for_run(client: &Client, image: &str, platform: &str, quiet: bool) -> anyhow::Result<()> {
    let path = pull_path(image, platform);
    let response = client.post_with_auth(&path, DockerCliConfig::header_for_image(image)?, &Empty {}).await?;
    for_each_message(response, |step| {
        status_text(step).filter(|_| !quiet).into_iter().for_each(print_note);
        Ok(())
    })
    .await
}

async fn send_pull(client: &Client, path: &str, image: &str, quiet: bool) -> anyhow::Result<()> {
    let response = client.post_with_auth(path, DockerCliConfig::header_for_image(image)?, &Empty {}).await?;
    if quiet {
        for_each_message(response, |_| Ok(())).await?;
        return print_line(image);
    }
    print_progress(response).await
}

/// Returns a request body that streams `file`, or standard input if `file` is `None`.
fn file_body(file: Option<&Path>) -> anyhow::Result<Body> {
    let mut input: Box<dyn std::io::Read + Send> = match file {
        None => Box::new(std::io::stdin()),
        Some(file) => Box::new(std::fs::File::open(file).with_context(|| format!("cannot read {}", file.display()))?),
    };
    Ok(streamed_body(move |to| Ok(std::io::copy(&mut input, to).map(drop)?)))
}

/// Prints the progress messages of a response. Fails if a message reports an error.
pub(crate) async fn print_progress(response: Response<Incoming>) -> anyhow::Result<()> {
    for_each_message(response, print_message).await
}

async fn push(client: &Client, args: &PushArgs) -> anyhow::Result<()> {
    let (name, tag) = match args.image.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, tag),
        _ => (args.image.as_str(), "latest"),
    };
    let tag = if args.all_tags { "" } else { tag };
    let query = format!("?tag={}{}", escape(tag), args.platform.query('&')?);
    // A push requires `X-Registry-Auth` even without credentials. "e30=" is `{}` in Base64.
    let auth = DockerCliConfig::header_for_image(name)?.unwrap_or_else(|| "e30=".to_owned());
    let response = client.post_with_auth(&format!("/images/{name}/push{query}"), Some(auth), &Empty {}).await?;
    if args.quiet { for_each_message(response, |_| Ok(())).await } else { print_progress(response).await }
}

pub(crate) async fn remove(client: &Client, args: &RemoveArgs) -> anyhow::Result<()> {
    let platform = args.platform.query('&')?.replace("platform=", "platforms=");
    let mut failures = CollectedErrors::default();
    for image in &args.images {
        let path = format!("/images/{image}?force={}{platform}", args.force);
        let removed = async { read_json::<Vec<DeletedItem>>(client.send(Method::DELETE, &path).await?).await };
        if let Some(items) = failures.record(removed.await) {
            items.iter().try_for_each(|item| print_line(&item.to_string()))?;
        }
    }
    failures.finish()
}

async fn save(client: &Client, images: &[String], platform: &PlatformArg, output: Option<&Path>) -> anyhow::Result<()> {
    let names: Vec<_> = images.iter().map(|image| format!("names={}", escape(image))).collect();
    let response =
        client.send(Method::GET, &format!("/images/get?{}{}", names.join("&"), platform.query('&')?)).await?;
    write_to(response, output).await
}

async fn load(client: &Client, input: Option<&Path>, platform: &PlatformArg, quiet: bool) -> anyhow::Result<()> {
    let sent = client.send_archive(&format!("/images/load{}", platform.query('?')?), file_body(input)?).await?;
    if quiet {
        for_each_message(sent, |step| if step.stream.is_empty() { Ok(()) } else { print_message(step) }).await
    } else {
        print_progress(sent).await
    }
}

/// Asks all other nodes to fetch an image. Fails if any node cannot fetch it.
async fn distribute(client: &Client, image: &str) -> anyhow::Result<()> {
    let response = client.send(Method::POST, &format!("/images/{image}/distribute")).await?;
    // The progress that was last printed for each node, in steps of 10 %.
    let mut printed = BTreeMap::new();
    for_each_message(response, |step| {
        let detail = step.progress_detail.clone().unwrap_or_default();
        let (Some(current), Some(total)) = (detail.current, detail.total) else { return print_message(step) };
        let tenths = current.saturating_mul(10) / total.max(1);
        if printed.insert(step.id.clone(), tenths) == Some(tenths) {
            return Ok(());
        }
        print_line(&format!("{}: {} of {}", step.id, megabytes(current), megabytes(total)))
    })
    .await
}

/// Sends an image search request. Skep's daemon does not support search and returns an error.
pub(crate) async fn search(client: &Client, term: &str) -> anyhow::Result<()> {
    let found = client.get_unparsed(&format!("/images/search?term={}", escape(term))).await?;
    print_line(&found.to_string())
}
