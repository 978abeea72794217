//! Files of containers: `skep cp`, `diff`, `export` and `commit`.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hyper::Method;
use skep_api_types::Created;
use skep_api_types::container::{FilesystemChange, PathStat};

use crate::client::{Client, escape, read_json};
use crate::commands::selection::ApplicationArg;
use crate::names::Names;
use crate::output::{print_line, print_note};
use crate::pipes::{Body, read_body_with, streamed_body, write_body, write_to};

/// The directory bit of Go's `fs.FileMode`.
const DIRECTORY: u32 = 1 << 31;

#[derive(clap::Args)]
pub(crate) struct CopyArgs {
    #[command(flatten)]
    application: ApplicationArg,
    /// Archive mode (copy all uid/gid information)
    #[arg(short, long)]
    archive: bool,
    /// Always follow a symbolic link in the source path
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// CONTAINER:PATH, SERVICE:PATH, a local path, or - to read a tar archive from standard input
    source: String,
    /// CONTAINER:PATH, SERVICE:PATH, a local path, or - to write a tar archive to standard output
    target: String,
}

#[derive(clap::Args)]
pub(crate) struct CommitArgs {
    /// Author, such as "Ann Example <ann@example.com>"
    #[arg(short, long, default_value = "", hide_default_value = true)]
    author: String,
    /// Commit message
    #[arg(short, long, default_value = "", hide_default_value = true)]
    message: String,
    /// Apply a Dockerfile instruction to the created image, such as CMD ["sh"] (repeatable)
    #[arg(short, long = "change", value_name = "INSTRUCTION")]
    changes: Vec<String>,
    /// Pause the container during commit
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", action = clap::ArgAction::Set, value_name = "BOOL", hide_possible_values = true)]
    pause: bool,
    /// Disable pausing the container during commit
    #[arg(long, conflicts_with = "pause")]
    no_pause: bool,
    /// Name or ID of a container, or name of a service or a replica such as web.2
    container: String,
    /// Name of the new image, with an optional tag
    #[arg(default_value = "", hide_default_value = true)]
    image: String,
}

/// The source or target of a copy.
enum CopyLocation<'a> {
    Local(&'a str),
    Container { name: &'a str, path: &'a str },
}

impl<'a> CopyLocation<'a> {
    /// Parses `CONTAINER:PATH` or a local path. A path that starts with `/` or `.` is always local.
    fn parse(text: &'a str) -> Self {
        match text.split_once(':') {
            Some((name, path)) if !text.starts_with(['/', '.']) => Self::Container { name, path },
            _ => Self::Local(text),
        }
    }
}

pub(crate) async fn copy(client: &Client, args: &CopyArgs) -> anyhow::Result<()> {
    match (CopyLocation::parse(&args.source), CopyLocation::parse(&args.target)) {
        (CopyLocation::Container { name, path }, CopyLocation::Local(target)) => {
            copy_out(client, args, &args.application.resolver(client)?.container(name).await?, path, target).await
        }
        (CopyLocation::Local(source), CopyLocation::Container { name, path }) => {
            copy_in(client, args, source, &args.application.resolver(client)?.container(name).await?, path).await
        }
        (CopyLocation::Container { .. }, CopyLocation::Container { .. }) => {
            anyhow::bail!("copying between containers is not supported")
        }
        (CopyLocation::Local(_), CopyLocation::Local(_)) => {
            anyhow::bail!(
                "neither {:?} nor {:?} is in a container: specify one of them as CONTAINER:PATH",
                args.source,
                args.target
            )
        }
    }
}

async fn copy_out(client: &Client, args: &CopyArgs, name: &str, path: &str, target: &str) -> anyhow::Result<()> {
    let mut path = path.to_owned();
    if args.follow_link
        && let Some(PathStat { link_target, .. }) = stat(client, name, &path).await?
        && !link_target.is_empty()
    {
        path = link_target;
    }
    // The archive of `/` has absolute paths, whose hard links cannot be unpacked elsewhere.
    let requested = if target != "-" && path.trim_matches('/').is_empty() { "/." } else { &path };
    let response = client.send(Method::GET, &archive_path(name, requested)).await?;
    if target == "-" {
        return write_body(response, &mut std::io::stdout()).await;
    }
    let into_dir = target.ends_with('/') || Path::new(target).is_dir();
    anyhow::ensure!(!into_dir || Path::new(target).is_dir(), "directory {target} does not exist: create it first");
    // Do not take the name from the archive: a compromised node could overwrite other files with it.
    let file_name = Path::new(&path).file_name().filter(|_| into_dir && !path.trim_end_matches('/').ends_with("/."));
    let to = file_name.map_or_else(|| PathBuf::from(target), |name| Path::new(target).join(name));
    let keep_owners = args.archive;
    let into_dir = into_dir && file_name.is_none();
    read_body_with(response, move |archive| {
        let mut tar = tar::Archive::new(archive);
        tar.set_preserve_permissions(true);
        tar.set_preserve_ownerships(keep_owners);
        if into_dir { Ok(tar.unpack(to)?) } else { unpack_as(tar, &to) }
    })
    .await?;
    if !args.quiet {
        print_note(format!("Copied {name}:{path} to {target}"));
    }
    Ok(())
}

