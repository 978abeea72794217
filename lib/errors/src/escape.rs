//! Keeps untrusted text from being interpreted by a URL parser or a shell.

/// Percent-encodes a value for the query string of a URL.
#[must_use]
pub fn escape(text: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'~');
    text.bytes().map(|byte| if plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") }).collect()
}

/// Returns whether a character has no meaning for a shell, wherever it stands in a word.
#[must_use]
pub fn is_plain_in_shell(letter: char) -> bool {
    letter.is_alphanumeric() || "-_.,:/=@+%".contains(letter)
}

/// Returns `text` as one word of a command that a person may paste into a shell. Control characters become `?`.
///
/// Uses backslashes, because messages put single quotes around their commands. Inner quotes would cancel those.
#[must_use]
pub fn shell_word(text: &str) -> String {
    let mut word = String::new();
    for letter in text.chars() {
        if !is_plain_in_shell(letter) {
            word.push('\\');
        }
        word.push(if letter.is_control() { '?' } else { letter });
    }
    if word.is_empty() { "\"\"".to_owned() } else { word }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 100, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn shell_reads_a_word_as_its_text(text in r"[ -~äñ\n]{0,12}|[$`(){};&|'\x22\\ *~#a]{0,12}") {
            let script = format!("printf '[%s]' {}", shell_word(&text));
            let output = Command::new("sh").args(["-c", &script]).output()?;
            prop_assert_eq!(String::from_utf8(output.stdout)?, format!("[{}]", text.replace('\n', "?")));
        }
    }
}
