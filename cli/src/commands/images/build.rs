//! `skep build`

mod agents;
pub(crate) mod compact_progress;
pub(crate) mod inputs;
mod outputs;

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE};
use hyper::{Method, Request};
use skep_api_types::build::BuildInputs;
use skep_api_types::progress::{Aux, MissingSource, Progress};
use skep_compose::builds::BuildSecret;
use skep_compose::value_files::ValueFiles;
use skep_model::container::Ulimit;

use self::agents::ForwardedAgents;
use self::inputs::LocalInputs;
use self::outputs::BuildOutput;
use crate::client::{Client, escape};
use crate::commands::prune::{self, PruneArgs};
use crate::commands::values::{size, size_or_unlimited};
use crate::credentials::DockerCliConfig;
use crate::file_tree::plain_header;
use crate::pipes::{Body, full_body};
use crate::progress::{for_each_message, print_message};

#[derive(clap::Args)]
pub(crate) struct BuildArgs {
    /// Name and optionally a tag in the name:tag format (repeatable)
    #[arg(short, long = "tag", value_name = "NAME[:TAG]")]
    tags: Vec<String>,
    /// Path of the Dockerfile, or - for standard input [default: Dockerfile in the build context]
    #[arg(short, long)]
    file: Option<String>,
    /// Additional build context for FROM and COPY --from: a directory, docker-image://IMAGE or a URL
    /// (repeatable)
    #[arg(long = "build-context", value_name = "NAME=SOURCE")]
    build_contexts: Vec<String>,
    /// SSH agent or keys to expose to RUN --mount=type=ssh, as default or ID[=SOCKET|KEY[,KEY]]
    /// (repeatable)
    #[arg(long, value_name = "SSH")]
    ssh: Vec<String>,
    /// Set a build-time variable; without a value, the client's value is used (repeatable)
    #[arg(long = "build-arg", value_name = "NAME[=VALUE]")]
    build_args: Vec<String>,
    /// Set metadata for the image (repeatable)
    #[arg(long = "label", value_name = "KEY=VALUE")]
    labels: Vec<String>,
    /// Set the target build stage to build
    #[arg(long, default_value = "", hide_default_value = true)]
    target: String,
    /// Do not use cache when building the image
    #[arg(long)]
    no_cache: bool,
    /// Always attempt to pull a newer version of the base images
    #[arg(long)]
    pub(crate) pull: bool,
    /// Suppress the build output and print image ID on success
    #[arg(short, long)]
    quiet: bool,
    /// Export the result: DIRECTORY for its files, - for a tar archive of them on standard output, or
    /// type=local|tar|oci|docker,dest=PATH (repeatable)
    #[arg(short, long = "output", value_name = "OUTPUT", value_parser = BuildOutput::parse)]
    outputs: Vec<BuildOutput>,
    /// Write the image ID to the file
    #[arg(long, value_name = "FILE")]
    iidfile: Option<PathBuf>,
    /// Set the networking mode for the RUN instructions: bridge, host, none or a network name
    #[arg(long, default_value = "", hide_default_value = true)]
    network: String,
    /// Allow an extra privileged entitlement, such as network.host for RUN --network=host
    /// (repeatable)
    #[arg(long, value_name = "ENTITLEMENT")]
    allow: Vec<String>,
    /// Add a custom host-to-IP mapping to /etc/hosts during build (repeatable)
    #[arg(long = "add-host", value_name = "NAME:IP")]
    hosts: Vec<String>,
    /// Set the target platform for build, such as linux/arm64
    #[arg(long, default_value = "", hide_default_value = true)]
    platform: String,
    /// Secret to expose to RUN --mount=type=secret, as id=ID[,src=FILE] or id=ID[,env=NAME]
    /// (repeatable)
    #[arg(long = "secret", value_name = "SECRET")]
    secrets: Vec<String>,
    /// Further secrets, from a Compose file.
    #[arg(skip)]
    pub(crate) secret_values: Vec<BuildSecret>,
    /// The rule for the files in the contexts, from a Compose file.
    #[arg(skip)]
    pub(crate) value_files: ValueFiles,
    /// The application for which `skep up` builds the image.
    #[arg(skip)]
    pub(crate) application: String,
    /// Only use the layers of this image as build cache (repeatable)
    #[arg(long, value_name = "IMAGE")]
    cache_from: Vec<String>,
    /// Accepted for compatibility with docker; intermediate containers are always removed
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide = true)]
    rm: Option<bool>,
    #[arg(long, hide = true)]
    force_rm: bool,
    #[arg(long, hide = true)]
    compress: bool,
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide = true)]
    disable_content_trust: Option<bool>,
    /// Memory limit of each RUN instruction, such as 512m
    #[arg(short, long, value_name = "SIZE")]
    memory: Option<String>,
    /// Swap limit equal to memory plus swap; -1 to enable unlimited swap
    #[arg(long, value_name = "SIZE", allow_hyphen_values = true)]
    memory_swap: Option<String>,
    /// CPU shares (relative weight)
    #[arg(short, long, value_name = "N")]
    cpu_shares: Option<u64>,
    /// Limit the CPU CFS (Completely Fair Scheduler) period, in microseconds
    #[arg(long, value_name = "N")]
    cpu_period: Option<u64>,
    /// Limit the CPU CFS (Completely Fair Scheduler) quota, in microseconds per period
    #[arg(long, value_name = "N")]
    cpu_quota: Option<i64>,
    /// CPUs in which to allow execution, such as 0-3 or 0,1
    #[arg(long, value_name = "CPUS", default_value = "", hide_default_value = true)]
    cpuset_cpus: String,
    /// Memory nodes (NUMA) in which to allow execution, such as 0-3 or 0,1
    #[arg(long, value_name = "NODES", default_value = "", hide_default_value = true)]
    cpuset_mems: String,
    /// Parent cgroup for the RUN instructions
    #[arg(long, value_name = "PATH", default_value = "", hide_default_value = true)]
    cgroup_parent: String,
    /// Security option (not supported) (repeatable)
    #[arg(long, value_name = "OPTION")]
    security_opt: Vec<String>,
    /// Squash newly built layers into a single new layer (not supported)
    #[arg(long)]
    squash: bool,
    #[arg(long, default_value = "", hide = true)]
    isolation: String,
    /// Size of /dev/shm, such as 64m
    #[arg(long, value_name = "SIZE")]
    shm_size: Option<String>,
    /// Ulimit option, as NAME=SOFT[:HARD] (repeatable)
    #[arg(long = "ulimit", value_name = "ULIMIT")]
    ulimits: Vec<Ulimit>,
    /// Build context: a directory, the URL of a tar archive, Dockerfile or Git repository
    /// (URL#REF:DIRECTORY), or - to read a tar archive or Dockerfile from standard input
    context: PathBuf,
}

