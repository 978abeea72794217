//! Interpolation of variables in Compose files: `$NAME`, `${NAME:-default}` and so on.

use crate::limits::{NESTING_MAX, TOTAL_GROWTH_MAX, VALUE_GROWTH_MAX};

/// Returns the value of a variable, if it is set.
pub(crate) type VariableLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The reason why the variables in a text cannot be replaced.
#[derive(Debug)]
pub(crate) enum InterpolationError {
    /// The message quotes a part of the text.
    Syntax(String),
    /// A variable in `${NAME:?reason}` is not set.
    Required(String),
    Limit(String),
}

/// Counts the bytes that variables have added to some values.
#[derive(Debug, Default)]
pub(crate) struct Growth(usize);

impl Growth {
    pub(crate) fn add(&mut self, written: &str, expanded: String) -> Result<String, InterpolationError> {
        self.0 += expanded.len().saturating_sub(written.len());
        if self.0 > TOTAL_GROWTH_MAX {
            return Err(InterpolationError::Limit(format!(
                "variables add more than {} MiB in total",
                TOTAL_GROWTH_MAX >> 20
            )));
        }
        Ok(expanded)
    }
}

fn check_len(written: &str, expanded: &str) -> Result<(), InterpolationError> {
    if expanded.len() > written.len() + VALUE_GROWTH_MAX {
        return Err(InterpolationError::Limit(format!(
            "variables add more than {} MiB to this value",
            VALUE_GROWTH_MAX >> 20
        )));
    }
    Ok(())
}

impl InterpolationError {
    pub(crate) fn into_message(self) -> String {
        let (Self::Syntax(message) | Self::Required(message) | Self::Limit(message)) = self;
        message
    }
}

/// Replaces the variables in `text` as `docker compose` does. Adds the names of unset ones to `unset`.
pub(crate) fn expand(
    text: &str,
    lookup: VariableLookup<'_>,
    unset: &mut Vec<String>,
) -> Result<String, InterpolationError> {
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        expanded.push_str(before);
        if let Some(after) = after.strip_prefix('$') {
            expanded.push('$');
            rest = after;
        } else if let Some(after) = after.strip_prefix('{') {
            let end = closing_brace(after)?
                .ok_or_else(|| InterpolationError::Syntax(format!("\"${{{after}\" has no closing brace")))?;
            expanded.push_str(&substitute(&after[..end], lookup, unset)?);
            rest = &after[end + 1..];
        } else {
            let len = name_len(after);
            // A `$` without a name is an ordinary character, as in `^a$` or `$1`.
            expanded += &if len == 0 { "$".to_owned() } else { value_or_empty(&after[..len], lookup, unset) };
            rest = &after[len..];
        }
        check_len(text, &expanded)?;
    }
    expanded.push_str(rest);
    Ok(expanded)
}

/// Like [`expand`], with the rules of `docker stack deploy`.
///
/// These include its accidents, because a running stack may have a password that comes from one: `$NAME-text` is
/// `${NAME-text}`, and only the last variable of a text can fail. Earlier ones are left out instead.
pub(crate) fn expand_in_stack(
    text: &str,
    lookup: VariableLookup<'_>,
    unset: &mut Vec<String>,
) -> Result<String, InterpolationError> {
    let mut expanded = String::new();
    let mut error = None;
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        expanded.push_str(before);
        if let Some(after) = after.strip_prefix('$') {
            expanded.push('$');
            rest = after;
            continue;
        }

        let found = match after.strip_prefix('{') {
            Some(inner) => split_expression(inner).and_then(|(found, tail)| Some((found, tail.strip_prefix('}')?))),
            None => split_expression(after),
        };
        let Some((expression, tail)) = found else {
            let rule = "a stack only knows $NAME, ${NAME}, ${NAME:-default} and ${NAME:?reason}";
            error = Some(InterpolationError::Syntax(format!("invalid interpolation format: {rule}; write $$ for a $")));
            rest = after;
            continue;
        };
        error = substitute_in_stack(expression, lookup, unset).map(|value| expanded.push_str(&value)).err();
        rest = tail;
        check_len(text, &expanded)?;
    }
    error.map_or(Ok(expanded + rest), Err)
}

/// Splits `text` after the expression at its start, such as `NAME` or `NAME:-default`. A default ends before the first `}`.
fn split_expression(text: &str) -> Option<(&str, &str)> {
    let len = name_len(text);
    if len == 0 {
        return None;
    }
    let has_operator = text[len..].trim_prefix(':').starts_with(['-', '?']);
    Some(text.split_at(if has_operator { text.find('}').unwrap_or(text.len()) } else { len }))
}

