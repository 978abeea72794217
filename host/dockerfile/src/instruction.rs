//! Implements the instructions that only change the image's configuration, not its files.

use std::net::IpAddr;

use skep_image_spec::HealthConfig;
use skep_image_spec::config::{EmptyObject, ImageConfig};
use skep_image_spec::signal::parse_signal;
use skep_units::Nanos;

use crate::parse::{self, Instruction};
use crate::words;

/// The configuration of an image while it is being built.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ImageConfigBuilder {
    pub config: ImageConfig,
    /// Whether CMD was set in this Dockerfile. If not, an ENTRYPOINT instruction clears the command
    /// that was inherited from the base image.
    pub is_cmd_set: bool,
    pub author: String,
}

/// A function that returns the value of a variable, or `None` if it is not set.
pub type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

impl ImageConfigBuilder {
    /// Applies an instruction to the image configuration. Returns `None` for instructions that can
    /// change files, such as RUN and COPY.
    pub fn apply(&mut self, instruction: &Instruction, escape: char, lookup: Lookup<'_>) -> Option<Result<(), String>> {
        let rest = instruction.rest.as_str();
        let expand = |word: &str| words::expand(word, escape, lookup);
        let all = || words::split(rest, escape).iter().map(|word| expand(word)).collect::<Result<Vec<_>, _>>();
        let applied = match instruction.name.as_str() {
            "ENV" => pairs("ENV", rest, escape, lookup).map(|pairs| {
                for (key, value) in pairs {
                    set_env(&mut self.config.env, &key, &value);
                }
            }),
            "LABEL" => pairs("LABEL", rest, escape, lookup).map(|pairs| self.config.labels.extend(pairs)),
            "EXPOSE" => all().and_then(|words| {
                // An expanded variable may contain several ports.
                for port in words.iter().flat_map(|word| word.split_whitespace()) {
                    for port in expose(port)? {
                        self.config.exposed_ports.insert(port, EmptyObject {});
                    }
                }
                Ok(())
            }),
            "CMD" => {
                self.config.cmd = self.command(rest);
                self.is_cmd_set = true;
                Ok(())
            }
            "ENTRYPOINT" => {
                self.config.entrypoint = self.command(rest);
                if !self.is_cmd_set {
                    self.config.cmd.clear();
                }
                Ok(())
            }
            "USER" => expand(rest).map(|user| self.config.user = user),
            "VOLUME" => match json_list(rest) {
                Some(list) => list.iter().map(|word| expand(word)).collect::<Result<Vec<_>, _>>(),
                None => all(),
            }
            .and_then(|targets| {
                if targets.iter().any(|target| target.trim().is_empty()) {
                    return Err("VOLUME specified can not be an empty string".into());
                }
                self.config.volumes.extend(targets.into_iter().map(|target| (target, EmptyObject {})));
                Ok(())
            }),
            "STOPSIGNAL" => expand(rest).and_then(|signal| {
                parse_signal(&signal)
                    .ok_or_else(|| format!("invalid signal {signal:?}: use a name such as SIGTERM"))?;
                self.config.stop_signal = signal;
                Ok(())
            }),
            "SHELL" => json_list(rest)
                .filter(|list| !list.is_empty())
                .map(|list| self.config.shell = list)
                .ok_or_else(|| "SHELL requires the arguments to be in JSON form".into()),
            "ONBUILD" => self.on_build(instruction),
            "HEALTHCHECK" => health_check(instruction, self.shell()).map(|check| self.config.healthcheck = Some(check)),
            "MAINTAINER" => {
                rest.clone_into(&mut self.author);
                Ok(())
            }
            _ => return None,
        };
        Some(applied.map_err(|error| format!("{} (line {}): {error}", instruction.name, instruction.line)))
    }

    fn on_build(&mut self, instruction: &Instruction) -> Result<(), String> {
        let trigger = parse::instruction(instruction.line, &instruction.rest)?;
        if matches!(trigger.name.as_str(), "ONBUILD" | "FROM" | "MAINTAINER") {
            return Err(format!("{} isn't allowed as an ONBUILD trigger", trigger.name));
        }
        self.config.on_build.push(instruction.rest_with_heredocs());
        Ok(())
    }

    /// Returns the shell that runs commands written as a plain string instead of a JSON list.
    pub fn shell(&self) -> Vec<String> {
        if self.config.shell.is_empty() { vec!["/bin/sh".into(), "-c".into()] } else { self.config.shell.clone() }
    }

    /// Parses a command. A JSON list is used unchanged (exec form); anything else is run by the
    /// shell.
    pub fn command(&self, rest: &str) -> Vec<String> {
        match json_list(rest) {
            Some(list) => list,
            None if rest.is_empty() => Vec::new(),
            None => self.shell().into_iter().chain([rest.to_owned()]).collect(),
        }
    }
}

