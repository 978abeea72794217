//! Decides which files with values an environment or a preview gets.
//!
//! The files with values are `.env`, `.env.*`, `*.env`, `.envrc`, each `env_file`, and the files of secrets. The same
//! rule applies wherever the project uses one, also in a mount or a build context:
//!
//! | application | if `FILE.NAME` exists | otherwise |
//! | --- | --- | --- |
//! | the environment `NAME` | gets that file | gets `FILE`, after a confirmation |
//! | a preview, where `NAME` is `preview` | gets that file | gets nothing |

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use skep_model::project::UsedValues;

use crate::document::YamlNode;
use crate::environment::{EnvFile, Usage, names_in};
use crate::host::FileReader;

/// The name of the environment whose files all previews get.
pub(crate) const PREVIEW: &str = "preview";
/// The name that stands for no environment.
pub(crate) const DEFAULT: &str = "default";
const DOTENV: &str = ".env";
/// The endings of files such as `.env.example`, which have no values of production.
const EXAMPLES: [&str; 9] = ["dev", "development", "test", "testing", "example", "sample", "template", "dist", PREVIEW];

/// The last words of the names that editors and people give to the copy of a file, such as `prod.env.bak` or `.env copy`.
const COPY_ENDINGS: [&str; 9] = ["backup", "bak", "bk", "copy", "old", "orig", "save", "swo", "swp"];

/// The file selection for one application of a project. The default value selects all files, for the main application.
#[derive(Clone, Debug, Default)]
pub struct ValueFiles {
    /// The name of the environment, or [`PREVIEW`].
    name: Option<String>,
    /// The directory of the project.
    pub(crate) dir: PathBuf,
    /// Whether the environment deploys the main application itself, as `--env production` often does.
    pub(crate) is_main: bool,
    /// The files with values of the main application and of other environments, and their [identities](FileReader::identity).
    pub(crate) of_main: BTreeSet<PathBuf>,
    identities: BTreeSet<(u64, u64)>,
    pub(crate) usage: Usage,
    /// The directory that all files must be in, without symbolic links.
    pub(crate) boundary: Option<PathBuf>,
}

/// The file that an application gets.
enum Choice {
    /// The original file. It needs no replacement.
    Named,
    Own(PathBuf),
    /// The original file, with the values of the main application.
    Shared,
    Nothing,
}

impl ValueFiles {
    pub(crate) fn new(reader: &dyn FileReader, name: &str, dir: &Path, of_main: BTreeSet<PathBuf>) -> Self {
        let others = of_main.iter().filter(|path| !has_ending(path, name));
        let identities = others.filter_map(|path| reader.identity(path)).collect();
        Self { name: Some(name.to_owned()), dir: dir.to_owned(), of_main, identities, ..Self::default() }
    }

    /// Returns the names of the values that the project has used so far.
    #[must_use]
    pub fn used_values(&self) -> UsedValues {
        let mut values = self.usage.lock().clone();
        // An included file or an env file can set a variable for itself.
        values.missing = &values.missing - &values.given;
        values.missing_files = &values.missing_files - &values.given_files;
        values.environment = Some(self.name.as_deref().unwrap_or(DEFAULT).to_owned());
        if self.is_main {
            values.shared.clear();
        }
        values
    }

    /// Records the env files that have provided the variables of the Compose files.
    pub(crate) fn record_env_files(&self, reader: &dyn FileReader, paths: &[PathBuf]) {
        let mut usage = self.usage.lock();
        usage.files.extend(paths.iter().map(|path| self.relative(path)));
        usage.missing_files.extend((!reader.exists(&self.dir.join(DOTENV))).then(|| DOTENV.to_owned()));
    }

    /// Returns whether the name of an application ends with that of the environment, such as `shop-staging`.
    pub(crate) fn ends_name(&self, application: &str) -> bool {
        self.name
            .as_deref()
            .and_then(|name| application.strip_suffix(name))
            .is_some_and(|rest| rest.ends_with(['-', '_']))
    }

    fn relative(&self, path: &Path) -> String {
        path.trim_prefix(&self.dir).display().to_string()
    }

    fn is_preview(&self) -> bool {
        self.name.as_deref() == Some(PREVIEW)
    }

    /// Returns whether a setting is in the application's own Compose file, such as `compose.staging.yaml`.
    pub(crate) fn is_own_setting(&self, node: &YamlNode) -> bool {
        self.name.as_ref().is_none_or(|name| has_ending(&Path::new(node.file()).with_extension(""), name))
    }