impl BuildArgs {
    /// Returns the path of the Dockerfile, which is absolute or relative to the context.
    fn dockerfile(&self) -> &str {
        let exists = |name| self.context.join(name).exists();
        match self.file.as_deref() {
            None | Some("Dockerfile") if !exists("Dockerfile") && exists("dockerfile") => "dockerfile",
            file => file.unwrap_or("Dockerfile"),
        }
    }

    /// Returns the URL of the context if the daemon downloads it.
    fn remote(&self) -> Option<&str> {
        self.context.to_str().filter(|context| is_remote(context))
    }
}

/// Converts KEY=VALUE pairs to a map. A key without a value takes its value from the client's
/// environment, if set.
fn arguments(pairs: &[String]) -> BTreeMap<&str, Option<String>> {
    let pair = |text: &'_ String| text.split_once('=').map(|(_, value)| value.to_owned());
    let name = |text: &'_ str| text.find('=').unwrap_or(text.len());
    pairs.iter().map(|text| (&text[..name(text)], pair(text).or_else(|| std::env::var(text).ok()))).collect()
}

/// Returns the query parameters of the build request, except for a remote context.
fn query(args: &BuildArgs) -> anyhow::Result<String> {
    let amount = |text: &Option<String>| size_or_unlimited(text.as_ref()).map(|bytes| bytes.unwrap_or(0));
    let mut query = format!(
        "dockerfile={}&nocache={}&pull={}&q={}&target={}&buildargs={}&labels={}&networkmode={}&platform={}\
         &memory={}&memswap={}&shmsize={}&ulimits={}&squash={}",
        escape(args.dockerfile()),
        args.no_cache,
        args.pull,
        args.quiet,
        escape(&args.target),
        escape(&serde_json::to_string(&arguments(&args.build_args))?),
        escape(&serde_json::to_string(&arguments(&args.labels))?),
        escape(&args.network),
        escape(&args.platform),
        amount(&args.memory)?,
        amount(&args.memory_swap)?,
        amount(&args.shm_size)?,
        escape(&serde_json::to_string(&args.ulimits)?),
        args.squash,
    );
    let number = |name: &str, number: Option<String>| number.map(|number| (name.to_owned(), number));
    let text = |name: &str, text: &String| (!text.is_empty()).then(|| (name.to_owned(), text.clone()));
    // Serializing a list of strings cannot fail.
    let json = |list: &[String]| serde_json::to_string(list).unwrap_or_default();
    let list = |name: &str, list: &[String]| (!list.is_empty()).then(|| (name.to_owned(), json(list)));
    for (name, value) in [
        number("cpushares", args.cpu_shares.map(|n| n.to_string())),
        number("cpuperiod", args.cpu_period.map(|n| n.to_string())),
        number("cpuquota", args.cpu_quota.map(|n| n.to_string())),
        text("cpusetcpus", &args.cpuset_cpus),
        text("cpusetmems", &args.cpuset_mems),
        text("cgroupparent", &args.cgroup_parent),
        text("isolation", &args.isolation),
        list("cachefrom", &args.cache_from),
        list("securityopt", &args.security_opt),
        list("allow", &args.allow),
    ]
    .into_iter()
    .flatten()
    {
        query += &format!("&{name}={}", escape(&value));
    }
    for host in &args.hosts {
        query += &format!("&extrahosts={}", escape(host));
    }
    for tag in &args.tags {
        query += &format!("&t={}", escape(tag));
    }
    Ok(query)
}