/// Validates an instruction before the values of its variables are known. Reports only errors that
/// do not depend on these values.
pub fn check(instruction: &Instruction, escape: char) -> Result<(), String> {
    let rest = instruction.rest.as_str();
    let checked = match instruction.name.as_str() {
        "ARG" => words::split(rest, escape).iter().try_for_each(|word| words::arg(word).map(drop)),
        "COPY" | "ADD" if arguments(rest, escape).len() < 2 => Err("the destination is missing".into()),
        // A port or signal that contains a variable can only be validated after expansion.
        "EXPOSE" | "STOPSIGNAL" if rest.contains('$') => Ok(()),
        _ => {
            return ImageConfigBuilder::default()
                .apply(instruction, escape, &|_| Some("value".into()))
                .unwrap_or(Ok(()));
        }
    };
    checked.map_err(|error| format!("{} (line {}): {error}", instruction.name, instruction.line))
}

/// Returns the arguments of COPY or ADD: the items of a JSON list, or else the words.
pub fn arguments(rest: &str, escape: char) -> Vec<String> {
    json_list(rest).unwrap_or_else(|| words::split(rest, escape))
}

pub fn set_env(env: &mut Vec<String>, key: &str, value: &str) {
    let new = format!("{key}={value}");
    match env.iter_mut().find(|var| var.split('=').next() == Some(key)) {
        Some(var) => *var = new,
        None => env.push(new),
    }
}

pub fn json_list(text: &str) -> Option<Vec<String>> {
    text.trim_start().starts_with('[').then(|| serde_json::from_str(text).ok()).flatten()
}

/// Parses `key=value …`, or the old form `key value`.
fn pairs(name: &str, rest: &str, escape: char, lookup: Lookup<'_>) -> Result<Vec<(String, String)>, String> {
    let expand = |word: &str| words::expand(word, escape, lookup);
    let all = words::split(rest, escape);
    let first = all.first().map_or("", String::as_str);
    if !first.contains('=') {
        let (key, value) =
            rest.split_once(char::is_whitespace).ok_or_else(|| format!("{name} must have two arguments"))?;
        return Ok(vec![(expand(key)?, expand(value.trim())?)]);
    }
    let pair = |word: &String| {
        let (key, value) =
            word.split_once('=').ok_or_else(|| format!("missing = in {word:?}: use {name} key=value"))?;
        let key = expand(key)?;
        if key.is_empty() { Err(format!("{name} names can not be blank")) } else { Ok((key, expand(value)?)) }
    };
    all.iter().map(pair).collect()
}

/// Parses ports such as `80`, `80/udp` and `8000-8002`. Returns one entry per port, with its
/// protocol. As in BuildKit, a host's address and port (`127.0.0.1:8080:80`) are allowed and ignored.
fn expose(text: &str) -> Result<Vec<String>, String> {
    let invalid =
        || format!("invalid port {text:?}: must be a port such as 80 or 80/udp, or a range such as 8000-8002");
    let range = |numbers: &str| {
        let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
        Some(first.parse::<u16>().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty())
    };
    let (host, port) = text.rsplit_once(':').unwrap_or(("", text));
    let (address, host_port) = host.rsplit_once(':').unwrap_or(("", host));
    let is_address = address.is_empty() || address.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    let (numbers, protocol) = port.split_once('/').unwrap_or((port, ""));
    let protocol = if protocol.is_empty() { "tcp".to_owned() } else { protocol.to_ascii_lowercase() };
    let is_protocol = matches!(protocol.as_str(), "tcp" | "udp" | "sctp");
    if !is_address || !is_protocol || (!host_port.is_empty() && range(host_port).is_none()) {
        return Err(invalid());
    }
    Ok(range(numbers).ok_or_else(invalid)?.map(|port| format!("{port}/{protocol}")).collect())
}

fn health_check(instruction: &Instruction, shell: Vec<String>) -> Result<HealthConfig, String> {
    let (kind, rest) = instruction.rest.split_once(char::is_whitespace).unwrap_or((&instruction.rest, ""));
    if kind.eq_ignore_ascii_case("NONE") {
        return Ok(HealthConfig { test: vec!["NONE".into()], ..HealthConfig::default() });
    }
    if !kind.eq_ignore_ascii_case("CMD") || rest.trim().is_empty() {
        return Err(format!("unknown type {kind:?}: use CMD with a command, or NONE"));
    }
    let test = match json_list(rest.trim()) {
        Some(list) => ["CMD".to_owned()].into_iter().chain(list).collect(),
        None if shell == ["/bin/sh", "-c"] => vec!["CMD-SHELL".into(), rest.trim().into()],
        None => ["CMD".to_owned()].into_iter().chain(shell).chain([rest.trim().to_owned()]).collect(),
    };
    let mut check = HealthConfig { test, ..HealthConfig::default() };
    for (flag, value) in &instruction.flags {
        let duration = || {
            let parsed =
                skep_units::parse_duration(value).ok_or_else(|| format!("invalid duration --{flag}={value:?}"))?;
            Ok::<_, String>(Nanos(i64::try_from(parsed.as_nanos()).unwrap_or(i64::MAX)))
        };
        match flag.as_str() {
            "interval" => check.interval = duration()?,
            "timeout" => check.timeout = duration()?,
            "start-period" => check.start_period = duration()?,
            "start-interval" => check.start_interval = duration()?,
            "retries" => check.retries = value.parse().map_err(|_| format!("invalid number --retries={value:?}"))?,
            _ => return Err(format!("unknown flag --{flag}")),
        }
    }
    Ok(check)
}

