//! The log of the daemon, which is written to standard error as text or as one JSON object per
//! line.

use std::fmt;

use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::{Layer as _, SubscriberExt as _};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;

/// Initializes logging. Returns a function that changes the log level.
pub(crate) fn init(level: &str, is_json: bool) -> anyhow::Result<impl Fn(&str) + use<>> {
    let (filter, handle) = tracing_subscriber::reload::Layer::new(filter(level)?);
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(false);
    let lines = if is_json { lines.event_format(JsonLogFormatter).boxed() } else { lines.boxed() };
    tracing_subscriber::registry().with(filter).with(lines).init();
    Ok(move |level: &str| {
        if let Ok(filter) = self::filter(level) {
            // Reloading only fails if the subscriber was dropped, which never happens.
            let _ = handle.reload(filter);
        }
    })
}

/// Returns the log filter. `EnvFilter` is not used because it costs megabytes of memory.
fn filter(level: &str) -> anyhow::Result<Targets> {
    // Targets match by prefix, so `skep` covers all Skep crates.
    Ok(format!("warn,openraft=error,libcgroups=error,libcontainer=error,h2=error,skep={level}").parse()?)
}

/// Formats an event as a JSON object with dockerd's keys `time`, `level` and `msg`, followed by the
/// fields of the event.
struct JsonLogFormatter;

impl<S, N> FormatEvent<S, N> for JsonLogFormatter
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, _: &FmtContext<'_, S, N>, mut line: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let level = event.metadata().level().as_str().to_ascii_lowercase();
        let mut fields = JsonLogFields(Map::new());
        fields.0.insert("time".into(), jiff::Timestamp::now().to_string().into());
        fields.0.insert("level".into(), if level == "warn" { "warning".into() } else { level.into() });
        fields.0.insert("msg".into(), "".into());
        fields.0.insert("target".into(), event.metadata().target().into());
        event.record(&mut fields);
        writeln!(line, "{}", Value::Object(fields.0))
    }
}

struct JsonLogFields(Map<String, Value>);

impl JsonLogFields {
    fn put(&mut self, field: &Field, value: Value) {
        let name = if field.name() == "message" { "msg" } else { field.name() };
        self.0.insert(name.to_owned(), value);
    }
}

impl Visit for JsonLogFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.put(field, format!("{value:?}").into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.put(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.put(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.put(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.put(field, value.into());
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn level_applies_to_all_crates_of_skep_only() {
        let filter = filter("debug").unwrap();
        for target in ["skep", "skep_images::pull", "skep_membership"] {
            assert!(filter.would_enable(target, &Level::DEBUG), "{target}");
        }
        assert!(!filter.would_enable("hyper", &Level::INFO));
    }
}
