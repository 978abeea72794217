//! The files that a build reads on the client's machine: packs them for the daemon, and computes
//! their digest.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use skep_api_types::build::{AdditionalContext, CONTEXT_DIR, DOCKERFILE_DIR};
use skep_compose::value_files::ValueFiles;
use skep_dockerfile::ignore::{self, IgnoreRules};
use skep_dockerfile::sources::context_sources;

use super::{BuildArgs, is_remote, query};
use crate::file_tree::{self, HashWriter, TreeEntry, plain_header};
use crate::local_files::check_lfs_pointer;
use crate::pipes::{Body, streamed_body};

const IGNORE_FILE: &str = ".dockerignore";

/// Returns whether a build has inputs that Docker's `POST /build` cannot take.
pub(super) fn needs_skep_route(args: &BuildArgs) -> bool {
    let leaves_context = |part| matches!(part, Component::RootDir | Component::ParentDir);
    let is_outside = Path::new(&args.file).components().any(leaves_context) && args.context.join(&args.file).is_file();
    is_outside || !args.build_contexts.is_empty() || !args.ssh.is_empty()
}

/// The Dockerfile and the contexts of a build.
pub(in crate::commands) struct LocalInputs {
    /// The text of the Dockerfile. `None` if it is in a remote context.
    dockerfile: Option<String>,
    /// The main context. `None` if it is remote.
    context: Option<LocalContext>,
    additional: BTreeMap<String, Source>,
}

/// The source of an additional context.
#[allow(clippy::large_enum_variant, reason = "a build has only a few inputs")]
enum Source {
    Directory(LocalContext),
    Image(String),
    Url(String),
}

/// A directory, and the rules of its `.dockerignore`.
struct LocalContext {
    dir: PathBuf,
    rules: IgnoreRules,
    value_files: ValueFiles,
}

impl LocalInputs {
    /// Reads the Dockerfile and the ignore files. `inline` is a text that replaces the Dockerfile.
    pub(in crate::commands) fn read(args: &BuildArgs, inline: Option<&str>) -> anyhow::Result<Self> {
        let is_local = args.remote().is_none();
        let path = args.context.join(&args.file);
        // As in BuildKit, `NAME.dockerignore` next to the Dockerfile takes precedence.
        let own_rules = inline.is_none().then(|| args.context.join(format!("{}{IGNORE_FILE}", args.file)));
        let context = is_local.then(|| LocalContext::open(&args.context, own_rules, &args.value_files)).transpose()?;
        let dockerfile = match inline {
            Some(text) => Some(text.to_owned()),
            None if is_local || path.is_absolute() => {
                let failed = || format!("Cannot locate specified Dockerfile: {}", path.display());
                Some(String::from_utf8_lossy(&fs::read(&path).with_context(failed)?).into_owned())
            }
            None => None,
        };
        let mut additional = BTreeMap::new();
        for text in &args.build_contexts {
            let invalid = || format!("invalid build context {text:?}: expected NAME=SOURCE");
            let (name, source) = text.split_once('=').with_context(invalid)?;
            let source = match source.strip_prefix("docker-image://") {
                Some(image) => Source::Image(image.to_owned()),
                None if is_remote(source) => Source::Url(source.to_owned()),
                None => Source::Directory(LocalContext::open(Path::new(source), None, &args.value_files)?),
            };
            additional.insert(name.to_owned(), source);
        }
        Ok(Self { dockerfile, context, additional })
    }

    /// Returns the additional contexts as the daemon knows them, and the archive for
    /// `POST /skep/v1/build`. Files that `.dockerignore` excludes are not sent.
    pub(super) fn pack(self) -> (BTreeMap<String, AdditionalContext>, Body) {
        let mut dirs = Vec::from_iter(self.context.map(|context| (CONTEXT_DIR.to_owned(), context)));
        let mut contexts = BTreeMap::new();
        for (name, source) in self.additional {
            let context = match source {
                Source::Image(image) => AdditionalContext::Image(image),
                Source::Url(url) => AdditionalContext::Url(url),
                Source::Directory(context) => {
                    let top = format!("additional-{}", dirs.len());
                    dirs.push((top.clone(), context));
                    AdditionalContext::Directory(top)
                }
            };
            contexts.insert(name, context);
        }
        let dockerfile = self.dockerfile;
        (contexts, streamed_body(move |to| write_archive(to, dockerfile.as_deref(), &dirs)))
    }

