//! Parses the command lines and file modes that several keys of a service have.

use serde_json::Value;

use crate::document::{YamlField, YamlValue};
use crate::environment::Dialect;
use crate::scope::ComposeContext;
use crate::values::{command_words, stack_command_words};

/// Parses a command line: a list, or a string that is split as in a shell.
pub(crate) fn command(scope: &ComposeContext<'_>, field: &YamlField<'_>) -> anyhow::Result<Vec<String>> {
    match &field.node.kind {
        YamlValue::Scalar(_) if scope.environment.dialect == Dialect::Stack => {
            field.with_location(stack_command_words(&field.text()?))
        }
        YamlValue::Scalar(_) => {
            let text = field.text()?;
            let (words, rest) = field.with_location(command_words(&text))?;
            if !rest.is_empty() {
                scope.warn(field, "ends at the first shell operator, as in docker compose: use sh -c");
            }
            Ok(words)
        }
        YamlValue::List(_) | YamlValue::Map(_) => field.texts(),
    }
}

/// Parses file permissions: a number, or a string with octal digits.
pub(crate) fn mode(field: &YamlField<'_>) -> anyhow::Result<u32> {
    match &field.node.kind {
        YamlValue::Scalar(Value::String(text)) => u32::from_str_radix(text.trim_start_matches("0o"), 8)
            .map_err(|_| field.error_here(format_args!("invalid mode {text:?}: use octal digits such as 0440"))),
        _ => field.number(),
    }
}
