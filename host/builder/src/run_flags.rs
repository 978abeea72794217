//! Parses and validates the flags of RUN, such as `--mount`.

use std::path::Path;

use skep_dockerfile::parse::Instruction;
use skep_dockerfile::words;
use skep_engine::is_reserved_mount_target;
use skep_host_files::root::clean;
use skep_model::suggestion::suggest;
use skep_model::units::parse_size;

use crate::stage_state::absolute;

/// A parsed `--mount` flag. Its `Debug` output is part of cache keys: changes invalidate caches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RunMount {
    /// The absolute path in the container. Empty for a secret that is only set as an environment
    /// variable.
    pub(super) target: String,
    pub(super) kind: RunMountKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RunMountKind {
    Bind {
        from: String,
        source: String,
        writable: bool,
    },
    Cache {
        id: String,
        sharing: CacheSharing,
        owner: (u32, u32),
        mode: u32,
        read_only: bool,
        /// The stage, image or context with the initial content. Empty if there is none.
        from: String,
        source: String,
    },
    Tmpfs {
        size_bytes: Option<i64>,
    },
    Secret {
        id: String,
        variable: String,
        required: bool,
        owner: (u32, u32),
        mode: u32,
    },
    /// The client's SSH agent.
    Ssh {
        id: String,
        required: bool,
        owner: (u32, u32),
        mode: u32,
    },
}

/// The behaviour if several builds use the same cache mount at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CacheSharing {
    Shared,
    /// The build uses a separate cache if another build is using this one.
    Private,
    /// The build waits until the cache is free.
    Locked,
}

/// The default mode of cache directories.
pub(super) const CACHE_MODE: u32 = 0o755;

/// The default path of SSH agent sockets, without the `.ID` suffix.
const AGENT_SOCKET_PREFIX: &str = "/run/buildkit/ssh_agent";

/// The supported mount types.
const KINDS: [&str; 5] = ["bind", "cache", "tmpfs", "secret", "ssh"];

/// The accepted names of the target option.
const TARGET_KEYS: [&str; 3] = ["target", "dst", "destination"];

/// The options that BuildKit accepts for all mount types, even where they have no effect.
const COMMON_KEYS: [&str; 8] = ["type", "id", "source", "src", "ro", "readonly", "rw", "readwrite"];

/// Validates the flags of a RUN instruction, except for mounts with variables. Accepts all other
/// instructions.
pub(super) fn check(instruction: &Instruction, escape: char) -> Result<(), String> {
    if instruction.name != "RUN" {
        return Ok(());
    }
    let mut mounts = instruction.flags.iter().filter(|(flag, value)| flag == "mount" && !value.contains('$'));
    let checked = check_flags(instruction).and_then(|()| {
        mounts.try_for_each(|(_, text)| check_mount(text, escape).map_err(|reason| format!("--mount={text}: {reason}")))
    });
    checked.map_err(|reason| format!("line {}: {reason}", instruction.line))
}

/// Returns an error if a flag has an invalid value, or if this builder does not support it.
fn check_flags(instruction: &Instruction) -> Result<(), String> {
    for (flag, value) in &instruction.flags {
        match (flag.as_str(), value.as_str()) {
            ("mount", _) | ("network", "default" | "none" | "host") | ("security", "sandbox") => {}
            ("security", "insecure") => {
                return Err("--security=insecure: security.insecure is not allowed: this builder does not run \
                            privileged steps"
                    .into());
            }
            // As in BuildKit, an unavailable `--device` is ignored unless it is marked `required`.
            ("device", spec) if !spec.split(',').any(|part| matches!(part, "required" | "required=true")) => {}
            ("device", spec) => {
                return Err(format!("--device={spec}: this builder does not support devices: remove \"required\""));
            }
            (flag, value) => return Err(format!("invalid value --{flag}={value}")),
        }
    }
    Ok(())
}