    /// Returns whether a file has values of another application than `name`, or is a copy of or a link to such a file.
    fn is_foreign(&self, reader: &dyn FileReader, name: &str, path: &Path) -> bool {
        let has_values = |path: &Path| {
            // The file of another environment, such as password.txt.staging.
            let is_sibling = path.extension().is_some() && self.of_main.contains(&path.with_extension(""));
            let is_example = EXAMPLES.iter().any(|ending| has_ending(path, ending));
            !has_ending(path, name) && (self.of_main.contains(path) || (is_dotenv(path) || is_sibling) && !is_example)
        };
        with_originals(path).any(|path| has_values(&path))
            || reader.is_symlink(path) && has_values(&reader.resolve_links(path))
            || reader.identity(path).is_some_and(|identity| self.identities.contains(&identity))
    }

    /// `setting` is the `env_file` or the secret that names the file, if any.
    fn choose(&self, reader: &dyn FileReader, path: &Path, setting: Option<&YamlNode>) -> anyhow::Result<Choice> {
        self.usage.lock().files.extend(setting.map(|_| self.relative(path)));
        let Some(name) = &self.name else { return Ok(Choice::Named) };
        let is_own_file = has_ending(path, name);
        let is_own_setting = setting.map(|node| self.is_own_setting(node));
        // Production may read a file such as prod.env through `--env-file`, which the Compose files do not show.
        let is_unknown = setting.is_none()
            && with_originals(path).any(|path| has_ending(&path, "env"))
            && !self.usage.lock().files.contains(&self.relative(path));
        let is_foreign = self.is_foreign(reader, name, path) || is_unknown && self.is_preview();
        let own = if is_own_file { path.to_owned() } else { path.with_added_extension(name) };

        if !self.is_preview() {
            return Ok(match is_foreign && !is_own_file && is_own_setting != Some(true) {
                false => Choice::Named,
                true if reader.exists(&own) => Choice::Own(own),
                true => Choice::Shared,
            });
        }

        // A branch is not trusted. It must not select a production file through a setting or a link.
        if !is_foreign && is_own_setting != Some(false) {
            // A link in a build context or in a mounted directory is sent as a link.
            let is_kept_link = setting.is_none() && reader.is_symlink(path);
            self.check_boundary(reader, path.parent().filter(|_| is_kept_link).unwrap_or(path))?;
            return Ok(Choice::Named);
        }
        anyhow::ensure!(
            !self.is_foreign(reader, name, &own),
            "{} is a link to a file with values of production: give previews their own file",
            own.display()
        );
        if !reader.exists(&own) {
            return Ok(Choice::Nothing);
        }
        self.check_boundary(reader, &own).map(|()| Choice::Own(own))
    }

    /// Fails if a branch asks for one of the user's other files, such as a key in `~/.ssh`.
    fn check_boundary(&self, reader: &dyn FileReader, path: &Path) -> anyhow::Result<()> {
        if let Some(boundary) = &self.boundary
            && reader.exists(path)
            && !reader.resolve_links(path).starts_with(boundary)
        {
            anyhow::bail!("a preview does not read {}, which is outside of {}", path.display(), boundary.display());
        }
        Ok(())
    }

    /// Returns the file to send in place of `path`, or `None` if the application gets nothing. Fails if the file for
    /// previews is a link to a file of another application.
    pub fn select(&self, reader: &dyn FileReader, path: &Path) -> anyhow::Result<Option<PathBuf>> {
        self.select_for(reader, path, None)
    }

    /// Like [`select`](Self::select). `setting` is the secret that names the file, if any.
    pub(crate) fn select_for(
        &self,
        reader: &dyn FileReader,
        path: &Path,
        setting: Option<&YamlNode>,
    ) -> anyhow::Result<Option<PathBuf>> {
        if path.parent() == Some(&self.dir) && path.ends_with(DOTENV) {
            self.usage.lock().given_files.insert(DOTENV.to_owned());
        }
        // A program that reads an env file itself needs all variables in that one file.
        let is_partial = |own: &Path| {
            (is_dotenv(path) || has_ending(path, "env")) && !names_in(reader, path).is_subset(&names_in(reader, own))
        };
        Ok(match self.choose(reader, path, setting)? {
            Choice::Named => Some(path.to_owned()),
            Choice::Own(own) if !self.is_preview() && is_partial(&own) => {
                self.record_shared(
                    path,
                    &format!(" (a build or a mount has it, and {} lacks some of its variables)", self.relative(&own)),
                );
                Some(path.to_owned())
            }
            Choice::Own(own) => Some(own),
            Choice::Shared => {
                self.record_shared(path, "");
                Some(path.to_owned())
            }
            Choice::Nothing => None,
        })
    }

