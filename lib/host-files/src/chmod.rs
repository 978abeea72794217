//! Parses and applies the modes of `--chmod`: octal numbers, or symbolic changes such as `go-w`.

use std::str::FromStr;

/// A new file mode, or changes to the existing one.
///
/// Build cache keys contain the `Debug` output of this type and of [`Clause`], so changing them
/// invalidates caches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Chmod {
    Absolute(u32),
    Symbolic(Vec<Clause>),
}

/// One symbolic change, such as `go-w`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Clause {
    /// The mode bits of the affected classes: user, group, others.
    whose: u32,
    change: Operator,
    permissions: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operator {
    Add,
    Remove,
    Set,
}

impl FromStr for Chmod {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(mode) = u32::from_str_radix(text, 8) {
            return if mode <= 0o7777 { Ok(Self::Absolute(mode)) } else { Err(invalid_mode(text)) };
        }
        let clauses = text.split(',').map(clauses).collect::<Option<Vec<_>>>();
        clauses.map(|clauses| Self::Symbolic(clauses.concat())).ok_or_else(|| invalid_mode(text))
    }
}

fn invalid_mode(text: &str) -> String {
    format!("invalid --chmod={text}: use an octal number such as 755, or a change such as u=rwX,go=rX")
}

/// Parses one comma-separated part of a symbolic mode. For example, `u+x-w` yields two clauses.
/// Returns `None` if the text is invalid.
fn clauses(text: &str) -> Option<Vec<Clause>> {
    let (who, mut rest) = text.split_at(text.find(['+', '-', '='])?);
    let bits = |who| match who {
        'u' => Some(0o4700),
        'g' => Some(0o2070),
        'o' => Some(0o1007),
        'a' => Some(0o7777),
        _ => None,
    };
    let whose = match who {
        "" => 0o7777,
        who => who.chars().map(bits).try_fold(0, |all, bits| Some(all | bits?))?,
    };
    let mut clauses = Vec::new();
    while let Some(sign) = rest.chars().next() {
        let change = match sign {
            '+' => Operator::Add,
            '-' => Operator::Remove,
            _ => Operator::Set,
        };
        let end = rest[1..].find(['+', '-', '=']).map_or(rest.len(), |end| end + 1);
        let permissions = rest[1..end].to_owned();
        if !permissions.chars().all(|letter| "rwxXst".contains(letter)) {
            return None;
        }
        clauses.push(Clause { whose, change, permissions });
        rest = &rest[end..];
    }
    Some(clauses)
}

impl Chmod {
    /// Returns the new mode of a file or directory that has `mode` now.
    pub fn apply(&self, mode: u32, is_dir: bool) -> u32 {
        match self {
            Self::Absolute(mode) => *mode,
            Self::Symbolic(clauses) => clauses.iter().fold(mode, |mode, clause| clause.apply(mode, is_dir)),
        }
    }
}

impl Clause {
    fn apply(&self, mode: u32, is_dir: bool) -> u32 {
        let bits = |letter| match letter {
            'r' => 0o444,
            'w' => 0o222,
            // `X` affects files only if they are already executable for some class.
            'X' if is_dir || mode & 0o111 != 0 => 0o111,
            'x' => 0o111,
            's' => 0o6000,
            't' => 0o1000,
            _ => 0,
        };
        let selected = self.permissions.chars().map(bits).fold(0, |all, bits| all | bits) & self.whose;
        match self.change {
            Operator::Add => mode | selected,
            Operator::Remove => mode & !selected,
            Operator::Set => (mode & !(self.whose & 0o777)) | selected,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_have_the_same_effect_as_with_chmod() {
        for (text, before, is_dir, want) in [
            ("755", 0o600, false, 0o755),
            ("4755", 0o600, false, 0o4755),
            ("u=rwX,go=rX", 0o600, false, 0o644),
            ("u=rwX,go=rX", 0o700, false, 0o755),
            ("u=rwX,go=rX", 0o700, true, 0o755),
            ("+x", 0o644, false, 0o755),
            ("a-w", 0o666, false, 0o444),
            ("go=", 0o777, false, 0o700),
            ("u+x-w", 0o600, false, 0o500),
            ("u+s,+t", 0o755, true, 0o5755),
        ] {
            let got = text.parse::<Chmod>().unwrap().apply(before, is_dir);
            assert_eq!(got, want, "{text} of {before:o} is {got:o}");
        }
        for text in ["", "77777", "rwx", "u=rwz", "q+x", "8"] {
            assert!(text.parse::<Chmod>().unwrap_err().contains("invalid --chmod"), "{text}");
        }
    }
}
