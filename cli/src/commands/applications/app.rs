//! `skep app …`: shows and changes what applications may do.

use serde::Serialize;
use skep_api_types::application::{Access, AccessRequest};

use crate::client::Client;
use crate::commands::selection::ApplicationArg;
use crate::converge::release::application_path;
use crate::output::{OutputArg, natural_key, print_line, print_note};

#[derive(clap::Subcommand)]
pub(crate) enum AppCommand {
    /// List applications with their deployers, and the domains and ports that they may use
    Ls {
        #[command(flatten)]
        format: OutputArg,
    },
    /// Grant domains and ports to an application, or make it trusted or confined
    Update(UpdateArgs),
    /// Print an application's services as a Compose file
    Export {
        /// Write to a file, instead of STDOUT
        #[arg(short, long, value_name = "FILE")]
        output: Option<std::path::PathBuf>,
        #[command(flatten)]
        application: ApplicationArg,
    },
}

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
pub(crate) struct UpdateArgs {
    /// Let it use hosts and other applications. Its deployers can then only look at it
    #[arg(long, group = "change", conflicts_with = "confine")]
    trust: bool,
    /// Give it back to its deployers. It must not use hosts or other applications
    #[arg(long, group = "change")]
    confine: bool,
    /// Let it reach the cloud's metadata service, which has the credentials of the node. Implies --trust
    #[arg(long, group = "change", conflicts_with_all = ["confine", "deny_metadata"])]
    allow_metadata: bool,
    /// Take the metadata service back
    #[arg(long, group = "change")]
    deny_metadata: bool,
    /// Let its routes use a domain, such as shop.example.com or *.shop.example.com (repeatable)
    #[arg(long, value_name = "HOST", group = "change")]
    domain_add: Vec<String>,
    /// Take a domain back (repeatable)
    #[arg(long, value_name = "HOST", group = "change")]
    domain_rm: Vec<String>,
    /// Let it publish a port, such as 8080, 53/udp or 127.0.0.1:5433; 0 stands for automatic ports (repeatable)
    #[arg(long, value_name = "PORT", group = "change")]
    port_add: Vec<String>,
    /// Take a port back (repeatable)
    #[arg(long, value_name = "PORT", group = "change")]
    port_rm: Vec<String>,
    #[command(flatten)]
    application: ApplicationArg,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct AppRow {
    name: String,
    trust: &'static str,
    deployers: String,
    domains: String,
    ports: String,
    reason: String,
}

/// Returns all applications, with what they may do.
pub(crate) async fn list(client: &Client) -> anyhow::Result<Vec<Access>> {
    client.get("/skep/v1/applications").await
}

pub(crate) async fn run(client: &Client, command: AppCommand) -> anyhow::Result<()> {
    match command {
        AppCommand::Ls { format } => {
            let row = |app: Access| AppRow {
                name: app.name,
                trust: if app.is_trusted { "trusted" } else { "confined" },
                deployers: app.deployers.join(", "),
                domains: app.domains.join(", "),
                ports: app.ports.join(", "),
                reason: app.reason.unwrap_or_default(),
            };
            let mut applications = list(client).await?;
            applications.sort_by_cached_key(|app| natural_key(&app.name));
            let columns = [
                ("Name", "NAME"),
                ("Trust", "TRUST"),
                ("Deployers", "DEPLOYERS"),
                ("Domains", "DOMAINS"),
                ("Ports", "PORTS"),
                ("Reason", "TRUSTED BECAUSE"),
            ];
            format.print_list(&columns, applications, row)
        }
        AppCommand::Export { output, application } => {
            crate::commands::export::application(client, &application.name()?, output.as_deref()).await
        }
        AppCommand::Update(args) => {
            let name = args.application.name()?;
            let trust = args.trust || args.allow_metadata;
            let request = AccessRequest {
                trust: (trust || args.confine).then_some(trust),
                metadata: (args.allow_metadata || args.deny_metadata).then_some(args.allow_metadata),
                add_domains: args.domain_add,
                remove_domains: args.domain_rm,
                add_ports: args.port_add,
                remove_ports: args.port_rm,
            };
            client.update(&format!("{}/access", application_path(&name)), &request).await?;
            if request.trust.is_some() || request.metadata.is_some() {
                print_note("Running containers keep their access until their services restart.");
            }
            print_line(&name)
        }
    }
}