pub(crate) async fn build(client: &Client, mut args: Box<BuildArgs>) -> anyhow::Result<()> {
    outputs::check(&args.outputs, &args.platform, &args.tags)?;
    let is_stdout_taken = args.outputs.iter().any(BuildOutput::uses_stdout);
    let mut built = None;
    let show = |step: &Progress| {
        if let Some(Aux::Image { id }) = &step.aux {
            built = Some(id.clone());
        }
        if is_stdout_taken { Ok(std::io::stderr().write_all(step.stream.as_bytes())?) } else { print_message(step) }
    };
    build_image(client, &mut args, show).await?;

    for output in &args.outputs {
        let id = built.as_deref().context("the daemon has not sent the ID of the image")?;
        output.write(client, id, &args.tags).await?;
    }
    Ok(())
}

/// Sends the build by the route that its inputs need, and passes each progress message to `show`.
async fn build_image(
    client: &Client,
    args: &mut BuildArgs,
    show: impl FnMut(&Progress) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if args.file.as_deref() == Some("-") {
        let text = std::io::read_to_string(std::io::stdin()).context("cannot read the Dockerfile")?;
        return build_with_inputs(client, args, LocalInputs::read(args, Some(&text))?, show).await.map(drop);
    }
    // Unlike the path in a Compose file, `--file` is relative to the working directory.
    if let Some(file) = args.file.as_ref().filter(|_| args.context.is_dir()) {
        let file = std::path::absolute(file)?;
        let in_context = file.strip_prefix(std::path::absolute(&args.context)?).unwrap_or(&file);
        args.file = Some(in_context.to_string_lossy().into_owned());
    }

    let args = &*args;
    if inputs::needs_skep_route(args) {
        return build_with_inputs(client, args, LocalInputs::read(args, None)?, show).await.map(drop);
    }
    let path = format!("/build?{}", query(args)?);
    if args.remote().is_some() {
        return send(client, args, &path, full_body(""), show).await;
    } else if args.context == Path::new("-") {
        return send(client, args, &path, read_standard_input()?, show).await;
    }
    let inputs = LocalInputs::read(args, None)?;
    let pack = |inputs: LocalInputs| inputs.pack_for_docker(client, Path::new(args.dockerfile()));
    send_with_sources(client, args, &path, inputs, pack, show).await.map(drop)
}

