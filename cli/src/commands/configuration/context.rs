//! `skep context …`

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use serde::Serialize;

use crate::context::{ContextMetadataFile, ContextStore, NamedContext, check_name};
use crate::credentials::{DEFAULT_CONTEXT, DockerCliConfig};
use crate::endpoint::{DaemonEndpoint, TlsFiles};
use crate::output::{FormatArg, ListArgs, print_line};

#[derive(clap::Subcommand)]
pub(crate) enum ContextCommand {
    /// Create a context
    Create {
        /// Name of the context
        name: String,
        /// Description of the context
        #[arg(long, default_value = "", hide_default_value = true)]
        description: String,
        /// Set the endpoint, such as host=tcp://HOST:2376,ca=FILE,cert=FILE,key=FILE or
        /// host=ssh://USER@HOST
        #[arg(long, value_name = "host=…", required_unless_present = "from")]
        docker: Option<String>,
        /// Create the context from an existing one
        #[arg(long, value_name = "CONTEXT", conflicts_with = "docker")]
        from: Option<String>,
    },
    /// Update a context
    Update {
        /// Name of the context
        name: String,
        /// Description of the context
        #[arg(long)]
        description: Option<String>,
        /// Set the endpoint, in the format of 'context create --docker'
        #[arg(long, value_name = "host=…")]
        docker: Option<String>,
    },
    /// Export a context, including its private key, to a tar archive
    Export {
        /// Name of the context
        name: String,
        /// File to write to, or - for standard output [default: NAME.dockercontext]
        file: Option<PathBuf>,
    },
    /// Import a context from a tar archive
    Import {
        /// Name of the new context
        name: String,
        /// File written by 'context export', or - for standard input
        file: PathBuf,
    },
    /// List contexts
    Ls(ListArgs),
    /// Display detailed information on one or more contexts
    Inspect {
        /// Names of the contexts [default: the current context]
        names: Vec<String>,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Print the name of the current context
    Show,
    /// Set the current context
    Use {
        /// Name of the context, or default
        name: String,
    },
    /// Remove one or more contexts
    Rm {
        /// Remove a context even if it is in use, and ignore contexts that do not exist
        #[arg(short, long)]
        force: bool,
        /// Names of the contexts
        #[arg(required = true)]
        names: Vec<String>,
    },
}

/// Creates a context from the value of `--docker`, or by copying the context named in `--from`.
fn create(
    store: &ContextStore,
    name: String,
    description: String,
    docker: Option<&str>,
    from: Option<&str>,
) -> anyhow::Result<()> {
    check_name(&name)?;
    if store.exists(&name) {
        bail!("context {name:?} already exists: use 'skep context update' to change it");
    }
    let (host, tls) = match from {
        Some(from) => {
            let from = store.find(from)?;
            (from.host.clone(), from.tls().unwrap_or_default())
        }
        None => parse_endpoint(docker.unwrap_or_default())?,
    };
    let skip_verify = tls.skip_verify;
    store.store(&NamedContext { name: name.clone(), description, host, skip_verify, tls_dir: PathBuf::new() }, &tls)?;
    print_line(&name)
}

/// Runs a command. `current` is the name of the selected context.
pub(crate) fn run(command: ContextCommand, current: &str) -> anyhow::Result<()> {
    let store = ContextStore::open()?;
    match command {
        ContextCommand::Create { name, description, docker, from } => {
            create(&store, name, description, docker.as_deref(), from.as_deref())
        }
        ContextCommand::Update { name, description, docker } => {
            let mut context = store.find(&name)?;
            let mut tls = TlsFiles::default();
            if let Some(docker) = docker {
                (context.host, tls) = parse_endpoint(&docker)?;
                context.skip_verify = tls.skip_verify;
            }
            context.description = description.unwrap_or(context.description);
            store.store(&context, &tls)?;
            print_line(&name)
        }
        ContextCommand::Export { name, file } => export(&store, &name, file),
        ContextCommand::Import { name, file } => {
            let archive: Box<dyn io::Read> = if file == Path::new("-") {
                Box::new(io::stdin())
            } else {
                Box::new(File::open(&file).with_context(|| format!("cannot read {}", file.display()))?)
            };
            store.import(&name, archive).with_context(|| format!("cannot import {}", file.display()))?;
            print_line(&name)
        }
        ContextCommand::Ls(list) => self::list(&store, &list, current),
        ContextCommand::Inspect { names, format } => {
            let names = if names.is_empty() { vec![current.to_owned()] } else { names };
            let all = names.iter().map(|name| describe(&store, name)).collect::<anyhow::Result<Vec<_>>>()?;
            format.print_all(&all)
        }
        ContextCommand::Show => print_line(current),
        ContextCommand::Use { name } => {
            if name != DEFAULT_CONTEXT {
                store.find(&name)?;
            }
            DockerCliConfig::load()?.set_context(&name)?;
            print_line(&name)
        }
        ContextCommand::Rm { force, names } => {
            for name in names {
                check_name(&name)?;
                if !force {
                    store.find(&name)?;
                    if name == current {
                        bail!("context {name:?} is in use: select another one with 'skep context use', or use --force");
                    }
                }
                store.remove(&name)?;
                let mut config = DockerCliConfig::load()?;
                if config.context() == Some(&name) {
                    config.set_context(DEFAULT_CONTEXT)?;
                }
                print_line(&name)?;
            }
            Ok(())
        }
    }
}

fn export(store: &ContextStore, name: &str, file: Option<PathBuf>) -> anyhow::Result<()> {
    if file.as_deref() == Some(Path::new("-")) {
        if io::stdout().is_terminal() {
            bail!("cannot write an archive to a terminal: specify a file");
        }
        return store.export(name, io::stdout());
    }
    let file = file.unwrap_or_else(|| format!("{name}.dockercontext").into());
    store.find(name)?;
    // Only the owner may read the archive, because it contains a private key.
    let new = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&file);
    let new = new.with_context(|| format!("cannot create {}", file.display()))?;
    store.export(name, new)?;
    print_line(&format!("Written file {}", file.display()))
}