/// Extracts an archive's single top-level file or directory as `target`. Only writes into
/// directories from the archive, so that symlinks cannot redirect writes to other local files.
fn unpack_as(mut tar: tar::Archive<impl Read>, target: &Path) -> anyhow::Result<()> {
    let failed = || format!("cannot write {}", target.display());
    let mut directories: BTreeSet<PathBuf> = BTreeSet::new();
    for entry in tar.entries()? {
        let mut entry = entry?;
        let local_path = |archived: &Path| {
            let path: PathBuf = target.components().chain(archived.components().skip(1)).collect();
            let is_inside = path.file_name().is_some() && path.parent().is_some_and(|dir| directories.contains(dir));
            anyhow::ensure!(path == target || is_inside, "the archive contains an unsafe path: {}", archived.display());
            Ok(path)
        };
        let path = local_path(&entry.path()?)?;
        let kind = entry.header().entry_type();
        if path.is_symlink() {
            std::fs::remove_file(&path).with_context(failed)?;
        }
        if kind.is_hard_link() {
            let original = local_path(&entry.link_name()?.unwrap_or_default())?;
            std::fs::hard_link(original, &path).with_context(failed)?;
        } else {
            entry.unpack(&path).with_context(failed)?;
        }
        if kind.is_dir() {
            directories.insert(path);
        }
    }
    Ok(())
}

async fn copy_in(client: &Client, args: &CopyArgs, source: &str, name: &str, path: &str) -> anyhow::Result<()> {
    let (dir, archive) = if source == "-" {
        (path.to_owned(), streamed_body(|to| Ok(std::io::copy(&mut std::io::stdin(), to).map(drop)?)))
    } else {
        // A link at the destination is followed, and not replaced.
        let link = stat(client, name, path.trim_end_matches('/')).await?.map(|stat| stat.link_target);
        let slash = if path.ends_with('/') { "/" } else { "" };
        let followed = link.filter(|target| !target.is_empty()).map(|target| target + slash);
        let path = followed.as_deref().unwrap_or(path);
        let is_dir = stat(client, name, path).await?.is_some_and(|stat| stat.mode & DIRECTORY != 0);
        let path = if path.is_empty() { "/" } else { path };
        anyhow::ensure!(
            is_dir || !path.ends_with('/'),
            "directory {path} does not exist in container {name}: create it first"
        );
        let file_name = Path::new(source).file_name().map(|name| name.to_string_lossy().into_owned());
        if source.ends_with("/.") || source == "." {
            // Copy the content of the directory, but not the directory itself.
            if is_dir {
                (path.to_owned(), pack(source, ".", args.follow_link)?)
            } else {
                pack_renamed(source, path, args)?
            }
        } else if is_dir {
            let file_name = file_name.with_context(|| format!("cannot copy {source}: its path has no file name"))?;
            (path.to_owned(), pack(source, &file_name, args.follow_link)?)
        } else {
            pack_renamed(source, path, args)?
        }
    };
    let request = hyper::Request::builder().method(Method::PUT).header("content-type", "application/x-tar");
    let query = format!("{}&noOverwriteDirNonDir=true&copyUIDGID={}", archive_path(name, &dir), args.archive);
    client.send_request(request, &query, archive).await?;
    if !args.quiet {
        print_note(format!("Copied {source} to {name}:{path}"));
    }
    Ok(())
}

/// Returns the parent directory of `path`, and an archive of `source` that is renamed to the file
/// name of `path`.
fn pack_renamed(source: &str, path: &str, args: &CopyArgs) -> anyhow::Result<(String, Body)> {
    let path = Path::new(path);
    let name = path.file_name().with_context(|| format!("{} has no file name", path.display()))?;
    let dir = path.parent().filter(|dir| !dir.is_empty()).unwrap_or_else(|| Path::new("/"));
    Ok((dir.display().to_string(), pack(source, &name.to_string_lossy(), args.follow_link)?))
}

/// Returns a tar archive that contains `source` as `name`. If `follow_link` is set, `source` itself
/// is resolved. Symlinks inside a directory are always archived as symlinks.
fn pack(source: &str, name: &str, follow_link: bool) -> anyhow::Result<Body> {
    let name = name.to_owned();
    let failed = format!("cannot read {source}");
    let source =
        if follow_link { std::fs::canonicalize(source).with_context(|| failed.clone())? } else { source.into() };
    let is_dir = std::fs::symlink_metadata(&source).with_context(|| failed.clone())?.is_dir();
    Ok(streamed_body(move |to| {
        let mut tar = tar::Builder::new(to);
        tar.follow_symlinks(false);
        let appended = if is_dir { tar.append_dir_all(name, source) } else { tar.append_path_with_name(source, name) };
        appended.context(failed)?;
        Ok(tar.finish()?)
    }))
}

