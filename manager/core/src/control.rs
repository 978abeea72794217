//! Executes the commands of clients: validates them and changes the cluster state on the leader.

mod cancellation;
#[cfg(test)]
mod fuzz;
mod request;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::IpAddr;

use skep_model::application::Origin;
use skep_model::build_settings::BuildSettings;
use skep_model::certificate::RouteSettingsSpec;
use skep_model::node::{DrainOptions, RemovalRequest};
use skep_model::one_off::OneOffSpec;
use skep_model::owner::Author;
use skep_model::route::{Route, RoutePause};
use skep_model::units::Nanos;
use skep_model::user::{Principal, TokenDigest};
use skep_model::{
    AdoptionId, Availability, ClusterSpec, ClusterVersion, ConfigId, ConfigSpec, CsiVolumeId, CsiVolumeSpec,
    Extensible, GitSourceId, NetworkId, NetworkSpec, Node, NodeId, NodeRole, NodeSpec, ReleaseId, SecretBytes,
    SecretId, SecretSpec, ServiceId, ServiceSpec, Timestamp,
};
use skep_tables::{Tables, Transaction};

use crate::access::registry_logins::{self, LoginCommand};
use crate::access::{self, AccessChange, AccessCommand, Rights};
use crate::applications::adoptions::{self, AdoptionRequest};
use crate::applications::backup_tests::{self, TestCommand};
use crate::applications::failing_requests::{self, RequestSample};
use crate::applications::git::{self, GitCommand, GitReport};
use crate::applications::image_check;
use crate::applications::preview_deployment::check_service;
use crate::applications::previews::{self, PreviewCommand};
use crate::applications::{
    Deployment, Notes, RolloutOptions, deployment, internal_networks, preparation, removal, rollback, rotation, runs,
    services, traffic,
};
use crate::managed_volumes::{self, TargetCommand, VolumeCommand};
use crate::nodes::quorum::Quorum;
use crate::nodes::reboots::{self, RebootCommand};
use crate::nodes::{builds, cluster, drain, managers, node, trust};
use crate::operations;
use crate::outcome::{ControlError, Outcome};
use crate::plan::draft::Draft;
use crate::problems::alerts::{self, AlertCommand};
use crate::risks;
use crate::routes::dns::{self, DnsCommand};
use crate::routes::route_errors::{self, RouteTraffic};
use crate::routes::{self, certificates, floating_ip, public_addresses};
use crate::services::autoscaling::{self, ServiceLoad};
use crate::services::network_capacity;
use crate::services::{csi_volume, network, one_off, payload, service, service_state};
use skep_orchestrator::rebalance;

pub use cancellation::supervise_operations;
pub use request::{RequestId, outcome_after_retry};

pub use crate::services::service::ServiceChange;

