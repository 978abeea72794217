//! Fuzz targets for the files that control a build: Dockerfiles and `.dockerignore`.

use std::path::Path;

use skep_dockerfile::instruction::ImageConfigBuilder;
use skep_dockerfile::{ignore, parse, words};
use skep_host_files::chmod::Chmod;

use crate::context::SourceTree;
use crate::run_flags;

#[test]
fn fuzz_dockerfiles() {
    bolero::check!().with_iterations(1_000).for_each(|bytes: &[u8]| {
        let Ok(text) = std::str::from_utf8(bytes) else { return };
        let Ok(file) = parse::dockerfile(text) else { return };
        let mut config_builder = ImageConfigBuilder::default();
        for instruction in &file.instructions {
            let written = format!("{} {}{}", instruction.name, instruction.format_flags(), instruction.rest);
            let again = parse::instruction(instruction.line, &written).unwrap();
            assert_eq!((&again.flags, &again.rest), (&instruction.flags, &instruction.rest), "{written:?}");
            let env = config_builder.config.env.clone();
            let lookup =
                |name: &str| env.iter().find_map(|var| Some(var.strip_prefix(name)?.strip_prefix('=')?.to_owned()));
            for (flag, value) in &instruction.flags {
                match flag.as_str() {
                    "mount" => drop(run_flags::parse_mount(value, "/")),
                    "chmod" => drop(value.parse::<Chmod>().map(|mode| assert!(mode.apply(0o644, false) <= 0o7777))),
                    _ => drop(words::expand(value, file.escape, &lookup)),
                }
            }
            for heredoc in &instruction.heredocs {
                drop(words::expand_text(&heredoc.content, file.escape, &lookup));
            }
            drop(config_builder.apply(instruction, file.escape, &lookup));
        }
    });
}

#[test]
fn fuzz_dockerignore() {
    bolero::check!().with_iterations(200).for_each(|bytes: &[u8]| {
        let Ok(text) = std::str::from_utf8(bytes) else { return };
        let patterns = ignore::patterns(text);
        assert!(patterns.iter().all(|(pattern, _)| skep_host_files::root::clean(pattern) == Path::new(pattern)));
        let Ok(sources) = SourceTree::ignoring(Path::new("/nowhere"), &patterns) else { return };
        for path in ["a", "src/main.rs", "target/debug/deps/a.o"] {
            // A file in an excluded directory is excluded too, unless a pattern includes it again.
            let is_ignored = sources.is_ignored(Path::new(path));
            let parent = Path::new(path).parent().filter(|parent| sources.is_ignored(parent));
            assert!(is_ignored || parent.is_none() || patterns.iter().any(|(_, again)| *again), "{path}");
        }
    });
}
