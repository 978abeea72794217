//! The files that a build reads on the client's machine: packs them for the daemon, and computes
//! their digest.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use rayon::prelude::*;
use skep_api_types::build::{AdditionalContext, CONTEXT_DIR, DOCKERFILE_DIR};
use skep_compose::value_files::ValueFiles;
use skep_dockerfile::ignore::{self, IgnoreRules};
use skep_dockerfile::sources::{ContextSources, MAIN_CONTEXT};

use super::{BuildArgs, arguments, is_remote, query};
use crate::client::Client;
use crate::file_tree::{self, HashWriter, TreeEntry, plain_header};
use crate::local_files::check_lfs_pointer;
use crate::pipes::Body;

const IGNORE_FILE: &str = ".dockerignore";

/// Returns whether a build has inputs that Docker's `POST /build` cannot take.
pub(super) fn needs_skep_route(args: &BuildArgs) -> bool {
    let leaves_context = |part| matches!(part, Component::RootDir | Component::ParentDir);
    let is_outside =
        Path::new(args.dockerfile()).components().any(leaves_context) && args.context.join(args.dockerfile()).is_file();
    is_outside || !args.build_contexts.is_empty() || !args.ssh.is_empty()
}

/// The number of symbolic links that are followed for one source.
const LINKS_MAX: u8 = 8;

/// The Dockerfile and the contexts of a build.
#[derive(Clone)]
pub(crate) struct LocalInputs {
    /// The text of the Dockerfile. `None` if it is in a remote context.
    dockerfile: Option<String>,
    /// The main context. `None` if it is remote.
    context: Option<LocalContext>,
    additional: BTreeMap<String, Source>,
    /// The parts of the contexts that are sent. `None` means all files that `.dockerignore` does not exclude.
    pub(super) sources: Option<ContextSources>,
}

/// The source of an additional context.
#[allow(clippy::large_enum_variant, reason = "a build has only a few inputs")]
#[derive(Clone)]
enum Source {
    Directory(LocalContext),
    Image(String),
    Url(String),
}

/// A directory, and the rules of its `.dockerignore`.
#[derive(Clone)]
struct LocalContext {
    dir: PathBuf,
    rules: IgnoreRules,
    value_files: ValueFiles,
}

impl LocalInputs {
    /// Reads the Dockerfile and the ignore files. `inline` is a text that replaces the Dockerfile.
    pub(crate) fn read(args: &BuildArgs, inline: Option<&str>) -> anyhow::Result<Self> {
        let is_local = args.remote().is_none();
        let path = args.context.join(args.dockerfile());
        // As in BuildKit, `NAME.dockerignore` next to the Dockerfile takes precedence.
        let own_rules = inline.is_none().then(|| args.context.join(format!("{}{IGNORE_FILE}", args.dockerfile())));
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

        let build_args = arguments(&args.build_args);
        let sources = dockerfile.as_deref().map(|text| match skep_dockerfile::parse::dockerfile(text) {
            Ok(file) => ContextSources::predict(&file, &args.target, &|name| build_args.get(name).cloned().flatten()),
            // The builder reports the error, and needs no files for that.
            Err(_) => ContextSources::default(),
        });
        Ok(Self { dockerfile, context, additional, sources })
    }

    /// Returns the additional contexts as the daemon knows them.
    pub(super) fn additional_contexts(&self) -> BTreeMap<String, AdditionalContext> {
        let describe = |number, source: &Source| match source {
            Source::Image(image) => AdditionalContext::Image(image.clone()),
            Source::Url(url) => AdditionalContext::Url(url.clone()),
            Source::Directory(_) => AdditionalContext::Directory(additional_dir(number)),
        };
        let numbered = self.additional.iter().enumerate();
        numbered.map(|(number, (name, source))| (name.clone(), describe(number, source))).collect()
    }

    /// Returns the patterns for the files of a context that are sent. The empty pattern means all files.
    fn patterns(&self, context: &str) -> BTreeSet<PathBuf> {
        self.sources.as_ref().map_or_else(|| [PathBuf::new()].into(), |sources| sources.of(context))
    }

