//! Temporary storage for sources of COPY and ADD that are not in the build context.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};

/// A directory that is deleted on drop.
pub(crate) struct TempDir(pub(crate) PathBuf);

impl Drop for TempDir {
    fn drop(&mut self) {
        skep_host_files::disk::remove_any(&self.0);
    }
}

/// A heredoc or a download, stored as the only file of a temporary directory.
pub(crate) struct TempFile {
    pub(crate) dir: TempDir,
    pub(crate) name: String,
    /// Whether to unpack the file if it is an archive.
    pub(crate) unpacks: bool,
}

impl TempFile {
    /// Creates an empty file in `dir`, and opens it for writing.
    pub(crate) fn create(dir: TempDir, name: &str, mode: u32) -> io::Result<(Self, File)> {
        // Accept only a plain file name: `name` comes from the Dockerfile, and with `/` or `..` it
        // could point to any file on the host.
        if !matches!(Path::new(name).components().collect::<Vec<_>>().as_slice(), [Component::Normal(_)]) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("invalid file name {name:?}")));
        }
        fs::set_permissions(&dir.0, fs::Permissions::from_mode(0o700))?;
        let writer = File::create_new(dir.0.join(name))?;
        writer.set_permissions(fs::Permissions::from_mode(mode))?;
        Ok((Self { dir, name: name.to_owned(), unpacks: false }, writer))
    }

    pub(crate) fn open(&self) -> io::Result<File> {
        File::open(self.dir.0.join(&self.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heredoc_cannot_write_outside_of_the_image() {
        let top = tempfile::tempdir().unwrap();
        let (dir, outside) = (top.path().join("temp"), top.path().join("outside"));
        for name in [outside.to_str().unwrap(), "../outside", "..", ""] {
            fs::create_dir(&dir).unwrap();
            assert!(TempFile::create(TempDir(dir.clone()), name, 0o644).is_err());
        }
        assert!(!outside.exists());
    }
}
