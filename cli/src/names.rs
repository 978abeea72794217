//! Finds out which container, service or replica a name on the command line means.
//!
//! A container of the daemon's host wins. Otherwise, `web` is a service of the application in the
//! current directory, `shop_web` is a service by its full name, and `web.2` is one replica.

use skep_api_types::commands::{Resolution, ResolvedService, TaskContainer};

use crate::client::{Client, escape};

/// The object that a name means.
pub(crate) enum Target {
    /// A container. It may not exist, which the request for it will report.
    Container(String),
    Service(ResolvedService),
}

/// Returns the name of the application whose Compose file is in this directory or a parent.
pub(crate) fn current_application() -> Option<String> {
    let sources = crate::local_files::open_sources(&[], &[]).ok()?;
    // A variable that is not set must not hide the name in the file.
    let loaded = sources.load(true).or_else(|_| sources.load(false)).ok();
    sources.project_name(None, loaded.as_ref()).ok()
}

/// Resolves names on behalf of one application.
pub(crate) struct Names<'a> {
    client: &'a Client,
    pub(crate) application: Option<String>,
    /// Whether a short name also works outside of a project's directory, if only one application has
    /// such a service. This is only safe for commands that change nothing.
    pub(crate) guesses: bool,
    /// Whether the user has named the application. A name then only means one of its services.
    is_explicit: bool,
}

impl<'a> Names<'a> {
    /// Creates a resolver for the application in the current directory.
    pub(crate) fn new(client: &'a Client) -> Self {
        Self { client, application: current_application(), guesses: false, is_explicit: false }
    }

    /// Creates a resolver that only finds the services of one application.
    pub(crate) const fn within(client: &'a Client, application: String) -> Self {
        Self { client, application: Some(application), guesses: false, is_explicit: true }
    }

    /// Returns the query parameters that select the application for a name lookup.
    pub(crate) fn scope(&self) -> String {
        let application = escape(self.application.as_deref().unwrap_or_default());
        format!("application={application}{}", if self.is_explicit { "&ownOnly=1" } else { "" })
    }

    fn path(&self, name: &str) -> String {
        format!("/skep/v1/resolve?name={}&{}", escape(name), self.scope())
    }

    pub(crate) async fn resolve(&self, name: &str) -> anyhow::Result<Target> {
        if self.is_explicit {
            return self.service(name).await.map(Target::Service);
        }
        // Docker's daemon does not have this route.
        let Resolution { service, similar } = self.client.find(&self.path(name)).await?.unwrap_or_default();
        match (service, similar.as_slice(), &self.application) {
            (Some(service), ..) => Ok(Target::Service(service)),
            (None, [], _) => Ok(Target::Container(name.to_owned())),
            (None, [only], None) if self.guesses => self.service(only).await.map(Target::Service),
            (None, _, None) => {
                anyhow::bail!("No such container: {name}\nhint: use the full name of a service: {}", similar.join(", "))
            }
            (None, _, Some(application)) => anyhow::bail!(
                "No such container: {name}\nhint: {application}_{name} is not deployed. Services of other \
                 applications need their full name: {}",
                similar.join(", ")
            ),
        }
    }

    /// Resolves the name or ID of a service, even if a container has the same name.
    pub(crate) async fn service(&self, name: &str) -> anyhow::Result<ResolvedService> {
        let resolution: Resolution = self.client.get(&format!("{}&servicesOnly=1", self.path(name))).await?;
        resolution.service.ok_or_else(|| anyhow::anyhow!("service {name} not found"))
    }

    /// Replaces the short name of one of the application's services with its full name. Leaves any
    /// other name or ID as it is.
    pub(crate) async fn expand(&self, name: &mut String) -> anyhow::Result<()> {
        if self.application.is_none() {
            return Ok(());
        }
        if self.is_explicit {
            *name = full_name(&self.service(name).await?);
            return Ok(());
        }
        // The request that uses the name reports that it is unknown.
        let found: Option<Resolution> = self.client.find(&format!("{}&servicesOnly=1", self.path(name))).await?;
        if let Some(service @ ResolvedService { replica: None, .. }) = found.and_then(|found| found.service)
            && service.id != *name
        {
            *name = service.name;
        }
        Ok(())
    }

