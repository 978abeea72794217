//! Readiness checks, which decide whether a running task gets connections.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::units::Nanos;

const INTERVAL_DEFAULT: Duration = Duration::from_secs(1);
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(2);
const RETRIES_DEFAULT: u32 = 2;
/// The shortest interval and time-out. Each change of a task's readiness is an entry in Raft's log.
const DURATION_MIN: Duration = Duration::from_millis(100);

/// A check that a task must pass to be part of its service's address, routes and published ports. Unlike a health
/// check, it never ends the task.
#[derive(Clone, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct ReadinessCheck {
    pub probe: Probe,
    /// The time between two probes. Default: 1 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval: Option<Nanos>,
    /// The time after which a probe has failed. Default: 2 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Nanos>,
    /// The number of failures in a row after which a ready task is no longer ready. Default: 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
}

/// The question that a node asks a task.
#[derive(Clone, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all_fields = "PascalCase")]
pub enum Probe {
    /// A program with its arguments. It runs in the container, and passes with exit code 0.
    Command(Vec<String>),
    /// A `GET` request, which passes with a status from 200 to 399.
    Http { port: u16, path: String },
}

impl ReadinessCheck {
    #[must_use]
    pub const fn new(probe: Probe) -> Self {
        Self { probe, interval: None, timeout: None, retries: None }
    }

    #[must_use]
    pub fn interval(&self) -> Duration {
        self.interval.map_or(INTERVAL_DEFAULT, Nanos::duration)
    }

    #[must_use]
    pub fn timeout(&self) -> Duration {
        self.timeout.map_or(TIMEOUT_DEFAULT, Nanos::duration)
    }

    #[must_use]
    pub fn retries(&self) -> u32 {
        self.retries.unwrap_or(RETRIES_DEFAULT)
    }

    pub fn validate(&self) -> Result<(), &'static str> {
        if self.interval() < DURATION_MIN || self.timeout() < DURATION_MIN {
            return Err("interval and timeout must be at least 100ms");
        }
        if self.retries() == 0 {
            return Err("retries must be at least 1");
        }
        match &self.probe {
            Probe::Command(words) if words.first().is_none_or(String::is_empty) => Err("the command is empty"),
            Probe::Http { port: 0, .. } => Err("the port must be from 1 to 65535"),
            Probe::Http { path, .. } if !path.starts_with('/') || !path.bytes().all(|byte| byte.is_ascii_graphic()) => {
                Err("the path must start with /, and have no spaces")
            }
            Probe::Command(_) | Probe::Http { .. } => Ok(()),
        }
    }
}

/// The readiness of a task with a check, as the leader announces it to the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum TaskReadiness {
    Ready,
    NotReady,
    /// The task was ready when its node went down. If only the node's daemon is away, it may still be.
    Unconfirmed,
}

/// The ready tasks that a service had when an update began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub struct ReadyTasks {
    pub count: u64,
    /// Whether other tasks were running without being ready.
    pub has_standbys: bool,
}