/// A change that a client requests. Any manager accepts it, and the leader executes it.
///
/// The `application` of a new object is the name of its owner, which is created if necessary.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub enum Command {
    UpdateCluster {
        version: u64,
        spec: ClusterSpec,
        rotate_worker_token: bool,
        rotate_manager_token: bool,
        rotate_unlock_key: bool,
        /// The private key of the root certificate in `spec.ca.signing_ca_cert`. Empty unless the
        /// update sets a new root certificate.
        root_key: SecretBytes,
    },
    CreateService {
        application: Option<String>,
        spec: ServiceSpec,
    },
    UpdateService {
        id: ServiceId,
        version: u64,
        change: ServiceChange,
    },
    RemoveService {
        id: ServiceId,
    },
    UpdateNode {
        id: NodeId,
        version: u64,
        spec: NodeSpec,
    },
    RemoveNode {
        id: NodeId,
        force: bool,
    },
    CreateSecret {
        application: Option<String>,
        spec: SecretSpec,
    },
    UpdateSecret {
        id: SecretId,
        version: u64,
        spec: SecretSpec,
    },
    RemoveSecret {
        id: SecretId,
        /// Whether to remove the secret even if an earlier release of an application needs it.
        force: bool,
    },
    CreateConfig {
        application: Option<String>,
        spec: ConfigSpec,
    },
    UpdateConfig {
        id: ConfigId,
        version: u64,
        spec: ConfigSpec,
    },
    RemoveConfig {
        id: ConfigId,
        force: bool,
    },
    CreateNetwork {
        application: Option<String>,
        spec: NetworkSpec,
    },
    RemoveNetwork {
        id: NetworkId,
    },
    /// Adds a node that presented a valid join token. Sent by a manager's CA server, not by
    /// clients.
    AdmitNode {
        id: NodeId,
        role: NodeRole,
        availability: Availability,
        /// The highest cluster version that the node supports.
        supported: ClusterVersion,
        /// The temporary join token that the node has presented, if any.
        token: Option<TokenDigest>,
    },
    CreateVolume {
        application: Option<String>,
        spec: CsiVolumeSpec,
    },
    UpdateVolume {
        id: CsiVolumeId,
        version: u64,
        spec: CsiVolumeSpec,
    },
    RemoveVolume {
        id: CsiVolumeId,
        force: bool,
    },
    /// Drains a node, and lets the leader remove it. See [`RemovalRequest`] for the fields. The outcome is the ID of
    /// the operation.
    StartNodeRemoval {
        id: NodeId,
        force: bool,
        timeout: Nanos,
        requested_on: NodeId,
        /// Whether to move the node's volumes first.
        move_volumes: bool,
        protects_data: bool,
    },
    /// Promotes or demotes nodes, so that the cluster has one, three or five managers.
    BalanceManagers {
        /// The manager that the user works on, which is not demoted.
        requested_on: NodeId,
    },
    /// Creates a release. The outcome is `Done` if the application needs none.
    Deploy {
        deployment: Box<Deployment>,
    },
    /// Creates a release that repeats release `to` or its code, or else those of the last successful one before the
    /// current one.
    RollBackApplication {
        name: String,
        to: Option<u64>,
        options: RolloutOptions,
    },
    /// Removes an application, and deletes these volumes of it. The outcome is the ID of the operation.
    RemoveApplication {
        name: String,
        volumes: BTreeSet<String>,
    },
    /// Changes whether an application is trusted, and what it was granted.
    UpdateAccess {
        application: String,
        change: AccessChange,
    },
    /// Gives an application images. A manager sends this once the user has built, loaded or pulled them.
    RecordImages {
        application: skep_model::ApplicationId,
        images: Vec<skep_model::owned_image::OwnedImage>,
    },
    /// Creates the next version of a secret, and updates the services that use it.
    RotateSecret {
        id: SecretId,
        data: SecretBytes,
        origin: Origin,
    },
    /// Stops the tasks of a service, and keeps the service.
    StopService {
        id: ServiceId,
    },
    StartService {
        id: ServiceId,
        version: u64,
    },
    /// Starts a run of a scheduled job now. `number` must be that of its next run.
    TriggerJob {
        id: ServiceId,
        number: u64,
    },
    /// Creates a temporary job that runs one container with the settings of `service`.
    CreateOneOff {
        service: ServiceId,
        spec: OneOffSpec,
    },
    /// Renews the lease of such a job. Its container starts once a client is attached.
    RenewOneOff {
        id: ServiceId,
        is_attached: bool,
    },
    /// `version` is the stored settings' version, or 0 if there are none yet.
    UpdateRouteSettings {
        version: u64,
        spec: Box<RouteSettingsSpec>,
    },
    /// Replaces the route of the dashboard, or removes it.
    SetDashboardRoute {
        route: Option<Box<Route>>,
    },
    /// Ends the back-off after a failure to obtain a certificate, as far as the CA's rate limits allow.
    RetryCertificate {
        host: String,
    },
    Volumes {
        command: VolumeCommand,
    },
    Access {
        command: AccessCommand,
    },
    Alerts {
        command: AlertCommand,
    },
    /// Moves tasks away from the nodes that have more than their share.
    Rebalance,
    /// Adjusts the number of replicas to the measured load. Sent by the leader's own daemon.
    Autoscale {
        loads: Vec<ServiceLoad>,
    },
    BackupTarget {
        command: TargetCommand,
    },
    BackupTest {
        application: String,
        command: TestCommand,
    },
    /// Starts to move an application from Docker.
    Adopt {
        request: Box<AdoptionRequest>,
    },
    /// Lets Docker run an application again, or cancels its adoption.
    UndoAdoption {
        application: String,
    },
    Dns {
        command: DnsCommand,
    },
    /// Sets the addresses at which visitors reach a node.
    SetPublicAddresses {
        id: NodeId,
        addresses: BTreeSet<IpAddr>,
    },
    /// Pauses the route `HOST/PATH` or all routes of `HOST`, or resumes them.
    PauseRoutes {
        address: String,
        pause: Option<RoutePause>,
    },
    Reboot {
        command: RebootCommand,
    },
    /// Reports that the leader has fetched the logs of a node that is being removed, or why it could not.
    EndLogHandover {
        id: NodeId,
        error: Option<String>,
    },
    /// Reports the recent requests of all routes. Sent by the leader's own daemon.
    ReportTraffic {
        routes: std::collections::BTreeMap<String, RouteTraffic>,
    },
    UpdateBuildSettings {
        settings: BuildSettings,
    },
    Preview {
        application: String,
        command: PreviewCommand,
    },
    Git {
        application: String,
        command: GitCommand,
    },
    /// Sent by the leader's own daemon.
    ReportGit {
        source: GitSourceId,
        report: GitReport,
    },
    /// Reports the recent requests of the services whose release is in its monitoring window. Sent by the leader's own
    /// daemon.
    ReportRequests {
        samples: std::collections::BTreeMap<ServiceId, Vec<RequestSample>>,
    },
    /// Replaces the key for sealed values, and keeps the previous one.
    RotateSealingKey {
        key: SecretBytes,
    },
    DeletePreviousSealingKey,
    ReportImageCheck {
        result: image_check::CheckResult,
    },
    /// Without an application, the command is for the logins of the whole cluster.
    RegistryLogin {
        application: Option<String>,
        command: LoginCommand,
    },
    /// Cancels an operation and its parts.
    CancelOperation {
        id: skep_model::OperationId,
    },
    /// Chooses the host that acts as a node, by the address from which it connects.
    TrustHost {
        id: NodeId,
        addr: IpAddr,
    },
    /// The outcome is the ID of the drain.
    DrainNode {
        id: NodeId,
        options: DrainOptions,
    },
    /// Like `CreateOneOff`, for the only service of a deployment. It creates no release.
    RunService {
        deployment: Box<Deployment>,
        spec: OneOffSpec,
    },
    /// Like `RotateSecret`, for a config.
    RotateConfig {
        id: ConfigId,
        data: SecretBytes,
        origin: Origin,
    },
}

