//! Keeps the lines of a log from controlling the terminal.

const RESET: &str = "\x1b[0m";

/// Escapes the control characters of a text, except for tabs, line breaks and colours. Each line ends without a colour.
pub(crate) fn only_colours(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        let content = line.trim_end_matches(['\r', '\n']);
        for (at, char) in content.char_indices() {
            if char.is_control() && char != '\t' && !starts_with_colour(&content[at..]) {
                safe.extend(char.escape_default());
            } else {
                safe.push(char);
            }
        }
        let last_colour =
            content.rmatch_indices('\x1b').map(|(at, _)| &content[at..]).find(|rest| starts_with_colour(rest));
        if last_colour.is_some_and(|rest| !rest.starts_with(RESET)) {
            safe.push_str(RESET);
        }
        if line.ends_with('\n') {
            safe.push('\n');
        }
    }
    safe
}

/// Returns whether a text starts with the sequence "Select Graphic Rendition" (ECMA-48, section 8.3.117).
fn starts_with_colour(text: &str) -> bool {
    let is_parameter = |char: char| char.is_ascii_digit() || matches!(char, ';' | ':');
    text.strip_prefix("\x1b[").is_some_and(|rest| rest.trim_start_matches(is_parameter).starts_with('m'))
}

#[cfg(test)]
mod tests {
    #[test]
    fn line_keeps_its_colours_and_controls_nothing_else() {
        for (text, expected) in [
            ("a\t\x1b[1;31mred\x1b[0m\r\n", "a\t\x1b[1;31mred\x1b[0m\n"),
            ("\x1b[8mhidden\n", "\x1b[8mhidden\x1b[0m\n"),
            ("\x1b]52;c;YQ==\x07", r"\u{1b}]52;c;YQ==\u{7}"),
            ("a\rb\x1b[2J\u{9b}A\x1b[>4m", r"a\rb\u{1b}[2J\u{9b}A\u{1b}[>4m"),
        ] {
            assert_eq!(super::only_colours(text), expected);
        }
    }
}