fn archive_path(name: &str, path: &str) -> String {
    format!("/containers/{}/archive?path={}", escape(name), escape(if path.is_empty() { "/" } else { path }))
}

/// Returns information about a file in a container, or `None` if it does not exist.
async fn stat(client: &Client, name: &str, path: &str) -> anyhow::Result<Option<PathStat>> {
    // Check the container first, so that a missing container is not mistaken for a missing file.
    client.require_exists(&format!("/containers/{}/json", escape(name))).await?;
    let Ok(response) = client.send(Method::HEAD, &archive_path(name, path)).await else { return Ok(None) };
    let header = response
        .headers()
        .get("x-docker-container-path-stat")
        .context("the daemon's response has no X-Docker-Container-Path-Stat header")?;
    Ok(Some(serde_json::from_slice(&BASE64_STANDARD.decode(header.as_bytes())?)?))
}

pub(crate) async fn diff(client: &Client, container: &str) -> anyhow::Result<()> {
    let (client, container) = Names::new(client).locate(container).await?;
    let changes: Vec<FilesystemChange> = client.get(&format!("/containers/{}/changes", escape(&container))).await?;
    for FilesystemChange { path, kind } in changes {
        let kind = match kind {
            0 => "C",
            1 => "A",
            _ => "D",
        };
        print_line(&format!("{kind} {path}"))?;
    }
    Ok(())
}

pub(crate) async fn export(client: &Client, container: &str, output: Option<&Path>) -> anyhow::Result<()> {
    let (client, container) = Names::new(client).locate(container).await?;
    write_to(client.send(Method::GET, &format!("/containers/{}/export", escape(&container))).await?, output).await
}

pub(crate) async fn commit(client: &Client, args: &CommitArgs) -> anyhow::Result<()> {
    let (client, container) = Names::new(client).locate(&args.container).await?;
    let mut query = format!(
        "container={}&repo={}&author={}&comment={}&pause={}",
        escape(&container),
        escape(&args.image),
        escape(&args.author),
        escape(&args.message),
        args.pause && !args.no_pause
    );
    for change in &args.changes {
        query += &format!("&changes={}", escape(change));
    }
    let created: Created = read_json(client.send(Method::POST, &format!("/commit?{query}")).await?).await?;
    print_line(&created.id)
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    #[test]
    fn locations_are_local_or_in_a_container() {
        let parse = |text| match CopyLocation::parse(text) {
            CopyLocation::Local(path) => format!("local {path}"),
            CopyLocation::Container { name, path } => format!("{name} {path}"),
        };
        for (text, want) in [
            ("web:/etc", "web /etc"),
            ("web:", "web "),
            ("/a:b", "local /a:b"),
            ("./a:b", "local ./a:b"),
            ("a", "local a"),
            ("-", "local -"),
        ] {
            assert_eq!(parse(text), want);
        }
    }

    #[test]
    fn links_in_copied_archives_stay_inside_the_target() {
        use tar::EntryType::{Directory, Link, Regular, Symlink};
        let top = tempfile::tempdir().unwrap();
        let secret = top.path().join("secret");
        std::fs::write(&secret, "unchanged").unwrap();
        let unpack = |target: &str, entries: &[(tar::EntryType, &str, &str)]| {
            let mut archive = tar::Builder::new(Vec::new());
            for &(kind, path, link) in [(Directory, "d", "-")].iter().chain(entries) {
                let mut header = tar::Header::new_gnu();
                header.set_entry_type(kind);
                header.set_size(0);
                header.set_mode(0o755);
                archive.append_link(&mut header, path, link).unwrap();
            }
            unpack_as(tar::Archive::new(archive.into_inner().unwrap().as_slice()), &top.path().join(target))
        };
        assert!(unpack("symbolic", &[(Symlink, "d/up", ".."), (Regular, "d/up/secret", "-")]).is_err());
        assert!(unpack("hard", &[(Link, "d/stolen", secret.to_str().unwrap())]).is_err());
        assert_eq!(std::fs::read_to_string(&secret).unwrap(), "unchanged");
        unpack("valid", &[(Regular, "d/a", "-"), (Link, "d/b", "d/a")]).unwrap();
        assert!(top.path().join("valid/b").is_file());
    }

    #[tokio::test]
    async fn follow_link_resolves_only_the_source_path() {
        let top = tempfile::tempdir().unwrap();
        let path = |name: &str| top.path().join(name);
        std::fs::create_dir(path("dir")).unwrap();
        std::fs::write(path("secret"), "secret").unwrap();
        std::os::unix::fs::symlink("../secret", path("dir/nested")).unwrap();
        std::os::unix::fs::symlink("dir", path("source")).unwrap();
        let body = pack(path("source").to_str().unwrap(), "copy", true).unwrap();
        let bytes = body.collect().await.unwrap().to_bytes();
        let mut archive = tar::Archive::new(&bytes[..]);
        let kinds: Vec<_> = archive.entries().unwrap().map(|entry| entry.unwrap().header().entry_type()).collect();
        assert_eq!(kinds, [tar::EntryType::Directory, tar::EntryType::Symlink]);
    }
}
