//! Prints the addresses at which an application can be reached.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use skep_api_types::node::Node;
use skep_api_types::route::{RouteCertificateState, RouteList, RouteStatus};
use skep_api_types::system::Info;
use skep_api_types::task::Task;
use skep_model::TaskState;
use skep_model::port::{DATABASE_PORTS, PortConfig, PortRange, Protocol, PublishMode, service_ranges};
use tokio::signal::unix::Signal;

use crate::client::Client;
use crate::commands::deployment::services;
use crate::commands::route::{self, ROUTES_PATH};
use crate::converge::release::short_name;
use crate::output::{print_aligned, print_note, print_warning, socket};
use crate::watcher::Watcher;

/// Ports of well-known programs that do not speak HTTP, apart from databases.
const NON_HTTP_PORTS: [u16; 7] = [21, 22, 25, 53, 389, 1883, 9092];
const HTTPS_PORTS: [u16; 2] = [443, 8443];
/// Maximum time to wait for the first certificates of routes. The cluster keeps ordering them.
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which the user is told about the wait.
const NOTE_DELAY: Duration = Duration::from_secs(1);

/// Prints and returns the addresses of routes and published ports. First waits for the certificates of the
/// routes, until the user presses Ctrl-C.
pub(crate) async fn print(client: &Client, stack: &str, interrupts: &mut Signal) -> anyhow::Result<Vec<String>> {
    let info: Info = client.get("/info").await?;
    let mut services = services(client, stack).await?;
    services.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
    let routed = services.iter().filter(|service| !service.spec.routes.is_empty());
    let routed: Vec<&str> = routed.map(|service| service.spec.name.as_str()).collect();
    if !routed.is_empty() {
        tokio::select! {
            waited = await_certificates(client, |route| route.service.as_deref().is_some_and(|name| routed.contains(&name))) => waited?,
            _ = interrupts.recv() => {}
        }
    }
    let mut rows = Vec::new();
    for service in &services {
        let short = short_name(stack, &service.spec.name);
        rows.extend(service.spec.routes.iter().map(|route| vec![short.to_owned(), route.url()]));
        let ports = service.endpoint.ports.iter();
        for range in service_ranges(ports.filter(|port| port.protocol == Protocol::Tcp && port.published_port != 0)) {
            let hosts = match range.kind.publish_mode {
                PublishMode::Ingress => BTreeSet::from([info.swarm.node_addr.clone()]),
                PublishMode::Host => node_addresses(client, &service.id).await?,
            };
            rows.extend(hosts.iter().map(|host| vec![short.to_owned(), address(&range, host)]));
        }
    }
    print_aligned(&rows)?;
    for service in &services {
        let short = short_name(stack, &service.spec.name);
        service.endpoint.ports.iter().filter_map(|port| port.exposure(short)).for_each(print_warning);
    }
    Ok(rows.into_iter().filter_map(|mut row| row.pop()).collect())
}

/// Waits until the selected routes have their certificates, or one of them has a problem. Prints
/// the problems as warnings.
pub(crate) async fn await_certificates(
    client: &Client,
    is_selected: impl Fn(&RouteStatus) -> bool,
) -> anyhow::Result<()> {
    let start = Instant::now();
    let mut has_noted = false;
    Watcher::new("skep route ls")
        .poll(async |_| {
            let mut list: RouteList = client.get(ROUTES_PATH).await?;
            list.routes.retain(&is_selected);
            let problems = route::problems(&list);
            let pending = list.routes.iter().filter(|route| route.certificate == RouteCertificateState::Pending);
            let pending: BTreeSet<&str> = pending.map(|route| route.host.as_str()).collect();
            let hosts = match pending.first() {
                Some(host) if pending.len() == 1 => (*host).to_owned(),
                Some(_) | None => format!("{} hosts", pending.len()),
            };
            // The leader needs a moment to give the first proxies their addresses.
            let is_decided = if problems.is_empty() { pending.is_empty() } else { start.elapsed() >= NOTE_DELAY };
            if is_decided || start.elapsed() >= CERTIFICATE_TIMEOUT {
                problems.iter().for_each(print_warning);
                if !pending.is_empty() {
                    print_warning(format!(
                        "there is no certificate for {hosts} yet: 'skep route ls' shows the progress"
                    ));
                }
                return Ok(Some(()));
            }
            if !has_noted && start.elapsed() >= NOTE_DELAY {
                print_note(format!("Waiting for the certificate of {hosts}"));
                has_noted = true;
            }
            Ok(None)
        })
        .await
}

/// Returns the addresses of the nodes that run a service.
async fn node_addresses(client: &Client, service: &str) -> anyhow::Result<BTreeSet<String>> {
    let (tasks, nodes): (Vec<Task>, Vec<Node>) = (client.get("/tasks").await?, client.get("/nodes").await?);
    let running = tasks.iter().filter(|task| task.service_id == service && task.status.state == TaskState::Running);
    let hosts = running.filter_map(|task| nodes.iter().find(|node| node.id == task.node_id));
    Ok(hosts.map(|node| node.status.addr.clone()).collect())
}

fn address(range: &PortRange<&PortConfig>, host: &str) -> String {
    let port = range.kind;
    let host = port.host_ip.filter(|ip| !ip.is_unspecified()).map_or_else(|| host.to_owned(), |ip| ip.to_string());
    let socket = socket(&host, &range.published.to_string());
    match port.target_port {
        _ if range.published.first != range.published.last => socket,
        target if NON_HTTP_PORTS.contains(&target) || DATABASE_PORTS.contains(&target) => socket,
        target if HTTPS_PORTS.contains(&target) => format!("https://{socket}"),
        _ => format!("http://{socket}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_depend_on_the_port_in_the_container() {
        let port = |target_port, host_ip: Option<&str>| {
            let host_ip = host_ip.map(|ip| ip.parse().unwrap());
            let port = PortConfig { target_port, published_port: 8000, host_ip, ..PortConfig::default() };
            address(&service_ranges([&port])[0], "10.0.0.1")
        };
        assert_eq!(port(80, None), "http://10.0.0.1:8000");
        assert_eq!(port(443, Some("0.0.0.0")), "https://10.0.0.1:8000");
        assert_eq!(port(5432, Some("127.0.0.1")), "127.0.0.1:8000");
    }
}
