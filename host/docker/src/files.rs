//! Reads images, secrets and single files of containers.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use bytes::Bytes;
use http::Method;
use hyper::body::Incoming;
use skep_api_types::container::FilesystemChange;
use skep_model::SecretBytes;

use crate::client::{Docker, DockerError, escape, read_body};
use crate::inventory::Info;

/// The value of [`FilesystemChange::kind`] for a deleted file.
const DELETED: u8 = 2;
/// The paths whose content no container expects to last, and the file that Docker adds for `--init`.
const TRANSIENT: [&str; 8] = [
    "/tmp",
    "/var/tmp",
    "/var/run",
    "/var/cache",
    "/dev",
    "/root/.cache",
    "/sbin/docker-init",
    "/usr/sbin/docker-init",
];
/// The highest number of written files that are reported for one container.
const WRITTEN_MAX: usize = 1000;

impl Docker {
    /// Returns an image as the archive of `docker save`.
    pub async fn save_image(&self, id: &str) -> Result<Incoming, DockerError> {
        Ok(self.send(Method::GET, &format!("/images/{}/get", escape(id)), Bytes::new()).await?.into_body())
    }

    /// Returns the value of a secret that the running container of a task has.
    pub async fn secret(&self, container: &str, secret: &str) -> Result<SecretBytes, DockerError> {
        if ![container, secret].iter().all(|id| id.bytes().all(|byte| byte.is_ascii_alphanumeric())) {
            return Err(DockerError::Unexpected("invalid ID of a container or a secret".into()));
        }
        let root = self.get::<Info>("/info").await?.docker_root_dir;
        let value = tokio::fs::read(root.join("containers").join(container).join("mounts/secrets").join(secret)).await;
        value
            .map(SecretBytes::new)
            .map_err(|error| DockerError::NotFound(format!("cannot read the secret's file: {error}")))
    }

    /// Returns the regular file at a path in a container, or those in a directory, by their names. The container need
    /// not run.
    pub async fn files(&self, container: &str, path: &str) -> Result<BTreeMap<String, SecretBytes>, DockerError> {
        let route = format!("/containers/{}/archive?path={}", escape(container), escape(path));
        let archive = read_body(self.send(Method::GET, &route, Bytes::new()).await?).await?;
        let read = || {
            let mut files = BTreeMap::new();
            for entry in tar::Archive::new(&archive[..]).entries()? {
                let mut entry = entry?;
                let kind = entry.header().entry_type();
                if !kind.is_file() && !kind.is_dir() {
                    return Err(std::io::Error::other("it is or has a link"));
                }
                let mut content = Vec::new();
                entry.read_to_end(&mut content)?;
                files
                    .extend(kind.is_file().then_some((entry.path()?.display().to_string(), SecretBytes::new(content))));
            }
            Ok(files)
        };
        read().map_err(|error| DockerError::Unexpected(error.to_string()))
    }

    /// Returns the files that a container has written outside of its mounts, except for temporary ones.
    pub async fn written_files(&self, id: &str) -> Result<Vec<String>, DockerError> {
        let Some(container) = self.container(id).await? else { return Ok(Vec::new()) };
        let changes: Vec<FilesystemChange> = self.get(&format!("/containers/{}/changes", escape(id))).await?;
        let mut mounted: Vec<&str> = container.mounts.iter().map(|mount| mount.destination.as_str()).collect();
        mounted.extend(container.host_config.tmpfs.keys().map(String::as_str));
        Ok(lasting_files(&changes, &mounted))
    }
}

fn lasting_files(changes: &[FilesystemChange], mounted: &[&str]) -> Vec<String> {
    let mut paths: Vec<&Path> = changes.iter().filter(|it| it.kind != DELETED).map(|it| Path::new(&it.path)).collect();
    paths.sort();
    // Docker also lists the parents of each change.
    let is_leaf = |index: &usize| paths.get(index + 1).is_none_or(|next| !next.starts_with(paths[*index]));
    let is_lasting = |path: &&Path| {
        let is_runtime = path.starts_with("/run") && !path.starts_with("/run/secrets");
        let is_bytecode = path.iter().any(|part| part == "__pycache__");
        !is_runtime && !is_bytecode && !TRANSIENT.iter().chain(mounted).any(|dir| path.starts_with(dir))
    };
    let leaves = (0..paths.len()).filter(is_leaf).map(|index| paths[index]);
    leaves.filter(is_lasting).take(WRITTEN_MAX).map(|path| path.display().to_string()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_outside_of_mounts_and_temporary_directories_are_reported() {
        let paths = [
            "/app",
            "/app/uploads/1.png",
            "/app/uploads",
            "/app-log",
            "/tmp",
            "/tmp/x",
            "/var",
            "/var/db",
            "/run/x.pid",
        ];
        let changes = paths.map(|path| FilesystemChange { path: path.into(), kind: 1 });
        assert_eq!(lasting_files(&changes, &["/var/db"]), ["/app/uploads/1.png", "/app-log"]);
    }
}
