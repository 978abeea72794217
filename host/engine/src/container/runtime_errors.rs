//! Collects the errors that libcontainer logs, because the errors that libcontainer returns often
//! omit the cause.

use std::fmt::{self, Write as _};
use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::sync::Arc;

use nix::sys::memfd::{MFdFlags, memfd_create};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber, span};

/// The maximum number of bytes that are read from libcontainer's error log.
const MESSAGE_LEN_MAX: u64 = 1024;

/// An in-memory file to which this process and its children write libcontainer's errors.
#[derive(Clone)]
pub(super) struct RuntimeErrorLog(Arc<File>);

impl RuntimeErrorLog {
    /// Starts to collect the errors of this process and its children.
    pub(super) fn collect() -> io::Result<Self> {
        let errors = Self(Arc::new(memfd_create(c"errors", MFdFlags::MFD_CLOEXEC)?.into()));
        // Setting the subscriber only fails in tests, which may already have a subscriber.
        let _ = tracing::subscriber::set_global_default(errors.clone());
        Ok(errors)
    }

    /// Returns the first logged error, which usually is the root cause.
    pub(super) fn first(&self) -> Option<String> {
        let mut text = String::new();
        (&*self.0).rewind().ok()?;
        (&*self.0).take(MESSAGE_LEN_MAX).read_to_string(&mut text).ok()?;
        text.lines().next().map(str::to_owned)
    }
}

impl Subscriber for RuntimeErrorLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::ERROR
    }

    fn event(&self, event: &Event<'_>) {
        let mut message = LoggedError::default();
        event.record(&mut message);
        let LoggedError { text, cause } = message;
        let line = if cause.is_empty() { text } else { format!("{text}: {cause}") };
        // Ignore write errors: this file is the only place to report errors to.
        let _ = writeln!(&*self.0, "{}", line.replace('\n', " "));
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

/// The parts of a `tracing` event that explain an error.
#[derive(Default)]
struct LoggedError {
    text: String,
    cause: String,
}

impl Visit for LoggedError {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let into = match field.name() {
            "message" => &mut self.text,
            "err" | "error" | "e" => &mut self.cause,
            _ => return,
        };
        // Writing to a string does not fail.
        let _ = write!(into, "{value:?}");
    }
}
