//! Splits a Dockerfile into instructions.

use std::io;

use skep_errors::suggestion::suggest;

use crate::words;

/// An instruction with unparsed arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instruction {
    pub line: usize,
    /// The name of the instruction in upper case, such as `RUN`.
    pub name: String,
    /// Names and values of the `--name=value` flags. The value is empty for a flag without one.
    pub flags: Vec<(String, String)>,
    pub rest: String,
    pub heredocs: Vec<Heredoc>,
}

impl Instruction {
    /// Formats the flags as in a Dockerfile, each followed by a space.
    pub fn format_flags(&self) -> String {
        let written = |(name, value): &(String, String)| match value.as_str() {
            "" => format!("--{name} "),
            value => format!("--{name}={value} "),
        };
        self.flags.iter().map(written).collect()
    }

    /// Formats the arguments without flags, followed by the heredocs.
    pub fn rest_with_heredocs(&self) -> String {
        let heredocs = self.heredocs.iter().map(|doc| format!("\n{}{}", doc.content, doc.name));
        self.rest.clone() + &heredocs.collect::<String>()
    }
}

/// A heredoc: a file or script within the Dockerfile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heredoc {
    pub name: String,
    pub content: String,
    /// Whether variables in the heredoc are expanded: false if its delimiter is quoted.
    pub expands: bool,
}

/// A parsed Dockerfile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dockerfile {
    pub escape: char,
    pub instructions: Vec<Instruction>,
}

/// The names of all Dockerfile instructions, each with the flags that it accepts.
const INSTRUCTIONS: [(&str, &[&str]); 18] = [
    ("ADD", &["checksum", "chmod", "chown", "exclude", "keep-git-dir", "link", "unpack"]),
    ("ARG", &[]),
    ("CMD", &[]),
    ("COPY", &["chmod", "chown", "exclude", "from", "link", "parents"]),
    ("ENTRYPOINT", &[]),
    ("ENV", &[]),
    ("EXPOSE", &[]),
    ("FROM", &["platform"]),
    ("HEALTHCHECK", &["interval", "retries", "start-interval", "start-period", "timeout"]),
    ("LABEL", &[]),
    ("MAINTAINER", &[]),
    ("ONBUILD", &[]),
    ("RUN", &["device", "mount", "network", "security"]),
    ("SHELL", &[]),
    ("STOPSIGNAL", &[]),
    ("USER", &[]),
    ("VOLUME", &[]),
    ("WORKDIR", &[]),
];

/// Names of the supported Dockerfile frontends, without registry and namespace.
const FRONTENDS: [&str; 2] = ["dockerfile", "dockerfile-upstream"];

/// The maximum size of a Dockerfile in bytes.
const LEN_MAX: u32 = 4 << 20;

/// Returns the text of a Dockerfile. Fails if the file is too large.
pub fn read(file: impl io::Read) -> io::Result<String> {
    crate::text::read(file, "Dockerfile", LEN_MAX)
}

/// Parses a Dockerfile. Errors contain the line number.
pub fn dockerfile(text: &str) -> Result<Dockerfile, String> {
    let text = text.trim_prefix('\u{feff}');
    let escape = directive(text, "escape").and_then(|value| value.chars().next()).unwrap_or('\\');
    if !matches!(escape, '\\' | '`') {
        return Err(format!("invalid escape directive {escape:?}: use \\ or `"));
    }
    if let Some(image) = directive(text, "syntax") {
        require_frontend(&image)?;
    }
    let mut lines = text.lines().enumerate();
    let mut instructions = Vec::new();
    while let Some((number, first)) = lines.next() {
        let first = first.trim();
        if first.is_empty() || first.starts_with('#') {
            continue;
        }
        let mut whole = String::new();
        let mut line = first.to_owned();
        loop {
            let (part, is_continued) = match line.trim_end().strip_suffix(escape) {
                Some(part) => (part.to_owned(), true),
                None => (line.trim_end().to_owned(), false),
            };
            whole += &part;
            if !is_continued {
                break;
            }
            // Skip comments and empty lines between continuation lines.
            let next = lines.by_ref().find(|(_, line)| !line.trim().is_empty() && !line.trim().starts_with('#'));
            match next {
                Some((_, next)) => line = next.to_owned(),
                None => break,
            }
        }
        let mut instruction = instruction(number + 1, &whole)?;
        for (name, expands, strips_tabs) in heredoc_delimiters(&instruction) {
            let content = heredoc(&mut lines, &name, strips_tabs)
                .ok_or_else(|| format!("line {}: unterminated heredoc {name}", number + 1))?;
            instruction.heredocs.push(Heredoc { name, content, expands });
        }
        instructions.push(instruction);
    }
    if instructions.is_empty() {
        return Err(match text.is_empty() {
            true => "the Dockerfile cannot be empty".into(),
            false => "file with no instructions: the Dockerfile has only comments and empty lines".into(),
        });
    }
    Ok(Dockerfile { escape, instructions })
}

