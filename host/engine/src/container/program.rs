//! Executes a container's program, and explains the cause if that fails.

use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use serde::{Deserialize, Serialize};

/// The exit codes of shells and Docker for programs that cannot be executed or do not exist.
pub(crate) const CODE_NOT_EXECUTABLE: i32 = 126;
pub(crate) const CODE_NOT_FOUND: i32 = 127;
/// The number of bytes to read from a file to find out why it cannot be executed.
const HEAD_LEN: u64 = 256;

/// The reason why a program could not be executed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct ProgramError {
    pub(crate) reason: String,
    pub(crate) code: i32,
}

// Clients match on these messages, so they must be the same as Docker's.
impl ProgramError {
    pub(super) fn not_found(program: &str) -> Self {
        let (name, hint) = without_arguments(program);
        let reason = if program.contains('/') {
            format!("exec: {name:?}: stat {name}: no such file or directory{hint}")
        } else {
            format!("exec: {name:?}: executable file not found in $PATH{hint}")
        };
        Self { reason, code: CODE_NOT_FOUND }
    }

    pub(super) fn permission_denied(program: &str) -> Self {
        let (name, _) = without_arguments(program);
        Self { reason: format!("exec: {name:?}: permission denied"), code: CODE_NOT_EXECUTABLE }
    }
}

/// Returns the part of a program's name that an error may quote, and a hint if that is not all of it.
///
/// A usual mistake makes a whole command line, a URL or `VARIABLE=VALUE` the name. That can have a password, and viewers and the
/// receivers of alerts see the errors of tasks.
fn without_arguments(program: &str) -> (String, &'static str) {
    match program.split_inclusive(|char: char| char.is_whitespace() || matches!(char, '=' | ':')).next() {
        Some(start) if start.len() < program.len() => {
            (format!("{start}…"), ": the first item of a command must only name the program, unless you use 'sh -c'")
        }
        Some(_) | None => (program.to_owned(), ""),
    }
}

/// Checks that `program` exists and is executable. `search_path` is the container's `PATH`.
pub(super) fn validate(program: &str, search_path: &OsStr) -> Result<(), ProgramError> {
    match find(program, search_path).filter(|path| path.exists()) {
        None => Err(ProgramError::not_found(program)),
        Some(path) if is_executable(&path) => Ok(()),
        Some(_) => Err(ProgramError::permission_denied(program)),
    }
}

/// Replaces this process with a program. Returns only if that fails.
///
/// Unlike `execvp`, this does not pass files of an unknown format to a shell. The shell would print
/// confusing errors for a program that was built for another architecture.
pub(super) fn execute(args: &[String]) -> ProgramError {
    let Some(program) = args.first() else {
        return ProgramError { reason: "no command specified".to_owned(), code: CODE_NOT_FOUND };
    };
    let path = find(program, &std::env::var_os("PATH").unwrap_or_default()).unwrap_or_else(|| program.into());
    let text = |text: &[u8]| CString::new(text).unwrap_or_default();
    let words: Vec<CString> = args.iter().map(|arg| text(arg.as_bytes())).collect();
    let errno = match nix::unistd::execv(&text(path.as_os_str().as_encoded_bytes()), &words) {
        Err(errno) => errno,
        Ok(never) => match never {},
    };
    let mut head = Vec::new();
    // Ignore read errors: the program's first bytes only serve to add detail to the error message.
    let _ = File::open(&path).and_then(|file| file.take(HEAD_LEN).read_to_end(&mut head));
    explain(&path, errno, &head)
}

/// Finds a program in the directories of `search_path`. A name with a slash is returned unchanged.
fn find(program: &str, search_path: &OsStr) -> Option<PathBuf> {
    if program.contains('/') {
        return Some(program.into());
    }
    let candidates = || std::env::split_paths(search_path).map(|dir| dir.join(program));
    // Fall back to a file that is not executable, so that the error is "permission denied".
    candidates().find(|path| is_executable(path)).or_else(|| candidates().find(|path| path.is_file()))
}

fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