/// The files that a build has read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FilesRead {
    /// Only those that the Dockerfile names, and that [`LocalInputs::hash`] covers.
    Predicted,
    /// Also others, for example for the ONBUILD instructions of a base image.
    More,
}

/// Sends a build with the files that its Dockerfile names. Repeats it with any others that the builder asks for.
async fn send_with_sources(
    client: &Client,
    args: &BuildArgs,
    path: &str,
    mut inputs: LocalInputs,
    pack: impl Fn(LocalInputs) -> Body,
    mut show: impl FnMut(&Progress) -> anyhow::Result<()>,
) -> anyhow::Result<FilesRead> {
    let mut read = FilesRead::Predicted;
    loop {
        let sources = serde_json::to_string(&inputs.sources.as_ref().map(|sources| &sources.0))?;
        let path = format!("{path}&sources={}", escape(&sources));
        let Err(error) = send(client, args, &path, pack(inputs.clone()), &mut show).await else { return Ok(read) };
        let missing: MissingSource = error.downcast()?;
        let is_new = inputs.sources.as_mut().is_some_and(|sources| sources.add(&missing.context, &missing.pattern));
        anyhow::ensure!(is_new, missing);
        read = FilesRead::More;
    }
}

/// Builds through Skep's own route, and passes each progress message to `show`.
pub(crate) async fn build_with_inputs(
    client: &Client,
    args: &BuildArgs,
    inputs: LocalInputs,
    show: impl FnMut(&Progress) -> anyhow::Result<()>,
) -> anyhow::Result<FilesRead> {
    let agents = ForwardedAgents::start(client, &args.ssh).await?;
    let described = serde_json::to_string(&BuildInputs {
        contexts: inputs.additional_contexts(),
        agents: agents.keys.clone(),
        application: args.application.clone(),
    })?;
    let path = format!("/skep/v1/build?{}&inputs={}", query(args)?, escape(&described));
    send_with_sources(client, args, &path, inputs, |inputs| inputs.pack(client), show).await
}

async fn send(
    client: &Client,
    args: &BuildArgs,
    path: &str,
    context: Body,
    mut show: impl FnMut(&Progress) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let remote = args.remote().map(|url| format!("&remote={}", escape(url))).unwrap_or_default();
    let mut request = Request::builder()
        .method(Method::POST)
        .header("content-type", "application/x-tar")
        .header("x-registry-config", DockerCliConfig::header_for_build()?);
    if !args.secrets.is_empty() || !args.secret_values.is_empty() {
        request = request.header("x-skep-build-secrets", secrets(args)?);
    }
    let mut id = None;
    let response = client.send_request(request, &format!("{path}{remote}"), context).await?;
    for_each_message(response, |step| {
        if let Some(Aux::Image { id: built }) = &step.aux {
            id = Some(built.clone());
        }
        show(step)
    })
    .await?;
    match (&args.iidfile, id) {
        (Some(path), Some(id)) => std::fs::write(path, id).with_context(|| format!("cannot write {}", path.display())),
        _ => Ok(()),
    }
}

