//! `skep registry …`: the logins for registries that the cluster keeps.

use std::io::IsTerminal as _;

use serde::Serialize;
use skep_api_types::registry::{Login, LoginRequest};
use skep_model::SecretBytes;

use crate::client::Client;
use crate::commands::selection::ApplicationArg;
use crate::local_files::read_text;
use crate::output::{OutputArg, escape_controls, print_prose, print_warning};

const REGISTRIES_PATH: &str = "/skep/v1/registries";

#[derive(clap::Subcommand)]
pub(crate) enum RegistryCommand {
    /// Store a login that deployments, builds and tasks use on all nodes
    Login(LoginArgs),
    /// Remove a stored login
    Logout(Selection),
    /// List the stored logins
    Ls {
        #[command(flatten)]
        format: OutputArg,
    },
}

#[derive(clap::Args)]
#[command(mut_arg("project_name", |name| name.help("Name of the only application that has the login [default: the whole cluster]")))]
pub(crate) struct Selection {
    #[command(flatten)]
    application: ApplicationArg,
    /// Host of the registry, such as ghcr.io
    #[arg(default_value = "docker.io")]
    registry: String,
}

#[derive(clap::Args)]
pub(crate) struct LoginArgs {
    /// User name
    #[arg(short, long)]
    username: String,
    /// Read the password or token from standard input
    #[arg(long)]
    password_stdin: bool,
    /// Shell command that prints a token which expires. A manager runs it as root every 15 minutes
    #[arg(long, value_name = "COMMAND", conflicts_with = "password_stdin")]
    password_command: Option<String>,
    /// Let previews use the login, too. Whoever can push a branch can then read its images
    #[arg(long)]
    previews: bool,
    #[command(flatten)]
    selection: Selection,
}

pub(crate) async fn run(client: &Client, command: RegistryCommand) -> anyhow::Result<()> {
    match command {
        RegistryCommand::Login(args) => log_in(client, args).await,
        RegistryCommand::Logout(Selection { application, registry }) => {
            let request = LoginRequest { registry, application: application.given()?, ..LoginRequest::default() };
            client.update(&format!("{REGISTRIES_PATH}/logout"), &request).await?;
            print_prose(&format!("Removed the login for {}.", request.registry))
        }
        RegistryCommand::Ls { format } => list(client, format).await,
    }
}

async fn log_in(client: &Client, args: LoginArgs) -> anyhow::Result<()> {
    let password = if args.password_command.is_some() {
        String::new()
    } else if args.password_stdin {
        read_text("-")?
    } else {
        anyhow::ensure!(
            std::io::stdin().is_terminal(),
            "the password is missing: use --password-stdin or --password-command"
        );
        let terminal = console::Term::stderr();
        terminal.write_str("Password: ")?;
        terminal.read_secure_line()?
    };
    let request = LoginRequest {
        registry: args.selection.registry,
        application: args.selection.application.given()?,
        username: args.username,
        password: SecretBytes::new(password.trim_end_matches(['\r', '\n']).into()),
        command: args.password_command.unwrap_or_default(),
        is_for_previews: args.previews,
    };
    client.update(&format!("{REGISTRIES_PATH}/login"), &request).await?;
    let users = request.application.map_or_else(
        || "All applications and their deployers".to_owned(),
        |name| format!("Application {name} and its deployers"),
    );
    let previews = if args.previews { "So can previews" } else { "Previews cannot, unless you add --previews" };
    print_prose(&format!("{users} can now pull the images of this login from {}. {previews}.", request.registry))
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct LoginRow {
    registry: String,
    application: String,
    username: String,
    previews: &'static str,
    password: String,
}

async fn list(client: &Client, format: OutputArg) -> anyhow::Result<()> {
    let logins: Vec<Login> = client.get(REGISTRIES_PATH).await?;
    for login in &logins {
        if let Some(error) = &login.error {
            print_warning(format!("{}: {}", login.registry, escape_controls(error)));
        }
    }
    let row = |login: Login| LoginRow {
        password: format!(
            "{} at {}",
            if login.has_command { "renewed" } else { "stored" },
            format.time(login.renewed_at)
        ),
        registry: login.registry,
        application: login.application.unwrap_or_else(|| "(all)".to_owned()),
        username: login.username,
        previews: if login.is_for_previews { "yes" } else { "no" },
    };
    let columns = [
        ("Registry", "REGISTRY"),
        ("Application", "APPLICATION"),
        ("Username", "USER"),
        ("Previews", "PREVIEWS"),
        ("Password", "PASSWORD"),
    ];
    format.print_list(&columns, logins, row)
}
