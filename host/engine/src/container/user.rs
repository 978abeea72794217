//! Resolves the user of a container with the image's `/etc/passwd` and `/etc/group`.

use std::io::Read as _;
use std::path::Path;

use skep_host_files::root;

/// The maximum number of bytes to read from `/etc/passwd` or `/etc/group`. An untrusted image could
/// contain huge files.
const FILE_LEN_MAX: u64 = 1 << 20;

/// The highest valid user or group id, the same as in Docker.
const ID_MAX: u32 = i32::MAX.cast_unsigned();

/// A user with numeric ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedUser {
    pub uid: u32,
    pub gid: u32,
    pub(crate) groups: Vec<u32>,
    pub(crate) home: String,
}

/// An error for a user or group that cannot be resolved.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UserError {
    #[error(
        "unable to find user {0}: no matching entries in passwd file: use one that exists in the image, or a number"
    )]
    UnknownUser(String),
    #[error(
        "unable to find group {0}: no matching entries in group file: use one that exists in the image, or a number"
    )]
    UnknownGroup(String),
    #[error("uids and gids must be in range 0-2147483647, which {0} is not")]
    OutOfRange(String),
}

/// Resolves `user[:group]` and additional groups with the files in `rootfs`.
pub fn resolve(rootfs: &Path, spec: &str, extra_groups: &[String]) -> Result<ResolvedUser, UserError> {
    resolve_in(&read_bounded(rootfs, "etc/passwd"), &read_bounded(rootfs, "etc/group"), spec, extra_groups)
}

fn read_bounded(rootfs: &Path, path: &str) -> String {
    let Ok(file) = root::open_in_root(rootfs, Path::new(path)) else { return String::new() };
    let mut bytes = Vec::new();
    match file.take(FILE_LEN_MAX).read_to_end(&mut bytes) {
        // Older files have full names in Latin-1.
        Ok(_) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(_) => String::new(),
    }
}

fn resolve_in(passwd: &str, group: &str, spec: &str, extra_groups: &[String]) -> Result<ResolvedUser, UserError> {
    let (user, requested_group) = spec.split_once(':').map_or((spec, None), |(user, group)| (user, Some(group)));
    let user = if user.is_empty() { "0" } else { user };
    let row = passwd.lines().map(|line| line.split(':').collect::<Vec<_>>()).find(|fields| {
        fields.len() >= 6 && (fields[0] == user || user.parse::<u32>().is_ok_and(|uid| fields[2] == uid.to_string()))
    });
    let number = |text: &str| text.parse::<u32>().ok().filter(|&id| id <= ID_MAX);
    let lookup_error = |text: &str, unknown: fn(String) -> UserError| {
        let error = if text.parse::<i64>().is_ok() { UserError::OutOfRange } else { unknown };
        error(text.to_owned())
    };
    let (uid, primary_gid, name, home) = match &row {
        Some(fields) => (number(fields[2]), number(fields[3]), fields[0], fields[5]),
        None => (number(user), Some(0), "", "/"),
    };
    let uid = uid.ok_or_else(|| lookup_error(user, UserError::UnknownUser))?;
    let gid_of = |group_name: &str| {
        let named =
            group.lines().map(|line| line.split(':').collect::<Vec<_>>()).find(|f| f.len() >= 3 && f[0] == group_name);
        named.and_then(|fields| number(fields[2])).or_else(|| number(group_name))
    };
    let group_number =
        |group_name: &str| gid_of(group_name).ok_or_else(|| lookup_error(group_name, UserError::UnknownGroup));
    let gid = match requested_group.filter(|group| !group.is_empty()) {
        Some(group_name) => group_number(group_name)?,
        None => primary_gid.unwrap_or(0),
    };
    // Also list the primary group as a supplementary group. Otherwise, a process could leave that
    // group by running a setgid program, and then access files that the group is denied.
    let mut groups = vec![gid];
    if requested_group.is_none() && !name.is_empty() {
        let member_of = group.lines().filter_map(|line| {
            let fields: Vec<_> = line.split(':').collect();
            let is_member = fields.len() >= 4 && fields[3].split(',').any(|is_member| is_member == name);
            is_member.then(|| number(fields[2])).flatten()
        });
        groups.extend(member_of);
    }
    for group_name in extra_groups {
        groups.push(group_number(group_name)?);
    }
    groups.sort_unstable();
    groups.dedup();
    // The home directory becomes an environment variable, which cannot contain NUL.
    let home = if home.is_empty() || home.contains('\0') { "/" } else { home };
    Ok(ResolvedUser { uid, gid, groups, home: home.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nweb:x:1000:1001::/home/web:/bin/sh\n";
    const GROUP: &str = "root:x:0:\nweb:x:1001:\ntape:x:26:web\n";

    #[track_caller]
    fn check(spec: &str, want: Result<(u32, u32, &[u32], &str), UserError>) {
        let want =
            want.map(|(uid, gid, groups, home)| ResolvedUser { uid, gid, groups: groups.into(), home: home.into() });
        assert_eq!(resolve_in(PASSWD, GROUP, spec, &[]), want, "{spec:?}");
    }

    #[test]
    fn users_are_found_by_name_and_number() {
        check("", Ok((0, 0, &[0], "/root")));
        check("web", Ok((1000, 1001, &[26, 1001], "/home/web")));
        check("1000", Ok((1000, 1001, &[26, 1001], "/home/web")));
        check("web:tape", Ok((1000, 26, &[26], "/home/web")));
        check("4711", Ok((4711, 0, &[0], "/")));
        check("0123", Ok((123, 0, &[0], "/")));
        check("4294967295", Err(UserError::OutOfRange("4294967295".into())));
        check("-1", Err(UserError::OutOfRange("-1".into())));
        check("0:2147483648", Err(UserError::OutOfRange("2147483648".into())));
        check("nobody", Err(UserError::UnknownUser("nobody".into())));
        check("web:none", Err(UserError::UnknownGroup("none".into())));
    }

    #[test]
    fn home_directory_with_a_nul_byte_is_ignored() {
        assert_eq!(resolve_in("root:x:0:0::/a\0b:/bin/sh", "", "root", &[]).unwrap().home, "/");
    }

    #[test]
    fn passwd_file_may_contain_other_encodings() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("etc")).unwrap();
        std::fs::write(root.path().join("etc/passwd"), b"web:x:1000:1001:Caf\xe9:/home/web:/bin/sh\n").unwrap();
        assert_eq!(resolve(root.path(), "1000", &[]).unwrap().gid, 1001);
    }
}
