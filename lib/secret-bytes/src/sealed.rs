//! Recognizes sealed values in a text. The client needs this too, but not the cryptography of `skep-sealed`.

const BRACKET: &[u8] = b"SEALED[";
/// The start of the names of Skep's kinds of sealed values, such as `box1`.
const KIND_PREFIX: &[u8] = b"box";
/// With this many characters of Base64 after [`BRACKET`], a text counts as a sealed value whatever its kind.
const ENCODED_LEN_MIN: usize = 24;

/// Returns the rest of `text` from the start of each sealed value. Includes damaged values, and those of unknown kinds.
/// `SEALED[fate]` is ordinary text.
pub fn sealed_values(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    (0..text.len()).map(|start| &text[start..]).filter(|rest| starts_with_sealed_value(rest))
}

fn starts_with_sealed_value(text: &[u8]) -> bool {
    let Some(content) = text.strip_prefix(BRACKET) else { return false };
    if content.strip_prefix(KIND_PREFIX).and_then(<[u8]>::first).is_some_and(u8::is_ascii_digit) {
        return true;
    }

    let is_encoded = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/.".contains(byte);
    content.get(..ENCODED_LEN_MIN).is_some_and(|start| start.iter().all(is_encoded))
}