impl Command {
    /// Returns whether the command stores additional data, which needs disk space.
    pub const fn needs_space(&self) -> bool {
        match self {
            Self::CreateService { .. }
            | Self::CreateOneOff { .. }
            | Self::RunService { .. }
            | Self::CreateSecret { .. }
            | Self::CreateConfig { .. }
            | Self::CreateNetwork { .. }
            | Self::CreateVolume { .. }
            | Self::Deploy { .. }
            | Self::Adopt { .. }
            | Self::RollBackApplication { .. }
            | Self::RotateSecret { .. }
            | Self::RotateConfig { .. }
            | Self::Preview { command: PreviewCommand::Up(_), .. }
            | Self::AdmitNode { .. } => true,
            // These commands add little data, or delete data. Scaling down or restarting a service can free space.
            Self::UpdateCluster { .. }
            | Self::UpdateService { .. }
            | Self::UpdateRouteSettings { .. }
            | Self::SetDashboardRoute { .. }
            | Self::RetryCertificate { .. }
            | Self::Volumes { .. }
            | Self::BackupTarget { .. }
            | Self::BackupTest { .. }
            | Self::UndoAdoption { .. }
            | Self::Dns { .. }
            | Self::SetPublicAddresses { .. }
            | Self::PauseRoutes { .. }
            | Self::Reboot { .. }
            | Self::Access { .. }
            | Self::UpdateAccess { .. }
            | Self::RecordImages { .. }
            | Self::RegistryLogin { .. }
            | Self::Alerts { .. }
            | Self::Rebalance
            | Self::CancelOperation { .. }
            | Self::Autoscale { .. }
            | Self::EndLogHandover { .. }
            | Self::ReportTraffic { .. }
            | Self::ReportImageCheck { .. }
            | Self::ReportRequests { .. }
            | Self::UpdateBuildSettings { .. }
            | Self::RotateSealingKey { .. }
            | Self::DeletePreviousSealingKey
            | Self::Preview { .. }
            | Self::Git { .. }
            | Self::ReportGit { .. }
            | Self::UpdateNode { .. }
            | Self::TrustHost { .. }
            | Self::DrainNode { .. }
            | Self::UpdateSecret { .. }
            | Self::UpdateConfig { .. }
            | Self::RemoveApplication { .. }
            | Self::RemoveService { .. }
            | Self::StopService { .. }
            | Self::StartService { .. }
            | Self::TriggerJob { .. }
            | Self::RenewOneOff { .. }
            | Self::RemoveNode { .. }
            | Self::StartNodeRemoval { .. }
            | Self::BalanceManagers { .. }
            | Self::RemoveSecret { .. }
            | Self::RemoveConfig { .. }
            | Self::RemoveNetwork { .. }
            | Self::UpdateVolume { .. }
            | Self::RemoveVolume { .. } => false,
        }
    }
}

