//! Renders arbitrary templates. Deployers write those of services, so none may crash a daemon.

use serde_json::json;

/// Random bytes would rarely get past the first action.
const PARTS: [&str; 48] = [
    "{{",
    "}}",
    "{{-",
    "-}}",
    " ",
    " ",
    " ",
    ".",
    ".A",
    ".List",
    ".Map",
    "$",
    "$x",
    ":=",
    "=",
    ",",
    "|",
    "(",
    ")",
    "if",
    "else",
    "end",
    "range",
    "with",
    "break",
    "and",
    "not",
    "eq",
    "lt",
    "len",
    "index",
    "slice",
    "printf",
    "pad",
    "truncate",
    "split",
    "json",
    "nil",
    "0",
    "-1",
    "99999999999",
    "1.5",
    "\"é%5.2s%d\"",
    "\"",
    "`",
    "'",
    "\\",
    "/*",
];

#[test]
fn fuzz_templates() {
    let value = json!({"A": "äb", "List": [1, "two", null], "Map": {"key": {"Deep": true}}});
    bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
        let part = |byte: &u8| PARTS[usize::from(*byte) % PARTS.len()];
        let parts = Vec::from_iter(bytes.iter().map(part));
        let action = format!("{{{{{}}}}}", parts[..parts.len().min(6)].join(" "));
        for template in [String::from_utf8_lossy(bytes).into_owned(), parts.concat(), action] {
            let is_valid = crate::check(&template).is_ok();
            assert!(is_valid || crate::render(&template, &value).is_err(), "{template}");
            drop(crate::render(&template, &value));
        }
    });
}
