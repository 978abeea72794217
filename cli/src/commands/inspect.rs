//! `skep inspect`

use serde_json::Value;

use crate::client::{Client, escape};
use crate::names::{Names, Target};
use crate::output::FormatArg;

#[derive(clap::Args)]
pub(crate) struct InspectArgs {
    /// Names or IDs of the objects
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Display total file sizes if the type is container
    #[arg(short, long)]
    size: bool,
    /// Only inspect objects of this type: container, image, volume, network, service, task, node,
    /// secret or config
    #[arg(long = "type", value_name = "KIND")]
    kind: Option<String>,
    #[command(flatten)]
    format: FormatArg,
}

/// Object types, with the parts of the API path before and after the name. Without `--type`, they
/// are tried in this order.
const KINDS: [(&str, &str, &str); 9] = [
    ("container", "/containers/", "/json"),
    ("image", "/images/", "/json"),
    ("volume", "/volumes/", ""),
    ("network", "/networks/", ""),
    ("service", "/services/", ""),
    ("task", "/tasks/", ""),
    ("node", "/nodes/", ""),
    ("secret", "/secrets/", ""),
    ("config", "/configs/", ""),
];

/// Prints the details of the named objects. If no object type is given, tries each type in turn.
/// `query` contains additional query parameters, starting with `&`.
pub(crate) async fn inspect(
    client: &Client,
    args: &InspectArgs,
    kind: Option<&str>,
    query: &str,
) -> anyhow::Result<()> {
    let kind = kind.or(args.kind.as_deref());
    let kinds: Vec<_> = KINDS.iter().filter(|(name, ..)| kind.is_none_or(|kind| kind == *name)).collect();
    let known = || KINDS.map(|(name, ..)| name).join(", ");
    anyhow::ensure!(!kinds.is_empty(), "unknown type {:?}: use one of {}", kind.unwrap_or_default(), known());
    let mut found = Vec::new();
    for name in &args.names {
        found.push(find(client, &kinds, name, &format!("size={}{query}", args.size)).await?);
    }
    args.format.print_all(&found)
}

async fn find(client: &Client, kinds: &[&(&str, &str, &str)], name: &str, query: &str) -> anyhow::Result<Value> {
    let mut first = None;
    for (kind, before, after) in kinds {
        // The API expects the slashes in image names unescaped.
        let escaped = if *kind == "image" { name.to_owned() } else { escape(name) };
        match client.get_unparsed(&format!("{before}{escaped}{after}?{query}")).await {
            Ok(value) => return Ok(value),
            Err(error) => drop(first.get_or_insert(error)),
        }
        if *kind == "container"
            && let Some(container) = container_of_service(client, name, kinds.len() == 1).await
        {
            return client.get_unparsed(&format!("{before}{}{after}?{query}", escape(&container))).await;
        }
    }
    match (first, kinds) {
        (Some(error), [_]) => Err(error),
        _ => anyhow::bail!("no such object: {name}"),
    }
}

/// Returns the container of the service that `name` means, if any. Unless the user `wants_container`, the full name of a
/// service means the service itself, as in Docker.
async fn container_of_service(client: &Client, name: &str, wants_container: bool) -> Option<String> {
    // Ignore errors: the name may be that of another kind of object.
    let target = Names::new(client).resolve(name).await.ok()?;
    let is_meant = matches!(&target, Target::Service(service) if wants_container || service.name != name);
    target.container().ok().filter(|_| is_meant)
}