/// Checks a command against the cluster state, and returns the transaction that carries it out, and its outcome. Writes
/// nothing.
///
/// # Errors
///
/// - `Forbidden` or `NeedsTrust` if the principal may not give the command, or may not make one of its changes.
/// - `NotFound` if the command names an object that does not exist.
/// - `Stale` if the object has changed since the client read it.
/// - `Invalid` or `Unsupported` if a spec or an option is not acceptable.
/// - `Conflict` if a name is taken, or an object is in use.
/// - `Unavailable` if the command starts an operation that needs something that a running operation has claimed.
/// - `TemporarilyInUse` if the object is only used by something that is being removed.
pub fn change(
    tables: &Tables,
    quorum: &Quorum,
    request: RequestId,
    principal: Principal,
    command: Command,
    now: Timestamp,
) -> Result<(Transaction, Outcome), ControlError> {
    let rights = Rights::of(tables, principal, now)?;
    authorize(tables, &rights, &command)?;
    // The cluster itself gives a preview its domains and its data, within an admin's settings.
    let awaits_data = matches!(&command, Command::Deploy { deployment } if previews::wants_data(tables, deployment));
    let rights = if awaits_data || matches!(command, Command::Preview { .. }) { Rights::Admin } else { rights };
    let mut draft = Draft::new(tables, now);
    let cancelled = if let Command::CancelOperation { id } = command { Some(id) } else { None };
    if let Command::Preview { command: PreviewCommand::Up(request), .. } = &command {
        git::require_branch(&mut draft, principal, &request.name)?;
    }
    // The rollback after a cancellation must not grant what a deployer has put into an earlier release.
    let cancels =
        cancelled.is_some() || matches!(command, Command::Access { command: AccessCommand::RemoveUser { .. } });
    let released = match &command {
        Command::Deploy { deployment } => Some(deployment.application.clone()),
        Command::RollBackApplication { name, .. } => Some(name.clone()),
        _ => None,
    };
    // Never block a cancellation or a rollback. The autoscaler scales all services in one command,
    // so one full network would block them all.
    let must_fit = !cancels
        && !matches!(
            command,
            Command::Autoscale { .. }
                | Command::RollBackApplication { .. }
                | Command::UpdateService { change: ServiceChange::RollBack, .. }
        );
    let deployed = if let Command::Deploy { deployment } = &command { Some(deployment.clone()) } else { None };
    let mut outcome = match command {
        Command::Deploy { deployment } if awaits_data => {
            previews::deploy_after_data(&mut draft, principal, &deployment)?;
            Outcome::Done
        }
        command => apply(&mut draft, quorum, &rights, principal, request.object_id(), command)?,
    };
    let mut after = draft.tables().clone();
    let mut transaction = if cancels { draft.transaction() } else { rights.finish(draft)? };
    routes::check(tables, &transaction)?;
    if must_fit {
        network_capacity::check(tables, &after, &transaction)?;
    }
    if let Some(name) = released {
        transaction = traffic::defer(tables, transaction, &name)?;
    }

    operations::admit_command(tables, &mut transaction, &operations::running(tables), &operations::running(&after))?;

    // The whole deployment has passed all checks, even if it now has to wait for a backup or a rehearsal.
    if let Some(deployment) = deployed {
        let id = ReleaseId::from_u128(request.object_id());
        if let Some(held) = preparation::hold(tables, &after, principal, id, &deployment, now)? {
            transaction = held.transaction();
            after = held.tables().clone();
            outcome = if transaction.is_empty() { Outcome::Done } else { outcome };
        }
    }
    let user = principal.user().and_then(|id| tables.users.get(id));
    let author = operations::Author::User { name: user.map_or("root", |user| &user.spec.name), cancels: cancelled };
    operations::record_changes(tables, &after, &mut transaction, author);
    Ok((transaction, outcome))
}