/// Returns the value of a parser directive (`# name=value`) at the top of the file.
fn directive(text: &str, name: &str) -> Option<String> {
    for line in text.lines() {
        let comment = line.trim().strip_prefix('#')?;
        let (key, value) = comment.split_once('=')?;
        if key.trim().eq_ignore_ascii_case(name) {
            return Some(value.trim().to_owned());
        }
    }
    None
}

/// Returns an error unless `image`, from the `# syntax` directive, is Docker's Dockerfile frontend.
/// Any registry and tag are accepted.
pub fn require_frontend(image: &str) -> Result<(), String> {
    let name = image.rsplit('/').next().unwrap_or_default().split([':', '@', ' ']).next().unwrap_or_default();
    match FRONTENDS.contains(&name) {
        true => Ok(()),
        false => Err(format!("the Dockerfile frontend {image:?} is not supported: use docker/dockerfile")),
    }
}

/// Parses the command of an ONBUILD instruction, which may contain heredocs.
pub fn trigger(line: usize, text: &str) -> Result<Instruction, String> {
    let instruction = dockerfile(text)?.instructions.into_iter().next();
    instruction.map(|instruction| Instruction { line, ..instruction }).ok_or_else(|| "ONBUILD without a command".into())
}

/// Parses one instruction, without heredocs.
pub fn instruction(line: usize, text: &str) -> Result<Instruction, String> {
    let text = text.trim();
    let (name, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    let name = name.to_ascii_uppercase();
    let Some((_, known_flags)) = INSTRUCTIONS.iter().find(|(known, _)| *known == name) else {
        let hint = suggest(&name, INSTRUCTIONS.iter().map(|(known, _)| *known));
        return Err(format!("dockerfile parse error on line {line}: unknown instruction: {name}{hint}"));
    };
    let mut rest = rest.trim_start();
    let mut flags = Vec::new();
    while let Some(flag) = rest.strip_prefix("--") {
        // A bare `--` ends the flags.
        if flag.is_empty() || flag.starts_with(char::is_whitespace) {
            rest = flag.trim_start();
            break;
        }
        let (word, after) = words::split_first(flag, '\\');
        let (key, value) = word.split_once('=').unwrap_or((word, ""));
        if !known_flags.contains(&key) {
            let hint = suggest(key, known_flags.iter().copied());
            return Err(format!("dockerfile parse error on line {line}: {name}: unknown flag: --{key}{hint}"));
        }
        flags.push((key.to_owned(), value.to_owned()));
        rest = after.trim_start();
    }
    let may_be_empty = matches!(name.as_str(), "CMD" | "ENTRYPOINT");
    if rest.is_empty() && !may_be_empty {
        return Err(format!("dockerfile parse error on line {line}: {name} requires at least one argument"));
    }
    Ok(Instruction { line, name, flags, rest: rest.to_owned(), heredocs: Vec::new() })
}

/// Returns one tuple for each heredoc that an instruction starts: the heredoc's delimiter, whether
/// variables are expanded, and whether leading tabs are removed.
fn heredoc_delimiters(instruction: &Instruction) -> Vec<(String, bool, bool)> {
    let command = match instruction.name.as_str() {
        "RUN" | "COPY" | "ADD" => instruction.rest.as_str(),
        "ONBUILD" => match self::instruction(instruction.line, &instruction.rest) {
            Ok(trigger) if trigger.name != "ONBUILD" => return heredoc_delimiters(&trigger),
            _ => return Vec::new(),
        },
        _ => return Vec::new(),
    };
    let mark = |word: &String| {
        // Only a file descriptor number may precede the `<<` of a heredoc. Elsewhere in a word, as
        // in `$((1<<2))`, `<<` does not start a heredoc.
        let rest = word.trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix("<<")?;
        let (rest, strips_tabs) = rest.strip_prefix('-').map_or((rest, false), |rest| (rest, true));
        let bare = rest.trim_matches(['"', '\'']);
        // `<<<` is a here-string of the shell, not a heredoc.
        let is_heredoc = !bare.is_empty() && !bare.contains('<');
        is_heredoc.then(|| (bare.to_owned(), bare.len() == rest.len(), strips_tabs))
    };
    words::split(command, '\\').iter().filter_map(mark).collect()
}

fn heredoc<'a>(lines: &mut impl Iterator<Item = (usize, &'a str)>, name: &str, strips_tabs: bool) -> Option<String> {
    let mut content = String::new();
    for (_, line) in lines {
        let line = if strips_tabs { line.trim_start_matches('\t') } else { line };
        if line == name {
            return Some(content);
        }
        content += line;
        content.push('\n');
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> String {
        match dockerfile(text) {
            Ok(file) => {
                file.instructions.iter().map(|i| format!("{} {}", i.name, i.rest)).collect::<Vec<_>>().join("; ")
            }
            Err(error) => error,
        }
    }

    #[test]
    fn continuation_lines_are_joined_and_comments_skipped() {
        assert_eq!(names("# hi\nfrom a\n\nRUN b \\\n # no\n\n  c\n"), "FROM a; RUN b   c");
        assert_eq!(names("# escape=`\nFROM a\nRUN b `\n c\\"), "FROM a; RUN b  c\\");
        assert!(names("FROM a\nRUNN b").contains("line 2: unknown instruction: RUNN"));
        assert!(names("").contains("empty"));
        assert!(names("FROM").contains("FROM requires"));
    }

    #[test]
    fn unknown_names_are_refused_with_a_suggestion() {
        for (text, want) in [
            ("FNTRYPOINT x", "line 1: unknown instruction: FNTRYPOINT (did you mean ENTRYPOINT?)"),
            ("RUN --mont=target=/x true", "RUN: unknown flag: --mont (did you mean mount?)"),
            ("COPY --checksum=x a b", "COPY: unknown flag: --checksum"),
            ("ENV --unset A", "ENV: unknown flag: --unset"),
            ("CMD --help", "CMD: unknown flag: --help"),
            ("CMD -- --help", "CMD --help"),
            ("COPY --link -- --a b", "COPY --a b"),
            ("# syntax=example/other:1\nFROM a", "frontend \"example/other:1\" is not supported"),
            ("# syntax = mirror.local/docker/dockerfile:1.7-labs\nFROM a", "FROM a"),
            ("COPY --exclude=\"a b\" --link c d", "COPY c d"),
        ] {
            assert!(names(text).contains(want), "{text}: {}", names(text));
        }
    }

    #[test]
    fn flags_and_heredocs_are_parsed() {
        let file = dockerfile(
            "COPY --from=x --chown=1:2 a b\nRUN <<-EOT\n\techo $hi\n\tEOT\nCOPY <<\"A\" <<B /d\n1\nA\n2\nB\n",
        )
        .unwrap();
        assert_eq!(file.instructions[0].flags, [("from".into(), "x".into()), ("chown".into(), "1:2".into())]);
        assert_eq!(file.instructions[1].heredocs[0].content, "echo $hi\n");
        let [a, b] = file.instructions[2].heredocs.as_slice() else { panic!("two heredocs") };
        assert_eq!((a.content.as_str(), a.expands, b.content.as_str(), b.expands), ("1\n", false, "2\n", true));
        assert!(names("RUN <<EOF\nnever ends").contains("unterminated"));
        assert_eq!(names("RUN echo \"a <<b\" $((1<<2)) <<<$x\nRUN c"), "RUN echo \"a <<b\" $((1<<2)) <<<$x; RUN c");
    }

    #[test]
    fn onbuild_keeps_the_heredocs_of_its_command() {
        let file = dockerfile("ONBUILD COPY <<-EOF /d\n\thi\n\tEOF\nRUN x").unwrap();
        assert_eq!(file.instructions[0].rest_with_heredocs(), "COPY <<-EOF /d\nhi\nEOF");
        let trigger = trigger(7, &file.instructions[0].rest_with_heredocs()).unwrap();
        assert_eq!((trigger.line, trigger.heredocs[0].content.as_str()), (7, "hi\n"));
        assert_eq!(file.instructions.len(), 2);
    }
}
