//! Three operators deploy, restore, move, reboot, upgrade, remove nodes and more at the same time, while faults occur.
//! They also repeat and cancel their commands.
//!
//! [`crate::storage`] checks that no write is lost unless an operator has chosen that, and
//! [`crate::planned_work`] that no two commands together cost the quorum or a service.

pub(crate) mod commands;

use std::ops::Range;
use std::time::{Duration, SystemTime};

use skep_manager::Manager;
use skep_manager_core::applications::Rehearse;
use skep_manager_core::applications::choices::OnConflict;
use skep_manager_core::control::Command;
use skep_manager_core::managed_volumes::VolumeCommand;
use skep_model::application::ReleaseState;
use skep_model::backup::{Location, S3Location};
use skep_model::cluster::RootCa;
use skep_model::operation::OperationKind;
use skep_model::risk::{Risk, RiskKind};
use skep_model::user::Principal;
use skep_model::{NodeRole, SecretBytes, Timestamp};
use skep_pki::{IssuerInfo, RootAuthority};
use skep_raft_store::{Tables, Transaction};
use tokio::time::sleep;

use self::commands::{APPLICATION, Project};
use crate::cluster::Cluster;
use crate::data::{activate_nodes, execute, wait_until};
use crate::host::Host;
use crate::{faults, images};

const WORK_DURATION: Duration = Duration::from_secs(25);
const PAUSE_MILLIS: Range<u64> = 0..4000;
const BOOT_MILLIS: Range<u64> = 0..8000;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the number of faults.
pub(crate) async fn run(cluster: &Cluster) -> Result<u64, String> {
    let hosts = futures::future::join_all(cluster.hosts.iter().map(|host| follow_orders(cluster, host)));
    tokio::select! {
        result = work(cluster) => result,
        _ = hosts => Err("all nodes were removed".to_owned()),
    }
}

async fn work(cluster: &Cluster) -> Result<u64, String> {
    let project = Project::random();
    let target =
        VolumeCommand::SetTarget { location: Location::S3(S3Location::default()), key: SecretBytes::default() };
    let backup = VolumeCommand::BackUp { volumes: Vec::new() };
    for command in [
        project.deploy(&cluster.checks.tables(), 1),
        Command::Volumes { command: target },
        Command::Volumes { command: backup },
    ] {
        execute(cluster, command).await?;
        await_idle(cluster).await?;
    }

    // Most faults stop all work, so some runs have few of them, or none.
    let cause_faults = async {
        match rand::random_range(0..3) {
            0 => faults::inject(cluster, WORK_DURATION).await,
            1 => faults::restart_daemons(cluster, WORK_DURATION).await,
            _ => {
                sleep(WORK_DURATION).await;
                0
            }
        }
    };
    let count = tokio::select! {
        count = cause_faults => count,
        never = operate(cluster, project) => match never {},
        never = operate(cluster, project) => match never {},
        never = operate(cluster, project) => match never {},
    };
    faults::end(cluster);
    await_idle(cluster).await?;
    activate_nodes(cluster).await?;
    check_schema(cluster, project).await?;
    cluster.recover().await.map(|()| count)
}

/// Sends random commands to random managers.
async fn operate(cluster: &Cluster, project: Project) -> ! {
    loop {
        sleep(Duration::from_millis(rand::random_range(PAUSE_MILLIS))).await;
        let Some((manager, killed)) = cluster.hosts[rand::random_range(0..cluster.hosts.len())].manager() else {
            continue;
        };
        if rand::random_ratio(1, 30) {
            killed.run_until_cancelled(rotate_ca(&manager)).await;
        }
        let Some((name, command)) = commands::random(&cluster.checks.tables(), project) else { continue };
        for _ in 0..=u8::from(rand::random_ratio(1, 5)) {
            // The cluster may refuse any command.
            let result = killed.run_until_cancelled(manager.execute(Principal::Root, command.clone())).await;
            tracing::info!(?result, "sent a command: {name}");
        }
    }
}