/// Refuses the commands that are not for deployers, and those for an object of another owner. The check of the
/// transaction would refuse them too, but the command's own error could reveal something first: that a secret
/// already has the new value, for example.
fn authorize(tables: &Tables, rights: &Rights, command: &Command) -> Result<(), ControlError> {
    let target = match command {
        _ if matches!(rights, Rights::Admin) => None,
        Command::UpdateService { id, .. }
        | Command::RemoveService { id }
        | Command::StopService { id }
        | Command::StartService { id, .. }
        | Command::TriggerJob { id, .. }
        | Command::CreateOneOff { service: id, .. }
        | Command::RenewOneOff { id, .. } => {
            tables.services.get(*id).map(|service| (service.owner, "service", &service.spec.name))
        }
        Command::RemoveSecret { id, .. } | Command::RotateSecret { id, .. } => {
            tables.secrets.get(*id).map(|secret| (secret.owner, "secret", &secret.spec.name))
        }
        Command::RemoveConfig { id, .. } | Command::RotateConfig { id, .. } => {
            tables.configs.get(*id).map(|config| (config.owner, "config", &config.spec.name))
        }
        Command::RollBackApplication { name, .. } | Command::RemoveApplication { name, .. } => {
            tables.applications.by_name(name).map(|application| (application.owner(), "application", &application.name))
        }
        Command::Git { application, command } if command.is_for_deployers() => tables
            .applications
            .by_name(application)
            .map(|application| (application.owner(), "application", &application.name)),
        Command::Preview { application, command: PreviewCommand::Up(_) | PreviewCommand::Down(_) } => {
            return rights.require_previews(tables, application);
        }
        // These find their owner first.
        Command::CreateService { .. }
        | Command::CreateSecret { .. }
        | Command::CreateConfig { .. }
        | Command::Deploy { .. }
        | Command::RunService { .. }
        | Command::PauseRoutes { .. }
        | Command::RecordImages { .. } => None,
        _ => return Err(ControlError::forbidden("only admins may use this command")),
    };
    target.map_or(Ok(()), |(owner, kind, name)| rights.require(tables, owner, &format!("{kind} {name}")))
}

