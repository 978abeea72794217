//! Contexts, which are named daemon endpoints. They are stored in the same files as those of the
//! Docker CLI, so that both clients share them.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::credentials::{DEFAULT_CONTEXT, DockerCliConfig};
use crate::endpoint::TlsFiles;

/// Paths in an exported archive: the metadata of the context, and the directory of its TLS files.
const META_FILE: &str = "meta.json";
const TLS_DIR: &str = "tls/docker/";
const TLS_FILES: [&str; 3] = ["ca.pem", "cert.pem", "key.pem"];
/// Maximum size of an imported archive, in bytes.
const MAX_ARCHIVE_LEN: u64 = 10 << 20;

/// The content of `meta.json`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ContextMetadataFile {
    pub(crate) name: String,
    pub(crate) metadata: ContextMetadata,
    pub(crate) endpoints: ContextEndpoints,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ContextMetadata {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) description: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ContextEndpoints {
    pub(crate) docker: DockerEndpoint,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DockerEndpoint {
    #[serde(rename = "Host")]
    pub(crate) host: String,
    #[serde(rename = "SkipTLSVerify")]
    pub(crate) skip_verify: bool,
}

/// The directory that contains all contexts.
pub(crate) struct ContextStore {
    dir: PathBuf,
}

/// A stored context.
#[derive(Clone, Debug)]
pub(crate) struct NamedContext {
    pub(crate) name: String,
    pub(crate) description: String,
    pub(crate) host: String,
    pub(crate) skip_verify: bool,
    /// Directory of the context's TLS files.
    pub(crate) tls_dir: PathBuf,
}

impl NamedContext {
    /// Returns the TLS settings, or `None` if the context does not use TLS.
    pub(crate) fn tls(&self) -> Option<TlsFiles> {
        let files = TlsFiles { skip_verify: self.skip_verify, ..TlsFiles::in_dir(&self.tls_dir) };
        (self.skip_verify || files.ca.is_some() || files.cert.is_some()).then_some(files)
    }

    pub(crate) fn meta(&self) -> ContextMetadataFile {
        let docker = DockerEndpoint { host: self.host.clone(), skip_verify: self.skip_verify };
        let metadata = ContextMetadata { description: self.description.clone() };
        ContextMetadataFile { name: self.name.clone(), metadata, endpoints: ContextEndpoints { docker } }
    }
}

impl ContextStore {
    pub(crate) fn open() -> anyhow::Result<Self> {
        Ok(Self { dir: DockerCliConfig::dir()?.join("contexts") })
    }

    fn meta(&self, name: &str) -> PathBuf {
        self.dir.join("meta").join(digest(name)).join("meta.json")
    }

    fn tls_dir(&self, name: &str) -> PathBuf {
        self.dir.join("tls").join(digest(name)).join("docker")
    }

    pub(crate) fn find(&self, name: &str) -> anyhow::Result<NamedContext> {
        let path = self.meta(name);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                bail!("context {name:?} does not exist: run 'skep context ls' to list the existing ones")
            }
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        self.read(&bytes).with_context(|| format!("{} is not a valid context", path.display()))
    }

    fn read(&self, bytes: &[u8]) -> anyhow::Result<NamedContext> {
        let ContextMetadataFile { name, metadata, endpoints } = skep_api_types::json::read(bytes)?;
        let DockerEndpoint { host, skip_verify } = endpoints.docker;
        anyhow::ensure!(!name.is_empty(), "the context has no name");
        anyhow::ensure!(!host.is_empty(), "the context has no daemon address");
        let tls_dir = self.tls_dir(&name);
        Ok(NamedContext { name, description: metadata.description, host, skip_verify, tls_dir })
    }

    /// Returns all valid contexts, sorted by name.
    pub(crate) fn list(&self) -> Vec<NamedContext> {
        let entries = fs::read_dir(self.dir.join("meta")).into_iter().flatten().flatten();
        let contexts = entries.filter_map(|entry| self.read(&fs::read(entry.path().join("meta.json")).ok()?).ok());
        let mut contexts: Vec<_> = contexts.collect();
        contexts.sort_by(|a, b| a.name.cmp(&b.name));
        contexts
    }

    /// Stores a context. Existing TLS files are kept unless `tls` replaces them.
    pub(crate) fn store(&self, context: &NamedContext, tls: &TlsFiles) -> anyhow::Result<()> {
        self.write(context, &contents(tls)?)
    }

    fn write(&self, context: &NamedContext, tls: &[(String, Vec<u8>)]) -> anyhow::Result<()> {
        let dir = self.tls_dir(&context.name);
        for (name, bytes) in tls {
            write_private(&dir.join(name), bytes)?;
        }
        write_private(&self.meta(&context.name), &serde_json::to_vec(&context.meta())?)
    }

    /// Writes a context, including its private key, to a tar archive in Docker's format.
    pub(crate) fn export(&self, name: &str, to: impl io::Write) -> anyhow::Result<()> {
        let context = self.find(name)?;
        let tls = contents(&TlsFiles::in_dir(&context.tls_dir))?;
        let mut archive = tar::Builder::new(to);
        let mut add = |path: &str, bytes: &[u8]| {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            header.set_mode(0o600);
            archive.append_data(&mut header, path, bytes)
        };
        add(META_FILE, &serde_json::to_vec(&context.meta())?)?;
        for (file, bytes) in &tls {
            add(&format!("{TLS_DIR}{file}"), bytes)?;
        }
        archive.into_inner()?.flush()?;
        Ok(())
    }

    /// Imports a context from a tar archive under the given name.
    pub(crate) fn import(&self, name: &str, from: impl io::Read) -> anyhow::Result<()> {
        check_name(name)?;
        if self.exists(name) {
            bail!("context {name:?} already exists: remove it with 'skep context rm', or choose another name");
        }
        let mut imported = None;
        let mut tls = Vec::new();
        let mut bytes_read = Vec::new();
        let len = from.take(MAX_ARCHIVE_LEN).read_to_end(&mut bytes_read)? as u64;
        // The Docker CLI omits the padding of the last file and the end-of-archive blocks.
        bytes_read.resize(bytes_read.len().next_multiple_of(512) + 1024, 0);
        let mut archive = tar::Archive::new(bytes_read.as_slice());
        for entry in archive.entries()? {
            let mut entry = entry.context("not an archive written by 'context export'")?;
            let path = entry.path()?.to_string_lossy().into_owned();
            if entry.header().entry_type().is_dir() {
                continue;
            }
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes)?;
            anyhow::ensure!(
                entry.raw_file_position() + entry.size() <= len,
                "the archive is truncated in the middle of {path}"
            );
            match path.strip_prefix(TLS_DIR) {
                None if path == META_FILE => {
                    imported = Some(self.read(&bytes).with_context(|| format!("invalid {META_FILE}"))?)
                }
                Some(file) if TLS_FILES.contains(&file) => tls.push((file.to_owned(), bytes)),
                _ => bail!("unexpected file {path:?} in the archive"),
            }
        }
        let imported =
            imported.with_context(|| format!("not an archive written by 'context export': it has no {META_FILE}"))?;
        self.write(&NamedContext { name: name.to_owned(), ..imported }, &tls)
    }

    pub(crate) fn exists(&self, name: &str) -> bool {
        self.meta(name).exists()
    }

    pub(crate) fn remove(&self, name: &str) -> anyhow::Result<()> {
        for kind in ["meta", "tls"] {
            let dir = self.dir.join(kind).join(digest(name));
            match fs::remove_dir_all(&dir) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(error).with_context(|| format!("cannot remove {}", dir.display()));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Reads the TLS files and returns them with the names under which they are stored.
fn contents(tls: &TlsFiles) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    let files = TLS_FILES.into_iter().zip([&tls.ca, &tls.cert, &tls.key]);
    let existing = files.filter_map(|(name, from)| Some((name, from.as_ref()?)));
    let read = |(name, from): (&str, &PathBuf)| {
        let bytes = fs::read(from).with_context(|| format!("cannot read {}", from.display()))?;
        Ok((name.to_owned(), bytes))
    };
    existing.map(read).collect()
}

/// Returns the name that Docker gives to the directory of a context.
fn digest(name: &str) -> String {
    Sha256::digest(name).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Checks whether a context can be created with this name.
pub(crate) fn check_name(name: &str) -> anyhow::Result<()> {
    let valid = name.len() > 1
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.+-".contains(c));
    if name == DEFAULT_CONTEXT {
        bail!("context {DEFAULT_CONTEXT:?} is built in and cannot be created, changed or removed");
    }
    if !valid {
        bail!(
            "invalid context name {name:?}: use at least two characters of a-z, A-Z, 0-9, _ . + -, and start with a letter or digit"
        );
    }
    Ok(())
}

fn write_private(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    use std::os::unix::fs::OpenOptionsExt as _;
    let write = || -> io::Result<()> {
        let dir = path.parent().unwrap_or(path);
        fs::create_dir_all(dir)?;
        let part = path.with_extension("part");
        let mut file = fs::OpenOptions::new().create(true).write(true).truncate(true).mode(0o600).open(&part)?;
        file.write_all(bytes)?;
        fs::rename(part, path)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_are_stored_exported_and_imported_in_dockers_format() {
        let dir = tempfile::tempdir().unwrap();
        let store = ContextStore { dir: dir.path().join("contexts") };
        let ca = dir.path().join("some-ca");
        fs::write(&ca, "ca").unwrap();
        let hive = NamedContext {
            name: "hive".into(),
            description: "bees".into(),
            host: "tcp://hive:2376".into(),
            skip_verify: false,
            tls_dir: PathBuf::new(),
        };
        store.store(&hive, &TlsFiles { ca: Some(ca), ..TlsFiles::default() }).unwrap();
        let digest = "7640da40298286a6e462d5a80f1c608b0df8660fb13bd5aad0f32b6db68b42c0";
        assert!(dir.path().join("contexts/meta").join(digest).join("meta.json").exists());
        let found = store.find("hive").unwrap();
        assert_eq!((found.host.as_str(), found.description.as_str()), ("tcp://hive:2376", "bees"));
        assert!(found.tls().unwrap().ca.is_some());
        assert!(store.find("comb").unwrap_err().to_string().contains("comb"));

        // A context survives an export and import.
        let mut exported = Vec::new();
        store.export("hive", &mut exported).unwrap();
        store.import("far", exported.as_slice()).unwrap();
        let far = store.find("far").unwrap();
        assert_eq!(
            (far.name.as_str(), far.host.as_str(), far.description.as_str()),
            ("far", "tcp://hive:2376", "bees")
        );
        assert_eq!(fs::read(far.tls().unwrap().ca.unwrap()).unwrap(), b"ca");
        let import_error = |name: &str, archive: &[u8]| format!("{:#}", store.import(name, archive).unwrap_err());
        assert!(import_error("far", &exported).contains("already exists"));
        assert!(import_error("other", b"").contains("no meta.json"));
        assert!(import_error("other", &[7; 1024]).contains("not an archive"));
        let mut with_unknown_file = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(0);
        with_unknown_file.append_data(&mut header, "tls/docker/more.pem", io::empty()).unwrap();
        assert!(import_error("other", &with_unknown_file.into_inner().unwrap()).contains("more.pem"));
        let truncated = &exported[..512 + 40];
        assert!(import_error("other", truncated).contains("middle of meta.json"));
        // Simulate an archive of the Docker CLI, which omits the padding after the last file.
        let ca_ends = 3 * 512 + 2;
        store.import("from-docker", &exported[..ca_ends]).unwrap();
        assert!(store.find("from-docker").unwrap().tls().unwrap().ca.is_some());
        store.remove("from-docker").unwrap();
        assert!(!store.exists("other"));
        store.remove("far").unwrap();
        store.remove("hive").unwrap();
        assert!(store.list().is_empty());
        for invalid in ["", "a", "default", "../up", "-x"] {
            assert!(check_name(invalid).is_err(), "{invalid}");
        }
    }
}
