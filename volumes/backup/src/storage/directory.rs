//! A repository in a directory of this host.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use skep_model::Timestamp;

use super::{DIRECTORIES, FILE_LEN_MAX, Kind, Listed, Name, Span, Storage, require_no_other_files};
use crate::outcome::{Result, cannot, permanent};

#[derive(Clone, Debug)]
pub(crate) struct Directory(pub(crate) PathBuf);

impl Directory {
    /// Returns the paths of the entries of `dir`, relative to the repository like `dir` itself.
    fn paths_in(&self, dir: &str) -> Result<Vec<String>> {
        let path = self.0.join(dir);
        let names = unless_missing(names_in(&path)).map_err(cannot("list", &path))?;
        Ok(names.into_iter().flatten().map(|name| format!("{dir}/{name}")).collect())
    }
}

impl Storage for Directory {
    fn describe(&self) -> String {
        self.0.display().to_string()
    }

    fn prepare(&self) -> Result<()> {
        let names = unless_missing(names_in(&self.0)).map_err(cannot("list", &self.0))?;
        require_no_other_files(&self.describe(), &names.unwrap_or_default())?;
        let create = |path: PathBuf| skep_durable_file::create_directory(&path, 0o700).map_err(cannot("create", &path));
        DIRECTORIES.iter().map(|dir| self.0.join(dir)).try_for_each(create)
    }

    fn list(&self, kind: Kind) -> Result<Vec<Listed>> {
        let paths = match kind {
            Kind::Config => vec![kind.path().to_owned()],
            Kind::Key | Kind::Snapshot | Kind::Index => self.paths_in(kind.path())?,
            Kind::Pack => {
                let dirs = self.paths_in(kind.path())?.into_iter().filter(|dir| self.0.join(dir).is_dir());
                dirs.map(|dir| self.paths_in(&dir)).collect::<Result<Vec<_>>>()?.concat()
            }
        };
        let mut files = Vec::new();
        for name in paths.iter().filter_map(|path| Name::parse(kind, path)) {
            let path = self.0.join(name.path());
            if let Some(meta) = unless_missing(path.metadata()).map_err(cannot("read", &path))? {
                let modified = meta.modified().map(Timestamp::from_system).unwrap_or_default();
                files.push(Listed { name, size_bytes: meta.len(), modified });
            }
        }
        Ok(files)
    }

    fn read(&self, name: Name, span: Option<Span>) -> Result<Option<Vec<u8>>> {
        let path = self.0.join(name.path());
        let failed = cannot("read", &path);
        let Some(mut file) = unless_missing(File::open(&path)).map_err(&failed)? else { return Ok(None) };
        let file_len = file.metadata().map_err(&failed)?.len();
        let (offset, len) = span.map_or((0, file_len), |span| (span.offset.into(), file_len.min(span.len.into())));
        if len > FILE_LEN_MAX as u64 {
            return Err(permanent(format!("cannot read {path:?}: it is too large")));
        }
        let mut content = Vec::with_capacity(len as usize);
        file.seek(SeekFrom::Start(offset)).and_then(|_| file.take(len).read_to_end(&mut content)).map_err(&failed)?;
        Ok(Some(content))
    }

    fn write(&self, name: Name, content: bytes::Bytes) -> Result<()> {
        let path = self.0.join(name.path());
        // If the disk with the repository was unmounted, do not fill the one below it.
        self.0.join(Kind::Key.path()).metadata().map_err(cannot("write to", &self.0))?;
        skep_durable_file::create_directory(path.parent().unwrap_or(&self.0), 0o700)
            .and_then(|()| skep_durable_file::write(&path, &content, 0o600))
            .map_err(cannot("write", &path))
    }

    fn remove(&self, name: Name) -> Result<()> {
        let path = self.0.join(name.path());
        skep_durable_file::remove(&path).map_err(cannot("delete", &path))
    }
}

fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
