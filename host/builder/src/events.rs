//! The events that report the progress of a build.

use skep_images::short_id;
use skep_log_drivers::Stream;

/// An event during a build. Steps are identified by their numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BuildEvent {
    Started(BuildStep),
    /// The result of the step was found in the cache.
    Cached(usize),
    /// The step runs in the container with this id.
    Running(usize, String),
    /// Output of the step's command.
    Written(usize, Stream, Vec<u8>),
    /// The step is done. The string is its cache key.
    Ended(usize, String),
    Failed(usize, String),
    /// A message that does not belong to a step.
    Text(String),
    /// The id of the built image.
    Image(String),
}

impl BuildEvent {
    /// Returns the event as text in the format of Docker's classic builder.
    pub fn text(&self) -> Option<String> {
        Some(match self {
            Self::Started(step) => format!("Step {}/{} : {}\n", step.number, step.total, step.text),
            Self::Cached(_) => " ---> Using cache\n".into(),
            Self::Running(_, id) => format!(" ---> Running in {}\n", short_id(id)),
            Self::Written(_, stream, bytes) => {
                let text = String::from_utf8_lossy(bytes);
                // Show the standard error stream in red.
                if *stream == Stream::Stderr { format!("\x1b[91m{text}\x1b[0m") } else { text.into_owned() }
            }
            Self::Ended(_, key) => format!(" ---> {}\n", short_id(key)),
            Self::Text(text) => text.clone(),
            Self::Failed(..) | Self::Image(_) => return None,
        })
    }
}

/// A build step: one instruction of the Dockerfile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuildStep {
    /// The number of the step, starting at 1. The steps of all stages in the build are numbered
    /// together.
    pub number: usize,
    /// The total number of steps.
    pub total: usize,
    /// The instruction with its flags.
    pub text: String,
    /// The name of the stage. Empty if the Dockerfile has only one stage without a name.
    pub stage: String,
    /// The position of the step among the steps of its stage that can change files, starting at 1,
    /// and the number of these steps. `None` if the step cannot change files.
    pub position: Option<(usize, usize)>,
}
