//! Rejects service specs that are so large that they would crash the managers. Once such a spec is
//! stored, it would crash each new leader, too.

use crate::encoding;
use crate::mode::ServiceMode;
use crate::service::ServiceSpec;
use crate::spec_error::ServiceSpecError;

/// Maximum number of placement preferences. The scheduler recurses once for each.
const PREFERENCES_MAX: usize = 16;
/// Maximum total size of the specs of a service's tasks, in bytes. The Raft log and its snapshots
/// contain a copy of the spec for each task. Old tasks and global services are not counted.
const TASK_SPECS_LEN_MAX: u64 = 1 << 30;

pub(crate) fn check_size(spec: &ServiceSpec) -> Result<(), ServiceSpecError> {
    let preferences = spec.task_template.placement.preferences.len();
    if preferences > PREFERENCES_MAX {
        return Err(ServiceSpecError::Invalid(format!(
            "{preferences} placement preferences are too many: at most {PREFERENCES_MAX} are allowed"
        )));
    }
    let tasks = match spec.mode {
        ServiceMode::Replicated { replicas: tasks } | ServiceMode::ReplicatedJob { total_completions: tasks, .. } => {
            tasks
        }
        ServiceMode::Global | ServiceMode::GlobalJob => return Ok(()),
    };
    let len = encoding::encode(&*spec.task_template).len() as u64;
    if tasks.saturating_mul(len) > TASK_SPECS_LEN_MAX {
        return Err(ServiceSpecError::Invalid(format!(
            "{tasks} tasks with {len} bytes of settings each would need more than {} GiB on every manager: use \
             fewer replicas, or move large environment variables into a config",
            TASK_SPECS_LEN_MAX >> 30
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn is_valid(preferences: usize, env_len: usize, replicas: u64) -> bool {
        let template = json!({
            "ContainerSpec": {"Image": "web", "Env": ["A".repeat(env_len)]},
            "Placement": {"Preferences": vec![json!({}); preferences]},
        });
        let spec = json!({"Name": "web", "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": replicas}}});
        serde_json::from_value::<ServiceSpec>(spec).unwrap().validate().is_ok()
    }

    #[test]
    fn specs_that_would_crash_the_managers_are_rejected() {
        assert!(is_valid(16, 100_000, 1000) && is_valid(0, 1, 1_000_000));
        assert!(!is_valid(17, 1, 1));
        assert!(!is_valid(0, 100_000, 100_000));
    }
}
