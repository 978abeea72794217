//! Predicts which files of its contexts a build reads.
//!
//! Clients only send these files, because others may be large or unreadable, like the directory of a database. A base image
//! can add instructions and variables, so the builder checks each source, and asks for one that is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::ignore::clean;
use crate::instruction::{ImageConfigBuilder, arguments};
use crate::parse::{Dockerfile, Instruction};
use crate::words;

/// The name of the main context in [`ContextSources`].
pub const MAIN_CONTEXT: &str = "";
/// Stands for the value of a variable that only the builder knows.
const UNKNOWN: &str = "$";

/// Returns the short form of a context's name. As in BuildKit, `base` and `docker.io/library/base:latest` are the same.
#[must_use]
pub fn context_name(name: &str) -> &str {
    skep_image_spec::name::familiar(name.trim_suffix(":latest"))
}

/// Patterns such as `src/*.c`, by the name of their context. Each includes all files below its matches, so the empty
/// pattern means the whole context.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContextSources(pub BTreeMap<String, BTreeSet<PathBuf>>);

impl ContextSources {
    /// Returns the sources of the stage `target`, and of the stages that it needs. An empty `target` means the last stage.
    /// `build_arg` returns the value that the user has given to an ARG.
    pub fn predict(file: &Dockerfile, target: &str, build_arg: &dyn Fn(&str) -> Option<String>) -> Self {
        let mut globals = Stage { escape: file.escape, ..Stage::default() };
        let mut stages: Vec<Stage> = Vec::new();
        for instruction in &file.instructions {
            match (instruction.name.as_str(), stages.split_last_mut()) {
                ("FROM", _) => stages.push(Stage::begin(instruction, &globals, &stages)),
                ("ARG", Some((stage, _))) => stage.declare(instruction, build_arg, &globals.args),
                ("ENV", Some((stage, _))) => stage.set_env(instruction),
                (_, Some((stage, earlier))) => stage.read(instruction, earlier),
                (_, None) => globals.declare(instruction, build_arg, &BTreeMap::new()),
            }
        }
        let target = if target.is_empty() { stages.last() } else { find_stage(&stages, target) };
        target.map(|stage| stage.sources.clone()).unwrap_or_default()
    }

    /// Returns the patterns of one context.
    #[must_use]
    pub fn of(&self, context: &str) -> BTreeSet<PathBuf> {
        self.0.get(context_name(context)).cloned().unwrap_or_default()
    }

    /// Returns whether the patterns include all files of an instruction's source.
    #[must_use]
    pub fn covers(&self, context: &str, source: &str) -> bool {
        let source = pattern_for(source);
        self.0
            .get(context_name(context))
            .is_some_and(|patterns| source.ancestors().any(|parent| patterns.contains(parent)))
    }

    /// Adds the source of an instruction. Returns whether its pattern is new.
    pub fn add(&mut self, context: &str, source: &str) -> bool {
        self.0.entry(context_name(context).to_owned()).or_default().insert(pattern_for(source))
    }

    fn extend(&mut self, other: &Self) {
        for (context, patterns) in &other.0 {
            self.0.entry(context.clone()).or_default().extend(patterns.iter().cloned());
        }
    }
}

/// Returns the start of a source that all clients interpret in the same way.
fn pattern_for(source: &str) -> PathBuf {
    start_before(source, &["**", "\\"])
}

/// Returns the components of a source before the first one that contains one of `marks`.
fn start_before(source: &str, marks: &[&str]) -> PathBuf {
    clean(source).iter().take_while(|name| !marks.iter().any(|mark| name.to_string_lossy().contains(mark))).collect()
}

/// The variables and the sources of a stage, up to the current instruction.
#[derive(Clone, Default)]
struct Stage {
    name: String,
    escape: char,
    /// `None` for an ARG without a value.
    args: BTreeMap<String, Option<String>>,
    image: ImageConfigBuilder,
    sources: ContextSources,
}

fn find_stage<'a>(stages: &'a [Stage], name: &str) -> Option<&'a Stage> {
    let named = stages.iter().rfind(|stage| !name.is_empty() && stage.name.eq_ignore_ascii_case(name));
    named.or_else(|| stages.get(name.parse::<usize>().ok()?))
}

// These methods ignore invalid instructions, which the builder reports.
impl Stage {
    fn begin(from: &Instruction, globals: &Self, earlier: &[Self]) -> Self {
        let word = |index| from.rest.split_whitespace().nth(index).unwrap_or_default();
        let base = globals.expand(word(0));
        let mut stage = find_stage(earlier, &base).cloned().unwrap_or_default();

        // A base such as `build-$TARGETARCH` may be one of several stages.
        if let Some((start, _)) = base.split_once(UNKNOWN) {
            for other in earlier.iter().filter(|other| other.name.starts_with(start)) {
                stage.sources.extend(&other.sources);
            }
        }
        Self { name: word(2).to_owned(), escape: globals.escape, ..stage }
    }

    fn lookup(&self, name: &str) -> Option<String> {
        let from_env = self.image.config.env.iter().find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        match (from_env, self.args.get(name)) {
            (Some(value), _) => Some(value.to_owned()),
            (None, Some(value)) => value.clone(),
            (None, None) => Some(UNKNOWN.to_owned()),
        }
    }

