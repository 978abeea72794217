//! Computes the objects that one worker needs to run its tasks, and the messages that update them.
//!
//! Invariant: a worker receives only its own tasks, the secrets and configs that its unfinished
//! tasks use, the volumes that are published to its node, and the orders for its own copies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_manager_core::access::registry_logins;
use skep_manager_core::applications::adoptions;
use skep_manager_core::managed_volumes;
use skep_manager_core::nodes::reboots;
use skep_model::csi_volume::{PublishState, PublishStatus, VolumeAssignment, VolumeInfo};
use skep_model::work::VolumeOrders;
use skep_model::{ConfigId, CsiVolume, CsiVolumeId, NodeId, SecretId, Task, TaskId, TaskState, Timestamp, encoding};
use skep_raft_store::{Key, Tables};
use skep_rpc::grpc::Assignments;

/// Approximate maximum size of one message in bytes.
const PART_LEN: usize = 512 << 10;

/// A record of the tasks, secrets, configs and volumes that the leader has sent to one worker.
#[derive(Debug, Default)]
pub(super) struct SentAssignments {
    /// Whether the first update was sent. It is *complete*: the worker drops everything that it does not list.
    is_initialized: bool,
    /// The desired state that was last sent for each task.
    tasks: BTreeMap<TaskId, TaskState>,
    secrets: BTreeSet<SecretId>,
    configs: BTreeSet<ConfigId>,
    /// The last instruction sent for each volume: true to publish it, false to unpublish it.
    volumes: BTreeMap<CsiVolumeId, bool>,
    orders: Option<VolumeOrders>,
    waits_until: Option<Timestamp>,
}

impl SentAssignments {
    /// Returns when the next delayed task stop is due, or `None` if no stop is delayed. The leader
    /// delays stopping a task while other nodes may still route connections to it.
    pub(super) fn waits_until(&self) -> Option<Timestamp> {
        self.waits_until
    }

    /// Returns the messages that bring the worker's assignments up to date. The list is empty if
    /// nothing has changed.
    ///
    /// The callback `stop_delayed_until` returns the time until which a task's stop is delayed, or
    /// `None` if the task may stop now.
    pub(super) fn update(
        &mut self,
        tables: &Tables,
        node: NodeId,
        stop_delayed_until: impl Fn(&Task) -> Option<Timestamp>,
    ) -> Vec<Assignments> {
        let complete = !self.is_initialized;
        self.is_initialized = true;
        let mut parts = MessageBuilder::new(complete);
        let node_tasks: Vec<_> =
            tables.tasks_of_node(node).filter(|task| task.status.state >= TaskState::Assigned).collect();
        let (secrets, configs) = used_payloads(node_tasks.iter().copied().map(AsRef::as_ref));

        // Secrets and configs come before the tasks that need them.
        for secret in secrets.difference(&self.secrets).filter_map(|&id| tables.secrets.get(id)) {
            parts.push(|part| &mut part.secrets, encoding::encode(&**secret));
        }
        for config in configs.difference(&self.configs).filter_map(|&id| tables.configs.get(id)) {
            parts.push(|part| &mut part.configs, encoding::encode(&**config));
        }
        self.update_volumes(tables, node, &mut parts);
        self.update_orders(tables, node, &mut parts);
        self.update_tasks(tables, &node_tasks, stop_delayed_until, &mut parts);

        // Secrets and configs are removed after the tasks that needed them.
        for removed in self.secrets.difference(&secrets) {
            parts.push(|part| &mut part.removed_secrets, removed.to_bytes().to_vec());
        }
        for removed in self.configs.difference(&configs) {
            parts.push(|part| &mut part.removed_configs, removed.to_bytes().to_vec());
        }
        self.secrets = secrets;
        self.configs = configs;
        parts.finish()
    }

    /// Adds the tasks that are new or have a new desired state, and the IDs of the tasks that were deleted.
    fn update_tasks(
        &mut self,
        tables: &Tables,
        node_tasks: &[&Arc<Task>],
        stop_delayed_until: impl Fn(&Task) -> Option<Timestamp>,
        parts: &mut MessageBuilder,
    ) {
        let mut tasks = BTreeMap::new();
        self.waits_until = None;
        for task in node_tasks {
            // Let the worker believe for a little longer that the task should run.
            if let Some(&sent) = self.tasks.get(&task.id)
                && sent.is_wanted()
                && let Some(until) = stop_delayed_until(task)
            {
                self.waits_until = Some(self.waits_until.map_or(until, |earliest| earliest.min(until)));
                tasks.insert(task.id, sent);
                continue;
            }
            if self.tasks.get(&task.id) != Some(&task.desired_state) {
                parts.push(|part| &mut part.tasks, encode_task(tables, task));
            }
            tasks.insert(task.id, task.desired_state);
        }
        for removed in self.tasks.keys().filter(|id| !tasks.contains_key(id)) {
            parts.push(|part| &mut part.removed_tasks, removed.to_bytes().to_vec());
        }
        self.tasks = tasks;
    }

