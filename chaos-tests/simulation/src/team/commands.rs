//! The application of the team, and the commands of its operators.

use std::sync::Arc;

use rand::seq::IteratorRandom as _;
use skep_manager_core::applications::adoptions::AdoptionRequest;
use skep_manager_core::applications::backup_tests::TestCommand;
use skep_manager_core::applications::choices::Dialect;
use skep_manager_core::applications::{self, Deployment, Rehearse, RolloutOptions, ServiceRequest};
use skep_manager_core::control::{Command, ServiceChange};
use skep_manager_core::managed_volumes::{RestoreScope, VolumeCommand};
use skep_manager_core::nodes::reboots::RebootCommand;
use skep_model::adoption::DockerHost;
use skep_model::backup_test::TestSpec;
use skep_model::container::Mount;
use skep_model::owner::NAMESPACE_LABEL;
use skep_model::reboot::RebootOptions;
use skep_model::service::{Dependency, DependencyCondition, UpdateConfig};
use skep_model::units::{ByteSize, Nanos};
use skep_model::{NodeId, NodeRole, NodeSpec, ServiceMode, ServiceSpec};
use skep_raft_store::Tables;

use crate::storage::VOLUME;
use crate::{data, images, services};

pub(super) const APPLICATION: &str = images::NAME;
/// The application that moves in from Docker.
const ADOPTED: &str = "shop-blog";
/// The time limit of the commands that have one.
const TIMEOUT: Nanos = Nanos::from_secs(40);

/// The shape of the application. It always has a database, and a migration.
#[derive(Clone, Copy)]
pub(crate) struct Project {
    /// Whether the web services wait for the migration, and deployments are rehearsed.
    rehearses: bool,
    has_standby: bool,
    /// The number of other services, and the number of their replicas.
    services: u32,
    replicas: u64,
    /// The number of those services that read the volume of the database.
    readers: u32,
    /// One bit for each command that this team uses. With few commands, the same two meet more often (swarm testing).
    habits: u32,
}

impl Project {
    pub(super) fn random() -> Self {
        let habits = (0..rand::random_range(0..3)).fold(u32::MAX, |bits, _| bits & rand::random::<u32>());
        Self {
            rehearses: rand::random_ratio(1, 3),
            has_standby: rand::random(),
            services: rand::random_range(1..=2),
            replicas: rand::random_range(1..=2),
            readers: rand::random_range(0..=2),
            habits,
        }
    }

    pub(crate) fn with_rehearsals() -> Self {
        Self { rehearses: true, has_standby: false, ..Self::random() }
    }

    pub(crate) fn deploy(self, tables: &Tables, version: u64) -> Command {
        let mut database = data::database(true);
        database.volume_policies.retain(|_| self.has_standby);
        // The label makes the volume a part of the application, which `down --volumes` removes.
        let mount = &mut Arc::make_mut(&mut database.task_template).container.mounts[0];
        mount.volume_options.get_or_insert_default().labels.insert(NAMESPACE_LABEL.into(), APPLICATION.into());
        let mut migration = services::service("migrate", 1);
        migration.mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
        Arc::make_mut(&mut migration.task_template).container.image = images::migration(version);
        let mut specs = vec![database, migration];
        for number in 0..self.services {
            let mut web = services::service(&format!("web{number}"), self.replicas);
            let container = &mut Arc::make_mut(&mut web.task_template).container;
            container.image = format!("shop:{version}");
            if number < self.readers {
                container.mounts.push(Mount {
                    source: VOLUME.into(),
                    target: "/data".into(),
                    read_only: true,
                    ..Mount::default()
                });
            }
            web.depends_on.extend(self.rehearses.then(|| Dependency {
                service: format!("{APPLICATION}_migrate"),
                condition: DependencyCondition::ServiceCompletedSuccessfully,
                optional: false,
                restart: false,
            }));
            specs.push(web);
        }
        let rehearse = if self.rehearses { Rehearse::First } else { Rehearse::No };
        Command::Deploy { deployment: Box::new(Deployment { rehearse, ..deployment(tables, APPLICATION, specs) }) }
    }
}

fn last_release(tables: &Tables, name: &str) -> u64 {
    let last =
        tables.applications.by_name(name).and_then(|application| applications::releases(tables, application).pop());
    last.map_or(0, |release| release.number)
}

fn options() -> RolloutOptions {
    RolloutOptions { timeout: Some(TIMEOUT), ..RolloutOptions::default() }
}