    /// Returns the archive for `POST /skep/v1/build`.
    pub(super) fn pack(self, client: &Client) -> Body {
        client.archive(move |to| {
            let mut archive = tar::Builder::new(to);
            if let Some(text) = &self.dockerfile {
                append_text(&mut archive, &Path::new(DOCKERFILE_DIR).join("Dockerfile"), text)?;
            }
            if let Some(context) = &self.context {
                // The context is already filtered, possibly by other rules than its `.dockerignore`.
                append_text(&mut archive, &Path::new(DOCKERFILE_DIR).join(format!("Dockerfile{IGNORE_FILE}")), "")?;
                context.append(&mut archive, CONTEXT_DIR, &self.patterns(MAIN_CONTEXT))?;
            }
            for (number, (name, source)) in self.additional.iter().enumerate() {
                if let Source::Directory(context) = source {
                    context.append(&mut archive, &additional_dir(number), &self.patterns(name))?;
                }
            }
            Ok(archive.finish()?)
        })
    }

    /// Returns the archive for Docker's `POST /build`: the context, with the Dockerfile at the path `file`.
    pub(super) fn pack_for_docker(self, client: &Client, file: &Path) -> Body {
        let file = file.to_owned();
        client.archive(move |to| {
            let context = self.context.as_ref().expect("the context is local");
            let mut archive = tar::Builder::new(to);
            let sent = context.append(&mut archive, ".", &self.patterns(MAIN_CONTEXT))?;

            // The daemon needs these files even if they are ignored. With the rules, it keeps them out of the image.
            let own_rules = PathBuf::from(format!("{}{IGNORE_FILE}", file.display()));
            for name in [file, own_rules, IGNORE_FILE.into()] {
                let path = context.dir.join(&name);
                let name = ignore::clean(&name.to_string_lossy());
                if path.is_file() && (!sent.contains(&name) || (path.is_symlink() && !sent.contains(Path::new("")))) {
                    let text = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
                    append_text(&mut archive, &name, &String::from_utf8_lossy(&text))?;
                }
            }
            Ok(archive.finish()?)
        })
    }

    /// Writes everything that decides the image to `hash`, except for the base images and the values
    /// of secrets. Returns false if a context is remote, so that its content is unknown.
    ///
    /// Only covers the files that the Dockerfile names.
    pub(crate) fn hash(&self, args: &BuildArgs, hash: &mut HashWriter) -> anyhow::Result<bool> {
        let (Some(dockerfile), Some(context)) = (&self.dockerfile, &self.context) else { return Ok(false) };
        // The first parameter is the path of the Dockerfile, which may differ between machines.
        let query = query(args)?;
        let options = query.split_once('&').unwrap_or_default().1;
        writeln!(hash, "{options}\0{dockerfile}\0")?;
        let secrets = args.secrets.iter().filter_map(|text| text.split(',').find(|part| part.starts_with("id=")));
        let secrets = secrets.chain(args.secret_values.iter().map(|secret| secret.id.as_str()));
        for id in secrets.chain(args.ssh.iter().filter_map(|text| text.split('=').next())) {
            writeln!(hash, "{id}")?;
        }
        context.hash(&self.patterns(MAIN_CONTEXT), hash)?;
        for (name, source) in &self.additional {
            writeln!(hash, "\0{name}")?;
            match source {
                Source::Directory(context) => context.hash(&self.patterns(name), hash)?,
                Source::Image(image) => writeln!(hash, "{image}")?,
                Source::Url(_) => return Ok(false),
            }
        }
        Ok(true)
    }
}

/// Returns the directory of an additional context in the archive.
fn additional_dir(number: usize) -> String {
    format!("additional-{number}")
}

fn content_digest(entry: &TreeEntry) -> anyhow::Result<String> {
    check_lfs_pointer(&entry.path, &entry.metadata)?;
    let mut content = HashWriter::default();
    io::copy(&mut entry.content()?, &mut content)?;
    Ok(content.finish())
}