    /// Returns the name of the container in which a command for `name` runs.
    pub(crate) async fn container(&self, name: &str) -> anyhow::Result<String> {
        self.resolve(name).await?.container()
    }

    /// Returns the names of all containers that `name` means.
    pub(crate) async fn containers(&self, name: &str) -> anyhow::Result<Vec<String>> {
        self.resolve(name).await?.containers()
    }

    /// Like [`container`](Self::container), with the client for its node.
    pub(crate) async fn locate(&self, name: &str) -> anyhow::Result<(Client, String)> {
        Ok(self.resolve(name).await?.locate(self.client)?.remove(0))
    }
}

impl Target {
    /// Like [`containers`](Self::containers), each with the client for its node. Managers forward only some requests by
    /// themselves, such as `exec`, and not `pause` or `rm`. The list is never empty.
    pub(crate) fn locate(&self, client: &Client) -> anyhow::Result<Vec<(Client, String)>> {
        match self {
            Self::Service(service) if !service.containers.is_empty() => {
                let locate = |container: &TaskContainer| (client.for_node(&container.node), container.name.clone());
                Ok(service.containers.iter().map(locate).collect())
            }
            Self::Container(_) | Self::Service(_) => Ok(vec![(client.clone(), self.container()?)]),
        }
    }

    /// Returns the name of the container. For a service, returns those of all its running replicas.
    pub(crate) fn containers(&self) -> anyhow::Result<Vec<String>> {
        match self {
            Self::Service(service) if !service.containers.is_empty() => {
                Ok(service.containers.iter().map(|container| container.name.clone()).collect())
            }
            Self::Container(_) | Self::Service(_) => Ok(vec![self.container()?]),
        }
    }

    /// Returns the name of the container. For a service, this is its first running replica.
    pub(crate) fn container(&self) -> anyhow::Result<String> {
        let service = match self {
            Self::Container(name) => return Ok(name.clone()),
            Self::Service(service) => service,
        };
        let name = &service.name;
        match (service.containers.first(), service.replica) {
            (Some(container), _) => Ok(container.name.clone()),
            (None, _) if service.stopped => {
                anyhow::bail!("service {name} is stopped: start it with 'skep start {name}'")
            }
            (None, Some(number)) => {
                anyhow::bail!("replica {name}.{number} is not running: see 'skep service ps {name}'")
            }
            (None, None) => anyhow::bail!("service {name} has no running task: see 'skep service ps {name}'"),
        }
    }
}

/// Returns the name that means the same service or replica in any directory.
pub(crate) fn full_name(service: &ResolvedService) -> String {
    service.replica.map_or_else(|| service.name.clone(), |number| format!("{}.{number}", service.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::connect;

    #[tokio::test]
    async fn names_that_lead_to_no_container_are_explained() {
        for (response, application, want) in [
            ("{}", None, "web"),
            (r#"{"Service":{"Containers":[{"Name":"shop_web.1.a"},{"Name":"shop_web.2.b"}]}}"#, None, "shop_web.1.a"),
            (r#"{"Service":{"Name":"shop_web","Stopped":true}}"#, None, "skep start shop_web"),
            (r#"{"Service":{"Name":"shop_web","Replica":2}}"#, None, "replica shop_web.2 is not running"),
            (r#"{"Similar":["shop_web"]}"#, None, "use the full name of a service: shop_web"),
            (r#"{"Similar":["shop_web"]}"#, Some("blog"), "blog_web is not deployed"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let client = connect(dir.path(), response, "unused");
            let names = Names {
                client: &client,
                application: application.map(str::to_owned),
                guesses: false,
                is_explicit: false,
            };
            let got = names.container("web").await.unwrap_or_else(|error| error.to_string());
            assert!(got.contains(want), "{response}: {got}");
        }
    }
}
