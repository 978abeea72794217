//! The routes that Docker does not have, below `/skep/v1`.
//!
//! One table defines the router, the roles and `docs/openapi.json`. After a change, run
//! `SKEP_UPDATE_DOCS=1 cargo test -p skep-api --features schema openapi`.

#[cfg(test)]
#[cfg(feature = "schema")]
mod openapi;

#[cfg(all(test, feature = "schema"))]
use skep_api_types as api;

use skep_docker_api::{build, images, task_logs};
use skep_http::access::rules::{ADMIN, Condition, DEPLOYER, Redaction, RouteTable, VIEWER};
use skep_http::access::{audit, connections, sessions};
use skep_http::{names, node_calls};

use crate::{
    adoptions, alerts, applications, archive, backups, builder, checks, cleanup, connect, diagnose, dns, docker, git,
    history, managed_volumes, metrics, nodes, payloads, previews, problems, reboots, registries, routes, sealing,
    services, users, volume_operations,
};

const PREFIX: &str = "/skep/v1";

/// Defines `route_table`, and `describe_routes` for the OpenAPI document. A row has a summary, a method, a path, the lowest role
/// that may use it, a handler, and in brackets the methods of `openapi::Operation` that describe its data.
macro_rules! routes {
    ($(#[doc = $summary:literal] $method:ident $path:literal ($($permission:expr),+) => $handler:path [$($part:ident $(: $data:ty)?),*];)*) => {
        /// Returns all routes below `/skep/v1`.
        pub fn route_table() -> RouteTable {
            RouteTable::default()$(.$method(&format!("{PREFIX}{}", $path), $handler, &[$($permission),+]))*
        }

        #[cfg(all(test, feature = "schema"))]
        fn describe_routes(document: &mut openapi::Document) {
            $(document.operation(stringify!($method), $path, $summary)$(.$part$(::<$data>)?())*.add();)*
        }
    };
}

routes! {
    /// Lists the applications that are moving from Docker, have moved, or have gone back.
    get "/adoptions" (ADMIN) => adoptions::list [returns: Vec<api::adoption::Adoption>];
    /// Starts to move an application from Docker.
    post "/adoptions/{name}" (ADMIN) => adoptions::start
        [body: api::adoption::AdoptRequest, returns: api::operation::Started];
    /// Starts to give an application back to Docker.
    delete "/adoptions/{name}" (ADMIN) => adoptions::undo [returns: api::operation::Started];
    /// Returns what an adoption would copy, and whether its tasks fit.
    post "/adoptions/{name}/plan" (ADMIN) => adoptions::plan
        [body: api::adoption::AdoptRequest, returns: api::adoption::AdoptionPlan];
    /// Lists the receivers of alerts.
    get "/alerts" (ADMIN) => alerts::list [returns: Vec<api::monitoring::Receiver>];
    /// Adds a receiver of alerts or heartbeats.
    post "/alerts" (ADMIN) => alerts::add [body: api::monitoring::ReceiverRequest, returns: api::monitoring::Receiver];
    /// Removes a receiver of alerts.
    delete "/alerts/{name}" (ADMIN) => alerts::remove [];
    /// Sends a test message from this manager.
    post "/alerts/{name}/test" (ADMIN) => alerts::test [];
    /// Lists the applications, with what they may do.
    get "/applications" (VIEWER) => applications::access::list [returns: Vec<api::application::Access>];
    /// Returns an application with its releases and the progress of its services.
    get "/applications/{name}" (VIEWER) => applications::inspect [returns: api::application::Application];
    /// Removes an application.
    delete "/applications/{name}" (DEPLOYER.when(Condition::OwnApplication)) => applications::remove
        [query: applications::RemoveQuery, returns: api::operation::Started];
    /// Makes an application trusted or confined, and grants it domains and ports.
    post "/applications/{name}/access" (ADMIN) => applications::access::update [body: api::application::AccessRequest];
    /// Creates a release, unless nothing has changed. The cluster then rolls it out.
    post "/applications/{name}/deploy" (DEPLOYER.when(Condition::OwnApplication)) => applications::deploy
        [query: applications::ValuesQuery, body: api::application::DeployRequest, returns: api::application::Changes];
    /// Compares two releases.
    get "/applications/{name}/diff" (VIEWER.redact(Redaction::Differences)) => applications::diff
        [query: applications::DiffQuery, returns: api::application::Changes];
    /// Returns the images of releases that a deployment would keep.
    post "/applications/{name}/images" (DEPLOYER.when(Condition::OwnApplication)) => applications::kept_images
        [body: api::application::ImageQuery, returns: std::collections::BTreeMap<String, String>];
    /// Returns the changes that a deployment would make, and whether its tasks fit.
    post "/applications/{name}/plan" (DEPLOYER.when(Condition::OwnApplication)) => applications::plan
        [query: applications::ValuesQuery, body: api::application::DeployRequest, returns: api::application::Changes];
    /// Tries a deployment on a copy of the application's data, and may deploy it after a pass.
    post "/applications/{name}/rehearse" (DEPLOYER.when(Condition::OwnApplication)) => applications::rehearse
        [query: applications::RehearseQuery, body: api::application::DeployRequest, returns: api::application::Changes];
    /// Creates a release with the spec of an earlier one.
    post "/applications/{name}/rollback" (DEPLOYER.when(Condition::OwnApplication)) => applications::roll_back
        [query: applications::ValuesQuery, body: api::application::RollbackRequest, returns: api::application::Changes];
    /// Encrypts values, so that only a deployment of this application to this cluster can use them.
    post "/applications/{name}/seal" (DEPLOYER.when(Condition::OwnApplication)) => sealing::seal
        [body: api::application::SealRequest, returns: api::application::Sealed];
    /// Checks the run of a service that need not be deployed, and returns what the client still has to provide.
    post "/applications/{name}/services/{id}/plan" (DEPLOYER.when(Condition::OwnApplication))
        => services::from_files::plan [body: api::application::RunRequest, returns: api::application::Changes];
    /// Creates a one-off container of a service that need not be deployed. It is removed when the client disconnects.
    post "/applications/{name}/services/{id}/run" (DEPLOYER.when(Condition::OwnApplication))
        => services::from_files::run [body: api::application::RunRequest, streams: api::commands::OneOffStatus];
    /// Starts or finishes the rotation of the key for sealed values.
    post "/sealing-key" (ADMIN) => sealing::rotate_key [body: api::application::SealingKeyRequest];
    /// Returns the latest entries in the audit logs of all nodes.
    get "/audit-log" (ADMIN) => audit::merged [query: audit::AuditQuery, returns: api::team::AuditLog];
    /// Streams the latest entries in the audit log of this node.
    get "/audit-log/local" (ADMIN) => audit::local [internal];
    /// Lists the backups of volumes and of the cluster's state, and their target.
    get "/backups" (VIEWER) => backups::list [returns: api::backup::BackupList];
    /// Starts backups of volumes and of the cluster's state.
    post "/backups" (ADMIN) => backups::create [body: api::backup::BackupRequest, returns: api::operation::Started];
    /// Starts to make the backups of another cluster in the target part of this cluster's history.
    post "/backups/adopt" (ADMIN) => backups::adopt
        [body: api::backup::AdoptionRequest, returns: api::operation::Started];
    /// Lists the clusters that have backups in a repository, on a host that is in no cluster.
    post "/backups/clusters" (ADMIN) => backups::clusters
        [body: api::backup::Repository, returns: Vec<api::backup::BackedUpCluster>];
    /// Returns the key that decrypts all backups.
    get "/backups/key" (ADMIN) => backups::key [returns: api::backup::BackupKey];
    /// Returns the addresses at which managers of the cluster from which this one was restored still answer.
    get "/backups/original-managers" (ADMIN) => backups::original_managers [returns: Vec<String>];
    /// Starts to delete expired backups, and the data that no backup needs.
    post "/backups/prune" (ADMIN) => backups::prune [returns: api::operation::Started];
    /// Starts to delete backups that cannot be restored.
    post "/backups/prune-damaged" (ADMIN) => backups::prune_damaged
        [body: api::backup::PruneRequest, returns: api::operation::Started];
    /// Starts to restore volumes from their backups, or a copy as a new volume.
    post "/backups/restore" (ADMIN) => backups::restore
        [body: api::backup::RestoreRequest, returns: api::operation::Started];
    /// Creates a cluster from a backup, on a host that is in no cluster.
    post "/backups/restore-cluster" (ADMIN) => backups::restore_cluster
        [body: api::backup::ClusterRestoreRequest, returns: api::backup::ClusterRestoreSummary];
    /// Returns the backups that a restore would read.
    post "/backups/restore-plan" (ADMIN) => backups::plan_restore
        [body: api::backup::RestoreRequest, returns: Vec<api::backup::Backup>];
    /// Returns the warnings about a restore: backups of different moments, and disks that it nearly fills.
    post "/backups/restore-warnings" (ADMIN) => backups::check_restore
        [body: api::backup::RestoreRequest, returns: Vec<String>];
    /// Ends a drill, so that this cluster replaces the one from which it was restored.
    post "/backups/take-over" (ADMIN) => backups::take_over [];
    /// Starts to list the target again, which shows the backups that other clusters have made.
    post "/backups/refresh" (ADMIN) => backups::refresh [returns: api::operation::Started];
    /// Starts to open or create a repository, which then becomes the target of all backups.
    post "/backups/target" (ADMIN) => backups::set_target
        [body: api::backup::TargetRequest, returns: api::operation::Started];
    /// Lists the tests of backups, with their schedules and results.
    get "/backups/tests" (ADMIN) => backups::testing::list [returns: Vec<api::backup::Tests>];
    /// Starts or schedules a test of an application's backups.
    post "/backups/tests/{name}" (ADMIN) => backups::testing::start
        [body: api::backup::TestRequest, returns: api::backup::TestStarted];
    /// Removes the schedule for tests of an application's backups.
    delete "/backups/tests/{name}/schedule" (ADMIN) => backups::testing::unschedule [];
    /// Starts to read and check all data of the backups.
    post "/backups/verify" (ADMIN) => backups::verify [returns: api::operation::Started];
    /// Builds an image, with additional contexts and SSH agents.
    post "/build" (DEPLOYER.when(Condition::OwnImages)) => build::inputs::build
        [query: build::BuildQuery, archive, streams: api::progress::Progress];
    /// Offers an SSH agent to a build.
    post "/build/agents" (DEPLOYER) => build::agents::offer [body: api::build::AgentConnection, upgrades];
    /// Returns the nodes and the limits for the builds of applications.
    get "/builder/settings" (ADMIN) => builder::show [returns: api::build::BuildSettings];
    /// Replaces the nodes and the limits for the builds of applications.
    put "/builder/settings" (ADMIN) => builder::update [body: api::build::BuildSettings];
    /// Returns the addresses of this manager's host, at which a new node may reach it.
    get "/checks/addresses" (ADMIN) => checks::addresses [returns: Vec<String>];
    /// Tries the ports between the nodes.
    post "/checks/ports" (ADMIN) => checks::ports::all [returns: Vec<api::monitoring::Finding>];
    /// Tries the ports between this node and some others.
    post "/checks/ports/local" (ADMIN) => checks::ports::local [internal];
    /// Tries a registry from each node, and the certificate authority, the DNS provider and the backup target from each manager.
    post "/checks/services" (ADMIN) => checks::services::all
        [query: checks::services::ImageQuery, returns: Vec<api::monitoring::Finding>];
    /// Tries the services that this node needs.
    post "/checks/services/local" (ADMIN) => checks::services::local [internal];
    /// Removes the unused images and the build cache of this node.
    post "/cleanup" (ADMIN) => cleanup::local [internal];
    /// Removes the images of this node whose releases are gone.
    post "/cleanup/ended" (ADMIN) => cleanup::remove_ended [internal];
    /// Lists the logins for registries, without their passwords.
    get "/registries" (ADMIN) => registries::list [returns: Vec<api::registry::Login>];
    /// Checks a login with its registry, and stores it.
    post "/registries/login" (ADMIN) => registries::log_in [body: api::registry::LoginRequest];
    /// Removes a login.
    post "/registries/logout" (ADMIN) => registries::log_out [body: api::registry::LoginRequest];
    /// Returns this manager's `skep` program.
    get "/client" (VIEWER) => crate::client_download::download [query: crate::client_download::ClientQuery];
    /// Opens a connection to the API or the dashboard that belongs to the caller.
    post "/connection" (VIEWER) => connections::open [query: connections::ConnectionQuery, upgrades];
    /// Connects to a TCP port of a container.
    post "/containers/{id}/connect" (DEPLOYER.when(Condition::OwnTask)) => connect::connect
        [query: connect::ConnectQuery, upgrades];
    /// Creates a one-time code that opens the dashboard as the caller.
    post "/dashboard/links" (VIEWER) => sessions::create_link
        [body: api::team::LinkRequest, returns: api::team::Credential];
    /// Uses up a code that this manager has created.
    post "/dashboard/links/{code}/redemption" (ADMIN) => sessions::redeem_local [internal];
    /// Returns the DNS provider, and the records of all routes.
    get "/dns" (VIEWER) => dns::status [returns: api::dns::DnsStatus];
    /// Lets the cluster replace the address records of a host, although it has not created them.
    post "/dns/adopt/{host}" (ADMIN) => dns::adopt [];
    /// Checks the credential of a DNS provider, and lets the leader manage the records of routes with it.
    post "/dns/connect" (ADMIN) => dns::connect [body: api::dns::ConnectRequest, returns: api::dns::Connected];
    /// Forgets the DNS provider. The records stay.
    post "/dns/disconnect" (ADMIN) => dns::disconnect [];
    /// Returns the objects of the Docker Engine on this node's host.
    get "/docker" (ADMIN) => docker::inventory [internal];
    /// Streams the things of Docker on this host that a deployment could collide with.
    get "/docker/claims" (ADMIN) => docker::claims [internal];
    /// Returns the files at a path in one of Docker's containers.
    get "/docker/containers/{id}/files" (ADMIN) => docker::files [internal];
    /// Returns a secret of one of Docker's tasks.
    get "/docker/containers/{id}/secrets/{secret}" (ADMIN) => docker::secret [internal];
    /// Measures directories, and lists the files that Docker's containers have written.
    post "/docker/details" (ADMIN) => docker::details [internal];
    /// Loads an image of Docker on any node into this manager.
    post "/docker/images" (ADMIN) => docker::import_image [internal];
    /// Streams an image of Docker on this host.
    get "/docker/images/{id}" (ADMIN) => docker::save_image [internal];
    /// Lists the repositories whose commits the cluster deploys.
    get "/git" (VIEWER) => git::list [returns: Vec<api::git::Repository>];
    /// Connects an application to a repository, or changes that connection.
    post "/git/{name}" (ADMIN) => git::add [body: api::git::AddRequest, returns: api::git::Added];
    /// Stops deploying an application from its repository. The application and its previews stay.
    delete "/git/{name}" (ADMIN) => git::remove [];
    /// Makes the leader look for new commits now.
    post "/git/{name}/check" (DEPLOYER.when(Condition::Command)) => git::check [];
    /// Stops deploying the main branch.
    post "/git/{name}/pause" (DEPLOYER.when(Condition::Command)) => git::pause [];
    /// Deploys new commits of the main branch again.
    post "/git/{name}/resume" (DEPLOYER.when(Condition::Command)) => git::resume [];
    /// Deploys the latest commit of a branch again.
    post "/git/{name}/retry" (DEPLOYER.when(Condition::Command)) => git::retry [body: api::git::RetryRequest];
    /// Lists what has happened in the cluster, or to an application.
    get "/history" (VIEWER) => history::merged
        [query: skep_monitoring::history::HistoryQuery, returns: api::monitoring::History];
    /// Streams the events that this node has recorded.
    get "/history/local" (ADMIN) => history::local [internal];
    /// Makes this node fetch an image from other nodes.
    post "/images/fetch" (ADMIN) => images::distribute::fetch [internal];
    /// Creates a join token that expires.
    post "/join-tokens" (ADMIN) => users::add_join_token
        [body: api::team::JoinTokenRequest, returns: api::team::Credential];
    /// Searches and follows the logs of an application, or of some services.
    get "/logs" (VIEWER.when(Condition::PlainLogs)) => archive::output::logs
        [query: archive::output::OutputParams, query: archive::params::SearchParams, streams: api::commands::TaskLogLine];
    /// Streams all files of this node's archive.
    get "/logs/files" (ADMIN) => archive::export [internal];
    /// Counts the matching lines in equal parts of the time from `since` to `until`.
    get "/logs/histogram" (VIEWER) => archive::output::histogram
        [query: archive::output::OutputParams, query: archive::params::SearchParams, returns: api::monitoring::Histogram];
    /// Sets the limits of this node's archive.
    put "/logs/limits" (ADMIN) => archive::set_limits [internal];
    /// Searches the archive of this node.
    get "/logs/local" (ADMIN) => archive::search_local [internal];
    /// Lists the logs in this node's archive.
    get "/logs/names" (ADMIN) => archive::list_local [internal];
    /// Promotes or demotes nodes to keep an odd number of managers.
    post "/managers/balance" (ADMIN) => nodes::balance_managers [];
    /// Returns the history of a node, a service or a route.
    get "/metrics" (VIEWER) => metrics::series [query: api::monitoring::MetricQuery, returns: api::monitoring::Series];
    /// Returns the latest sample of this node.
    get "/metrics/load" (ADMIN) => metrics::local_load [internal];
    /// Returns this node's share of a history.
    get "/metrics/local" (ADMIN) => metrics::local_series [internal];
    /// Streams the recent responses of this node's routes.
    get "/metrics/traffic" (ADMIN) => metrics::local_traffic [internal];
    /// Streams the requests to a service on this node by which its release is judged.
    get "/metrics/requests/{service}" (ADMIN) => metrics::local_requests [internal];
    /// Checks the networks of this node, and optionally one network or service.
    get "/networks/diagnose" (ADMIN) => diagnose::diagnose
        [query: diagnose::DiagnoseQuery, returns: Vec<api::monitoring::Finding>];
    /// Drains a node, optionally after moving its volumes.
    post "/nodes/{id}/drain" (ADMIN) => nodes::drain [body: api::maintenance::DrainRequest, returns: api::maintenance::DrainStarted];
    /// Predicts what the loss of a node would do.
    get "/nodes/{id}/loss" (ADMIN) => nodes::forecast_loss [returns: api::maintenance::LossForecast];
    /// Chooses the host that acts as a node, if several hosts have its disk, or its server was restored from a snapshot.
    post "/nodes/{id}/trust" (ADMIN) => nodes::trust_host [body: api::maintenance::TrustRequest];
    /// Sets the addresses at which visitors reach a node.
    post "/nodes/{id}/public-addresses" (ADMIN) => nodes::set_public_addresses
        [body: api::maintenance::PublicAddressesRequest];
    /// Sends the request to `/{path}` on another node, and returns that node's response.
    any "/nodes/{id}/proxy/{*path}" (ADMIN) => node_calls::proxy [];
    /// Sets whether a worker may get standby copies of volumes.
    post "/nodes/{id}/standby-copies" (ADMIN) => managed_volumes::allow_standby_copies
        [body: api::managed_volume::StandbyNodeRequest];
    /// Drains a node, and then removes it from the cluster.
    post "/nodes/{id}/remove" (ADMIN) => nodes::start_removal
        [body: api::maintenance::RemovalRequest, returns: api::maintenance::DrainStarted];
    /// Starts a one-off container after the client has attached to it.
    post "/one-offs/{id}/start" (DEPLOYER.when(Condition::Command)) => services::one_off::start [];
    /// Lists the operations of all kinds that run, or have ended recently.
    get "/operations" (VIEWER) => crate::operations::list
        [query: crate::operations::IdQuery, returns: Vec<api::operation::Operation>];
    /// Cancels an operation and its parts. The start of its ID is enough.
    post "/operations/{id}/cancel" (ADMIN) => crate::operations::cancel [];
    /// Lists operations on volumes and backups with their progress, oldest first.
    get "/volume-operations" (VIEWER) => volume_operations::list
        [query: volume_operations::BatchQuery, returns: Vec<api::volume_operation::VolumeOperation>];
    /// Returns the progress of this node's work for an operation.
    get "/volume-operations/{id}/progress" (ADMIN) => volume_operations::local_progress [internal];
    /// Lists the previews of all applications.
    get "/previews" (VIEWER) => previews::list [returns: Vec<api::preview::Preview>];
    /// Starts to remove a preview of an application, with its data.
    post "/previews/{name}/down" (DEPLOYER.when(Condition::Command)) => previews::down
        [body: api::preview::PreviewRequest, returns: api::operation::Started];
    /// Returns the rules for the previews of an application.
    get "/previews/{name}/settings" (VIEWER) => previews::settings [returns: api::preview::Settings];
    /// Changes the rules for the previews of an application.
    post "/previews/{name}/settings" (ADMIN) => previews::configure [body: api::preview::SettingsChange];
    /// Creates a preview of an application, or extends its life. Its own application then takes a deployment.
    post "/previews/{name}/up" (DEPLOYER.when(Condition::Command)) => previews::up
        [body: api::preview::PreviewRequest, returns: api::preview::Preview];
    /// Explains the problems of the cluster, or of a service, an application or a node.
    get "/problems" (VIEWER) => problems::explain
        [query: skep_monitoring::problems::ProblemQuery, returns: api::monitoring::Explanation];
    /// Returns the tasks that rebalancing would move now.
    get "/rebalancing" (ADMIN) => nodes::plan_rebalancing [returns: api::maintenance::RebalancingPlan];
    /// Starts to move tasks away from the nodes that have more than their share.
    post "/rebalancing" (ADMIN) => nodes::rebalance [returns: api::operation::Started];
    /// Lists the nodes of the current or the last series of reboots.
    get "/reboots" (ADMIN) => reboots::list [returns: Vec<api::maintenance::RebootStatus>];
    /// Starts to reboot nodes, one at a time.
    post "/reboots" (ADMIN) => reboots::start [body: api::maintenance::RebootRequest, returns: api::operation::Started];
    /// Returns what a series of reboots would interrupt.
    post "/reboots/plan" (ADMIN) => reboots::plan [body: api::maintenance::RebootRequest, returns: api::maintenance::RebootPlan];
    /// Tells nodes the address of this manager, and returns a message for each that has not answered.
    post "/reconnect" (ADMIN) => nodes::reconnect [body: api::maintenance::ReconnectRequest, returns: Vec<String>];
    /// Finds the service and the containers for a name such as `web` or `web.2`.
    get "/resolve" (VIEWER) => names::resolve [query: names::ResolveQuery, returns: api::commands::Resolution];
    /// Lists all routes with the state of their certificates, and the problems of the proxies.
    get "/routes" (VIEWER) => routes::list [returns: api::route::RouteList];
    /// Returns the root certificate of the CA for private names.
    get "/routes/ca" (VIEWER) => routes::ca [returns: api::route::RouteCa];
    /// Orders the certificate of a host again, without waiting for the next attempt.
    post "/routes/certificates/{host}/retry" (ADMIN) => routes::retry [];
    /// Serves the dashboard, and the API for users with a token, under a domain.
    put "/routes/dashboard" (ADMIN) => routes::set_dashboard [body: api::route::DashboardRouteBody];
    /// Removes the route of the dashboard.
    delete "/routes/dashboard" (ADMIN) => routes::remove_dashboard [];
    /// Searches and follows the requests that the nodes have answered.
    get "/routes/logs" (VIEWER) => archive::requests::logs
        [query: archive::requests::HostParams, query: archive::params::SearchParams, streams: api::route::RouteLogLine];
    /// Lets routes show a maintenance page.
    post "/routes/pause" (DEPLOYER.when(Condition::Command)) => routes::pause [body: api::route::PauseRequest];
    /// Lets paused routes reach their services again.
    post "/routes/resume" (DEPLOYER.when(Condition::Command)) => routes::resume [body: api::route::PauseRequest];
    /// Returns the cluster's settings for routes.
    get "/routes/settings" (ADMIN) => routes::settings [returns: api::route::RouteSettingsBody];
    /// Replaces the cluster's settings for routes.
    put "/routes/settings" (ADMIN) => routes::update_settings [body: api::route::RouteSettingsBody];
    /// Creates the next version of a secret, and starts to update the services that use it.
    post "/secrets/{id}/rotate" (DEPLOYER.when(Condition::Command)) => payloads::rotate_secret
        [body: api::application::RotateRequest, returns: api::application::Rotation];
    /// Creates the next version of a config, and starts to update the services that use it.
    post "/configs/{id}/rotate" (DEPLOYER.when(Condition::Command)) => payloads::rotate_config
        [body: api::application::RotateRequest, returns: api::application::Rotation];
    /// Creates a one-off container, which is removed when the client disconnects.
    post "/services/{id}/run" (DEPLOYER.when(Condition::Command)) => services::one_off::create
        [body: skep_model::one_off::OneOffSpec, streams: api::commands::OneOffStatus];
    /// Lists the latest runs of a scheduled job, oldest first.
    get "/services/{id}/runs" (VIEWER) => services::state::runs [returns: Vec<api::commands::JobRun>];
    /// Starts a run of a scheduled job, and returns its number.
    post "/services/{id}/runs" (DEPLOYER.when(Condition::Command)) => services::state::trigger
        [returns: api::commands::JobRun];
    /// Starts a service that is stopped, or whose tasks have all ended.
    post "/services/{id}/start" (DEPLOYER.when(Condition::Command)) => services::state::start [];
    /// Stops all tasks of a service.
    post "/services/{id}/stop" (DEPLOYER.when(Condition::Command)) => services::state::stop [];
    /// Lists the running containers of all tasks.
    get "/task-containers" (ADMIN) => names::task_containers [returns: Vec<api::commands::TaskContainer>];
    /// Streams the log of a task's container on this node.
    get "/tasks/{id}/container-log" (ADMIN) => task_logs::read_local [internal];
    /// Starts to install a binary on nodes, one at a time. `/reboots` shows the progress.
    post "/upgrade" (ADMIN) => reboots::upgrade [body: api::maintenance::UpgradeRequest, returns: api::operation::Started];
    /// Lists the users.
    get "/users" (ADMIN) => users::list [returns: Vec<api::team::User>];
    /// Adds a user, and returns the token.
    post "/users" (ADMIN) => users::add [body: skep_model::user::UserSpec, returns: api::team::Credential];
    /// Removes a user, and closes the user's connections.
    delete "/users/{name}" (ADMIN) => users::remove [];
    /// Continues with the copies of volumes whose disks have returned to an earlier state.
    post "/volume-acceptances" (ADMIN) => managed_volumes::accept [body: api::managed_volume::AcceptRequest];
    /// Starts to make the standby copies of several volumes current.
    post "/volume-failovers" (ADMIN) => managed_volumes::fail_over
        [body: api::managed_volume::FailoverRequest, returns: api::operation::Started];
    /// Returns the copies that a failover would make current.
    post "/volume-failovers/plan" (ADMIN) => managed_volumes::plan_failover
        [body: api::managed_volume::FailoverRequest, returns: Vec<api::managed_volume::RecoveredCopy>];
    /// Starts to make copies in the trash current again.
    post "/volume-recoveries" (ADMIN) => managed_volumes::recover
        [body: api::managed_volume::RecoverRequest, returns: api::operation::Started];
    /// Returns the copies that a recovery would make current.
    post "/volume-recoveries/plan" (ADMIN) => managed_volumes::plan_recovery
        [body: api::managed_volume::RecoverRequest, returns: Vec<api::managed_volume::RecoveredCopy>];
    /// Puts copies of volumes on any node into the trash, or deletes them. A node that is down does so when it returns.
    post "/volume-removals" (ADMIN) => managed_volumes::remove [body: api::managed_volume::RemoveRequest];
    /// Lists the local volumes of all nodes.
    get "/volumes" (VIEWER.redact(Redaction::ManagedVolumes)) => managed_volumes::list
        [returns: api::managed_volume::ManagedVolumeList];
    /// Returns a local volume of any node, with all its copies.
    get "/volumes/{name}" (ADMIN) => managed_volumes::inspect [returns: api::managed_volume::ManagedVolume];
    /// Gives a volume the shorter plan for backups that its services ask for.
    post "/volumes/{name}/backup-plan" (ADMIN) => managed_volumes::shorten_plan
        [body: api::managed_volume::ShorterPlan];
    /// Starts to move a volume to another node.
    post "/volumes/{name}/move" (ADMIN) => managed_volumes::move_to
        [body: api::managed_volume::MoveRequest, returns: api::operation::Started];
    /// Starts to make a standby or outdated copy the current one.
    post "/volumes/{name}/promote" (ADMIN) => managed_volumes::promote
        [body: api::managed_volume::PromoteRequest, returns: api::operation::Started];
    /// Returns the copies that a promotion would make current.
    post "/volumes/{name}/promote/plan" (ADMIN) => managed_volumes::plan_promotion
        [body: api::managed_volume::PromoteRequest, returns: Vec<api::managed_volume::RecoveredCopy>];
    /// Renames a volume with its copies and backups. The services that mount it restart.
    post "/volumes/{name}/rename" (ADMIN) => managed_volumes::rename [body: api::managed_volume::RenameRequest];
}

/// The system test `team` also sends each route to a daemon, with each role.
#[cfg(test)]
mod tests {
    use skep_http::access::rules::{LimitedRole, Rule};

    use super::*;

    fn rules_for(role: LimitedRole) -> Vec<Rule> {
        let mut rules = skep_docker_api::route_table().merge(route_table()).rules;
        rules.retain(|rule| rule.permission.roles.contains(&role));
        rules
    }

    #[test]
    fn viewer_changes_nothing() {
        let writes = rules_for(LimitedRole::Viewer).into_iter().filter(|rule| !rule.method.is_safe());
        assert_eq!(Vec::from_iter(writes.map(|rule| rule.route)), ["/skep/v1/connection", "/skep/v1/dashboard/links"]);
    }

    #[test]
    fn read_only_socket_only_gets_filtered_objects() {
        let mut rules = rules_for(LimitedRole::ReadOnly);
        assert!(rules.iter().all(|rule| rule.method.is_safe()));

        // The handler of `/events` applies the `EventFilter`.
        rules.retain(|rule| rule.permission.redaction == Redaction::None);
        assert_eq!(
            Vec::from_iter(rules.into_iter().map(|rule| rule.route)),
            ["/_ping", "/_ping", "/version", "/events"]
        );
    }
}
