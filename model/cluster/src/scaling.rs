//! The settings of a service that runs on many nodes: autoscaling, and the preference for nearby tasks.
//!
//! Both are labels of the service, so Docker's clients can set them, and keep them in an update.

use std::str::FromStr;

use skep_encoding::Extensible;

use crate::{Node, ServiceMode, ServiceSpec, Timestamp};

/// The service label with an [`Autoscale`], such as `min=2,max=10,cpu=70%`.
pub const AUTOSCALE_LABEL: &str = "skep.autoscale";
/// The service label with a [`Locality`]: `node` or `zone`.
pub const PREFER_LABEL: &str = "skep.prefer";
/// The node label that names the node's zone, such as a data center.
pub const ZONE_LABEL: &str = "zone";

/// The limits and targets for the number of replicas. At least one target is set.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Autoscale {
    pub min: u64,
    pub max: u64,
    /// The average CPU usage of a task, in percent of its reservation, or else of its limit, or else of
    /// one CPU.
    pub cpu_percent: Option<f64>,
    /// The average number of requests per second that a task gets through the service's routes.
    pub requests: Option<f64>,
}

impl FromStr for Autoscale {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut found = Self { min: 1, max: 0, cpu_percent: None, requests: None };
        for part in text.split(',') {
            let (key, value) = part.split_once('=').map_or((part, ""), |(key, value)| (key.trim(), value.trim()));
            let invalid = || format!("{key} must be a positive number, not {value:?}");
            let count = || value.parse().ok().filter(|&count| count > 0).ok_or_else(invalid);
            let target = |unit: &str| {
                let number = value.strip_suffix(unit).unwrap_or(value).parse::<f64>().ok();
                number.filter(|it| it.is_finite() && *it > 0.0).map(Some).ok_or_else(invalid)
            };
            match key {
                "min" => found.min = count()?,
                "max" => found.max = count()?,
                "cpu" if value.parse::<f64>().is_ok_and(|number| number <= 1.0) => {
                    return Err(format!("cpu is a percentage: write 70%, or {value}% if you mean that"));
                }
                "cpu" => found.cpu_percent = target("%")?,
                "requests" => found.requests = target("/s")?,
                _ => return Err(format!("unknown setting {key:?}: use min, max, cpu and requests")),
            }
        }
        match found {
            Self { max: 0, .. } => Err("max is missing".to_owned()),
            Self { min, max, .. } if min > max => Err(format!("min ({min}) is more than max ({max})")),
            Self { cpu_percent: None, requests: None, .. } => {
                Err("a target is missing, such as cpu=70% or requests=100".to_owned())
            }
            _ => Ok(found),
        }
    }
}

/// What the autoscaler remembers about a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct ScalingStatus {
    /// The time since which the service has needed fewer replicas than it has, and the highest number
    /// that it has needed since then.
    pub surplus: Option<(Timestamp, u64)>,
    /// The last change, such as "scaled from 2 to 4 replicas, because …". Empty if there was none.
    pub last_change: String,
    pub changed_at: Timestamp,
    /// The reason why the service does not have the number of replicas that it needs. May be empty.
    pub obstacle: String,
}

/// How near a task is to a client. Nearer values are lower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Extensible)]
pub enum Locality {
    Node,
    Zone,
}

impl Locality {
    /// Returns how near the tasks on `other` are to the clients on `own`, for a service that prefers
    /// `self`. Returns `None` if they are not preferred.
    #[must_use]
    pub fn between(self, own: &Node, other: &Node) -> Option<Self> {
        let zone = own.spec.labels.get(ZONE_LABEL);
        let is_same_zone = zone.is_some() && zone == other.spec.labels.get(ZONE_LABEL);
        if own.id == other.id && self == Self::Node { Some(self) } else { is_same_zone.then_some(Self::Zone) }
    }
}

impl ServiceSpec {
    /// Returns the settings in [`AUTOSCALE_LABEL`], or why they are invalid.
    pub fn autoscale(&self) -> Result<Option<Autoscale>, String> {
        let Some(text) = self.labels.get(AUTOSCALE_LABEL) else { return Ok(None) };
        let invalid = |reason: &str| format!("invalid autoscaling {text:?}: {reason}");
        let found: Autoscale = text.parse().map_err(|reason: String| invalid(&reason))?;
        ServiceMode::Replicated { replicas: found.max }.validate().map_err(|error| invalid(&error.to_string()))?;
        if !matches!(self.mode, ServiceMode::Replicated { .. }) {
            return Err(invalid("only a replicated service can be scaled"));
        } else if found.requests.is_some() && self.routes.is_empty() {
            return Err(invalid("requests are counted by routes, and the service has none"));
        } else if self.task_template.container.mounts.iter().any(|it| !it.read_only && it.local_volume().is_some()) {
            return Err(invalid("the service writes to a volume, and a new replica would start with an empty one"));
        }
        Ok(Some(found))
    }

    /// Returns the setting in [`PREFER_LABEL`], or why it is invalid.
    pub fn locality(&self) -> Result<Option<Locality>, String> {
        match self.labels.get(PREFER_LABEL).map(String::as_str) {
            None => Ok(None),
            Some("node") => Ok(Some(Locality::Node)),
            Some("zone") => Ok(Some(Locality::Zone)),
            Some(other) => Err(format!("invalid label {PREFER_LABEL}={other}: use node or zone")),
        }
    }

    /// If the service is autoscaled, gives it the number of replicas of `current`, within its limits.
    pub fn keep_scaled_replicas(&mut self, current: ServiceMode) {
        if let (Ok(Some(limits)), ServiceMode::Replicated { replicas }) = (self.autoscale(), current) {
            self.mode = ServiceMode::Replicated { replicas: replicas.clamp(limits.min, limits.max) };
        }
    }
}

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn autoscaling_needs_limits_and_a_target() {
        let parsed = "min=2, max=10, cpu=70%, requests=2.5/s".parse();
        assert_eq!(parsed, Ok(Autoscale { min: 2, max: 10, cpu_percent: Some(70.0), requests: Some(2.5) }));
        for (text, reason) in [
            ("cpu=70", "max is missing"),
            ("max=3", "a target is missing"),
            ("min=4,max=3,cpu=70", "is more than max"),
            ("min=0,max=3,cpu=70", "min must be a positive number"),
            ("max=3,cpu=NaN", "cpu must be a positive number"),
            ("max=3,cpu=0.7", "is a percentage"),
            ("max=3,memory=1", "unknown setting"),
        ] {
            assert!(text.parse::<Autoscale>().unwrap_err().contains(reason), "{text}");
        }
    }
}