    /// Adds the node's work for volumes, adoptions and reboots, if any of it has changed.
    fn update_orders(&mut self, tables: &Tables, node: NodeId, parts: &mut MessageBuilder) {
        let mut orders = managed_volumes::orders::of_node(tables, node);
        orders.work.extend(adoptions::work_of_node(tables, node));
        orders.work.extend(reboots::work_of_node(tables, node));
        if self.orders.as_ref() != Some(&orders) {
            parts.open.volume_orders = encoding::encode(&orders);
            parts.len += parts.open.volume_orders.len();
            self.orders = Some(orders);
        }
    }

    /// Adds the cluster volumes that the node must mount or release.
    fn update_volumes(&mut self, tables: &Tables, node: NodeId, parts: &mut MessageBuilder) {
        let mut now = BTreeMap::new();
        for volume in tables.csi_volumes.find(Key::Node(node)) {
            let Some(status) = volume.status_on(node) else { continue };
            match (status.state, &volume.info) {
                (PublishState::Published, Some(info)) => {
                    if self.volumes.get(&volume.id) != Some(&true) {
                        let assignment = volume_assignment(tables, volume, info, status);
                        parts.push(|part| &mut part.volumes, encoding::encode(&assignment));
                    }
                    now.insert(volume.id, true);
                }
                (PublishState::PendingNodeUnpublish, _) => {
                    if self.volumes.get(&volume.id) != Some(&false) {
                        parts.push(|part| &mut part.removed_volumes, volume.id.to_bytes().to_vec());
                    }
                    now.insert(volume.id, false);
                }
                (PublishState::PendingPublish | PublishState::PendingControllerUnpublish, _)
                | (PublishState::Published, None) => {}
            }
        }
        // Tell the worker to remove volumes that are no longer published to its node, for example
        // because a user removed them by force.
        for (&removed, _) in self.volumes.iter().filter(|&(id, &is_published)| is_published && !now.contains_key(id)) {
            parts.push(|part| &mut part.removed_volumes, removed.to_bytes().to_vec());
        }
        self.volumes = now;
    }
}

/// Encodes a task with the current logins for its images, if it has yet to start.
fn encode_task(tables: &Tables, task: &Task) -> Vec<u8> {
    let images = task.spec.images().filter(|_| task.is_runnable() && task.status.state < TaskState::Running);
    let registry_logins: Vec<_> =
        images.filter_map(|image| registry_logins::for_image(tables, task.owner, image)).collect();
    if registry_logins.is_empty() {
        encoding::encode(task)
    } else {
        encoding::encode(&Task { registry_logins, ..task.clone() })
    }
}

/// Returns the data that a worker needs to mount a volume, including the secrets for the storage
/// driver.
fn volume_assignment(
    tables: &Tables,
    volume: &CsiVolume,
    info: &VolumeInfo,
    status: &PublishStatus,
) -> VolumeAssignment {
    VolumeAssignment {
        id: volume.id,
        name: volume.spec.name.clone(),
        driver: volume.spec.driver.name.clone(),
        volume_id: info.volume_id.clone(),
        access_mode: volume.spec.cluster.access_mode.clone(),
        volume_context: info.volume_context.clone(),
        publish_context: status.publish_context.clone(),
        secrets: crate::csi_volumes::secrets(tables, volume),
    }
}

/// Returns the secrets and the configs of the tasks that run or are going to run.
fn used_payloads<'a>(tasks: impl Iterator<Item = &'a Task>) -> (BTreeSet<SecretId>, BTreeSet<ConfigId>) {
    let mut secrets = BTreeSet::new();
    let mut configs = BTreeSet::new();
    for task in tasks.filter(|task| task.is_runnable()) {
        secrets.extend(task.spec.container.secrets.iter().map(|reference| reference.secret_id));
        configs.extend(task.spec.container.configs.iter().map(|reference| reference.config_id));
    }
    (secrets, configs)
}

/// Splits assignments into messages of limited size.
struct MessageBuilder {
    complete: bool,
    done: Vec<Assignments>,
    /// The message that is being filled, and the bytes of its items so far.
    open: Assignments,
    len: usize,
}

impl MessageBuilder {
    fn new(complete: bool) -> Self {
        Self { complete, done: Vec::new(), open: Assignments { complete, ..Assignments::default() }, len: 0 }
    }

    /// Adds an encoded item to the field that `list` selects. Starts a new message first if the open one is full.
    fn push(&mut self, list: impl FnOnce(&mut Assignments) -> &mut Vec<Vec<u8>>, item: Vec<u8>) {
        if self.len > 0 && self.len + item.len() > PART_LEN {
            let next = Assignments { complete: self.complete, ..Assignments::default() };
            self.done.push(std::mem::replace(&mut self.open, next));
            self.len = 0;
        }
        self.len += item.len();
        list(&mut self.open).push(item);
    }

    fn finish(mut self) -> Vec<Assignments> {
        if self.len > 0 || self.complete {
            self.open.last = true;
            self.done.push(self.open);
        }
        self.done
    }
}