    /// Like [`select_for`](Self::select_for), but fails if the application gets nothing.
    pub(crate) fn require(
        &self,
        reader: &dyn FileReader,
        path: &Path,
        setting: Option<&YamlNode>,
    ) -> anyhow::Result<PathBuf> {
        let chosen = self.select_for(reader, path, setting)?.ok_or_else(|| withheld(path))?;
        self.check_boundary(reader, &chosen).map(|()| chosen)
    }

    /// Returns the env files to read for `path`. For example, staging reads `.env` and then `.env.staging`.
    pub(crate) fn env_files(
        &self,
        reader: &dyn FileReader,
        path: &Path,
        setting: Option<&YamlNode>,
        is_required: bool,
    ) -> anyhow::Result<Vec<EnvFile>> {
        let shared = |replaced| EnvFile { path: path.to_owned(), is_shared: true, replaced };
        let mut files = match self.choose(reader, path, setting)? {
            Choice::Named => vec![EnvFile::own(path.to_owned())],
            Choice::Own(own) if self.is_preview() || !reader.exists(path) => vec![EnvFile::own(own)],
            Choice::Own(own) => vec![shared(names_in(reader, &own)), EnvFile::own(own)],
            Choice::Shared => vec![shared(BTreeSet::new())],
            Choice::Nothing if is_required => return Err(withheld(path)),
            Choice::Nothing => Vec::new(),
        };
        files.iter().try_for_each(|file| self.check_boundary(reader, &file.path))?;
        if !is_required {
            files.retain(|file| reader.exists(&file.path) && !reader.is_dir(&file.path));
            let mut usage = self.usage.lock();
            let names = if files.is_empty() { &mut usage.missing_files } else { &mut usage.given_files };
            names.extend(setting.map(|_| self.relative(path)));
        }
        Ok(files)
    }

    /// Records the files that a service sees in a bind mount of `dir`, where no file can be replaced.
    pub(crate) fn record_bind_mount(&self, reader: &dyn FileReader, dir: &Path) {
        if self.name.is_none() || !reader.is_dir(dir) {
            return;
        }
        for path in
            self.of_main.iter().chain([&dir.join(DOTENV)]).filter(|path| path.starts_with(dir) && reader.is_file(path))
        {
            self.record_shared(path, " (in a mounted directory of this host)");
        }
    }

    fn record_shared(&self, path: &Path, reason: &str) {
        self.usage.lock().shared.insert(format!("file {}{reason}", self.relative(path)));
    }
}

/// Returns a path, and then the files of which it seems to be a copy: `.env.bak~`, `.env.bak` and `.env`.
fn with_originals(path: &Path) -> impl Iterator<Item = PathBuf> {
    std::iter::successors(Some(path.to_owned()), |copy| {
        let original = original_name(copy.file_name()?.to_str()?).filter(|name| !name.is_empty())?;
        Some(copy.with_file_name(original))
    })
}

fn original_name(copy: &str) -> Option<&str> {
    // Most editors append a tilde, and Emacs saves automatically to #FILE#.
    if let Some(name) = copy.strip_suffix('~').or_else(|| copy.strip_circumfix('#', '#')) {
        return Some(name);
    }
    // Names such as .env2, .env_prod and ".env (1)". Those with a dot have their own rule.
    let ending =
        copy.strip_prefix(DOTENV).filter(|rest| rest.starts_with(|first: char| first != '.' && !first.is_alphabetic()));
    if ending.is_some_and(|ending| !EXAMPLES.iter().any(|example| ending.ends_with(example))) {
        return Some(DOTENV);
    }
    let is_copy_ending = |ending: &str| {
        let word = ending.trim_end_matches(|last: char| last.is_ascii_digit()).to_ascii_lowercase();
        word.is_empty() || COPY_ENDINGS.contains(&word.as_str())
    };
    let (name, ending) = copy.rsplit_once(['.', '-', '_', ' ']).filter(|(_, ending)| is_copy_ending(ending))?;
    // Vim hides its swap file, unless the original is hidden, too.
    let is_hidden_by_vim = ending.starts_with("sw") && !is_dotenv(Path::new(name));
    Some(name.strip_prefix('.').filter(|_| is_hidden_by_vim).unwrap_or(name))
}

fn is_dotenv(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name == DOTENV || name == ".envrc" || name.starts_with(".env.")
}

fn has_ending(path: &Path, name: &str) -> bool {
    path.extension().is_some_and(|extension| extension == name)
}

fn withheld(path: &Path) -> anyhow::Error {
    let name = path.display();
    if has_ending(path, PREVIEW) {
        return anyhow::anyhow!("{name} does not exist");
    }
    anyhow::anyhow!("a preview does not read {name}, which may have secrets of production: create {name}.{PREVIEW}")
}