/// Starts a rotation of the CA. The real command cannot be used, because its key would not depend on the seed.
async fn rotate_ca(manager: &Manager) {
    let tables = manager.stale_view();
    let is_recorded =
        tables.operations.iter().all(|header| header.kind != OperationKind::CaRotation || header.has_ended());
    let Some(old) = tables.cluster().filter(|cluster| cluster.next_root.is_none() && is_recorded) else { return };
    let (root, _) = RootAuthority::generate(SystemTime::now()).expect("a key can be generated");
    let next_root = Some(RootCa { certificate_pem: root.certificate_pem().to_owned(), ..old.root_ca.clone() });
    let mut transaction = Transaction::new(Timestamp::from_system(SystemTime::now()));
    transaction.update(skep_model::Cluster { next_root, ..skep_model::Cluster::clone(old) });
    let result = manager.store().propose(&transaction).await;
    tracing::info!(?result, "sent a command: rotate the CA");
}

/// Does what a real host does besides its tasks: it changes its role, renews its certificate, upgrades and reboots.
async fn follow_orders(cluster: &Cluster, host: &Host) {
    let id = host.tls.peer().node();
    let boot = &host.containers.boot;
    loop {
        sleep(POLL_INTERVAL).await;
        let tables = cluster.checks.tables();
        let Some(node) = tables.nodes.get(id) else { return host.remove() };
        if host.is_manager() && node.role() == NodeRole::Worker {
            host.demote();
            cluster.start_daemons();
        }
        if let Some(root) = tables.cluster().and_then(|cluster| cluster.next_root.as_ref())
            && rand::random_ratio(1, 10)
        {
            let issuer = IssuerInfo::from_pem(&root.certificate_pem).expect("the certificate is valid");
            cluster.checks.facts().issuers.insert(id, issuer.public_key);
        }

        if boot.is_reboot_requested() {
            tracing::info!(host = %host.addr, "rebooting a host");
            host.kill();
            host.containers.cut_power();
            sleep(Duration::from_millis(rand::random_range(BOOT_MILLIS))).await;
            cluster.start_daemons();
        } else if *boot.new_binary.borrow() != *boot.binary.borrow() {
            tracing::info!(host = %host.addr, "upgrading a daemon");
            host.kill();
            boot.binary.send_replace(boot.new_binary.borrow().clone());
            sleep(Duration::from_millis(rand::random_range(PAUSE_MILLIS))).await;
            cluster.start_daemons();
        }
    }
}

async fn await_idle(cluster: &Cluster) -> Result<(), String> {
    wait_until(cluster, "all operations end", is_idle).await
}

pub(crate) fn is_idle(tables: &Tables) -> bool {
    tables.volume_operations.iter().all(|operation| operation.phase.has_ended() || operation.is_automatic)
        && tables.applications.iter().all(|application| {
            application.rollout.is_none() && application.test_run().is_none() && application.removal.is_none()
        })
        && tables.applications.iter().all(|application| application.pending.is_none())
        && tables.operations.iter().all(|header| header.has_ended())
        && tables.adoptions.iter().all(|adoption| adoption.phase.has_ended())
        && tables.nodes.iter().all(|node| node.role() == node.spec.role)
        && skep_manager_core::nodes::reboots::current(tables).is_none()
}

/// Deploys the current version once more. The database must then have the schema that this version needs.
async fn check_schema(cluster: &Cluster, project: Project) -> Result<(), String> {
    let tables = cluster.checks.tables();
    let mut all = tables.services.iter().filter(|service| !service.removed);
    let version = all.find_map(|service| images::schema_of(&service.spec.task_template)).unwrap_or(1);
    let mut command = project.deploy(&tables, version);
    if let Command::Deploy { deployment } = &mut command {
        // The migration of a cancelled release may be waiting for the database.
        deployment.on_conflict = OnConflict::Replace;
        // The database may not run, and its volume may have no usable copy until this release starts it.
        deployment.rehearse = Rehearse::No;
        deployment.options.accepted.insert(Risk::new(RiskKind::NoBackup, "", String::new()).id());
    }
    execute(cluster, command).await?;
    await_idle(cluster).await?;

    let tables = cluster.checks.tables();
    let application = tables.applications.by_name(APPLICATION).ok_or("the application is gone")?;
    let state = skep_manager_core::applications::release(&tables, application, application.current)
        .map(|release| &release.state);
    let schema = cluster.checks.storage.schema();
    if state != Some(&ReleaseState::Succeeded) || schema < version {
        return Err(format!("version {version} runs on schema {schema}, and its release is {state:?}"));
    }
    Ok(())
}
