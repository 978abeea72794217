//! The built-in template functions.

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};

use crate::printing::{WIDTH_MAX, concatenated, formatted, is_printable, printed};

/// The names of all functions.
pub(crate) const FUNCTIONS: [&str; 26] = [
    "and", "eq", "ge", "gt", "html", "index", "join", "js", "json", "le", "len", "lower", "lt", "ne", "not", "or",
    "pad", "print", "printf", "println", "slice", "split", "title", "truncate", "upper", "urlquery",
];

/// Calls a function.
pub(crate) fn call(name: &str, arguments: &[Value]) -> anyhow::Result<Value> {
    let text = |index: usize| arguments.get(index).map(printed).unwrap_or_default();
    let number = |index: usize| arguments.get(index).and_then(Value::as_u64).and_then(|n| usize::try_from(n).ok());
    Ok(match (name, arguments) {
        ("json", [value]) => json!(value.to_string()),
        ("upper", [_]) => json!(text(0).to_uppercase()),
        ("lower", [_]) => json!(text(0).to_lowercase()),
        ("title", [_]) => json!(title(&text(0))),
        ("split", [_, _]) if text(1).is_empty() => text(0).chars().map(String::from).collect(),
        ("split", [_, _]) => text(0).split(&text(1)).collect(),
        ("join", [Value::Array(list), _]) => json!(list.iter().map(printed).collect::<Vec<_>>().join(&text(1))),
        ("join", [Value::Null, _]) => json!(""),
        ("truncate", [_, _]) => json!(text(0).chars().take(number(1).unwrap_or(0)).collect::<String>()),
        ("pad", [_, _, _]) if text(0).is_empty() => json!(""),
        ("pad", [_, _, _]) => {
            let (before, after) = (number(1).unwrap_or(0), number(2).unwrap_or(0));
            ensure!(
                before <= WIDTH_MAX && after <= WIDTH_MAX,
                "a value can be padded by at most {WIDTH_MAX} characters"
            );
            json!(format!("{:before$}{}{:after$}", "", text(0), ""))
        }
        ("len", [value]) => json!(match value {
            Value::String(text) => text.len(),
            Value::Array(list) => list.len(),
            Value::Object(map) => map.len(),
            Value::Null => 0,
            other => bail!("{other} has no length"),
        }),
        ("index", [value, keys @ ..]) => keys.iter().try_fold(value.clone(), |value, key| index(&value, key))?,
        ("slice", [value, ..]) => slice(value, number(1).unwrap_or(0), number(2))?,
        ("print", _) => json!(concatenated(arguments)),
        ("html", _) => json!(String::from_iter(concatenated(arguments).chars().map(escape_html))),
        ("js", _) => json!(String::from_iter(concatenated(arguments).chars().map(escape_js))),
        ("urlquery", _) => json!(String::from_iter(concatenated(arguments).bytes().map(escape_query))),
        ("println", _) => json!(arguments.iter().map(printed).collect::<Vec<_>>().join(" ") + "\n"),
        ("printf", [Value::String(format), values @ ..]) => json!(formatted(format, values)?),
        ("not", [value]) => json!(!is_true(value)),
        ("and", [_, ..]) => {
            arguments.iter().find(|value| !is_true(value)).or_else(|| arguments.last()).cloned().unwrap_or_default()
        }
        ("or", [_, ..]) => {
            arguments.iter().find(|value| is_true(value)).or_else(|| arguments.last()).cloned().unwrap_or_default()
        }
        ("eq", [first, others @ ..]) if !others.is_empty() => json!(others.contains(first)),
        ("ne", [one, other]) => json!(one != other),
        ("lt" | "le" | "gt" | "ge", [one, other]) => json!(compare(name, one, other)?),
        _ if FUNCTIONS.contains(&name) => {
            bail!("wrong number or types of arguments for {name} ({} given)", arguments.len())
        }
        _ if name.starts_with('.') => {
            bail!("{name} takes no arguments: put a function before it, one of {}", FUNCTIONS.join(", "))
        }
        _ => bail!("{{{{{name}}}}} is not known: write a field such as .Name, or one of {}", FUNCTIONS.join(", ")),
    })
}

pub(crate) fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(value) => *value,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        Value::Object(map) => !map.is_empty(),
    }
}

fn escape_html(letter: char) -> String {
    match letter {
        '"' | '\'' => format!("&#{};", u32::from(letter)),
        '&' => "&amp;".into(),
        '<' => "&lt;".into(),
        '>' => "&gt;".into(),
        '\0' => char::REPLACEMENT_CHARACTER.into(),
        _ => letter.into(),
    }
}

fn escape_js(letter: char) -> String {
    match letter {
        '\\' | '"' | '\'' => format!("\\{letter}"),
        _ if "<>&=".contains(letter) || !is_printable(letter) => format!("\\u{:04X}", u32::from(letter)),
        _ => letter.into(),
    }
}

fn escape_query(byte: u8) -> String {
    match byte {
        b' ' => "+".into(),
        _ if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) => char::from(byte).into(),
        _ => format!("%{byte:02X}"),
    }
}

fn title(text: &str) -> String {
    let mut start = true;
    let letter = |letter: char| {
        let upper = if start { letter.to_uppercase().collect() } else { letter.to_string() };
        start = letter.is_whitespace() || letter.is_ascii() && !letter.is_ascii_alphanumeric() && letter != '_';
        upper
    };
    text.chars().map(letter).collect()
}

fn index(value: &Value, key: &Value) -> anyhow::Result<Value> {
    match (value, key) {
        (Value::Array(list), Value::Number(_)) => {
            let found = key.as_u64().and_then(|at| list.get(usize::try_from(at).ok()?));
            found.cloned().with_context(|| format!("index {key} is beyond the list's {} entries", list.len()))
        }
        (Value::String(text), Value::Number(_)) => {
            let found = key.as_u64().and_then(|at| text.as_bytes().get(usize::try_from(at).ok()?));
            found
                .map(|byte| json!(byte))
                .with_context(|| format!("index {key} is beyond the string's {} bytes", text.len()))
        }
        // A missing key gives an empty value.
        (Value::Object(map), Value::String(key)) => Ok(map.get(key).cloned().unwrap_or_else(|| json!(""))),
        (Value::Null, _) => Ok(json!("")),
        _ => bail!("{value} cannot be indexed by {key}"),
    }
}

fn slice(value: &Value, from: usize, to: Option<usize>) -> anyhow::Result<Value> {
    let beyond = || format!("slice {from} to {to:?} is beyond {value}");
    match value {
        Value::String(text) => text.get(from..to.unwrap_or(text.len())).map(|part| json!(part)).with_context(beyond),
        Value::Array(list) => list.get(from..to.unwrap_or(list.len())).map(|part| json!(part)).with_context(beyond),
        other => bail!("{other} cannot be sliced"),
    }
}

fn compare(how: &str, one: &Value, other: &Value) -> anyhow::Result<bool> {
    let order = match (one, other) {
        (Value::Number(one), Value::Number(other)) => one.as_f64().partial_cmp(&other.as_f64()),
        (Value::String(one), Value::String(other)) => Some(one.cmp(other)),
        _ => None,
    };
    let order = order.with_context(|| format!("{one} and {other} cannot be compared"))?;
    Ok(match how {
        "lt" => order.is_lt(),
        "le" => order.is_le(),
        "gt" => order.is_gt(),
        _ => order.is_ge(),
    })
}
