//! The routes below `/skep/v1` for commands that take the name of a service. Not part of Docker's
//! API.

use serde::{Deserialize, Serialize};
use skep_model::schedule::RunState;
use skep_model::{TaskState, Timestamp};

/// The meaning of a name such as `web`, `shop_web` or `web.2`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Resolution {
    /// `None` if the name belongs to a container, or to nothing.
    pub service: Option<ResolvedService>,
    /// If the name belongs to nothing: the full names that it could be short for.
    pub similar: Vec<String>,
}

/// A service, or one of its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct ResolvedService {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    pub replica: Option<u64>,
    pub stopped: bool,
    /// The running containers on nodes that are not down. The best one for a command comes first.
    pub containers: Vec<TaskContainer>,
}

/// The running container of a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskContainer {
    #[serde(rename = "ID")]
    pub id: String,
    /// The name by which every manager finds the container.
    pub name: String,
    /// The host name of its node.
    pub node: String,
}

/// A line in the merged logs of several tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskLogLine {
    pub service: String,
    /// `None` for the tasks of global services.
    pub replica: Option<u64>,
    /// The host name of the task's node.
    pub node: String,
    pub time: Timestamp,
    /// The attributes of the log driver, as `KEY=VALUE,…`. Empty unless they were requested.
    pub details: String,
    pub text: String,
    /// Whether the line is not from the task, but says that its log is incomplete.
    pub is_warning: bool,
    /// The ID of the task.
    pub task: String,
    /// Whether the line does not match, but is near one that does.
    pub is_context: bool,
    /// Whether lines of the task were left out between the context of two matches.
    pub follows_omission: bool,
}

/// The state of a one-off container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct OneOffStatus {
    /// The ID of its temporary job.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the container. It exists once the state is `ready`.
    pub container: String,
    pub state: TaskState,
    /// The reason why the task has failed or is waiting.
    pub error: String,
    /// Whether the program was started. It may have ended since.
    pub has_started: bool,
    pub exit_code: i32,
}

/// One run of a scheduled job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct JobRun {
    pub number: u64,
    /// The scheduled time, or `None` if a user has started the run.
    pub due: Option<Timestamp>,
    pub started_at: Timestamp,
    pub ended_at: Option<Timestamp>,
    pub state: RunState,
    /// 0 if the run has succeeded, and otherwise the code of the last container that has failed.
    pub exit_code: Option<i32>,
    /// The reason why the run has failed or is waiting.
    pub error: String,
    /// The IDs of its tasks, oldest first.
    pub tasks: Vec<String>,
}
