//! The settings of a service that runs on many nodes: autoscaling, and the preference for nearby tasks.

use std::str::FromStr;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::{Node, Timestamp};

/// The node label that names the node's zone, such as a data center.
pub const ZONE_LABEL: &str = "zone";

/// The limits and targets for the number of replicas. At least one target is set.
#[derive(Clone, Copy, Debug, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Autoscale {
    pub min: u64,
    pub max: u64,
    /// The average CPU usage of a task, in percent of its reservation, or else of its limit, or else of
    /// one CPU.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_percent: Option<f64>,
    /// The average number of requests per second that a task gets through the service's routes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests: Option<f64>,
}

impl Autoscale {
    pub(crate) fn validate(&self) -> Result<(), String> {
        let Self { min, max, cpu_percent, requests } = *self;
        let targets = || cpu_percent.into_iter().chain(requests);
        if max == 0 {
            Err("max is missing".to_owned())
        } else if min > max {
            Err(format!("min ({min}) is more than max ({max})"))
        } else if targets().next().is_none() {
            Err("a target is missing, such as cpu=70% or requests=100".to_owned())
        } else if min == 0 || !targets().all(|target| target.is_finite() && target > 0.0) {
            Err("min and the targets must be positive numbers".to_owned())
        } else {
            Ok(())
        }
    }
}

impl FromStr for Autoscale {
    type Err = String;

    /// Parses settings such as `min=2,max=10,cpu=70%`.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut found = Self { min: 1, max: 0, cpu_percent: None, requests: None };
        for part in text.split(',') {
            let (key, value) = part.split_once('=').map_or((part, ""), |(key, value)| (key.trim(), value.trim()));
            let invalid = || format!("{key} must be a positive number, not {value:?}");
            let count = || value.parse().ok().filter(|&count| count > 0).ok_or_else(invalid);
            let target = |unit: &str| {
                let number = value.trim_suffix(unit).parse::<f64>().ok();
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
        found.validate()?;
        Ok(found)
    }
}

/// What the autoscaler remembers about a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct ScalingStatus {
    /// The time since which the service has needed fewer replicas than it has, and the highest number
    /// that it has needed since then.
    pub surplus: Option<(Timestamp, u64)>,
    /// The last change, such as "scaled from 2 to 4 replicas, because …".
    pub last_change: Option<String>,
    pub changed_at: Timestamp,
    /// The reason why the service does not have the number of replicas that it needs.
    pub blocker: Option<String>,
}

/// How near a task is to a client. Nearer values are lower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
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
