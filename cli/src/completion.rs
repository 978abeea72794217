//! Shell completion. The shell's script calls this program, which asks the daemon for the names of objects.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{Args as _, CommandFactory as _, FromArgMatches as _, ValueHint};
use clap_complete::env::Shells;
use clap_complete::{ArgValueCandidates, CompleteEnv, CompletionCandidate, Shell};
use serde::Deserialize;
use skep_api_types::node::Node;
use skep_api_types::service::Service;
use skep_model::owner::NAMESPACE_LABEL;

use crate::Cli;
use crate::client::{Client, ConnectionArgs};
use crate::commands::volume::copies::visible_volumes;
use crate::converge::release::short_name;
use crate::names::current_application;

/// The variable with which the script asks for completions. Its value is the name of the shell.
const VARIABLE: &str = "SKEP_COMPLETE";
/// After this time without an answer from the daemon, the shell gets no names.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The placeholders of the arguments that can be a local path.
const PATH_PLACEHOLDERS: [&str; 5] = ["CONTEXT", "DIR", "FILE", "SOURCE", "TARGET"];
/// zsh loads the script at the first Tab, and expects it to complete at once.
const ZSH_AUTOLOAD: &str = "if [ \"$funcstack[1]\" = _skep ]; then _clap_dynamic_completer_skep \"$@\"; fi\n";

/// bash splits words at `:` and `=`, as in `-H ssh://HOST`. It also completes and quotes file names best by itself.
const BASH_WRAPPER: &str = r#"_skep() {
    local before=${COMP_LINE:0:COMP_POINT} COMP_WORDS COMP_CWORD
    before=${before%"$2"}
    read -ra COMP_WORDS <<<"${before%=}"
    COMP_CWORD=${#COMP_WORDS[@]}
    _clap_complete_skep "$@"
}
complete -o nospace -o bashdefault -o default -F _skep skep
"#;

/// A kind of object that an argument names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Application,
    /// A container that is not a task.
    Container,
    Node,
    /// A service of the application in the current directory, by its short name.
    OwnService,
    Service,
    Volume,
}

/// Returns the script that enables completion in `shell`.
pub(crate) fn script(shell: Shell) -> anyhow::Result<String> {
    let shells = Shells::builtins();
    let completer = shells.completer(&shell.to_string()).ok_or_else(|| anyhow::anyhow!("{shell} is not supported"))?;
    let mut script = Vec::new();
    completer.write_registration(VARIABLE, "skep", "skep", "skep", &mut script)?;
    let addition = match shell {
        Shell::Bash => BASH_WRAPPER,
        Shell::Zsh => ZSH_AUTOLOAD,
        _ => "",
    };
    Ok(String::from_utf8(script)? + addition)
}

/// Prints completions and exits, if a script has called this program for them.
pub(crate) fn answer_if_asked() {
    let is_bash = std::env::var_os(VARIABLE).is_some_and(|shell| shell == "bash");
    CompleteEnv::with_factory(|| with_names(Cli::command(), "", is_bash)).var(VARIABLE).complete();
}

/// Lets the arguments of `command` and its subcommands complete names. `path` is a text such as `app update`.
fn with_names(command: clap::Command, path: &str, is_bash: bool) -> clap::Command {
    let complete = |arg: clap::Arg| match kinds_of(path, &arg) {
        [] if !arg.get_action().takes_values() => arg,
        [] if is_bash => arg.value_hint(ValueHint::Other),
        [] if PATH_PLACEHOLDERS.contains(&placeholder(&arg)) => arg.value_hint(ValueHint::AnyPath),
        [] => arg,
        kinds => arg.add(ArgValueCandidates::new(move || candidates(kinds))),
    };
    command.mut_args(complete).mut_subcommands(|child| {
        let path = format!("{path} {}", child.get_name());
        with_names(child, path.trim_start(), is_bash)
    })
}

/// Returns the first word that stands for the argument in the help, such as `FILE`.
fn placeholder(arg: &clap::Arg) -> &str {
    let name = arg.get_value_names().and_then(|names| names.first()).map_or("", |name| name.as_str());
    name.split([' ', '=']).next().unwrap_or_default()
}

