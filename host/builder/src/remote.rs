//! Build contexts that the daemon downloads: archives, single Dockerfiles and git repositories.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::path::{Path, PathBuf};

use skep_model::with_causes;

use crate::git::{GitCredentials, GitSource};
use crate::rights::RootRights;

/// A downloaded build context.
#[derive(Debug)]
pub struct RemoteContext {
    pub root: PathBuf,
    /// Whether the context consists of a single file, saved as `Dockerfile`.
    pub is_dockerfile: bool,
}

/// Returns whether the build arguments request the `.git` directory of the build context.
pub fn keep_git_dir(build_args: &BTreeMap<String, Option<String>>) -> bool {
    build_args
        .get("BUILDKIT_CONTEXT_KEEP_GIT_DIR")
        .and_then(Option::as_deref)
        .is_some_and(|value| matches!(value.to_ascii_lowercase().as_str(), "1" | "t" | "true"))
}

/// Downloads a build context into a directory. If it is a git repository, `keep_git_dir`
/// determines whether to keep the `.git` directory. Git uses the credentials of root.
pub async fn fetch(_: RootRights, remote: &str, keep_git_dir: bool, into: &Path) -> Result<RemoteContext, String> {
    let remote = match remote.starts_with("github.com/") {
        true => &format!("https://{}.git", remote.trim_end_matches(".git")),
        false => remote,
    };
    if let Some(source) = GitSource::parse(remote)? {
        return source
            .fetch(into, keep_git_dir, GitCredentials::Host)
            .await
            .map(|root| RemoteContext { root, is_dockerfile: false });
    }
    if !remote.starts_with("http://") && !remote.starts_with("https://") {
        return Err(format!(
            "unsupported build context {remote:?}: use the URL of an archive, of a Dockerfile or of a git repository"
        ));
    }
    let file = crate::download(remote, into).await?;
    let root = into.to_owned();
    let result = tokio::task::spawn_blocking(move || extract(file, root)).await;
    result.map_err(|error| error.to_string())?.map_err(|error| with_causes(&error))
}

/// The number of bytes that are examined to distinguish a Dockerfile from an archive.
const HEAD_LEN: u64 = 8 << 10;

/// Saves a text file as the Dockerfile in `root`. Unpacks any other file there as an archive.
fn extract(mut file: File, root: PathBuf) -> io::Result<RemoteContext> {
    let mut head = Vec::new();
    (&file).take(HEAD_LEN).read_to_end(&mut head)?;
    file.rewind()?;
    // `head` is only the start of the file, so accept an incomplete UTF-8 character at its end
    // (`error_len` is `None`).
    let is_utf8 = std::str::from_utf8(&head).err().is_none_or(|error| error.error_len().is_none());
    let is_dockerfile = is_utf8 && !head.contains(&0);
    if is_dockerfile {
        io::copy(&mut file, &mut File::create(root.join("Dockerfile"))?)?;
    } else {
        crate::unpack_context(io::BufReader::new(file), &root)?;
    }
    Ok(RemoteContext { root, is_dockerfile })
}
