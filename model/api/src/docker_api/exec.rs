//! Execs: additional processes in running containers.

use serde::{Deserialize, Serialize};

use crate::null_if_empty;

/// The request to create an exec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecConfig {
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub attach_stderr: bool,
    pub detach_keys: String,
    pub tty: bool,
    #[serde(serialize_with = "null_if_empty")]
    pub env: Vec<String>,
    pub cmd: Vec<String>,
    pub privileged: bool,
    pub user: String,
    pub working_dir: String,
    /// The rows and columns of the terminal.
    pub console_size: Option<[u16; 2]>,
}

/// The request to start an exec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecStart {
    pub detach: bool,
    pub tty: bool,
    /// The rows and columns of the terminal.
    pub console_size: Option<[u16; 2]>,
    /// Whether the process gets `SIGHUP` when the client disconnects. Not part of Docker's API.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub hang_up: bool,
}

/// All details of an exec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Exec {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "ContainerID")]
    pub container_id: String,
    pub running: bool,
    pub pid: i32,
    /// `None` while the process runs.
    pub exit_code: Option<i32>,
    pub can_remove: bool,
    pub detach_keys: String,
    pub open_stdin: bool,
    pub open_stdout: bool,
    pub open_stderr: bool,
    pub process_config: ProcessConfig,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProcessConfig {
    pub entrypoint: String,
    pub arguments: Vec<String>,
    pub tty: bool,
    pub privileged: bool,
    pub user: String,
}
