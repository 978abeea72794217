//! Service modes: replicated, global, and jobs, whose tasks run to completion.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, Serializer};
use skep_encoding::Extensible;

use crate::Timestamp;
use crate::spec_error::{REPLICAS_MAX, ServiceSpecError};

/// The mode of a service. An update can change the numbers, but not the mode itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(try_from = "ModeJson", into = "ModeJson")]
pub enum ServiceMode {
    Replicated {
        replicas: u64,
    },
    Global,
    /// Runs tasks until `total_completions` have succeeded, at most `max_concurrent` at a time.
    ReplicatedJob {
        max_concurrent: u64,
        total_completions: u64,
    },
    /// Runs one task to completion on each node.
    GlobalJob,
}

impl Default for ServiceMode {
    fn default() -> Self {
        Self::Replicated { replicas: 1 }
    }
}

impl ServiceMode {
    /// Returns the name of the mode in the Engine API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Replicated { .. } => "replicated",
            Self::Global => "global",
            Self::ReplicatedJob { .. } => "replicated-job",
            Self::GlobalJob => "global-job",
        }
    }

    /// Returns whether the tasks run to completion.
    #[must_use]
    pub const fn is_job(self) -> bool {
        match self {
            Self::Replicated { .. } | Self::Global => false,
            Self::ReplicatedJob { .. } | Self::GlobalJob => true,
        }
    }

    /// Checks the numbers of tasks.
    pub(crate) fn validate(self) -> Result<(), ServiceSpecError> {
        match self {
            Self::Global | Self::GlobalJob => Ok(()),
            Self::Replicated { replicas: tasks } | Self::ReplicatedJob { total_completions: tasks, .. }
                if tasks > REPLICAS_MAX =>
            {
                Err(ServiceSpecError::Replicas(tasks))
            }
            Self::ReplicatedJob { max_concurrent: 0, total_completions: 1.. } => Err(ServiceSpecError::OutOfRange {
                field: "max-concurrent",
                value: "0".into(),
                rule: "must be at least 1",
            }),
            Self::Replicated { .. } | Self::ReplicatedJob { .. } => Ok(()),
        }
    }
}

/// The current run of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct JobStatus {
    /// Number of updates. Each update runs the job again.
    #[serde(rename = "JobIteration", serialize_with = "indexed")]
    pub iteration: u64,
    pub last_execution: Timestamp,
}

impl JobStatus {
    /// Returns the status of a new job.
    #[must_use]
    pub const fn first(at: Timestamp) -> Self {
        Self { iteration: 0, last_execution: at }
    }

    /// Returns the status of the job's next iteration, which starts at `at`.
    #[must_use]
    pub const fn next(self, at: Timestamp) -> Self {
        Self { iteration: self.iteration + 1, last_execution: at }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Indexed {
    index: u64,
}

/// Serializes a number as a version in the Engine API: `{"Index": 1}`. For `serialize_with`.
#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
pub(crate) fn indexed<S: Serializer>(index: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    Indexed { index: *index }.serialize(serializer)
}

/// Like [`indexed`], but for an optional number.
#[expect(clippy::ref_option, reason = "serde passes a reference")]
pub(crate) fn optional_indexed<S: Serializer>(index: &Option<u64>, serializer: S) -> Result<S::Ok, S::Error> {
    index.map(|index| Indexed { index }).serialize(serializer)
}

/// The representation of [`ServiceMode`] in the Engine API. Exactly one field is present.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ModeJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    replicated: Option<ReplicatedJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    global: Option<BTreeMap<String, ()>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    replicated_job: Option<ReplicatedJobJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    global_job: Option<BTreeMap<String, ()>>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ReplicatedJson {
    replicas: Option<u64>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ReplicatedJobJson {
    max_concurrent: Option<u64>,
    total_completions: Option<u64>,
}

impl From<ReplicatedJobJson> for ServiceMode {
    fn from(json: ReplicatedJobJson) -> Self {
        let max_concurrent = json.max_concurrent.unwrap_or(1);
        Self::ReplicatedJob { max_concurrent, total_completions: json.total_completions.unwrap_or(max_concurrent) }
    }
}

impl TryFrom<ModeJson> for ServiceMode {
    type Error = &'static str;

    fn try_from(json: ModeJson) -> Result<Self, Self::Error> {
        let replicated = json.replicated.map(|given| Self::Replicated { replicas: given.replicas.unwrap_or(1) });
        let given = [
            replicated,
            json.global.map(|_| Self::Global),
            json.replicated_job.map(Self::from),
            json.global_job.map(|_| Self::GlobalJob),
        ];
        let mut given = given.into_iter().flatten();
        match (given.next(), given.next()) {
            (mode, None) => Ok(mode.unwrap_or_default()),
            (_, Some(_)) => Err("must specify only one service mode: replicated, global, replicated-job or global-job"),
        }
    }
}

impl From<ServiceMode> for ModeJson {
    fn from(mode: ServiceMode) -> Self {
        let present = || Some(BTreeMap::new());
        match mode {
            ServiceMode::Replicated { replicas } => {
                Self { replicated: Some(ReplicatedJson { replicas: Some(replicas) }), ..Self::default() }
            }
            ServiceMode::Global => Self { global: present(), ..Self::default() },
            ServiceMode::ReplicatedJob { max_concurrent, total_completions } => {
                let json = ReplicatedJobJson {
                    max_concurrent: Some(max_concurrent),
                    total_completions: Some(total_completions),
                };
                Self { replicated_job: Some(json), ..Self::default() }
            }
            ServiceMode::GlobalJob => Self { global_job: present(), ..Self::default() },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_use_the_json_format_of_the_engine_api() {
        let read = |json: &str| serde_json::from_str::<ServiceMode>(json);
        assert_eq!(read(r#"{"Global":{}}"#).unwrap(), ServiceMode::Global);
        assert_eq!(read(r#"{"Replicated":{"Replicas":3}}"#).unwrap(), ServiceMode::Replicated { replicas: 3 });
        assert_eq!(read("{}").unwrap(), ServiceMode::Replicated { replicas: 1 });
        assert!(read(r#"{"Global":{},"Replicated":{}}"#).is_err());
        assert!(read(r#"{"GlobalJob":{},"Replicated":{}}"#).is_err());
        for (json, max_concurrent, total_completions) in [
            (r#"{"ReplicatedJob":{}}"#, 1, 1),
            (r#"{"ReplicatedJob":{"MaxConcurrent":3}}"#, 3, 3),
            (r#"{"ReplicatedJob":{"TotalCompletions":5}}"#, 1, 5),
            (r#"{"ReplicatedJob":{"MaxConcurrent":2,"TotalCompletions":6}}"#, 2, 6),
        ] {
            assert_eq!(read(json).unwrap(), ServiceMode::ReplicatedJob { max_concurrent, total_completions }, "{json}");
        }
        for json in
            [r#"{"Global":{}}"#, r#"{"GlobalJob":{}}"#, r#"{"ReplicatedJob":{"MaxConcurrent":2,"TotalCompletions":6}}"#]
        {
            assert_eq!(serde_json::to_string(&read(json).unwrap()).unwrap(), json);
        }
    }

    #[test]
    fn invalid_task_counts_are_rejected() {
        let job = |max_concurrent, total_completions| ServiceMode::ReplicatedJob { max_concurrent, total_completions };
        assert!(job(0, 0).validate().is_ok());
        assert!(job(0, 1).validate().unwrap_err().to_string().contains("at least 1"));
        assert!(job(1, u64::MAX).validate().unwrap_err().to_string().contains("too many"));
    }
}