    /// Returns whether the Dockerfile has or may inherit ONBUILD instructions, which can read any
    /// file of a context.
    pub(in crate::commands) fn mentions_onbuild(&self) -> bool {
        self.dockerfile.as_ref().is_some_and(|text| text.to_ascii_lowercase().contains("onbuild"))
    }

    /// Writes everything that decides the image to `hash`, except for the base images and the values
    /// of secrets. Returns false if a context is remote, so that its content is unknown.
    ///
    /// Unless `has_triggers` is set, only covers the files of the main context that the Dockerfile
    /// names.
    pub(in crate::commands) fn hash(
        &self,
        args: &BuildArgs,
        has_triggers: bool,
        hash: &mut HashWriter,
    ) -> anyhow::Result<bool> {
        let (Some(dockerfile), Some(context)) = (&self.dockerfile, &self.context) else { return Ok(false) };
        let file = skep_dockerfile::parse::dockerfile(dockerfile).ok().filter(|_| !has_triggers);
        let sources = file.map_or_else(|| [PathBuf::new()].into(), |file| context_sources(&file));
        // The first parameter is the path of the Dockerfile, which may differ between machines.
        let query = query(args)?;
        let options = query.split_once('&').unwrap_or_default().1;
        writeln!(hash, "{options}\0{dockerfile}\0")?;
        let secrets = args.secrets.iter().filter_map(|text| text.split(',').find(|part| part.starts_with("id=")));
        let secrets = secrets.chain(args.secret_values.iter().map(|secret| secret.id.as_str()));
        for id in secrets.chain(args.ssh.iter().filter_map(|text| text.split('=').next())) {
            writeln!(hash, "{id}")?;
        }
        context.hash(&sources, hash)?;
        for (name, source) in &self.additional {
            writeln!(hash, "\0{name}")?;
            match source {
                Source::Directory(context) => context.hash(&[PathBuf::new()].into(), hash)?,
                Source::Image(image) => writeln!(hash, "{image}")?,
                Source::Url(_) => return Ok(false),
            }
        }
        Ok(true)
    }
}

fn write_archive(to: &mut dyn Write, dockerfile: Option<&str>, dirs: &[(String, LocalContext)]) -> anyhow::Result<()> {
    let mut archive = tar::Builder::new(to);
    if let Some(text) = dockerfile {
        let mut add = |name: &str, text: &str| {
            let path = format!("{DOCKERFILE_DIR}/{name}");
            archive.append_data(&mut plain_header(text.len() as u64), path, text.as_bytes())
        };
        add("Dockerfile", text)?;
        if dirs.iter().any(|(top, _)| top == CONTEXT_DIR) {
            // The context is already filtered, possibly by other rules than its `.dockerignore`.
            add(&format!("Dockerfile{IGNORE_FILE}"), "")?;
        }
    }
    for (top, context) in dirs {
        for entry in context.list(Path::new(""))? {
            let mut header = plain_header(0);
            header.set_mode(entry.metadata.mode() & 0o7777);
            header.set_mtime(entry.metadata.mtime().try_into().unwrap_or(0));
            entry.append_to(&mut archive, top, header)?;
        }
    }
    Ok(archive.finish()?)
}

impl LocalContext {
    /// Opens a context. If the file `own_rules` exists, it replaces the context's `.dockerignore`.
    fn open(dir: &Path, own_rules: Option<PathBuf>, value_files: &ValueFiles) -> anyhow::Result<Self> {
        anyhow::ensure!(dir.is_dir(), "build context {} is not a directory", dir.display());
        let rules = match own_rules.into_iter().chain([dir.join(IGNORE_FILE)]).find(|path| path.is_file()) {
            Some(path) => {
                let patterns = fs::File::open(&path).and_then(ignore::read_patterns);
                let rules = patterns.and_then(|patterns| IgnoreRules::new(&patterns));
                rules.with_context(|| format!("cannot read {}", path.display()))?
            }
            None => IgnoreRules::default(),
        };
        Ok(Self { dir: dir.to_owned(), rules, value_files: value_files.clone() })
    }