/// Explains why executing `path` failed with `errno`, using the file's first bytes (`head`).
fn explain(path: &Path, errno: Errno, head: &[u8]) -> ProgramError {
    let is_binary = head.starts_with(b"\x7fELF");
    let first_line = head.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let interpreter = first_line.strip_prefix(b"#!").map(|line| String::from_utf8_lossy(line).trim_start().to_owned());
    let (code, what, hint) = match (errno, interpreter) {
        (Errno::ENOENT | Errno::ENOTDIR, Some(interpreter)) => {
            let interpreter = interpreter.split([' ', '\t']).next().unwrap_or_default();
            let hint = match interpreter.strip_suffix('\r') {
                Some(_) => "the file has Windows line endings (CRLF)".to_owned(),
                None => format!("its interpreter {interpreter} is not in the image"),
            };
            (CODE_NOT_FOUND, "no such file or directory", hint)
        }
        (Errno::ENOENT | Errno::ENOTDIR, None) if is_binary => {
            (CODE_NOT_FOUND, "no such file or directory", "its dynamic loader is not in the image".to_owned())
        }
        (Errno::ENOENT | Errno::ENOTDIR, None) => (CODE_NOT_FOUND, "no such file or directory", String::new()),
        (Errno::ENOEXEC, _) if is_binary => {
            (CODE_NOT_EXECUTABLE, "exec format error", "it was built for another architecture".to_owned())
        }
        (Errno::ENOEXEC, _) => {
            let hint = "it is not a program, and does not begin with a line such as #!/bin/sh";
            (CODE_NOT_EXECUTABLE, "exec format error", hint.to_owned())
        }
        (Errno::EACCES, _) => (CODE_NOT_EXECUTABLE, "permission denied", String::new()),
        (other, _) => (CODE_NOT_EXECUTABLE, other.desc(), String::new()),
    };
    let hint = if hint.is_empty() { hint } else { format!(": {hint}") };
    ProgramError { reason: format!("exec {}: {what}{hint}", path.display()), code }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_file_and_the_reason() {
        let check = |errno, head: &[u8], code, reason: &str| {
            let error = explain(Path::new("/run.sh"), errno, head);
            assert_eq!(error, ProgramError { reason: format!("exec /run.sh: {reason}"), code });
        };
        let missing = "no such file or directory";
        check(Errno::ENOENT, b"", 127, missing);
        check(
            Errno::ENOENT,
            b"#!/bin/sh\r\necho",
            127,
            &format!("{missing}: the file has Windows line endings (CRLF)"),
        );
        check(
            Errno::ENOENT,
            b"#! /bin/bash -e\n",
            127,
            &format!("{missing}: its interpreter /bin/bash is not in the image"),
        );
        check(Errno::ENOENT, b"\x7fELF\x02", 127, &format!("{missing}: its dynamic loader is not in the image"));
        check(Errno::ENOEXEC, b"\x7fELF\x02", 126, "exec format error: it was built for another architecture");
        check(Errno::EACCES, b"#!/bin/sh\n", 126, "permission denied");
    }

    #[test]
    fn validation_distinguishes_missing_from_non_executable_programs() {
        let code = |program| validate(program, OsStr::new("/etc:/bin")).err().map(|error| error.code);
        assert_eq!(["sh", "/bin/sh"].map(code), [None; 2]);
        assert_eq!(["no-such-program", "/no/such/program"].map(code), [Some(127); 2]);
        assert_eq!(["/etc", "/etc/passwd"].map(code), [Some(126); 2]);
    }

    #[test]
    fn search_skips_non_executable_files() {
        let dir = tempfile::tempdir().unwrap();
        File::create(dir.path().join("sh")).unwrap();
        let search_path = format!("{}:/bin", dir.path().display());
        assert_eq!(find("sh", search_path.as_ref()), Some("/bin/sh".into()));
    }

    #[test]
    fn error_does_not_quote_a_command_line_that_was_taken_for_a_name() {
        for (program, start) in [
            ("redis-server --requirepass hunter2", r#"exec: "redis-server …": executable file not found in $PATH"#),
            ("/bin/app postgres://app:hunter2@db", r#"exec: "/bin/app …": stat /bin/app …: no such file"#),
            ("postgres://app:hunter2@db", r#"exec: "postgres:…""#),
            ("PASSWORD=hunter2", r#"exec: "PASSWORD=…""#),
        ] {
            let reason = validate(program, OsStr::new("/bin")).unwrap_err().reason;
            assert!(reason.starts_with(start) && !reason.contains("hunter2"), "{reason}");
        }
    }

    #[test]
    fn missing_path_is_reported_as_missing_file() {
        let error = validate("/a/nope", OsStr::new("/bin")).unwrap_err();
        assert_eq!(error.reason, r#"exec: "/a/nope": stat /a/nope: no such file or directory"#);
    }
}