    fn expand(&self, word: &str) -> String {
        words::expand(word, self.escape, &|name| self.lookup(name)).unwrap_or_else(|_| UNKNOWN.to_owned())
    }

    fn declare(
        &mut self,
        instruction: &Instruction,
        build_arg: &dyn Fn(&str) -> Option<String>,
        globals: &BTreeMap<String, Option<String>>,
    ) {
        for word in words::split(&instruction.rest, self.escape) {
            let Ok((name, default)) = words::arg(&word) else { continue };
            let given = build_arg(name).or_else(|| default.map(|default| self.expand(default)));
            let suffix = name.strip_prefix("TARGET").or_else(|| name.strip_prefix("BUILD"));
            let is_predefined = matches!(suffix, Some("PLATFORM" | "OS" | "ARCH" | "VARIANT" | "STAGE"));
            if let Some(value) = given.or_else(|| globals.get(name).cloned().flatten()) {
                self.args.insert(name.to_owned(), Some(value));
            } else if !is_predefined {
                self.args.entry(name.to_owned()).or_default();
            }
        }
    }

    fn set_env(&mut self, instruction: &Instruction) {
        let mut image = self.image.clone();
        drop(image.apply(instruction, self.escape, &|name| self.lookup(name)));
        self.image = image;
    }

    /// Adds the sources of COPY, ADD and mounts.
    fn read(&mut self, instruction: &Instruction, earlier: &[Self]) {
        let flags = |wanted: &'static str| {
            instruction.flags.iter().filter(move |(name, _)| name == wanted).map(|(_, value)| value.as_str())
        };
        if matches!(instruction.name.as_str(), "COPY" | "ADD") {
            let from = flags("from").next_back().unwrap_or(MAIN_CONTEXT);
            for word in arguments(&instruction.rest, self.escape).iter().rev().skip(1) {
                let source = self.expand(word);
                if !source.starts_with("<<") && !source.starts_with("git@") && !source.contains("://") {
                    self.add(from, &source, earlier);
                }
            }
        }

        for mount in flags("mount") {
            let mount = self.expand(mount);
            let value = |names: &[&str]| {
                let mut pairs = mount.split(',').filter_map(|pair| pair.split_once('='));
                pairs.rfind(|(name, _)| names.contains(&name.to_ascii_lowercase().as_str())).map(|(_, value)| value)
            };
            let from = value(&["from"]);
            if from.is_some() || value(&["type"]).is_none_or(|kind| kind == "bind") {
                self.add(from.unwrap_or(MAIN_CONTEXT), value(&["source", "src"]).unwrap_or_default(), earlier);
            }
        }
    }

    fn add(&mut self, from: &str, source: &str, earlier: &[Self]) {
        if let Some(other) = find_stage(earlier, from) {
            self.sources.extend(&other.sources);
        }

        // `bin/$TARGETARCH/app` becomes `bin`. If no part is known, the builder will ask for the source.
        let known = start_before(source, &[UNKNOWN]);
        if known != Path::new("") || !source.contains(UNKNOWN) {
            self.sources.add(from, &known.to_string_lossy());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn predict(text: &str, target: &str) -> ContextSources {
        let file = crate::parse::dockerfile(&format!("ARG GLOBAL=global\nFROM a AS first\n{text}")).unwrap();
        ContextSources::predict(&file, target, &|name| (name == "GIVEN").then(|| "given".to_owned()))
    }

    #[test]
    fn only_sources_in_the_context_are_listed() {
        for (text, want) in [
            ("RUN make", &[][..]),
            ("COPY ./a/ package*.json /app/", &["a", "package*.json"]),
            (r#"ADD ["a b", "https://example.com/c", "/"]"#, &["a b"]),
            ("COPY . .", &[""]),
            ("COPY src/$NAME/main.c lib/**/*.h $NAME /", &["lib", "src"]),
            ("COPY --from=build /out /\nCOPY <<EOF /a\ntext\nEOF", &[]),
            ("RUN --mount=type=bind,source=go.mod,target=/m --mount=type=cache,target=/c go", &["go.mod"]),
            ("RUN --mount=target=/src --mount=from=build,src=/a,target=/a make", &[""]),
            ("ARG GLOBAL GIVEN=a NONE\nENV B=$GIVEN/b\nCOPY $GLOBAL $B ${NONE:-c} /", &["c", "given/b", "global"]),
            ("ARG TARGETARCH\nCOPY bin/$TARGETARCH/app /", &["bin"]),
            ("COPY . .\nFROM b\nCOPY b /", &["b"]),
            ("COPY a .\nFROM first\nCOPY b /\nFROM c\nCOPY --from=1 /c /", &["a", "b"]),
            ("COPY . .\nFROM b AS on-arm64\nCOPY b /\nFROM on-$TARGETARCH", &["b"]),
        ] {
            assert_eq!(predict(text, "").of(MAIN_CONTEXT), want.iter().map(PathBuf::from).collect(), "{text}");
        }
    }

    #[test]
    fn sources_of_the_target_cover_the_paths_below_them() {
        let sources = predict("COPY --from=lib src /\nFROM b\nCOPY . /", "first");
        assert!(sources.covers("lib", "./src/*.c"));
        assert!(
            !sources.covers("lib", "src2") && !sources.covers("lib", "src/..") && !sources.covers(MAIN_CONTEXT, "src")
        );
    }
}
