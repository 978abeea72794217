//! The steps with which a user can end a problem.

use std::fmt;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

/// The steps that a user can take, the most useful one first. A step that starts with "Or" replaces the one before it.
///
/// Offer a step only in a state in which the cluster would accept its commands. A test of the command line finds each
/// call of [`run`](Self::run) and [`then`](Self::then) in the source, and parses its command. Names of objects are safe
/// in a command. Pass any other text through [`shell_word`](crate::shell_word).
///
/// ```
/// # use skep_model::remedy::Remedy;
/// let remedy = Remedy::run("Read the log", "skep logs web").and(Remedy::say("Or add memory"));
/// assert_eq!(remedy.to_string(), "Read the log: 'skep logs web'. Or add memory.");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(transparent)]
#[must_use]
pub struct Remedy {
    pub steps: Vec<RemedyStep>,
}

/// One step of a remedy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct RemedyStep {
    /// One sentence, without a full stop.
    pub text: String,
    /// The commands to run, in their order. The user replaces words in capitals, such as `NODE`.
    pub commands: Vec<String>,
}

impl Remedy {
    /// Returns a step without a command.
    pub fn say(text: impl Into<String>) -> Self {
        Self { steps: vec![RemedyStep { text: text.into(), commands: Vec::new() }] }
    }

    /// Returns a step with a complete command line.
    pub fn run(text: impl Into<String>, command: impl Into<String>) -> Self {
        Self::say(text).then(command)
    }

    /// Adds a command to the last step.
    pub fn then(mut self, command: impl Into<String>) -> Self {
        self.steps.last_mut().expect("a command belongs to a step").commands.push(command.into());
        self
    }

    /// Appends the steps of another remedy, if there is one.
    pub fn and(mut self, other: impl Into<Option<Self>>) -> Self {
        self.steps.extend(other.into().unwrap_or_default().steps);
        self
    }

    /// Appends the steps of another remedy as alternatives.
    pub fn or(mut self, other: Self) -> Self {
        for mut step in other.steps {
            if !self.is_empty() && !step.text.starts_with("Or ") {
                step.text = format!("Or {}", step.clause());
            }
            self.steps.push(step);
        }
        self
    }

    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Formats the steps as part of a sentence, for an error message: "use the backup with 'skep restore data', or …".
    #[must_use]
    pub fn as_clause(&self) -> String {
        let describe = |step: &RemedyStep| match step.commands[..] {
            [] => step.clause(),
            _ => format!("{} with {}", step.clause(), step.quoted_commands()),
        };
        Vec::from_iter(self.steps.iter().map(describe)).join(", ")
    }
}

impl RemedyStep {
    /// Returns the text with a small first letter.
    fn clause(&self) -> String {
        let (first, rest) = self.text.split_at_checked(1).unwrap_or(("", &self.text));
        first.to_lowercase() + rest
    }

    fn quoted_commands(&self) -> String {
        Vec::from_iter(self.commands.iter().map(|command| format!("'{command}'"))).join(", then ")
    }
}

impl fmt::Display for RemedyStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.commands[..] {
            [] => write!(f, "{}.", self.text),
            _ => write!(f, "{}: {}.", self.text, self.quoted_commands()),
        }
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.steps.iter().map(RemedyStep::to_string)).join(" "))
    }
}
