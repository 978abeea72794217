//! Executes the commands of clients: validates them and changes the cluster state on the leader.

#[cfg(test)]
mod fuzz;
mod request;

pub use request::{RequestId, outcome_after_retry};
use skep_model::application::Origin;
use skep_model::certificate::RouteSettingsSpec;
use skep_model::node::RemovalRequest;
use skep_model::one_off::OneOffSpec;
use skep_model::route::Route;
use skep_model::units::Nanos;
use skep_model::user::TokenDigest;
use skep_model::{
    Availability, ClusterSpec, ClusterVersion, ConfigId, ConfigSpec, CsiVolumeId, CsiVolumeSpec, Extensible, NetworkId,
    NetworkSpec, Node, NodeId, NodeRole, NodeSpec, ReleaseId, SecretBytes, SecretId, SecretSpec, ServiceId,
    ServiceSpec, Timestamp,
};
use skep_tables::{Tables, Transaction};

use crate::access::{self, AccessCommand};
use crate::alerts::{self, AlertCommand};
use crate::applications::{Deployment, RolloutOptions, deployment, secrets};
use crate::autoscaling::{self, ServiceLoad};
use crate::managed_volumes::{self, VolumeCommand};
pub use crate::objects::service::ServiceChange;
use crate::objects::{cluster, csi_volume, managers, network, node, one_off, payload, service, service_state};
use crate::orchestrator::rebalance;
use crate::outcome::{ControlError, Outcome};
use crate::quorum::Quorum;
use crate::{certificates, routes};