/// Makes the changes of a command that concerns an owner. `new` is the ID for an object that it creates.
fn apply(
    draft: &mut Draft<'_>,
    quorum: &Quorum,
    rights: &Rights,
    principal: Principal,
    new: u128,
    command: Command,
) -> Result<Outcome, ControlError> {
    let release = ReleaseId::from_u128(new);
    match command {
        Command::CreateService { application, mut spec } => {
            let owner = rights.owner_for(draft, application.as_deref(), &spec.name)?;
            check_service(draft.tables(), owner, &spec)?;
            spec.author = rights.author_of(draft.tables(), &spec);
            spec.chosen_by = principal.user().into_iter().collect();
            draft.change(|tables, tx| service::create(tables, tx, ServiceId::from_u128(new), owner, spec))
        }
        Command::UpdateService { id, version, change } => update_service(draft, rights, principal, id, version, change),
        Command::CreateOneOff { service, spec } => runs::of_service(draft, rights, new, service, spec),
        Command::RunService { deployment, spec } => runs::of_deployment(draft, rights, new, &deployment, &spec),
        Command::CreateSecret { application, spec } => {
            let owner = rights.owner_for(draft, application.as_deref(), &spec.name)?;
            draft.change(|tables, tx| {
                payload::create_secret(tables, tx, SecretId::from_u128(new), owner, rights.author(), spec)
            })
        }
        Command::CreateConfig { application, spec } => {
            let owner = rights.owner_for(draft, application.as_deref(), &spec.name)?;
            draft.change(|tables, tx| {
                payload::create_config(tables, tx, ConfigId::from_u128(new), owner, rights.author(), spec)
            })
        }
        Command::CreateNetwork { application, spec } => {
            let owner = rights.owner_for(draft, application.as_deref(), &spec.name)?;
            draft.change(|tables, tx| network::create(tables, tx, NetworkId::from_u128(new), owner, spec))
        }
        Command::CreateVolume { application, spec } => {
            let owner = rights.owner_for(draft, application.as_deref(), &spec.name)?;
            draft.change(|tables, tx| csi_volume::create(tables, tx, CsiVolumeId::from_u128(new), owner, spec))
        }
        Command::Deploy { deployment } => {
            let mut notes = Notes::default();
            deployment::deploy(draft, rights, principal, release, &deployment, &mut notes)?;
            if notes.needs_client() {
                return Err(ControlError::invalid("the cluster has changed in the meantime: deploy again"));
            }
            let is_new = draft.tables().releases.contains(release);
            Ok(if is_new { Outcome::Created(release.to_string()) } else { Outcome::Done })
        }
        Command::RollBackApplication { name, to, options } => {
            let created = rollback::roll_back(draft, release, &name, to, &options)?;
            if let Some(sentences) = risks::describe_open(&created.risks) {
                return Err(ControlError::invalid(format!("nothing was changed. {sentences}")));
            }
            git::pause(draft, &name, format!("{} has rolled it back", options.origin.user))?;
            Ok(Outcome::Created(release.to_string()))
        }
        Command::RotateSecret { id, data, origin } => {
            let version = rotation::rotate_secret(draft, id, SecretId::from_u128(new), data, rights.author(), &origin)?;
            Ok(Outcome::Created(version.to_string()))
        }
        Command::RotateConfig { id, data, origin } => {
            let version = rotation::rotate_config(draft, id, ConfigId::from_u128(new), data, rights.author(), &origin)?;
            Ok(Outcome::Created(version.to_string()))
        }
        Command::UpdateAccess { application, change } => {
            access::update_access(draft, &application, &change).map(|()| Outcome::Done)
        }
        Command::RegistryLogin { application, command } => {
            registry_logins::execute(draft, application.as_deref(), command)
        }
        Command::RecordImages { application, images } => {
            access::owned_images::record(draft, application, &images).map(|()| Outcome::Done)
        }
        Command::CancelOperation { id } => cancellation::execute(draft, id).map(|()| Outcome::Done),
        Command::Access { command: command @ AccessCommand::RemoveUser { id } } => {
            access::execute(draft, new, command)?;
            cancellation::end_operations_of(draft, id).map(|()| Outcome::Done)
        }
        Command::Access { command } => access::execute(draft, new, command),
        Command::BackupTarget { command } => managed_volumes::target_commands::execute(draft, new, command),
        Command::BackupTest { application, command } => backup_tests::execute(draft, new, &application, command),
        Command::Adopt { request } => adoptions::start(draft, AdoptionId::from_u128(new), &request),
        Command::UndoAdoption { application } => adoptions::undo(draft, &application),
        Command::RemoveApplication { name, volumes } => remove_application(draft, new, &name, volumes),
        Command::Preview { application, command } => previews::execute(draft, new, &application, command),
        Command::Git { application, command } => git::execute(draft, new, &application, command),
        Command::ReportGit { source, report } => git::report(draft, source, report),
        Command::StopService { id } => {
            git::hold_for_stop(draft, id)?;
            draft.change(|tables, tx| fill(tables, tx, quorum, new, Command::StopService { id }))
        }
        other => draft.change(|tables, tx| fill(tables, tx, quorum, new, other)),
    }
}