    fn list(&self, start: &Path) -> anyhow::Result<Vec<TreeEntry>> {
        file_tree::list(&self.dir, start, &self.rules, &self.value_files)
    }

    /// Writes the names, types, executable bits and contents of the files that match `sources`.
    fn hash(&self, sources: &BTreeSet<PathBuf>, hash: &mut HashWriter) -> anyhow::Result<()> {
        let mut starts = BTreeSet::new();
        for source in sources {
            starts.extend(self.expand(source)?);
        }
        let is_outermost = |start: &&PathBuf| !start.ancestors().skip(1).any(|parent| starts.contains(parent));
        for start in starts.iter().filter(is_outermost) {
            for entry in self.list(start)?.iter().filter(|entry| !entry.is_special()) {
                let metadata = &entry.metadata;
                check_lfs_pointer(&entry.path, metadata)?;
                let kind = match (metadata.is_file(), metadata.is_dir()) {
                    (true, _) if metadata.mode() & 0o100 != 0 => "executable",
                    (true, _) => "file",
                    (false, true) => "directory",
                    (false, false) => "link",
                };
                let mut content = HashWriter::default();
                io::copy(&mut entry.content()?, &mut content)?;
                hash.write_all(entry.name.as_os_str().as_encoded_bytes())?;
                writeln!(hash, "\0{kind} {}", content.finish())?;
            }
        }
        Ok(())
    }

    /// Returns the existing paths that match a source of the Dockerfile. If a symbolic link is
    /// involved, returns the root, because the builder follows the link to any place in the context.
    fn expand(&self, source: &Path) -> anyhow::Result<Vec<PathBuf>> {
        let mut found = vec![PathBuf::new()];
        for part in source {
            let pattern = part.to_string_lossy();
            found.retain(|path| self.dir.join(path).is_dir());
            if ignore::has_wildcard(&pattern) {
                let matcher = ignore::glob(&pattern)?.compile_matcher();
                for dir in std::mem::take(&mut found) {
                    let names = file_tree::names_in(&self.dir.join(&dir))?;
                    found.extend(names.iter().filter(|name| matcher.is_match(name)).map(|name| dir.join(name)));
                }
            } else {
                found.iter_mut().for_each(|path| path.push(part));
            }
            if found.iter().any(|path| self.dir.join(path).is_symlink()) {
                return Ok(vec![PathBuf::new()]);
            }
            found.retain(|path| self.dir.join(path).exists());
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::parse_args;

    const FILES: [(&str, &str); 7] = [
        ("Dockerfile", "FROM a\nCOPY package*.json src /app/"),
        (".dockerignore", "src/cache\n!src/cache/kept"),
        ("compose.yaml", ""),
        ("package.json", ""),
        ("src/main.js", ""),
        ("src/cache/kept", ""),
        ("src/cache/other", ""),
    ];

    /// Returns the digest of a new copy of [`FILES`] after `change` has written one more file.
    fn digest(change: Option<&str>, options: &[&str]) -> String {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in FILES.into_iter().chain(change.map(|name| (name, "FROM changed"))) {
            fs::create_dir_all(dir.path().join(name).parent().unwrap()).unwrap();
            fs::write(dir.path().join(name), text).unwrap();
        }
        let args: BuildArgs = parse_args(&[&["build", dir.path().to_str().unwrap()], options].concat());
        let mut hash = HashWriter::default();
        assert!(LocalInputs::read(&args, None).unwrap().hash(&args, false, &mut hash).unwrap());
        hash.finish()
    }

    #[test]
    fn digest_only_changes_with_the_inputs_of_the_image() {
        let before = digest(None, &[]);
        for name in ["compose.yaml", ".git/HEAD", "other/main.js", "src/cache/other"] {
            assert_eq!(digest(Some(name), &[]), before, "{name}");
        }
        for name in ["Dockerfile", "package-lock.json", "src/main.js", "src/new/file", "src/cache/kept"] {
            assert_ne!(digest(Some(name), &[]), before, "{name}");
        }
        for option in ["--target=a", "--build-arg=A=1", "--build-context=a=docker-image://b"] {
            assert_ne!(digest(None, &[option]), before, "{option}");
        }
        assert_eq!(digest(None, &["--secret=id=a,src=/one"]), digest(None, &["--secret=id=a,src=/two"]));
    }
}