fn deployment(tables: &Tables, name: &str, specs: Vec<ServiceSpec>) -> Deployment {
    let request = |mut spec: ServiceSpec| {
        spec.name = format!("{name}_{}", spec.name);
        spec.update_config = (!spec.mode.is_job())
            .then_some(UpdateConfig { monitor: Some(Nanos::from_secs(1)), ..UpdateConfig::ABSENT });
        ServiceRequest { spec, ..ServiceRequest::default() }
    };
    Deployment {
        application: name.into(),
        services: specs.into_iter().map(request).collect(),
        dialect: Dialect::Compose,
        based_on: last_release(tables, name),
        options: options(),
        ..Deployment::default()
    }
}

/// Returns a random command, and its name for the log. The first node stays an active manager.
pub(super) fn random(tables: &Tables, project: Project) -> Option<(&'static str, Command)> {
    let node = tables.nodes.iter().choose(&mut rand::rng())?;
    let is_first = node.id == NodeId::from_u128(1);
    let of_volumes = |command| Command::Volumes { command };
    let volume = VOLUME.to_owned();
    Some(match (0..25).filter(|bit| project.habits >> bit & 1 == 1).choose(&mut rand::rng())? {
        0..=2 => ("up", project.deploy(tables, last_release(tables, APPLICATION) + 1)),
        3 => ("rollback", Command::RollBackApplication { name: APPLICATION.into(), to: None, options: options() }),
        4 => ("backup", of_volumes(VolumeCommand::BackUp { volumes: vec![volume] })),
        5..=7 => {
            let scope = RestoreScope::Volume { name: volume, backup: String::new(), new_name: String::new() };
            ("restore", of_volumes(VolumeCommand::Restore { scope, node: None }))
        }
        8 => ("move", of_volumes(VolumeCommand::Move { volume, from: None, to: node.id, rate: ByteSize(0) })),
        9 => ("promote", of_volumes(VolumeCommand::Promote { volume, copy: None, force: true })),
        10 if !is_first => ("drain", data::drain_with_volumes(node.id)),
        11..=13 => {
            let options = RebootOptions {
                command: "upgrade".into(),
                move_volumes: rand::random_ratio(1, 3),
                force: false,
                timeout: TIMEOUT,
            };
            ("reboot", Command::Reboot { command: RebootCommand::Start { nodes: vec![node.id], options } })
        }
        14 | 18 if !is_first => {
            let spec = NodeSpec { role: NodeRole::Worker, ..node.spec.clone() };
            ("demote", Command::UpdateNode { id: node.id, version: node.meta.version, spec })
        }
        15 => {
            let command = TestCommand::Start(TestSpec { timeout: Some(TIMEOUT), ..TestSpec::default() });
            ("backup test", Command::BackupTest { application: APPLICATION.into(), command })
        }
        16 if tables.applications.by_name(ADOPTED).is_some() => {
            ("undo", Command::UndoAdoption { application: ADOPTED.into() })
        }
        16 => {
            let deployment = deployment(tables, ADOPTED, vec![services::service("web", 1)]);
            let mut request = Box::new(AdoptionRequest { deployment, ..AdoptionRequest::default() });
            request.docker.hosts.insert(node.id, DockerHost::default());
            ("adopt", Command::Adopt { request })
        }
        17 => ("verify", of_volumes(VolumeCommand::Verify)),
        19 => {
            let digest = format!("{:064x}", rand::random::<u128>());
            let binaries = tables.nodes.iter().map(|node| (node.id, digest.clone())).collect();
            ("upgrade", Command::Reboot { command: RebootCommand::Upgrade { binaries } })
        }
        20 if !is_first => (
            "node rm",
            Command::StartNodeRemoval {
                id: node.id,
                force: false,
                timeout: TIMEOUT,
                requested_on: NodeId::from_u128(1),
                move_volumes: rand::random(),
                protects_data: false,
            },
        ),
        21 if rand::random_ratio(1, 3) => {
            let volumes = rand::random::<bool>().then_some(volume).into_iter().collect();
            ("down", Command::RemoveApplication { name: APPLICATION.into(), volumes })
        }
        22 => {
            let service =
                tables.services.iter().filter(|service| !service.spec.mode.is_job()).choose(&mut rand::rng())?;
            let mut spec = service.spec.clone();
            Arc::make_mut(&mut spec.task_template).force_update += 1;
            (
                "restart",
                Command::UpdateService {
                    id: service.id,
                    version: service.meta.version,
                    change: ServiceChange::Spec(spec.into()),
                },
            )
        }
        _ => ("cancel", cancel(tables)?),
    })
}

fn cancel(tables: &Tables) -> Option<Command> {
    let operation = skep_manager_core::operations::running(tables).into_iter().choose(&mut rand::rng())?;
    Some(Command::CancelOperation { id: operation.id })
}
