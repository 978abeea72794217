//! The syntax of `.dockerignore`.

use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};

const IGNORE_LEN_MAX: u64 = 1 << 20;

/// Reads the patterns of a `.dockerignore`, and whether each is negated.
pub fn read_patterns(file: impl Read) -> io::Result<Vec<(String, bool)>> {
    let mut text = String::new();
    file.take(IGNORE_LEN_MAX).read_to_string(&mut text)?;
    Ok(patterns(&text))
}

/// Parses the patterns of a `.dockerignore`, and whether each is negated.
pub fn patterns(text: &str) -> Vec<(String, bool)> {
    // Some editors begin a file with a byte-order mark.
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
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
fn clean(pattern: &str) -> PathBuf {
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