/// Returns the value of an expression in a stack. Defaults contain no variables.
fn substitute_in_stack(
    expression: &str,
    lookup: VariableLookup<'_>,
    unset: &mut Vec<String>,
) -> Result<String, InterpolationError> {
    // Docker looks for the operators in this order, so `${NAME:?set-it}` has the default "it".
    for operator in [":-", "-", ":?", "?"] {
        let Some((name, text)) = expression.split_once(operator) else { continue };
        let value = if name_len(name) == name.len() { lookup(name) } else { None };
        return match value.filter(|value| !value.is_empty() || !operator.starts_with(':')) {
            Some(value) => Ok(value),
            None if operator.ends_with('-') => Ok(text.to_owned()),
            None => Err(missing(name, text)),
        };
    }
    Ok(value_or_empty(expression, lookup, unset))
}

fn missing(name: &str, reason: &str) -> InterpolationError {
    let reason = if reason.is_empty() { "set it" } else { reason };
    InterpolationError::Required(format!("required variable {name} is missing a value: {reason}"))
}

/// Returns the length of the variable name at the start of `text`, or 0 if there is none.
fn name_len(text: &str) -> usize {
    let starts = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len());
    if starts { end } else { 0 }
}

/// Returns the index of the closing brace for a brace that was opened before `text`.
/// Like Compose, this skips the character after a `{`, and falls back to the last `}` of the line.
fn closing_brace(text: &str) -> Result<Option<usize>, InterpolationError> {
    let mut depth = 1;
    let mut last = None;
    let mut chars = text.char_indices().take_while(|&(_, c)| c != '\n').inspect(|&(index, c)| {
        last = if c == '}' { Some(index) } else { last };
    });
    while let Some((index, c)) = chars.next() {
        match c {
            '{' if depth == NESTING_MAX => {
                return Err(InterpolationError::Limit(format!(
                    "a variable has more than {NESTING_MAX} levels of braces"
                )));
            }
            '{' => {
                depth += 1;
                chars.next();
            }
            '}' if depth == 1 => return Ok(Some(index)),
            '}' => depth -= 1,
            _ => {}
        }
    }
    Ok(last)
}

fn value_or_empty(name: &str, lookup: VariableLookup<'_>, unset: &mut Vec<String>) -> String {
    lookup(name).unwrap_or_else(|| {
        if !unset.iter().any(|known| known == name) {
            unset.push(name.to_owned());
        }
        String::new()
    })
}

/// Returns the value of an expression between braces, such as `NAME` or `NAME:-default`.
fn substitute(inner: &str, lookup: VariableLookup<'_>, unset: &mut Vec<String>) -> Result<String, InterpolationError> {
    let (name, rule) = inner.split_at(name_len(inner));
    if name.is_empty() {
        return Err(InterpolationError::Syntax(format!("\"${{{inner}}}\" has no valid variable name")));
    }
    // With a colon, an empty variable is treated as unset.
    let (rule, empty_is_set) = rule.strip_prefix(':').map_or((rule, true), |rule| (rule, false));
    let value = lookup(name).filter(|value| empty_is_set || !value.is_empty());
    match (rule.chars().next(), value) {
        (None, _) if empty_is_set => Ok(value_or_empty(name, lookup, unset)),
        (Some('-' | '?'), Some(value)) => Ok(value),
        (Some('-'), None) => expand(&rule[1..], lookup, unset),
        (Some('+'), Some(_)) => expand(&rule[1..], lookup, unset),
        (Some('+'), None) => Ok(String::new()),
        (Some('?'), None) => Err(missing(name, &expand(&rule[1..], lookup, unset)?)),
        _ => Err(InterpolationError::Syntax(format!(
            "invalid interpolation format \"${{{inner}}}\": use ${{{name}}}, or add :-, :? or :+ and a text to the name"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, want: &str) {
        let lookup = |name: &str| match name {
            "TAG" => Some("1.27".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        assert_eq!(
            expand(text, &lookup, &mut Vec::new()).unwrap_or_else(InterpolationError::into_message),
            want,
            "{text}"
        );
    }

    #[test]
    fn variables_are_replaced() {
        check("nginx:$TAG", "nginx:1.27");
        check("nginx:${TAG}-x", "nginx:1.27-x");
        check("$$TAG a$$", "$TAG a$");
        check("[$NONE]", "[]");
        check("${NONE:-a}${NONE-b}${EMPTY:-c}${EMPTY-d}${TAG:-e}", "abc1.27");
        check("${NONE:+a}${TAG:+b}${EMPTY:+c}${EMPTY+d}", "bd");
        check("${NONE:-${TAG}}", "1.27");
    }

    #[test]
    fn missing_variables_and_invalid_formats_are_reported() {
        check("${NONE:?give a tag}", "required variable NONE is missing a value: give a tag");
        check("${EMPTY:?}", "required variable EMPTY is missing a value: set it");
        check("${EMPTY?}", "");
        check("${TAG", "\"${TAG\" has no closing brace");
        check("$1 5$", "$1 5$");
        check("${1x}", "\"${1x}\" has no valid variable name");
        check(
            "${TAG!x}",
            "invalid interpolation format \"${TAG!x}\": use ${TAG}, or add :-, :? or :+ and a text to the name",
        );
    }
}
