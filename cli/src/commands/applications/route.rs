//! `skep route …`

use std::collections::BTreeSet;

use hyper::Method;
use serde::Serialize;
use skep_api_types::route::{
    LoggedRequest, PauseRequest, RouteCa, RouteCertificateState, RouteList, RouteLogLine, RouteStatus,
};

use crate::client::{Client, escape};
use crate::commands::logs::{LineFilter, to_timestamp};
use crate::local_files::read_text;
use crate::output::{OutputArg, escape_controls, format_time, print_line, print_note, print_prose, print_warning};
use crate::progress::for_each_object;

pub(crate) const ROUTES_PATH: &str = "/skep/v1/routes";

#[derive(clap::Subcommand)]
pub(crate) enum RouteCommand {
    /// List routes, with their tasks and certificates
    Ls {
        #[command(flatten)]
        format: OutputArg,
    },
    /// Follow the requests that the nodes answer, or search the past ones
    Logs(RouteLogsArgs),
    /// Print the root certificate for private names such as shop.test
    Ca,
    /// Order the certificate of a host again, without waiting for the next attempt
    Retry {
        /// Host name of a route
        host: String,
    },
    /// Show a maintenance page instead of the service, until 'skep route resume'
    Pause {
        /// HTML file with your own page
        #[arg(long, value_name = "FILE")]
        page: Option<String>,
        /// Let this address or subnet still reach the service (repeatable)
        #[arg(long, value_name = "SUBNET")]
        allow: Vec<String>,
        /// HOST for all routes of a domain, or HOST/PATH for one
        route: String,
    },
    /// End the maintenance page of a route
    Resume {
        /// HOST for all routes of a domain, or HOST/PATH for one
        route: String,
    },
}

#[derive(clap::Args)]
pub(crate) struct RouteLogsArgs {
    /// Go on with new requests after the past ones [default: only without the other options]
    #[arg(short, long)]
    follow: bool,
    /// Number of requests to show from the end
    #[arg(short = 'n', long, value_name = "NUMBER")]
    tail: Option<u64>,
    /// Show the requests since a time, such as 42m, 2d or '2026-05-01 23:00'
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show the requests before a time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    #[command(flatten)]
    filter: LineFilter,
    #[command(flatten)]
    format: OutputArg,
    /// Only show the requests for this host name
    host: Option<String>,
}

pub(crate) async fn run(client: &Client, command: RouteCommand) -> anyhow::Result<()> {
    match command {
        RouteCommand::Ls { format } => list(client, format).await,
        RouteCommand::Logs(args) => logs(client, args).await,
        RouteCommand::Ca => {
            print_line(client.get::<RouteCa>(&format!("{ROUTES_PATH}/ca")).await?.certificate.trim_end())
        }
        RouteCommand::Retry { host } => {
            client.post(&format!("{ROUTES_PATH}/certificates/{}/retry", escape(&host))).await?;
            print_prose(&format!("Ordering the certificate of {host} again. 'skep route ls' shows the result."))
        }
        RouteCommand::Pause { page, allow, route } => {
            let page = read_text(&page.unwrap_or_default())?;
            client.update(&format!("{ROUTES_PATH}/pause"), &PauseRequest { name: route.clone(), page, allow }).await?;
            print_prose(&format!(
                "Visitors of {route} get a maintenance page. To end that, run 'skep route resume {route}'."
            ))
        }
        RouteCommand::Resume { route } => {
            let request = PauseRequest { name: route.clone(), ..PauseRequest::default() };
            client.update(&format!("{ROUTES_PATH}/resume"), &request).await?;
            print_prose(&format!("Visitors of {route} reach the service again."))
        }
    }
}

/// A table row of `skep route ls`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RouteRow {
    route: String,
    service: String,
    tasks: String,
    certificate: RouteCertificateState,
    expires: String,
    problem: String,
}

impl RouteRow {
    fn new(route: RouteStatus, format: &OutputArg) -> Self {
        Self {
            route: format!("{}{}", route.host, route.path),
            service: route.service.unwrap_or_else(|| "(dashboard)".to_owned()),
            tasks: format!(
                "{}/{}{}",
                route.healthy_tasks,
                route.desired_tasks,
                if route.is_paused { " (paused)" } else { "" }
            ),
            certificate: route.certificate,
            expires: route.expires.map(|time| format.time(time)).unwrap_or_default(),
            problem: escape_controls(if route.problem.is_empty() { &route.port_problem } else { &route.problem }),
        }
    }
}

