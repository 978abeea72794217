//! `skep check`: finds problems of a host, of published ports, and with `--online` of the services that a cluster needs.

use hyper::Method;
use skep_api_types::backup::BackupList;
use skep_api_types::container::ContainerSummary;
use skep_api_types::monitoring::Finding;
use skep_api_types::service::Service;
use skep_api_types::system::Info;
use skep_model::port::DATABASE_PORTS;

use crate::client::{Client, escape, read_json};
use crate::output::{CheckRow, OutputArg, print_findings};

#[derive(clap::Args)]
pub(crate) struct CheckArgs {
    /// Check the cluster instead: try a pull, the certificate authority, the backup target, the DNS provider and the ports
    /// between the nodes
    #[arg(long)]
    pub(crate) online: bool,
    /// Image whose pull is tried, with the cluster's login for its registry
    #[arg(long, requires = "online", default_value = "hello-world")]
    image: String,
    #[command(flatten)]
    pub(crate) format: OutputArg,
}

/// Runs `skep check --online`. Fails if something does not work.
pub(crate) async fn online(client: &Client, args: CheckArgs) -> anyhow::Result<()> {
    anyhow::ensure!(args.online, "this program cannot check a host: run 'skep check' there, or add --online");
    let path = format!("/skep/v1/checks/services?image={}", escape(&args.image));
    let services = async { read_json::<Vec<Finding>>(client.send(Method::POST, &path).await?).await };
    let (mut findings, services) = tokio::try_join!(node_ports(client), services)?;
    findings.extend(services);

    let mut rows = Vec::from_iter(findings.iter().map(|Finding { subject, problem }| match problem {
        None => CheckRow::new("ok", subject, ""),
        Some(problem) => CheckRow::new("error", subject, problem),
    }));
    if client.get::<BackupList>("/skep/v1/backups").await?.target.is_none() {
        rows.push(CheckRow::new("warning", "backup target", "there is none: run 'skep backup init TARGET'"));
    }
    rows.extend(published_ports(client).await?);
    print_findings(&rows, &args.format)?;
    let errors = rows.iter().filter(|row| row.result == "error").count();
    anyhow::ensure!(errors == 0, "checks that have failed: {errors}");
    Ok(())
}

/// Tries the ports between the nodes.
pub(crate) async fn node_ports(client: &Client) -> anyhow::Result<Vec<Finding>> {
    read_json(client.send(Method::POST, "/skep/v1/checks/ports").await?).await
}

/// Returns table rows about the public ports of containers. On a manager, also covers the ports of services.
pub(crate) async fn published_ports(client: &Client) -> anyhow::Result<Vec<CheckRow>> {
    let mut warnings = Vec::new();
    let mut open = std::collections::BTreeSet::new();
    let swarm = client.get::<Info>("/info").await?.swarm;
    let is_manager = swarm.control_available;
    if !is_manager && !swarm.node_id.is_empty() {
        warnings
            .push("this node also opens the ports of services: run 'skep check' on a manager to see them".to_owned());
    }
    for service in if is_manager { client.get::<Vec<Service>>("/services").await? } else { Vec::new() } {
        for port in service.endpoint.ports.iter().filter(|port| port.is_public()) {
            warnings.extend(port.exposure(&service.spec.name));
            open.insert(format!("{} ({})", port.published_port, service.spec.name));
        }
    }
    let containers: Vec<ContainerSummary> = client.get("/containers/json").await?;
    for container in containers.iter().filter(|container| !container.labels.contains_key("com.docker.swarm.task.id")) {
        let name = container.names.first().map_or("", |name| name.trim_start_matches('/'));
        for port in container.ports.iter().filter(|port| ["0.0.0.0", "::"].contains(&port.ip.as_str())) {
            let Some(number) = port.public_port else { continue };
            if open.insert(format!("{number} ({name})")) && DATABASE_PORTS.contains(&port.private_port) {
                warnings.push(format!(
                    "port {number} of container {name} is open to the internet, even with ufw or firewalld: publish it on 127.0.0.1"
                ));
            }
        }
    }

    let list = if open.is_empty() { "none".to_owned() } else { Vec::from_iter(open).join(", ") };
    let scope = if swarm.nodes.unwrap_or(1) > 1 { "; for plain containers, run 'skep check' on each node" } else { "" };
    let mark = if warnings.is_empty() { "ok" } else { "warning" };
    warnings.push(format!("open to everybody: {list}{scope}"));
    Ok(warnings.iter().map(|text| CheckRow::new(mark, "published ports", text)).collect())
}
