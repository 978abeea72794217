//! Formats errors together with their causes, for logs and replies to clients.

use std::error::Error;

/// The beginnings of messages of the HTTP libraries that only wrap the real cause.
const WRAPPERS: [&str; 3] = ["client error (", "error sending request", "tcp connect error"];

/// Returns the messages of the error and its causes, joined by colons. Omits repeated messages.
#[must_use]
pub fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let message = cause.to_string();
        let is_wrapper = cause.source().is_some() && WRAPPERS.iter().any(|start| message.starts_with(start));
        if !is_wrapper && !text.contains(&message) {
            text = format!("{text}: {message}");
        }
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{text}")]
    struct Layer {
        text: &'static str,
        #[source]
        cause: Option<Box<Self>>,
    }

    #[test]
    fn causes_are_appended_without_duplicates() {
        let layer = |text, cause: Option<Layer>| Layer { text, cause: cause.map(Box::new) };
        let error = layer("a failed", Some(layer("b failed", Some(layer("a failed", None)))));
        assert_eq!(with_causes(&error), "a failed: b failed");
        let error = layer("a failed", Some(layer("tcp connect error", Some(layer("refused", None)))));
        assert_eq!(with_causes(&error), "a failed: refused");
    }
}