/// Returns the kinds of objects that an argument of the command at `path` can name.
fn kinds_of(path: &str, arg: &clap::Arg) -> &'static [Kind] {
    let placeholder = placeholder(arg);
    if let Some(option) = arg.get_long() {
        return match (option, placeholder) {
            ("project-name", _) => &[Kind::Application],
            ("scale" | "service", _) => &[Kind::OwnService],
            (_, "NODE") => &[Kind::Node],
            _ => &[],
        };
    }
    match (path.trim_prefix("container "), placeholder) {
        ("up" | "plan", _) => &[Kind::OwnService],
        ("why", _) => &[Kind::OwnService, Kind::Service, Kind::Node],
        ("exec" | "logs" | "restart" | "start" | "stats" | "stop" | "top", _) | ("port-forward", "NAME") => {
            &[Kind::OwnService, Kind::Service, Kind::Container]
        }
        ("export", _) => &[Kind::OwnService, Kind::Container],
        (_, "STACK" | "STACKS") => &[Kind::Application],
        (_, "CONTAINER" | "CONTAINERS") => &[Kind::OwnService, Kind::Container],
        (_, "NODE" | "NODES") => &[Kind::Node],
        (_, "SERVICE" | "SERVICES") => &[Kind::OwnService, Kind::Service],
        (_, "VOLUME" | "VOLUMES") => &[Kind::Volume],
        _ => &[],
    }
}

/// Returns the names of all objects of these kinds. Ignores errors, which the command itself will report.
fn candidates(kinds: &[Kind]) -> Vec<CompletionCandidate> {
    let (Some(client), Ok(runtime)) = (connect(), tokio::runtime::Builder::new_current_thread().enable_all().build())
    else {
        return Vec::new();
    };
    let requests = futures::future::join_all(kinds.iter().map(|&kind| names(&client, kind)));
    let answers = runtime.block_on(async { tokio::time::timeout(TIMEOUT, requests).await.unwrap_or_default() });
    runtime.shutdown_background();
    let names: BTreeSet<String> = answers.into_iter().flatten().flatten().collect();
    // Nodes choose their own names, and a shell inserts a completion without quotes.
    let is_plain = |name: &String| name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    names.into_iter().filter(|name| !name.is_empty() && is_plain(name)).map(CompletionCandidate::new).collect()
}

/// Returns a client for the daemon that the unfinished command line selects.
fn connect() -> Option<Client> {
    let line = std::env::args_os().skip_while(|word| word != "--").skip(1);
    let options = clap::Command::new("skep").allow_external_subcommands(true).ignore_errors(true);
    let matches = ConnectionArgs::augment_args(options).try_get_matches_from(line).ok()?;
    let mut target = ConnectionArgs::from_arg_matches(&matches).ok()?;
    // The name of the node may be the word that is being completed.
    target.node = None;
    Client::new(&target).ok()
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedContainer {
    names: Vec<String>,
    labels: std::collections::BTreeMap<String, String>,
}

async fn names(client: &Client, kind: Kind) -> anyhow::Result<Vec<String>> {
    let services = || client.get::<Vec<Service>>("/services");
    let application_of = |service: &Service| service.spec.labels.get(NAMESPACE_LABEL).cloned();
    Ok(match kind {
        Kind::Application => services().await?.iter().filter_map(application_of).collect(),
        Kind::Container => {
            let mut all: Vec<ListedContainer> = client.get("/containers/json?all=1").await?;
            all.retain(|container| !container.labels.contains_key("com.docker.swarm.task.id"));
            all.iter().flat_map(|it| &it.names).map(|name| name.trim_start_matches('/').to_owned()).collect()
        }
        Kind::Node => client.get::<Vec<Node>>("/nodes").await?.into_iter().map(|it| it.description.hostname).collect(),
        Kind::OwnService => {
            let Some(application) = current_application() else { return Ok(Vec::new()) };
            let mut own = services().await?;
            own.retain(|service| application_of(service).as_ref() == Some(&application));
            own.iter().map(|service| short_name(&application, &service.spec.name).to_owned()).collect()
        }
        Kind::Service => services().await?.into_iter().map(|service| service.spec.name).collect(),
        Kind::Volume => {
            let local: skep_api_types::volume::VolumeList = client.get("/volumes").await?;
            let managed = visible_volumes(client).await.unwrap_or_default();
            local.volumes.into_iter().map(|it| it.name).chain(managed.into_iter().map(|it| it.name)).collect()
        }
    })
}
