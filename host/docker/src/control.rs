//! Stops an application so that it stays stopped, and starts it again. Each function is safe to repeat.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::join_all;
use serde::Serialize;
use serde_json::Value;
use skep_api_types::container::{ContainerSummary, RestartPolicy};
use skep_api_types::docker::{KEEPER_LABEL, SERVICE_ID_LABEL};
use skep_model::Timestamp;
use skep_model::adoption::{DockerContainer, DockerHost, DockerService};
use skep_model::container::Mount;

use crate::client::{Docker, DockerError, escape};
use crate::inventory::may_run;

/// A constraint that no node satisfies. It also keeps a service stopped if a cron tool or a script scales it up.
const STOP_CONSTRAINT: &str = "node.id==moved-to-skep";
/// The longest time for which containers wait until those that they depend on are healthy.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest time for which a replica waits until the swarm has placed the one before it.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const NO_BODY: Option<&()> = None;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct PolicyUpdate {
    restart_policy: RestartPolicy,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Keeper<'a> {
    image: &'a str,
    entrypoint: [&'a str; 1],
    labels: BTreeMap<&'a str, &'a str>,
    host_config: KeeperMounts,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct KeeperMounts {
    mounts: [Mount; 1],
}

/// Returns the containers of each level, starting with those that depend on no other.
fn levels(host: &DockerHost) -> Vec<Vec<&DockerContainer>> {
    let mut levels: BTreeMap<u32, Vec<&DockerContainer>> = BTreeMap::new();
    for container in &host.containers {
        levels.entry(container.level).or_default().push(container);
    }
    levels.into_values().collect()
}

fn gone(kind: &str, name: &str) -> DockerError {
    DockerError::NotFound(format!("Docker's {kind} {name} was removed or replaced"))
}

impl Docker {
    /// Fails unless Docker still has all containers and services.
    pub async fn require_all(&self, host: &DockerHost, services: &[DockerService]) -> Result<(), DockerError> {
        for container in &host.containers {
            self.container(&container.id).await?.ok_or_else(|| gone("container", &container.name))?;
        }
        for service in services.iter().filter(|_| host.controls_services) {
            self.service(service).await?;
        }
        Ok(())
    }

    async fn service(&self, service: &DockerService) -> Result<Value, DockerError> {
        self.find(&format!("/services/{}", escape(&service.id))).await?.ok_or_else(|| gone("service", &service.name))
    }

    /// Gives each anonymous volume of a task another container, so that the volume outlasts the task.
    pub async fn keep_task_volumes(&self, host: &DockerHost) -> Result<(), DockerError> {
        for (volume, image) in &host.task_volumes {
            let name = format!("skep-keeps-{volume}");
            if self.container(&name).await?.is_some() {
                continue;
            }
            // Docker would create a missing volume.
            self.find::<Value>(&format!("/volumes/{}", escape(volume))).await?.ok_or_else(|| gone("volume", volume))?;
            let mounts = [Mount { source: volume.clone(), target: "/kept".into(), ..Mount::default() }];
            let labels = [(KEEPER_LABEL, volume.as_str())].into();
            let keeper = Keeper { image, entrypoint: ["never-runs"], labels, host_config: KeeperMounts { mounts } };
            self.post(&format!("/containers/create?name={}", escape(&name)), Some(&keeper)).await?;
        }
        Ok(())
    }

    async fn set_policy(&self, id: &str, name: &str, maximum_retry_count: i64) -> Result<(), DockerError> {
        let update = PolicyUpdate { restart_policy: RestartPolicy { name: name.to_owned(), maximum_retry_count } };
        self.post(&format!("/containers/{}/update", escape(id)), Some(&update)).await
    }

    /// Stops the containers, and turns their restart policies off. `always` would start them after a reboot.
    pub async fn stop_containers(&self, host: &DockerHost) -> Result<(), DockerError> {
        for container in host.containers.iter().filter(|it| !matches!(it.restart_policy.as_str(), "" | "no")) {
            self.set_policy(&container.id, "no", 0).await?;
        }
        for level in levels(host).iter().rev() {
            let stop =
                async |it: &DockerContainer| self.post(&format!("/containers/{}/stop", escape(&it.id)), NO_BODY).await;
            let stopping: Vec<_> = level.iter().map(|container| stop(container)).collect();
            join_all(stopping).await.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(())
    }

    /// Gives the containers their restart policies again, and starts those that should run. One container's error
    /// does not keep the others from starting.
    pub async fn start_containers(&self, host: &DockerHost) -> Result<(), DockerError> {
        let mut errors = Vec::new();
        let mut started: Vec<&DockerContainer> = Vec::new();
        for level in levels(host) {
            if level.iter().any(|container| container.should_run) {
                self.await_health(&std::mem::take(&mut started)).await?;
            }
            for container in level {
                match self.start_container(container).await {
                    Ok(()) => started.push(container),
                    Err(DockerError::NotFound(_)) if self.container(&container.id).await?.is_none() => {
                        errors.push(gone("container", &container.name));
                    }
                    Err(error) => errors.push(error),
                }
            }
        }
        errors.into_iter().max_by_key(DockerError::is_temporary).map_or(Ok(()), Err)
    }

    async fn start_container(&self, container: &DockerContainer) -> Result<(), DockerError> {
        if !matches!(container.restart_policy.as_str(), "" | "no") {
            self.set_policy(&container.id, &container.restart_policy, container.restart_attempts).await?;
        }
        if container.should_run {
            self.post(&format!("/containers/{}/start", escape(&container.id)), NO_BODY).await?;
        }
        Ok(())
    }

    async fn await_health(&self, containers: &[&DockerContainer]) -> Result<(), DockerError> {
        let start = Instant::now();
        for container in containers {
            while start.elapsed() < HEALTH_TIMEOUT {
                let state = self.container(&container.id).await?.unwrap_or_default().state;
                if !state.running || state.health.is_none_or(|health| health.status != "starting") {
                    break;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Lets the swarm stop all tasks of the services, and close their ports.
    pub async fn stop_services(&self, services: &[DockerService]) -> Result<(), DockerError> {
        let tasks = self.tasks().await?;
        for service in services {
            let mut own = tasks.iter().filter(|task| task.service_id == service.id);
            if service.tasks.as_ref().is_some_and(|known| own.any(|task| !known.contains(&task.id))) {
                return Err(DockerError::Unexpected(format!(
                    "Docker has replaced a task of service {}, so its data may be elsewhere now",
                    service.name
                )));
            }
        }
        for service in services {
            self.update_service(service, |spec| stop(spec, service)).await?;
        }
        Ok(())
    }

    /// Undoes [`stop_services`](Self::stop_services). One service's error does not keep the others from starting.
    pub async fn start_services(&self, services: &[DockerService]) -> Result<(), DockerError> {
        let mut errors = Vec::new();
        for service in services {
            errors.extend(self.start_service(service).await.err());
        }
        errors.into_iter().max_by_key(DockerError::is_temporary).map_or(Ok(()), Err)
    }

    /// A constraint applies to all replicas. So those with their own volumes start one by one, each with one more node to choose
    /// from. A swarm keeps the tasks that satisfy new constraints.
    async fn start_service(&self, service: &DockerService) -> Result<(), DockerError> {
        self.update_service(service, |spec| start(spec, service)).await?;
        for _ in 1..service.slot_nodes.len() {
            let wanted = self.service(service).await?["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64().unwrap_or(0);
            let start = Instant::now();
            while start.elapsed() < PLACEMENT_TIMEOUT {
                let tasks = self.tasks().await?;
                if tasks.iter().filter(|task| task.service_id == service.id && !task.node_id.is_empty()).count() as u64
                    >= wanted
                {
                    break;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            self.update_service(service, |spec| add_replica(spec, service)).await?;
        }
        Ok(())
    }

    /// Changes a spec as JSON, which keeps the fields that Skep does not know.
    async fn update_service(
        &self,
        service: &DockerService,
        change: impl FnOnce(&mut Value),
    ) -> Result<(), DockerError> {
        let stored = self.service(service).await?;
        let mut spec = stored["Spec"].clone();
        change(&mut spec);
        if spec == stored["Spec"] {
            return Ok(());
        }
        let path = format!("/services/{}/update?version={}", escape(&service.id), stored["Version"]["Index"]);
        self.post(&path, Some(&spec)).await
    }

    /// Returns whether a task of the services still runs on this host.
    pub async fn runs_tasks(&self, services: &[DockerService]) -> Result<bool, DockerError> {
        let ids: BTreeSet<&String> = services.iter().map(|service| &service.id).collect();
        let mut running = self.containers().await?.into_iter().filter(may_run);
        Ok(running.any(|container| container.labels.get(SERVICE_ID_LABEL).is_some_and(|id| ids.contains(id))))
    }

    /// Returns the ID of the service for each running task of a swarm, and the name of each other running container.
    pub async fn running(&self) -> Result<BTreeSet<String>, DockerError> {
        let all: Vec<ContainerSummary> = self.get("/containers/json").await?;
        let identify = |container: ContainerSummary| {
            let name =
                || container.names.iter().map(|name| name.trim_start_matches('/')).find(|name| !name.contains('/'));
            container.labels.get(SERVICE_ID_LABEL).map(String::as_str).or_else(name).map(str::to_owned)
        };
        Ok(all.into_iter().filter_map(identify).collect())
    }

    /// Fails if a running container can write to one of the directories. Returns the time of the last start of each
    /// container that could: if a later call returns the same, nothing has written in between.
    pub async fn require_no_writer(&self, dirs: &[&Path]) -> Result<BTreeMap<String, Timestamp>, DockerError> {
        let mut starts = BTreeMap::new();
        for summary in self.containers().await? {
            let Some(container) = self.container(&summary.id).await? else { continue };
            let mut written = container.mounts.iter().filter(|mount| mount.rw);
            let Some(mount) = written.find(|mount| dirs.iter().any(|dir| Path::new(&mount.source).starts_with(dir)))
            else {
                continue;
            };
            if container.state.running || container.state.restarting {
                let name = container.name.trim_start_matches('/');
                return Err(DockerError::Unexpected(format!(
                    "Docker's container {name} still writes to {}",
                    mount.source
                )));
            }
            starts.insert(container.id, container.state.started_at);
        }
        Ok(starts)
    }
}

fn constraints(spec: &mut Value) -> &mut Vec<Value> {
    list(&mut spec["TaskTemplate"]["Placement"]["Constraints"])
}

fn list(value: &mut Value) -> &mut Vec<Value> {
    if !value.is_array() {
        *value = Value::Array(Vec::new());
    }
    value.as_array_mut().expect("it was made an array")
}

fn is_stopped(spec: &Value, service: &DockerService) -> bool {
    let has_no_replicas = service.replicas.is_some() && spec["Mode"]["Replicated"]["Replicas"] == 0;
    has_no_replicas || constraints(&mut spec.clone()).contains(&STOP_CONSTRAINT.into())
}

fn stop(spec: &mut Value, service: &DockerService) {
    if service.replicas.is_some() {
        spec["Mode"]["Replicated"]["Replicas"] = 0.into();
    }
    let all = constraints(spec);
    if !all.contains(&STOP_CONSTRAINT.into()) {
        all.push(STOP_CONSTRAINT.into());
    }
    if let Some(endpoint) = spec.get_mut("EndpointSpec").and_then(Value::as_object_mut) {
        endpoint.remove("Ports");
    }
}

fn start(spec: &mut Value, service: &DockerService) {
    if !is_stopped(spec, service) {
        return;
    }
    if let Some(replicas) = service.replicas {
        spec["Mode"]["Replicated"]["Replicas"] = replicas.into();
    }
    if !service.ports.is_empty() {
        spec["EndpointSpec"]["Ports"] = serde_json::to_value(&service.ports).expect("ports have only string keys");
    }

    let all = constraints(spec);
    all.retain(|it| it != STOP_CONSTRAINT && !service.return_constraints.iter().any(|added| it == added));
    all.extend(service.return_constraints.iter().cloned().map(Value::from));
    for (target, volume) in &service.return_volumes {
        let mounts = list(&mut spec["TaskTemplate"]["ContainerSpec"]["Mounts"]);
        mounts.retain(|mount| mount["Target"] != *target);
        let mount = Mount { source: volume.clone(), target: target.clone(), ..Mount::default() };
        mounts.push(serde_json::to_value(mount).expect("a mount has only string keys"));
    }
    if !service.slot_nodes.is_empty() {
        start_first_replicas(spec, service, 1);
    }
}

fn exclusion(node: &str) -> Value {
    format!("node.id!={node}").into()
}

/// Starts the next replica, unless all have started.
fn add_replica(spec: &mut Value, service: &DockerService) {
    if service.slot_nodes.iter().any(|node| constraints(spec).contains(&exclusion(node))) {
        let started = spec["Mode"]["Replicated"]["Replicas"].as_u64().and_then(|count| usize::try_from(count).ok());
        start_first_replicas(spec, service, started.unwrap_or(0) + 1);
    }
}

/// Scales a service to `count`, and excludes the nodes that only later replicas have. Without such a node, starts all replicas.
fn start_first_replicas(spec: &mut Value, service: &DockerService, count: usize) {
    let (first, later) = service.slot_nodes.split_at(count.min(service.slot_nodes.len()));
    let excluded = BTreeSet::from_iter(later.iter().filter(|node| !first.contains(node)));
    spec["Mode"]["Replicated"]["Replicas"] = if excluded.is_empty() { service.replicas.into() } else { count.into() };
    let all = constraints(spec);
    all.retain(|constraint| service.slot_nodes.iter().all(|node| *constraint != exclusion(node)));
    all.extend(excluded.into_iter().map(|node| exclusion(node)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_returns_with_its_ports_and_to_its_data() {
        let text = r#"{"Unknown":1,"Mode":{"Global":{}},"TaskTemplate":{"Placement":{"Constraints":["a==b"]}},
            "EndpointSpec":{"Ports":[{"Protocol":"tcp","TargetPort":80,"PublishedPort":8080,"PublishMode":"ingress"}]}}"#;
        let original: Value = serde_json::from_str(text).unwrap();
        let ports = serde_json::from_value(original["EndpointSpec"]["Ports"].clone()).unwrap();
        let service = DockerService { ports, return_constraints: vec!["node.id==1".into()], ..Default::default() };
        let mut spec = original.clone();
        start(&mut spec, &service);
        assert_eq!(spec, original, "a service that was never stopped keeps its tasks");

        stop(&mut spec, &service);
        stop(&mut spec, &service);
        assert_eq!(constraints(&mut spec)[..], ["a==b", STOP_CONSTRAINT]);
        assert!(spec["EndpointSpec"]["Ports"].is_null());
        start(&mut spec, &service);
        assert_eq!(constraints(&mut spec).pop().unwrap(), "node.id==1");
        assert_eq!(spec, original);
    }
}