/// Applies the Dockerfile instructions of `commit --change` and `import --change`.
pub fn apply_changes(config: ImageConfig, changes: &[String]) -> Result<ImageConfig, String> {
    let mut config_builder = ImageConfigBuilder { config, ..ImageConfigBuilder::default() };
    for line in changes.iter().flat_map(|change| change.lines()).filter(|line| !line.trim().is_empty()) {
        let instruction = parse::instruction(1, line)?;
        if instruction.name == "WORKDIR" {
            instruction.rest.clone_into(&mut config_builder.config.working_dir);
            continue;
        }
        let env = config_builder.config.env.clone();
        let lookup =
            |name: &str| env.iter().find_map(|var| var.strip_prefix(name)?.strip_prefix('=').map(str::to_owned));
        match config_builder.apply(&instruction, '\\', &lookup) {
            Some(applied) => applied?,
            None => return Err(format!("{} is not a valid change command", instruction.name.to_lowercase())),
        }
    }
    Ok(config_builder.config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(changes: &[&str], want: &str) {
        let changes: Vec<_> = changes.iter().map(|&change| change.to_owned()).collect();
        let got =
            apply_changes(ImageConfig::default(), &changes).map_or_else(|error| error, |config| format!("{config:?}"));
        assert!(got.contains(want), "{got} should contain {want}");
    }

    #[test]
    fn instructions_change_the_configuration() {
        check(&["ENV a=1 b=\"2 3\"", "ENV c $a"], r#"env: ["a=1", "b=2 3", "c=1"]"#);
        check(&["LABEL x='y z'"], r#"labels: {"x": "y z"}"#);
        check(&["CMD echo hi"], r#"cmd: ["/bin/sh", "-c", "echo hi"]"#);
        check(&["SHELL [\"/bin/ash\"]", "ENTRYPOINT hi"], r#"entrypoint: ["/bin/ash", "hi"]"#);
        check(&["EXPOSE 80 90-91/udp"], r#""80/tcp": EmptyObject, "90/udp": EmptyObject, "91/udp""#);
        for port in ["3000:80", "127.0.0.1:3000:80/tcp", "[::1]::80", "3000-3005:80", "80/"] {
            check(&[&format!("EXPOSE {port}")], r#"exposed_ports: {"80/tcp": EmptyObject}"#);
        }
        for port in ["many", "80:", "x:80", "host:80:80", "90-80", "80/icmp"] {
            check(&[&format!("EXPOSE {port}")], "invalid port");
        }
        check(
            &["HEALTHCHECK --interval=5s --retries=2 CMD true"],
            r#"test: ["CMD-SHELL", "true"], interval: Nanos(5000000000)"#,
        );
        check(&["VOLUME [\"/a\", \"/b\"]"], r#"volumes: {"/a": EmptyObject, "/b""#);
        check(&["ONBUILD RUN x"], r#"on_build: ["RUN x"]"#);
        check(&["ONBUILD FROM x"], "isn't allowed");
        check(&["RUN x"], "run is not a valid change command");
    }

    #[test]
    fn invalid_instructions_are_found_without_the_values_of_variables() {
        for (text, want) in [
            ("ENV X", "ENV (line 3): ENV must have two arguments"),
            ("ENV $X=1 Y=${Z:?missing}", ""),
            ("ENV A=1 B", "missing ="),
            ("LABEL X", "LABEL must have two arguments"),
            ("ARG =1", "ARG names can not be blank"),
            ("EXPOSE abc", "invalid port \"abc\""),
            ("EXPOSE 8000-$LAST", ""),
            ("COPY onlyone", "COPY (line 3): the destination is missing"),
            ("ADD [\"one\"]", "ADD (line 3): the destination is missing"),
            ("COPY $FILES /d", ""),
            ("HEALTHCHECK --interval=5 CMD x $Y", "invalid duration --interval=\"5\""),
            ("STOPSIGNAL FOO", "invalid signal \"FOO\""),
            ("STOPSIGNAL SIGRTMIN+3", ""),
            ("SHELL sh", "JSON form"),
            ("ONBUILD RUNN x", "unknown instruction"),
            ("RUN $X", ""),
        ] {
            let error = super::check(&parse::instruction(3, text).unwrap(), '\\').err().unwrap_or_default();
            assert!(error.contains(want) && error.is_empty() == want.is_empty(), "{text}: {error}");
        }
    }

    #[test]
    fn new_entrypoint_resets_an_inherited_command() {
        let config = ImageConfig { cmd: vec!["old".into()], ..ImageConfig::default() };
        assert!(apply_changes(config.clone(), &["ENTRYPOINT [\"x\"]".into()]).unwrap().cmd.is_empty());
        let own = apply_changes(config, &["CMD [\"own\"]".into(), "ENTRYPOINT [\"x\"]".into()]).unwrap();
        assert_eq!(own.cmd, ["own"]);
    }
}