/// Validates the value of `--mount` before the working directory is known.
fn check_mount(text: &str, escape: char) -> Result<(), String> {
    parse_mount(&words::expand(text, escape, &|_| None)?, "/a/working/directory").map(drop)
}

/// Parses the value of `--mount`. A relative target is relative to `working_dir`, which is also the
/// default target of directories.
pub(super) fn parse_mount(text: &str, working_dir: &str) -> Result<RunMount, String> {
    let pairs: Vec<_> = options(text).collect();
    let read = |names: &[&str]| pairs.iter().rev().find(|(name, _)| names.contains(&&**name)).map(|(_, value)| *value);
    let boolean = |names: &[&str]| read(names).map(|value| parse_bool(names[0], value)).transpose();
    let number = |name: &str, default: u32, base: u32| match read(&[name]) {
        None => Ok(default),
        Some(value) => {
            u32::from_str_radix(value, base).map_err(|_| format!("invalid {name}={value:?}: must be a number"))
        }
    };
    let kind = &*read(&["type"]).unwrap_or("bind").to_ascii_lowercase();
    check_keys(kind, &pairs)?;
    let owner = || Ok::<_, String>((number("uid", 0, 10)?, number("gid", 0, 10)?));
    let read_only = boolean(&["ro", "readonly"])?.or(boolean(&["rw", "readwrite"])?.map(|writable| !writable));
    let named = read(&TARGET_KEYS).filter(|target| !target.is_empty()).map(|target| absolute(working_dir, target));
    if let Some(target) = named.as_ref().filter(|target| is_reserved_mount_target(&Path::new("/").join(clean(target))))
    {
        return Err(format!("invalid mount target {target:?}: the runtime needs this path"));
    }
    let needed = || require_below_root(named.clone().unwrap_or_else(|| working_dir.to_owned()));
    Ok(match kind {
        "bind" => {
            let source = read(&["source", "src"]).unwrap_or("/").to_owned();
            let writable = read_only == Some(false);
            let from = read(&["from"]).unwrap_or_default().to_owned();
            RunMount { target: needed()?, kind: RunMountKind::Bind { from, source, writable } }
        }
        "cache" => {
            let target = needed()?;
            let sharing = parse_sharing(read(&["sharing"]).unwrap_or("shared"))?;
            let id = read(&["id"]).unwrap_or(&target).to_owned();
            let owner = owner()?;
            let mode = number("mode", CACHE_MODE, 8)?;
            let read_only = read_only == Some(true);
            let from = read(&["from"]).unwrap_or_default().to_owned();
            let source = read(&["source", "src"]).unwrap_or("/").to_owned();
            if from.is_empty() && source != "/" {
                return Err("unexpected key 'source' for a mount of type cache without 'from'".into());
            }
            RunMount { target, kind: RunMountKind::Cache { id, sharing, owner, mode, read_only, from, source } }
        }
        "tmpfs" => {
            let size_bytes = read(&["size"]).map(parse_tmpfs_size).transpose()?;
            RunMount { target: needed()?, kind: RunMountKind::Tmpfs { size_bytes } }
        }
        "secret" => {
            let variable = read(&["env"]).unwrap_or_default().to_owned();
            let id = read(&["id"]).or_else(|| read(&["source", "src"]));
            let of_target = || named.as_deref().and_then(|target| target.rsplit('/').next());
            let id = id.or_else(of_target).ok_or("a secret needs an id or a target")?.to_owned();
            let target = match named {
                Some(target) => target,
                None if variable.is_empty() => format!("/run/secrets/{id}"),
                None => String::new(),
            };
            let required = boolean(&["required"])?.unwrap_or(false);
            let owner = owner()?;
            let mode = number("mode", 0o400, 8)?;
            RunMount { target, kind: RunMountKind::Secret { id, variable, required, owner, mode } }
        }
        _ => {
            let id = read(&["id"]).filter(|id| !id.is_empty()).unwrap_or("default").to_owned();
            let required = boolean(&["required"])?.unwrap_or(false);
            let owner = owner()?;
            let mode = number("mode", 0o600, 8)?;
            let target = named.unwrap_or_else(|| format!("{AGENT_SOCKET_PREFIX}.{id}"));
            RunMount { target, kind: RunMountKind::Ssh { id, required, owner, mode } }
        }
    })
}