fn update_service(
    draft: &mut Draft<'_>,
    rights: &Rights,
    principal: Principal,
    id: ServiceId,
    version: u64,
    mut change: ServiceChange,
) -> Result<Outcome, ControlError> {
    let tables = draft.base();
    let before = service_state::load(tables, id)?;
    traffic::check_not_deferred(tables, &before)?;
    if let ServiceChange::Spec(spec) | ServiceChange::Restart(spec) = &mut change {
        check_service(tables, before.owner, spec)?;
        risks::mounts::check_scaling(tables, &before.spec, spec)?;
        internal_networks::keep_closed(tables, &before, spec)?;

        // An admin who keeps the image still runs what a deployer may have chosen.
        let keeps_image = spec.task_template.container.image == before.spec.task_template.container.image;
        let keeps_author = keeps_image && rights.author() == Author::Admin;
        spec.author = if keeps_author { before.spec.author } else { rights.author_of(tables, spec) };
        spec.chosen_by = if keeps_image { before.spec.chosen_by.clone() } else { BTreeSet::new() };
        if !spec.has_code_of(&before.spec) {
            spec.chosen_by.extend(principal.user());
        }
    }
    let outcome = draft.change(|tables, tx| service::update(tables, tx, id, version, change))?;
    services::restart_dependents(draft, before.owner).map(|_| outcome)
}

fn remove_application(
    draft: &mut Draft<'_>,
    new: u128,
    name: &str,
    volumes: BTreeSet<String>,
) -> Result<Outcome, ControlError> {
    if let Some(preview) = draft.base().applications.by_name(name).filter(|found| found.preview().is_some()) {
        return previews::down(draft, preview);
    }
    // A queued restore would bring a volume back.
    for operation in managed_volumes::unfinished(draft.base()).filter(|operation| operation.blocker.is_some()) {
        if operation.volumes().iter().any(|name| volumes.contains(*name)) {
            managed_volumes::commands::cancel(draft, operation.id, "its volume was removed")?;
        }
    }
    git::pause(draft, name, "the application was removed".to_owned())?;
    risks::mounts::forget_dropped_mounts(draft, name)?;
    draft.change(|tables, tx| removal::start(tables, tx, new, name, volumes))
}

