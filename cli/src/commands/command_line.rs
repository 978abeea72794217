//! Positional arguments that end with a command line, as in `run IMAGE COMMAND`.

use clap::{Arg, ArgMatches, Command};

const ID: &str = "command_line";

/// An image or container name followed by a command. As in Docker, all arguments after the name
/// belong to the command, even if they look like `skep` options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommandLine {
    pub(crate) name: String,
    pub(crate) command: Vec<String>,
}

impl clap::FromArgMatches for CommandLine {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut words = matches.get_many::<String>(ID).unwrap_or_default().cloned();
        let name = words.next().unwrap_or_default();
        Ok(Self { name, command: words.collect() })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl clap::Args for CommandLine {
    fn augment_args(command: Command) -> Command {
        let words = Arg::new(ID).value_name("IMAGE [COMMAND] [ARG]").required(true).num_args(1..);
        let help = "Name of the image, followed by the command to run and its arguments";
        command.arg(words.trailing_var_arg(true).help(help))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Run {
        #[arg(short, long)]
        detach: bool,
        #[arg(short, long)]
        cpus: Option<u64>,
        #[command(flatten)]
        line: CommandLine,
    }

    fn parse(text: &str) -> Result<Run, clap::Error> {
        Run::try_parse_from(text.split(' '))
    }

    #[test]
    fn options_after_the_name_belong_to_the_command() {
        for (text, detach, cpus, command) in [
            ("run image", false, None, ""),
            ("run -d -c 2 image -c 64 -d", true, Some(2), "-c 64 -d"),
            ("run --cpus 2 image --cpus x", false, Some(2), "--cpus x"),
            ("run image sh -c true --help", false, None, "sh -c true --help"),
            ("run -dc2 image -- -c3", true, Some(2), "-- -c3"),
            ("run -d -- image -d", true, None, "-d"),
        ] {
            let run = parse(text).unwrap();
            assert_eq!((run.detach, run.cpus, run.line.name.as_str()), (detach, cpus, "image"), "{text}");
            assert_eq!(run.line.command.join(" "), command, "{text}");
        }
        for text in ["run", "run --unknown image", "run -x image", "run -dx image"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
