//! Suggestions for mistyped names, for error messages.

/// The maximum number of typos in a word for which a correction is suggested.
const TYPOS_MAX: usize = 2;

/// Returns the hint " (did you mean NAME?)" if one of the names is similar to a mistyped word.
/// Otherwise, returns an empty string.
pub fn suggest<'a>(word: &str, names: impl Iterator<Item = &'a str>) -> String {
    let similar = names.map(|name| (edit_distance(word, name), name)).min();
    let similar = similar.filter(|(typos, name)| *typos <= TYPOS_MAX && *typos < name.len());
    similar.map_or_else(String::new, |(_, name)| format!(" (did you mean {name}?)"))
}

/// Returns the number of letters to add, remove or replace to get from one word to the other
/// (Levenshtein distance).
fn edit_distance(word: &str, name: &str) -> usize {
    let mut row: Vec<usize> = (0..=name.len()).collect();
    for (number, letter) in word.bytes().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], number + 1);
        for (at, other) in name.bytes().enumerate() {
            let replaced = diagonal + usize::from(letter != other);
            diagonal = row[at + 1];
            row[at + 1] = replaced.min(diagonal + 1).min(row[at] + 1);
        }
    }
    row[name.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_names_are_suggested() {
        let suggest = |word| suggest(word, ["tmpfs", "bind", "ssh"].into_iter());
        assert_eq!(suggest("tmp"), " (did you mean tmpfs?)");
        assert_eq!((suggest("volume").as_str(), suggest("").as_str()), ("", ""));
    }
}
