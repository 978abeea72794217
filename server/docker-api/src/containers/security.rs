//! The options in `--security-opt`.

use serde_json::Value;
use skep_http::ApiError;

/// The parsed values of `--security-opt`.
#[derive(Debug)]
pub(super) struct Security {
    /// The `no-new-privileges` option, or `None` for the daemon's default.
    pub(super) no_new_privileges: Option<bool>,
    /// Whether system calls are filtered.
    pub(super) seccomp: bool,
    /// A custom seccomp profile in the format of the OCI runtime spec. Null for the default
    /// profile.
    pub(super) profile: Value,
}

pub(super) fn read(options: &[String]) -> Result<Security, ApiError> {
    let mut security = Security { no_new_privileges: None, seccomp: true, profile: Value::Null };
    for option in options {
        let (key, value) = option.split_once(['=', ':']).unwrap_or((option, ""));
        match (key, value) {
            ("no-new-privileges", "" | "true") => security.no_new_privileges = Some(true),
            ("no-new-privileges", "false") => security.no_new_privileges = Some(false),
            ("seccomp", "unconfined") => security.seccomp = false,
            ("seccomp", "builtin") | ("label", "disable") => {}
            ("label", label) => check_label(label)?,
            ("seccomp", json) => {
                let profile: Value = serde_json::from_str(json)
                    .map_err(|error| ApiError::bad_request(format!("invalid seccomp profile: {error}")))?;
                security.profile = skep_engine::seccomp_profile(&profile)
                    .map_err(|error| ApiError::bad_request(format!("cannot use the seccomp profile: {error}")))?;
            }
            ("apparmor", name) => skep_engine::check_apparmor(name).map_err(ApiError::bad_request)?,
            _ => return Err(ApiError::bad_request(format!("invalid --security-opt: {option:?}"))),
        }
    }
    Ok(security)
}

/// Validates an SELinux label. Like in Docker, labels have no effect on a host without SELinux. On
/// a host with SELinux they are rejected, as the container would not be confined as requested.
fn check_label(label: &str) -> Result<(), ApiError> {
    let kind = label.split(':').next().unwrap_or_default();
    if !["user", "role", "type", "level", "filetype", "nested"].contains(&kind) {
        return Err(ApiError::bad_request(format!("invalid --security-opt: unknown label {label:?}")));
    }
    if skep_engine::has_selinux() {
        return Err(ApiError::unsupported(format!(
            "cannot set label {label:?}, as SELinux is not supported yet: remove the option, or use label=disable"
        )));
    }
    Ok(())
}
