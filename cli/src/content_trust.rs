//! Refuses commands for which the user has asked for Docker Content Trust.
//!
//! Skep cannot verify or create these signatures. Ignoring the request would run unverified images.

use clap::ArgMatches;
use clap::error::ErrorKind;

/// The commands for which Docker uses content trust.
const COMMANDS: [&str; 13] = [
    "build",
    "builder build",
    "container create",
    "container run",
    "create",
    "image build",
    "image pull",
    "image push",
    "pull",
    "push",
    "run",
    "service create",
    "service update",
];

/// Returns an error if a command would have to check signatures. `variable` is the value of
/// `DOCKER_CONTENT_TRUST`, which the flag `--disable-content-trust` overrides.
pub(crate) fn refuse(mut matches: &ArgMatches, variable: &str) -> Result<(), clap::Error> {
    let mut names = Vec::new();
    while let Some((name, inner)) = matches.subcommand() {
        names.push(name);
        matches = inner;
    }
    let is_off = matches!(variable.to_ascii_lowercase().as_str(), "" | "0" | "f" | "false");
    let flag = matches.try_get_one::<bool>("disable_content_trust").ok().flatten();
    if flag.copied().unwrap_or(is_off) || !COMMANDS.contains(&names.join(" ").as_str()) {
        return Ok(());
    }
    let text = "content trust is not supported, so no signature would be checked: unset DOCKER_CONTENT_TRUST, and \
                name images by digest instead\n";
    Err(clap::Error::raw(ErrorKind::InvalidValue, text))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn request_for_signatures_is_not_ignored() {
        for (line, variable, is_refused) in [
            ("skep pull app", "1", true),
            ("skep container run app", "true", true),
            ("skep service create app", "1", true),
            ("skep build --disable-content-trust=false .", "", true),
            ("skep pull --disable-content-trust app", "1", false),
            ("skep pull app", "0", false),
            ("skep volume create data", "1", false),
        ] {
            let matches = crate::Cli::command().try_get_matches_from(line.split(' ')).unwrap();
            assert_eq!(refuse(&matches, variable).is_err(), is_refused, "{line}");
        }
    }
}