/// Splits the value of `--mount` into names, in lower case, and values.
fn options(text: &str) -> impl Iterator<Item = (String, &str)> {
    let pairs = text.split(',').map(|part| part.split_once('=').unwrap_or((part, "")));
    pairs.map(|(name, value)| (name.to_ascii_lowercase(), value))
}

/// Parses a boolean option as Go does. Without a value, it is true.
pub(super) fn parse_bool(name: &str, value: &str) -> Result<bool, String> {
    match value.to_ascii_lowercase().as_str() {
        "" | "true" | "t" | "1" => Ok(true),
        "false" | "f" | "0" => Ok(false),
        _ => Err(format!("invalid {name}={value:?}: must be true or false")),
    }
}

/// Returns the options of a mount type, except for the target and [`COMMON_KEYS`].
fn known_keys(kind: &str) -> Result<&'static [&'static str], String> {
    Ok(match kind {
        "bind" => &["from"],
        "cache" => &["sharing", "from", "uid", "gid", "mode"],
        "tmpfs" => &["size"],
        "secret" => &["env", "required", "uid", "gid", "mode"],
        "ssh" => &["required", "uid", "gid", "mode"],
        other => {
            let hint = suggest(other, KINDS.into_iter());
            return Err(format!("unsupported mount type {other:?}{hint}: use bind, cache, tmpfs, secret or ssh"));
        }
    })
}

/// Returns an error if a mount has options that its type does not support.
fn check_keys(kind: &str, pairs: &[(String, &str)]) -> Result<(), String> {
    let all = known_keys(kind)?.iter().chain(&TARGET_KEYS).chain(&COMMON_KEYS).copied();
    let Some((name, _)) = pairs.iter().find(|(name, _)| !all.clone().any(|known| known == name)) else {
        return Ok(());
    };
    Err(format!("unexpected key '{name}' for a mount of type {kind}{}", suggest(name, all)))
}

/// Returns the target of a mount, or an error if it is the root directory.
fn require_below_root(target: String) -> Result<String, String> {
    if clean(&target).is_empty() {
        return Err("invalid mount target \"/\": set a target or a WORKDIR below it".into());
    }
    Ok(target)
}

fn parse_sharing(text: &str) -> Result<CacheSharing, String> {
    match text.to_ascii_lowercase().as_str() {
        "shared" => Ok(CacheSharing::Shared),
        "private" => Ok(CacheSharing::Private),
        "locked" => Ok(CacheSharing::Locked),
        other => Err(format!("invalid sharing={other:?}: use shared, private or locked")),
    }
}

fn parse_tmpfs_size(text: &str) -> Result<i64, String> {
    let bytes = parse_size(text).and_then(|size| i64::try_from(size).ok());
    bytes.ok_or_else(|| format!("invalid size={text:?}: must be a number of bytes, or a size such as 64m"))
}

