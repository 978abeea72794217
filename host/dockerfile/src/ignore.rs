//! The syntax of `.dockerignore`.

use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};

use globset::{Glob, GlobBuilder, GlobSet};

const IGNORE_LEN_MAX: u32 = 1 << 20;

/// The compiled patterns of a `.dockerignore`, or of the `--exclude` flags of an instruction.
#[derive(Clone, Debug, Default)]
pub struct IgnoreRules {
    /// The patterns, and whether each is negated (`!`).
    patterns: Vec<(String, bool)>,
    globs: GlobSet,
}

impl IgnoreRules {
    /// Compiles the result of [`patterns`].
    pub fn new(patterns: &[(String, bool)]) -> io::Result<Self> {
        let globs = patterns.iter().map(|(pattern, _)| glob(pattern)).collect::<io::Result<Vec<_>>>()?;
        Ok(Self { patterns: patterns.to_vec(), globs: GlobSet::new(globs).map_err(invalid)? })
    }

    /// Returns whether a relative path is excluded. The last pattern that matches the path or one of
    /// its parent directories decides.
    pub fn excludes(&self, path: &Path) -> bool {
        if self.patterns.is_empty() {
            return false;
        }
        let parts = path.ancestors().filter(|part| !part.is_empty());
        parts.flat_map(|part| self.globs.matches(part)).max().is_some_and(|last| !self.patterns[last].1)
    }

    /// Returns whether a negated pattern may include files below the excluded directory `dir`.
    pub fn may_include_below(&self, dir: &Path) -> bool {
        self.patterns.iter().filter(|(_, is_negated)| *is_negated).any(|(pattern, _)| {
            let literal = pattern.split('/').take_while(|part| !has_wildcard(part) && !part.contains('\\'));
            let is_deeper = pattern.contains("**") || pattern.split('/').count() > dir.iter().count();
            is_deeper && dir.iter().zip(literal).all(|(name, part)| name == part)
        })
    }
}

/// Returns whether a pattern can match other paths than the one that it spells.
pub fn has_wildcard(pattern: &str) -> bool {
    pattern.contains(['*', '?', '['])
}

/// Parses a pattern of a `.dockerignore` or a source of COPY.
pub fn glob(pattern: &str) -> io::Result<Glob> {
    // Escape braces, because Docker's patterns do not support alternatives such as `{a,b}`.
    let pattern = pattern.replace('{', "[{]").replace('}', "[}]");
    GlobBuilder::new(&pattern).literal_separator(true).backslash_escape(true).build().map_err(invalid)
}

fn invalid(error: globset::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, error)
}

/// Reads the patterns of a `.dockerignore`, and whether each is negated.
pub fn read_patterns(file: impl Read) -> io::Result<Vec<(String, bool)>> {
    Ok(patterns(&crate::text::read(file, ".dockerignore", IGNORE_LEN_MAX)?))
}

/// Parses the patterns of a `.dockerignore`, and whether each is negated.
pub fn patterns(text: &str) -> Vec<(String, bool)> {
    // Some editors begin a file with a byte-order mark.
    let text = text.trim_prefix('\u{feff}');
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(pattern).collect()
}

/// Parses one pattern. Also returns whether it starts with `!`. Such a pattern includes files that
/// earlier patterns exclude.
pub fn pattern(text: &str) -> (String, bool) {
    let (pattern, is_negated) = text.strip_prefix('!').map_or((text, false), |pattern| (pattern.trim(), true));
    (clean(pattern).to_string_lossy().into_owned(), is_negated)
}

/// Returns a pattern relative to the build context, without leading slash, `.` and `..`.
#[must_use]
pub fn clean(pattern: &str) -> PathBuf {
    let mut out = PathBuf::new();
    for part in Path::new(pattern).components() {
        match part {
            Component::Normal(part) => out.push(part),
            Component::ParentDir => drop(out.pop()),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    out
}
