//! Shortens lists in messages.

/// Maximum number of items that a message lists.
pub const ITEMS_MAX: usize = 10;

/// Sorts lines, and replaces those beyond [`ITEMS_MAX`] by their number.
pub fn shortened(lines: impl Iterator<Item = String>) -> Vec<String> {
    let mut lines: Vec<String> = lines.collect();
    lines.sort();
    let rest = lines.split_off(lines.len().min(ITEMS_MAX)).len();
    if rest > 0 {
        lines.push(format!("and {rest} more"));
    }
    lines
}