fn append_text(archive: &mut tar::Builder<&mut dyn Write>, path: &Path, text: &str) -> io::Result<()> {
    archive.append_data(&mut plain_header(text.len() as u64), path, text.as_bytes())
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

    /// Returns the outermost paths that match `sources`.
    fn starts(&self, sources: &BTreeSet<PathBuf>) -> anyhow::Result<BTreeSet<PathBuf>> {
        let mut all = BTreeSet::new();
        for source in sources {
            all.extend(self.expand(source, LINKS_MAX)?);
        }
        let is_outermost = |start: &&PathBuf| !start.ancestors().skip(1).any(|parent| all.contains(parent));
        Ok(all.iter().filter(is_outermost).cloned().collect())
    }

    /// Appends the files that match `sources` and their parents, below the directory `top`. Returns the names of the files.
    fn append(
        &self,
        archive: &mut tar::Builder<&mut dyn Write>,
        top: &str,
        sources: &BTreeSet<PathBuf>,
    ) -> anyhow::Result<BTreeSet<PathBuf>> {
        let starts = self.starts(sources)?;
        let parents = starts.iter().flat_map(|start| start.ancestors().skip(1)).chain([Path::new("")]);
        for parent in BTreeSet::from_iter(parents.filter(|parent| !starts.contains(*parent))) {
            let path = self.dir.join(parent);
            let name = PathBuf::from_iter(Path::new(top).iter().chain(parent));
            archive.append_dir(name, &path).with_context(|| format!("cannot read {}", path.display()))?;
        }

        let mut names = BTreeSet::new();
        for start in &starts {
            for entry in self.list(start)? {
                let mut header = plain_header(0);
                header.set_mode(entry.metadata.mode() & 0o7777);
                header.set_mtime(entry.metadata.mtime().try_into().unwrap_or(0));
                entry.append_to(archive, top, header)?;
                names.insert(entry.name);
            }
        }
        Ok(names)
    }

    /// Writes the names, types, permissions and contents of the files that match `sources`.
    fn hash(&self, sources: &BTreeSet<PathBuf>, hash: &mut HashWriter) -> anyhow::Result<()> {
        for start in &self.starts(sources)? {
            let mut entries = self.list(start)?;
            entries.retain(|entry| !entry.is_special());
            let digests: Vec<_> = entries.par_iter().map(content_digest).collect();
            for (entry, digest) in entries.iter().zip(digests) {
                let metadata = &entry.metadata;
                let kind = match (metadata.is_file(), metadata.is_dir()) {
                    (true, _) => "file",
                    (false, true) => "directory",
                    (false, false) => "link",
                };
                // Leave out the bits that differ between two checkouts with the usual umasks.
                let has_mode = !metadata.is_symlink() && entry.name != Path::new("");
                let mode = if has_mode { metadata.mode() & 0o755 } else { 0 };
                hash.write_all(entry.name.as_os_str().as_encoded_bytes())?;
                writeln!(hash, "\0{kind} {mode:o} {}", digest?)?;
            }
        }
        Ok(())
    }

    /// Returns the existing paths that match a source of the Dockerfile, with the symbolic links on the way and their targets.
    /// After more than `links_left` links, returns the root.
    fn expand(&self, source: &Path, links_left: u8) -> anyhow::Result<Vec<PathBuf>> {
        let mut through_links = Vec::new();
        let mut found = vec![PathBuf::new()];
        for (depth, part) in source.iter().enumerate() {
            let pattern = part.to_string_lossy();
            found.retain(|path| self.dir.join(path).is_dir());
            if ignore::has_wildcard(&pattern) {
                let matcher = ignore::glob(&pattern)?.compile_matcher();
                found.retain(|dir| !self.rules.excludes(dir) || self.rules.may_include_below(dir));
                for dir in std::mem::take(&mut found) {
                    let names = file_tree::names_in(&self.dir.join(&dir))?;
                    found.extend(names.iter().filter(|name| matcher.is_match(name)).map(|name| dir.join(name)));
                }
            } else {
                found.iter_mut().for_each(|path| path.push(part));
            }
            for link in found.extract_if(.., |path| self.dir.join(path).is_symlink()) {
                let target =
                    fs::read_link(self.dir.join(&link)).with_context(|| format!("cannot read {}", link.display()))?;
                // The builder takes the context as the root. Only it can resolve `..` after another link.
                let goes_up_late = target.iter().skip_while(|part| *part == "..").any(|part| part == "..");
                if links_left == 0 || goes_up_late || ignore::has_wildcard(&target.to_string_lossy()) {
                    return Ok(vec![PathBuf::new()]);
                }
                let target =
                    link.with_file_name("").join(target).join(PathBuf::from_iter(source.iter().skip(depth + 1)));
                through_links.extend(self.expand(&ignore::clean(&target.to_string_lossy()), links_left - 1)?);
                through_links.push(link);
            }
            // Keep unreadable paths, so that a later error names them.
            found.retain(|path| self.dir.join(path).try_exists().unwrap_or(true));
        }
        Ok([found, through_links].concat())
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
        assert!(LocalInputs::read(&args, None).unwrap().hash(&args, &mut hash).unwrap());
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