/// A table row of `skep context ls`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ContextRow {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    /// The context's name, with a marker if it is the current context.
    marked: String,
    description: String,
    docker_endpoint: String,
    current: bool,
}

fn list(store: &ContextStore, list: &ListArgs, current: &str) -> anyhow::Result<()> {
    let row = |NamedContext { name, description, host, .. }| {
        let is_current = name == current;
        ContextRow {
            id: name.clone(),
            marked: if is_current { format!("{name} *") } else { name.clone() },
            name,
            description,
            docker_endpoint: host,
            current: is_current,
        }
    };
    let mut default = default_context();
    default.description = "Command-line options and environment variables".to_owned();
    let rows: Vec<ContextRow> = std::iter::once(default).chain(store.list()).map(row).collect();
    list.print(&[("Marked", "NAME"), ("Description", "DESCRIPTION"), ("DockerEndpoint", "DOCKER ENDPOINT")], &rows)
}

/// Returns the built-in context named `default`.
fn default_context() -> NamedContext {
    let host = crate::client::host_from_environment().unwrap_or_else(|| crate::client::DEFAULT_HOST.to_owned());
    let description = String::new();
    let tls_dir = PathBuf::new();
    NamedContext { name: DEFAULT_CONTEXT.to_owned(), description, host, skip_verify: false, tls_dir }
}

/// The output of `skep context inspect` for one context.
#[derive(Serialize)]
struct ContextDetails {
    #[serde(flatten)]
    meta: ContextMetadataFile,
    /// The names of the TLS files, by endpoint.
    #[serde(rename = "TLSMaterial")]
    tls_material: BTreeMap<&'static str, Vec<&'static str>>,
}

fn describe(store: &ContextStore, name: &str) -> anyhow::Result<ContextDetails> {
    if name == DEFAULT_CONTEXT {
        return Ok(ContextDetails { meta: default_context().meta(), tls_material: BTreeMap::new() });
    }
    let context = store.find(name)?;
    let files = TlsFiles::in_dir(&context.tls_dir);
    let names = [("ca.pem", &files.ca), ("cert.pem", &files.cert), ("key.pem", &files.key)];
    let names: Vec<_> = names.into_iter().filter(|(_, file)| file.is_some()).map(|(name, _)| name).collect();
    let tls_material = if names.is_empty() { BTreeMap::new() } else { BTreeMap::from([("docker", names)]) };
    Ok(ContextDetails { meta: context.meta(), tls_material })
}

/// Parses `host=…,ca=FILE,cert=FILE,key=FILE,skip-tls-verify=true`.
fn parse_endpoint(text: &str) -> anyhow::Result<(String, TlsFiles)> {
    let mut host = None;
    let mut tls = TlsFiles::default();
    for part in text.split(',').filter(|part| !part.is_empty()) {
        let (key, value) =
            part.split_once('=').with_context(|| format!("invalid endpoint option {part:?}: expected NAME=VALUE"))?;
        match key {
            "host" => host = Some(value.to_owned()),
            "ca" => tls.ca = Some(value.into()),
            "cert" => tls.cert = Some(value.into()),
            "key" => tls.key = Some(value.into()),
            "skip-tls-verify" => tls.skip_verify = value.parse().context("skip-tls-verify must be true or false")?,
            _ => bail!("unknown endpoint option {key:?}: use host, ca, cert, key or skip-tls-verify"),
        }
    }
    let host =
        host.context("the host is missing: add host=tcp://HOST:2376, host=ssh://USER@HOST or host=unix://PATH")?;
    let uses_tls = tls.ca.is_some() || tls.cert.is_some() || tls.skip_verify;
    // Reject invalid endpoints before they are stored.
    DaemonEndpoint::parse(&host, uses_tls.then_some(&tls))?;
    Ok((host, tls))
}