/// Returns the `X-Skep-Build-Secrets` header, which contains the secrets by ID.
fn secrets(args: &BuildArgs) -> anyhow::Result<String> {
    /// Maximum size of the secrets header. It must fit the daemon's limit for all request headers.
    const LEN_MAX: usize = 200 << 10;
    let values = args.secret_values.iter();
    let mut secrets: BTreeMap<_, _> =
        values.map(|secret| (secret.id.as_str(), BASE64_STANDARD.encode(secret.value.expose()))).collect();
    for text in &args.secrets {
        let read = |names: &[&str]| {
            let mut pairs = text.split(',').filter_map(|part| part.split_once('='));
            pairs.find(|(name, _)| names.contains(name)).map(|(_, value)| value)
        };
        let id = read(&["id"]).with_context(|| format!("invalid secret {text:?}: id=ID is missing"))?;
        let bytes = match (read(&["src", "source"]), read(&["env"])) {
            (Some(file), _) => std::fs::read(file).with_context(|| format!("secret {id}: cannot read {file}"))?,
            (None, Some(name)) => std::env::var(name)
                .with_context(|| format!("secret {id}: environment variable {name} is not set"))?
                .into_bytes(),
            // As in Docker, default to the environment variable `id`, then to the file `id`.
            (None, None) => match std::env::var(id) {
                Ok(value) => value.into_bytes(),
                Err(_) => std::fs::read(id)
                    .with_context(|| format!("secret {id}: no environment variable or readable file has this name"))?,
            },
        };
        secrets.insert(id, BASE64_STANDARD.encode(bytes));
    }
    let header = BASE64_URL_SAFE.encode(serde_json::to_vec(&secrets)?);
    anyhow::ensure!(
        header.len() <= LEN_MAX,
        "the secrets are too large: the maximum total size is {} KiB",
        LEN_MAX >> 11
    );
    Ok(header)
}

/// Returns whether the daemon downloads this build context.
fn is_remote(context: &str) -> bool {
    ["http://", "https://", "git://", "ssh://", "git@", "github.com/"].iter().any(|start| context.starts_with(start))
        && !Path::new(context).is_dir()
}

/// Returns the standard input as the tar archive of a build context.
fn read_standard_input() -> anyhow::Result<Body> {
    let mut input = Vec::new();
    std::io::stdin().read_to_end(&mut input)?;
    // Archives are recognized by their magic number. Any other input is a Dockerfile.
    let compressed = [&[0x1f, 0x8b][..], b"BZh", &[0xfd, b'7', b'z'], &[0x28, 0xb5, 0x2f, 0xfd]];
    let is_archive = input.get(257..262) == Some(b"ustar") || compressed.iter().any(|magic| input.starts_with(magic));
    if is_archive {
        return Ok(full_body(input));
    }
    let mut header = plain_header(input.len() as u64);
    let mut tar = tar::Builder::new(Vec::new());
    tar.append_data(&mut header, "Dockerfile", input.as_slice())?;
    Ok(full_body(tar.into_inner()?))
}

/// `skep builder …`
#[derive(clap::Subcommand)]
pub(crate) enum BuilderCommand {
    /// Build an image from a Dockerfile
    Build(Box<BuildArgs>),
    /// Remove build cache
    Prune {
        /// Accepted for compatibility with docker; all unused build cache is always removed
        #[arg(short, long, hide = true)]
        all: bool,
        /// Keep this much of the build cache, such as 10GB
        #[arg(long, alias = "max-used-space", alias = "reserved-space", value_name = "BYTES", value_parser = size)]
        keep_storage: Option<i64>,
        #[command(flatten)]
        prune: PruneArgs,
    },
}

pub(crate) async fn run_builder(client: &Client, command: BuilderCommand) -> anyhow::Result<()> {
    match command {
        BuilderCommand::Build(args) => build(client, args).await,
        BuilderCommand::Prune { keep_storage, prune, .. } => prune::run_builds(client, &prune, keep_storage).await,
    }
}