/// Returns the stages, images and contexts in the `from` options of an instruction's mounts, before
/// variable expansion.
pub(super) fn origins(instruction: &Instruction) -> impl Iterator<Item = String> + '_ {
    let mounts = instruction.flags.iter().filter(|(flag, _)| flag == "mount");
    mounts.filter_map(|(_, text)| options(text).find(|(name, _)| name == "from").map(|(_, from)| from.to_owned()))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use skep_dockerfile::parse;

    use super::*;

    #[test]
    fn mounts_are_parsed_with_defaults() {
        let read = |text: &str| parse_mount(text, "/work").unwrap();
        let bind = |source: &str, writable| RunMountKind::Bind { from: String::new(), source: source.into(), writable };
        assert_eq!(read("target=src"), RunMount { target: "/work/src".into(), kind: bind("/", false) });
        assert_eq!(read("type=bind,src=a,dst=/b,rw").kind, bind("a", true));
        for text in ["type=bind", "type=bind,target=", "type=cache", "type=tmpfs"] {
            assert_eq!(read(text).target, "/work", "{text}");
        }
        for text in ["Type=Bind,RW=1", "ro=false", "rw=True,id=unused"] {
            assert_eq!(read(text).kind, bind("/", true), "{text}");
        }
        assert_matches!(read("type=cache,rw=false").kind, RunMountKind::Cache { read_only: true, .. });
        assert_eq!(read("type=secret,id=s,ro").target, "/run/secrets/s");
        let RunMountKind::Cache { id, sharing, mode, .. } = read("type=cache,target=/c,sharing=locked,mode=0700").kind
        else {
            panic!("not a cache mount")
        };
        assert_eq!((id.as_str(), sharing, mode), ("/c", CacheSharing::Locked, 0o700));
        assert_eq!(read("type=tmpfs,target=/t,size=1k").kind, RunMountKind::Tmpfs { size_bytes: Some(1024) });
        assert_eq!(read("type=secret,id=s").target, "/run/secrets/s");
        assert_eq!(read("type=secret,id=s,env=S").target, "");
        assert_eq!(read("type=ssh").target, "/run/buildkit/ssh_agent.default");
        let RunMountKind::Ssh { id, mode, .. } = read("type=ssh,id=k,mode=0666").kind else {
            panic!("not an SSH mount")
        };
        assert_eq!((id.as_str(), mode), ("k", 0o666));
    }

    #[test]
    fn invalid_options_are_named_in_the_error() {
        for (text, want) in [
            ("type=bind", "set a target"),
            ("target=/", "invalid mount target"),
            ("target=/dev", "invalid mount target"),
            ("type=secret,id=s,target=/x/../dev/null", "invalid mount target"),
            ("type=cache,target=.", "invalid mount target"),
            ("type=volume,target=/v", "unsupported mount type \"volume\":"),
            ("type=tmp,target=/v", "unsupported mount type \"tmp\" (did you mean tmpfs?)"),
            ("typ=tmpfs", "unexpected key 'typ' for a mount of type bind (did you mean type?)"),
            ("type=cache,target=/c,sharing=mine", "sharing=\"mine\""),
            ("type=cache,target=/c,colour=red", "unexpected key 'colour'"),
            ("type=cache,target=/c,mode=rwx", "mode=\"rwx\""),
            ("type=tmpfs,target=/t,size=big", "size"),
            ("type=secret", "needs an id"),
            ("type=ssh,required=perhaps", "required=\"perhaps\""),
            ("target=/t,rw=maybe", "rw=\"maybe\""),
        ] {
            let reason = parse_mount(text, "/").unwrap_err();
            assert!(reason.contains(want), "{text}: {reason}");
        }
    }

    #[test]
    fn unsupported_flags_are_refused() {
        for (flags, want) in [
            ("--network=none --security=sandbox --mount=target=/x", ""),
            ("--network=nosuch", "invalid value --network=nosuch"),
            ("--security=insecure", "security.insecure is not allowed"),
            ("--device=vendor.com/device=a", ""),
            ("--mount=type=volume,target=/x", "line 1: --mount=type=volume,target=/x: unsupported mount type"),
            ("--mount=target=. --mount=type=$KIND --mount=\"type=tmpfs,target=/x\"", ""),
            ("--device=vendor.com/device=a,required", "does not support devices"),
        ] {
            let error = check(&parse::instruction(1, &format!("RUN {flags} true")).unwrap(), '\\');
            let error = error.err().unwrap_or_default();
            assert!(error.contains(want) && error.is_empty() == want.is_empty(), "{flags}: {error}");
        }
    }
}