/// Fills the transaction for any other command.
fn fill(
    tables: &Tables,
    tx: &mut Transaction,
    quorum: &Quorum,
    new: u128,
    command: Command,
) -> Result<Outcome, ControlError> {
    match command {
        Command::UpdateCluster {
            version,
            spec,
            rotate_worker_token,
            rotate_manager_token,
            rotate_unlock_key,
            root_key,
        } => {
            let rotation = cluster::KeyRotation {
                worker: rotate_worker_token,
                manager: rotate_manager_token,
                unlock_key: rotate_unlock_key,
                root_key,
                now: tx.at,
            };
            cluster::update(tables, tx, version, spec, &rotation)
        }
        Command::RemoveService { id } => service::remove(tables, tx, id),
        Command::StopService { id } => service_state::stop(tables, tx, id),
        Command::StartService { id, version } => service_state::start(tables, tx, id, version),
        Command::TriggerJob { id, number } => service_state::trigger(tables, tx, id, number),
        Command::RenewOneOff { id, is_attached } => one_off::renew(tables, tx, id, is_attached),
        Command::UpdateNode { id, version, spec } => node::update(tables, quorum, tx, id, version, spec),
        Command::DrainNode { id, options } => drain::start(tables, tx, new, id, options, None),
        Command::RemoveNode { id, force } => node::remove(tables, tx, id, force),
        Command::StartNodeRemoval { id, force, timeout, requested_on, move_volumes, protects_data } => {
            let log_handover = node::first_log_handover(tables, id);
            let (operation, started) = (skep_model::OperationId::from_u128(new), tx.at);
            let request =
                RemovalRequest { operation, force, started, timeout, requested_on, log_handover, protects_data };
            node::start_removal(tables, tx, new, id, request, move_volumes)
        }
        Command::BalanceManagers { requested_on } => {
            managers::balance(tables, quorum, tx, requested_on, true);
            Ok(Outcome::Done)
        }
        Command::AdmitNode { id, role, availability, supported, token } => {
            token.map_or(Ok(()), |token| access::use_join_token(tables, tx, &token))?;
            node::admit(tables, tx, Node::new(id, NodeSpec { role, availability, ..NodeSpec::default() }), supported)
        }
        Command::UpdateSecret { id, version, spec } => payload::update_secret(tables, tx, id, version, spec),
        Command::RemoveSecret { id, force } => payload::remove_secret(tables, tx, id, force),
        Command::UpdateConfig { id, version, spec } => payload::update_config(tables, tx, id, version, spec),
        Command::RemoveConfig { id, force } => payload::remove_config(tables, tx, id, force),
        Command::RemoveNetwork { id } => network::remove(tables, tx, id),
        Command::UpdateVolume { id, version, spec } => csi_volume::update(tables, tx, id, version, spec),
        Command::RemoveVolume { id, force } => csi_volume::remove(tables, tx, id, force),
        Command::UpdateRouteSettings { version, spec } => {
            floating_ip::check_settings(tables, &spec)?;
            routes::update_settings(tables, tx, version, *spec)
        }
        Command::PauseRoutes { address, pause } => routes::set_pause(tables, tx, &address, pause.as_ref()),
        Command::SetPublicAddresses { id, addresses } => public_addresses::set(tables, tx, id, addresses),
        Command::TrustHost { id, addr } => trust::choose(tables, tx, id, addr),
        Command::Dns { command } => dns::execute(tables, tx, command),
        Command::Reboot { command } => reboots::execute(tables, tx, quorum, new, command),
        Command::SetDashboardRoute { route } => routes::set_dashboard(tables, tx, route.map(|route| *route)),
        Command::RetryCertificate { host } => certificates::retry(tables, tx, &host),
        Command::Alerts { command } => alerts::execute(tables, tx, new, command),
        Command::Rebalance => Ok(rebalance::start(tables, tx, new).map_or(Outcome::Done, Outcome::created)),
        Command::Autoscale { loads } => Ok(autoscaling::scale(tables, tx, &loads)),
        Command::EndLogHandover { id, error } => Ok(node::end_log_handover(tables, tx, id, error)),
        Command::ReportTraffic { routes } => Ok(route_errors::observe(tables, tx, &routes)),
        Command::ReportImageCheck { result } => Ok(image_check::record(tables, tx, result, tx.at)),
        Command::ReportRequests { samples } => Ok(failing_requests::observe(tables, tx, &samples)),
        Command::UpdateBuildSettings { settings } => builds::update_settings(tables, tx, settings),
        Command::RotateSealingKey { key } => cluster::rotate_sealing_key(tables, tx, key),
        Command::DeletePreviousSealingKey => Ok(cluster::delete_previous_sealing_key(tables, tx)),
        Command::Volumes { command } => {
            let outcome;
            (*tx, outcome) = managed_volumes::commands::execute(tables, new, command, tx.at)?;
            Ok(outcome)
        }
        Command::CreateService { .. }
        | Command::UpdateService { .. }
        | Command::CreateOneOff { .. }
        | Command::RunService { .. }
        | Command::CreateSecret { .. }
        | Command::CreateConfig { .. }
        | Command::CreateNetwork { .. }
        | Command::CreateVolume { .. }
        | Command::Deploy { .. }
        | Command::RollBackApplication { .. }
        | Command::RotateSecret { .. }
        | Command::RotateConfig { .. }
        | Command::Access { .. }
        | Command::UpdateAccess { .. }
        | Command::BackupTarget { .. }
        | Command::BackupTest { .. }
        | Command::Adopt { .. }
        | Command::UndoAdoption { .. }
        | Command::RemoveApplication { .. }
        | Command::Preview { .. }
        | Command::Git { .. }
        | Command::ReportGit { .. }
        | Command::CancelOperation { .. }
        | Command::RegistryLogin { .. }
        | Command::RecordImages { .. } => unreachable!("`apply` handles the commands that concern an owner"),
    }
}