/// A change that a client requests. Any manager accepts it, and the leader executes it.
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
    /// Drains a node, and lets the leader remove it. See [`RemovalRequest`] for the fields.
    StartNodeRemoval {
        id: NodeId,
        force: bool,
        timeout: Nanos,
        requested_on: NodeId,
        /// Whether to move the node's volumes first. The outcome is then the batch of the moves.
        move_volumes: bool,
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
    /// Creates a release that repeats release `to`, or else the last successful one before the
    /// current one.
    RollBackApplication {
        name: String,
        to: Option<u64>,
        options: RolloutOptions,
    },
    RemoveApplication {
        name: String,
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
}

impl Command {
    /// Returns whether the command stores additional data, which needs disk space.
    pub const fn needs_space(&self) -> bool {
        match self {
            Self::CreateService { .. }
            | Self::UpdateService { .. }
            | Self::CreateOneOff { .. }
            | Self::CreateSecret { .. }
            | Self::CreateConfig { .. }
            | Self::CreateNetwork { .. }
            | Self::CreateVolume { .. }
            | Self::Deploy { .. }
            | Self::RollBackApplication { .. }
            | Self::RotateSecret { .. }
            | Self::AdmitNode { .. } => true,
            // These commands add little data, or delete data.
            Self::UpdateCluster { .. }
            | Self::UpdateRouteSettings { .. }
            | Self::SetDashboardRoute { .. }
            | Self::RetryCertificate { .. }
            | Self::Volumes { .. }
            | Self::Access { .. }
            | Self::Alerts { .. }
            | Self::Rebalance
            | Self::Autoscale { .. }
            | Self::UpdateNode { .. }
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

/// Returns the transaction for a command, and its outcome.
pub fn change(
    tables: &Tables,
    quorum: &Quorum,
    request: RequestId,
    command: Command,
    now: Timestamp,
) -> Result<(Transaction, Outcome), ControlError> {
    let new = request.object_id();
    let mut transaction = Transaction::new(now);
    let (tx, release) = (&mut transaction, ReleaseId::from_u128(new));
    let created = |tx: &mut Transaction, all: Transaction| {
        *tx = all;
        if tx.is_empty() { Outcome::Done } else { Outcome::Created(release.to_string()) }
    };
    let outcome = match command {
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
                now,
            };
            cluster::update(tables, tx, version, spec, &rotation)
        }
        Command::CreateService { spec } => service::create(tables, tx, ServiceId::from_u128(new), spec),
        Command::UpdateService { id, version, change } => service::update(tables, tx, id, version, change),
        Command::RemoveService { id } => service::remove(tables, tx, id),
        Command::StopService { id } => service_state::stop(tables, tx, id),
        Command::StartService { id, version } => service_state::start(tables, tx, id, version),
        Command::TriggerJob { id, number } => service_state::trigger(tables, tx, id, number),
        Command::CreateOneOff { service, spec } => {
            one_off::create(tables, tx, ServiceId::from_u128(new), service, spec)
        }
        Command::RenewOneOff { id, is_attached } => one_off::renew(tables, tx, id, is_attached),
        Command::UpdateNode { id, version, spec } => node::update(tables, quorum, tx, id, version, spec),
        Command::RemoveNode { id, force } => node::remove(tables, tx, id, force),
        Command::StartNodeRemoval { id, force, timeout, requested_on, move_volumes } => {
            let request = RemovalRequest { force, started: now, timeout, requested_on };
            node::start_removal(tables, tx, id, request, move_volumes.then_some(new))
        }
        Command::BalanceManagers { requested_on } => {
            managers::balance(tables, quorum, tx, requested_on, true);
            Ok(Outcome::Done)
        }
        Command::AdmitNode { id, role, availability, supported, token } => {
            token.map_or(Ok(()), |token| access::use_join_token(tables, tx, &token))?;
            node::admit(tables, tx, Node::new(id, NodeSpec { role, availability, ..NodeSpec::default() }), supported)
        }
        Command::CreateSecret { spec } => payload::create_secret(tx, SecretId::from_u128(new), spec),
        Command::UpdateSecret { id, version, spec } => payload::update_secret(tables, tx, id, version, spec),
        Command::RemoveSecret { id, force } => payload::remove_secret(tables, tx, id, force),
        Command::CreateConfig { spec } => payload::create_config(tx, ConfigId::from_u128(new), spec),
        Command::UpdateConfig { id, version, spec } => payload::update_config(tables, tx, id, version, spec),
        Command::RemoveConfig { id, force } => payload::remove_config(tables, tx, id, force),
        Command::CreateNetwork { spec } => network::create(tables, tx, NetworkId::from_u128(new), spec),
        Command::RemoveNetwork { id } => network::remove(tables, tx, id),
        Command::CreateVolume { spec } => csi_volume::create(tables, tx, CsiVolumeId::from_u128(new), spec),
        Command::UpdateVolume { id, version, spec } => csi_volume::update(tables, tx, id, version, spec),
        Command::RemoveVolume { id, force } => csi_volume::remove(tables, tx, id, force),
        Command::Deploy { deployment } => {
            deployment::deploy(tables, release, *deployment, now).map(|all| created(tx, all))
        }
        Command::RollBackApplication { name, to, options } => {
            deployment::roll_back(tables, release, &name, to, &options, now).map(|all| created(tx, all))
        }
        Command::RemoveApplication { name } => crate::applications::removal::start(tables, tx, &name),
        Command::RotateSecret { id, data, origin } => {
            secrets::rotate(tables, (id, SecretId::from_u128(new)), data, &origin, now).map(|all| created(tx, all))
        }
        Command::UpdateRouteSettings { version, spec } => routes::update_settings(tables, tx, version, *spec),
        Command::SetDashboardRoute { route } => routes::set_dashboard(tables, tx, route.map(|route| *route)),
        Command::RetryCertificate { host } => certificates::retry(tables, tx, &host),
        Command::Access { command } => access::execute(tables, tx, new, command),
        Command::Alerts { command } => alerts::execute(tables, tx, new, command),
        Command::Rebalance => rebalance::start(tables, tx),
        Command::Autoscale { loads } => Ok(autoscaling::scale(tables, tx, &loads)),
        Command::Volumes { command } => return managed_volumes::commands::execute(tables, new, command, now),
    }?;
    routes::check(tables, &transaction).map(|()| (transaction, outcome))
}
