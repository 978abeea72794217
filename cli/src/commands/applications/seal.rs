//! `skep secret seal` and `skep secret rotate-key`

use std::fs::File;
use std::io::{IsTerminal as _, Write as _};
use std::path::Path;

use anyhow::Context as _;
use skep_api_types::application::{SealRequest, Sealed, SealingKeyRequest};
use skep_compose::environment::{has_sealed_value, parse_file};
use skep_compose::host::FileReader as _;
use skep_model::SecretBytes;

use crate::client::Client;
use crate::commands::selection::ApplicationArg;
use crate::confirmation::confirm;
use crate::converge::release::application_path;
use crate::local_files::{LocalFiles, read_text};
use crate::output::{print_line, print_note, print_prose};

const REDIRECTION_HINT: &str = ". With '>', the shell empties a file before the command reads it: use --output";

#[derive(clap::Args)]
pub(crate) struct SealArgs {
    #[command(flatten)]
    pub(crate) application: ApplicationArg,
    /// Seal for the previews of the application. Whoever can push a branch can then read the value
    #[arg(long)]
    previews: bool,
    /// Seal each value of this env file, and print the new file
    #[arg(long, value_name = "FILE", conflicts_with = "file")]
    env_file: Option<String>,
    /// Give the sealed values in FILE the current key, and keep the rest of its text
    #[arg(long, requires = "file")]
    again: bool,
    /// Write the result to this new file. An existing file is never replaced
    #[arg(short, long, value_name = "FILE", conflicts_with = "recipient")]
    output: Option<String>,
    /// Print the public key for libsodium's sealed box instead
    #[arg(long, conflicts_with_all = ["file", "env_file"])]
    recipient: bool,
    /// File with the value [default: standard input, without the line break after a single line]
    file: Option<String>,
}

#[derive(clap::Args)]
pub(crate) struct RotateKeyArgs {
    /// Delete the previous key, after you have sealed all values again
    #[arg(long)]
    finish: bool,
    /// Do not ask before deleting the previous key
    #[arg(short, long, requires = "finish")]
    yes: bool,
}

pub(crate) async fn rotate_key(client: &Client, RotateKeyArgs { finish, yes }: RotateKeyArgs) -> anyhow::Result<()> {
    confirm(yes || !finish, "Values that still have the previous key can then be neither deployed nor sealed again.")?;
    client.update("/skep/v1/sealing-key", &SealingKeyRequest { finish }).await?;
    print_prose(if finish {
        "The cluster only has its current key."
    } else {
        "New values get a new key, and the previous key still works. Run 'skep backup now', because earlier backups lack \
         the new key. Then pass the files with sealed values through 'skep secret seal --again', commit them, and \
         run 'skep secret rotate-key --finish'."
    })
}

pub(crate) async fn run(client: &Client, args: SealArgs) -> anyhow::Result<()> {
    let name = args.application.name()?;
    let seal = async |values: Vec<Vec<u8>>| {
        let values = values.into_iter().map(SecretBytes::new).collect();
        let request = SealRequest { values, for_previews: args.previews };
        client.post_json::<Sealed>(&format!("{}/seal", application_path(&name)), &request).await
    };
    if args.recipient {
        return print_line(&seal(Vec::new()).await?.recipient);
    }

    let lines = if let Some(path) = &args.env_file {
        let entries = parse_file(&read_text(path)?).with_context(|| format!("cannot parse {path}"))?;
        anyhow::ensure!(!entries.is_empty(), "{path} has no variables{REDIRECTION_HINT}");
        let secrets = entries.iter().filter_map(|(name, value)| value.clone().filter(|value| is_secret(name, value)));
        let mut sealed = seal(secrets.map(String::into_bytes).collect()).await?.values.into_iter();
        let line = |(name, value): (String, Option<String>)| match value {
            Some(value) if is_secret(&name, &value) => format!("{name}={}", sealed.next().unwrap_or_default()),
            // A stack would keep the quotes.
            Some(value) if value.chars().all(|c| c.is_ascii_alphanumeric() || "_.,:/-".contains(c)) => {
                format!("{name}={value}")
            }
            Some(value) => format!("{name}='{}'", value.replace('\'', "\\'")),
            None => name,
        };
        entries.into_iter().map(line).collect()
    } else if let Some(path) = args.file.as_deref().filter(|_| args.again) {
        let text = read_text(path)?;
        let words = text.match_indices("SEALED[").filter_map(|(start, _)| text[start..].split_inclusive(']').next());
        let old: Vec<&str> = words.filter(|word| has_sealed_value(word)).collect();
        anyhow::ensure!(!old.is_empty(), "{path} has no sealed value{REDIRECTION_HINT}");
        let new = seal(old.iter().map(|&word| word.into()).collect()).await?.values;
        let changed = old.iter().zip(new).fold(text.clone(), |text, (old, new)| text.replace(old, &new));
        vec![changed.trim_suffix('\n').to_owned()]
    } else {
        seal(vec![read_value(args.file.as_deref().unwrap_or("-"))?]).await?.values
    };

    match &args.output {
        Some(path) => File::create_new(path)
            .and_then(|mut file| writeln!(file, "{}", lines.join("\n")))
            .with_context(|| format!("cannot create {path}"))?,
        None => lines.iter().try_for_each(|line| print_line(line))?,
    }
    let audience = if args.previews { "the previews" } else { "the deployments" };
    if !args.again {
        print_note(format!("Only {audience} of {name} on this cluster can use this. It is safe to commit."));
    }
    Ok(())
}

/// Returns whether a variable is sealed. The client has to see that a value is empty, and the settings of Compose.
fn is_secret(name: &str, value: &str) -> bool {
    !value.is_empty() && !name.starts_with("COMPOSE_")
}

/// Reads a file as it is, or else standard input. A line that was typed or echoed loses its line break.
fn read_value(path: &str) -> anyhow::Result<Vec<u8>> {
    let mut value = if path == "-" && std::io::stdin().is_terminal() {
        let terminal = console::Term::stderr();
        terminal.write_str("Value: ")?;
        terminal.read_secure_line()?.into_bytes()
    } else {
        LocalFiles.read(Path::new(path)).with_context(|| format!("cannot read {path}"))?
    };
    if path == "-" && value.iter().position(|&byte| byte == b'\n').is_some_and(|index| index + 1 == value.len()) {
        value.pop();
    }
    anyhow::ensure!(!value.is_empty(), "the value is empty{REDIRECTION_HINT}");
    Ok(value)
}