async fn list(client: &Client, format: OutputArg) -> anyhow::Result<()> {
    let RouteList { routes, proxy_problems } = client.get(ROUTES_PATH).await?;
    let columns = [
        ("Route", "ROUTE"),
        ("Service", "SERVICE"),
        ("Tasks", "TASKS"),
        ("Certificate", "CERTIFICATE"),
        ("Expires", "EXPIRES"),
        ("Problem", "PROBLEM"),
    ];
    format.print_list(&columns, routes, |route| RouteRow::new(route, &format))?;
    proxy_problems.iter().for_each(|problem| print_warning(escape_controls(problem)));
    Ok(())
}

/// Describes the problems of proxies and certificates, once for each node and host.
pub(crate) fn problems(list: &RouteList) -> Vec<String> {
    let failing = list.routes.iter().filter(|route| !route.problem.is_empty());
    let certificates: BTreeSet<String> =
        failing.map(|route| format!("certificate of {}: {}", route.host, route.problem)).collect();
    list.proxy_problems.iter().chain(&certificates).map(|problem| escape_controls(problem)).collect()
}

async fn logs(client: &Client, args: RouteLogsArgs) -> anyhow::Result<()> {
    let RouteLogsArgs { follow, tail, since, until, filter, format, host } = args;
    let is_search = tail.is_some() || since.is_some() || until.is_some() || filter != LineFilter::default();
    let follows = follow || !is_search;
    let tail = if is_search { tail.map(|count| count.to_string()).unwrap_or_default() } else { "0".to_owned() };
    let [since, until] = [since, until].map(|time| escape(&to_timestamp(&time.unwrap_or_default())));
    let host = escape(&host.unwrap_or_default());
    let query = format!("host={host}&follow={follows}&tail={tail}&since={since}&until={until}&{}", filter.query());
    let response = client.send(Method::GET, &format!("{ROUTES_PATH}/logs?{query}")).await?;
    for_each_object(response, |line| match line {
        RouteLogLine::Request(request) if !format.is_for_people() => format.print(&request),
        RouteLogLine::Request(request) => print_line(&format_request(&request)),
        RouteLogLine::Warning(text) => {
            // Unlike `print_warning`, repeat the text if a node is lost again.
            print_note(format!("warning: {}", escape_controls(&text)));
            Ok(())
        }
    })
    .await?;
    anyhow::ensure!(!follows || !until.is_empty(), "the log has ended, because the manager has stopped");
    Ok(())
}

fn format_request(request: &LoggedRequest) -> String {
    let LoggedRequest { time, node, client, method, host, path, status, latency, service, id } = request;
    let time = format_time(*time);
    let millis = latency.duration().as_secs_f64() * 1000.0;
    let service = if service.is_empty() { "-" } else { service };
    escape_controls(&format!("{time} {node} {client} {method} {host}{path} {status} {millis:.1}ms {service} {id}"))
}

#[cfg(test)]
mod tests {
    use skep_api_types::json;

    use super::*;

    #[test]
    fn text_from_clients_and_nodes_cannot_control_the_terminal() {
        let line = br#"{"Request":{"Time":"2026-01-01T00:00:00Z","Node":"n1","Client":"10.0.0.9","Method":"GET",
            "Host":"a.test","Path":"/\u001b[2J\n","Status":404,"Latency":1500000,"Service":"","ID":"5b"}}"#;
        let RouteLogLine::Request(request) = json::read(line).unwrap() else { panic!("not a request") };
        assert!(format_request(&request).ends_with(r" n1 10.0.0.9 GET a.test/\u{1b}[2J\n 404 1.5ms - 5b"));
        let list = br#"{"ProxyProblems":["n1:\r"],
            "Routes":[{"Host":"a.test","Problem":"late"},{"Host":"a.test","Path":"/b","Problem":"late"}]}"#;
        assert_eq!(problems(&json::read(list).unwrap()), [r"n1:\r", "certificate of a.test: late"]);
    }
}
