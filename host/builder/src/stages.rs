//! Groups the instructions of a Dockerfile into stages, and checks how stages refer to each other.

use skep_dockerfile::parse::Instruction;
use skep_model::suggestion;

use crate::run_flags;

/// A stage of the Dockerfile.
#[derive(Debug)]
pub(super) struct ParsedStage {
    pub(super) from: Instruction,
    /// The name after `AS`, in lower case.
    pub(super) name: Option<String>,
    /// The ONBUILD instructions of the base image or stage, which run before `body`.
    pub(super) triggers: Vec<Instruction>,
    pub(super) body: Vec<Instruction>,
}

impl ParsedStage {
    /// Returns the stages, images and contexts that the stage copies from or mounts.
    pub(super) fn origins(&self) -> impl Iterator<Item = String> + '_ {
        self.triggers.iter().chain(&self.body).flat_map(|instruction| {
            let copied = instruction.flags.iter().filter(|(flag, _)| flag == "from").map(|(_, value)| value.clone());
            copied.chain(run_flags::origins(instruction))
        })
    }

    /// Returns the commands of the ONBUILD instructions in this stage.
    pub(super) fn on_build(&self) -> Vec<String> {
        let on_build = self.body.iter().filter(|instruction| instruction.name == "ONBUILD");
        on_build.map(Instruction::rest_with_heredocs).collect()
    }
}

/// Groups instructions into stages. Also returns the ARG instructions before the first stage.
pub(super) fn parse(instructions: Vec<Instruction>) -> Result<(Vec<Instruction>, Vec<ParsedStage>), String> {
    let mut global_args = Vec::new();
    let mut stages = Vec::<ParsedStage>::new();
    for instruction in instructions {
        match (instruction.name.as_str(), stages.last_mut()) {
            ("FROM", _) => {
                let name = stage_name(&instruction.rest)?;
                stages.push(ParsedStage { from: instruction, name, triggers: Vec::new(), body: Vec::new() });
            }
            (_, Some(stage)) => stage.body.push(instruction),
            ("ARG", None) => global_args.push(instruction),
            (name, None) => return Err(format!("no build stage in current context: {name} comes before FROM")),
        }
    }
    Ok((global_args, stages))
}

/// Parses the arguments of FROM: `IMAGE [AS NAME]`. Returns the name in lower case.
fn stage_name(rest: &str) -> Result<Option<String>, String> {
    let words: Vec<&str> = rest.split_whitespace().collect();
    let name = match words.as_slice() {
        [_] => return Ok(None),
        [_, word, name] if word.eq_ignore_ascii_case("as") => name.to_lowercase(),
        _ => return Err("FROM requires either one or three arguments".into()),
    };
    let is_valid = name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '_' | '.'));
    match is_valid {
        true => Ok(Some(name)),
        false => Err(format!(
            "invalid name for build stage: {name:?}: must start with a letter, and contain only letters, digits, \
             '-', '_' and '.'"
        )),
    }
}

/// Finds a stage by name or number. If several stages have the same name, the last one is used.
pub(super) fn find(stages: &[ParsedStage], name: &str) -> Option<usize> {
    let lower = name.to_lowercase();
    let named = stages.iter().rposition(|stage| stage.name.as_deref() == Some(lower.as_str()));
    named.or_else(|| name.parse().ok().filter(|&number: &usize| number < stages.len()))
}

/// Returns the hint " (did you mean NAME?)" if a stage has a similar name.
pub(super) fn suggest(stages: &[ParsedStage], name: &str) -> String {
    suggestion::suggest(&name.to_lowercase(), stages.iter().filter_map(|stage| stage.name.as_deref()))
}

/// Returns an error if a stage copies from itself, from a later stage, or from a name with
/// variables. Ignores named contexts, for which `is_context` returns true.
pub(super) fn check_origins(
    stages: &[ParsedStage],
    number: usize,
    is_context: impl Fn(&str) -> bool,
) -> Result<(), String> {
    for name in stages[number].origins().filter(|name| !is_context(name)) {
        if name.contains('$') {
            return Err(format!(
                "cannot copy or mount from {name:?}: variables are not supported there: add a stage with \
                 \"FROM {name} AS NAME\", and use its name"
            ));
        }
        match find(&stages[..number], &name).or_else(|| find(stages, &name)) {
            Some(origin) if origin == number => {
                return Err(format!("circular dependency: stage {name:?} copies from itself"));
            }
            Some(origin) if origin > number => {
                return Err(format!(
                    "cannot copy from stage {name:?}: it needs to be defined before the stage that uses it"
                ));
            }
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use skep_dockerfile::parse::dockerfile;

    use super::*;

    #[test]
    fn references_between_stages_are_checked() {
        for (text, want) in [
            ("FROM a AS one\nFROM b\nCOPY --from=ONE / /\nCOPY --from=0 / /\nCOPY --from=image / /", ""),
            ("FROM a AS one\nCOPY --from=two / /\nFROM b AS two", "\"two\": it needs to be defined before"),
            ("FROM a AS one\nRUN --mount=from=two,target=/x true\nFROM b AS two", "defined before"),
            ("FROM a AS one\nCOPY --from=one / /", "circular dependency"),
            ("FROM a\nCOPY --from=$image / /", "variables are not supported"),
            ("FROM a\nRUN --mount=target=/x,from=$image true", "variables are not supported"),
            ("FROM a AS lib\nCOPY --from=context / /\nFROM b AS context", ""),
            ("FROM a AS 1x", "invalid name for build stage: \"1x\""),
            ("FROM a b", "one or three arguments"),
            ("RUN true", "RUN comes before FROM"),
        ] {
            let checked = parse(dockerfile(text).unwrap().instructions).and_then(|(_, stages)| {
                (0..stages.len()).try_for_each(|number| check_origins(&stages, number, |name| name == "context"))
            });
            let error = checked.err().unwrap_or_default();
            assert!(error.contains(want) && error.is_empty() == want.is_empty(), "{text}: {error}");
        }
    }

    #[test]
    fn mistyped_target_gets_a_suggestion() {
        let (_, stages) = parse(dockerfile("FROM a AS build\nFROM b AS release").unwrap().instructions).unwrap();
        assert_eq!(suggest(&stages, "Bulid"), " (did you mean build?)");
        assert_eq!(suggest(&stages, "test"), "");
    }
}
