//! The routes that Docker does not have, below `/skep/v1`.
//!
//! One table defines both the router and `docs/openapi.json`. After a change, run
//! `SKEP_UPDATE_DOCS=1 cargo test -p skep-api --features schema openapi`.

#[cfg(test)]
#[cfg(feature = "schema")]
mod openapi;

use std::sync::Arc;

use axum::Router;

#[cfg(all(test, feature = "schema"))]
use skep_api_types as api;

use skep_docker_api::{build, images, task_logs};
use skep_http::access::{audit, connections, sessions};
use skep_http::{DaemonState, names, node_calls};

use crate::{
    adoptions, alerts, applications, archive, backups, builder, checks, cleanup, connect, diagnose, dns, docker, git,
    history, managed_volumes, metrics, nodes, payloads, previews, problems, reboots, registries, routes, sealing,
    services, users, volume_operations,
};

const PREFIX: &str = "/skep/v1";

/// Defines `router`, and `describe_routes` for the OpenAPI document. A row has a summary, a method,
/// a path, a handler, and in brackets the methods of `openapi::Operation` that describe its data.
macro_rules! routes {
    ($(#[doc = $summary:literal] $method:ident $path:literal => $handler:path [$($part:ident $(: $data:ty)?),*];)*) => {
        /// Returns all routes below `/skep/v1`.
        pub fn router() -> Router<Arc<DaemonState>> {
            Router::new()$(.route(&format!("{PREFIX}{}", $path), axum::routing::$method($handler)))*
        }

        #[cfg(all(test, feature = "schema"))]
        fn describe_routes(document: &mut openapi::Document) {
            $(document.operation(stringify!($method), $path, $summary)$(.$part$(::<$data>)?())*.add();)*
        }
    };
}

routes! {
    /// Lists the applications that are moving from Docker, have moved, or have gone back.
    get "/adoptions" => adoptions::list [returns: Vec<api::adoption::Adoption>];
    /// Starts to move an application from Docker.
    post "/adoptions/{name}" => adoptions::start [body: api::adoption::AdoptRequest];
    /// Starts to give an application back to Docker.
    delete "/adoptions/{name}" => adoptions::undo [];
    /// Returns what an adoption would copy, and whether its tasks fit.
    post "/adoptions/{name}/plan" => adoptions::plan [body: api::adoption::AdoptRequest, returns: api::adoption::AdoptionPlan];
    /// Lists the receivers of alerts.
    get "/alerts" => alerts::list [returns: Vec<api::monitoring::Receiver>];
    /// Adds a receiver of alerts or heartbeats.
    post "/alerts" => alerts::add [body: api::monitoring::ReceiverRequest, returns: api::monitoring::Receiver];
    /// Removes a receiver of alerts.
    delete "/alerts/{name}" => alerts::remove [];
    /// Sends a test message from this manager.
    post "/alerts/{name}/test" => alerts::test [];
    /// Lists the applications, with what they may do.
    get "/applications" => applications::access::list [returns: Vec<api::application::Access>];
    /// Returns an application with its releases and the progress of its services.
    get "/applications/{name}" => applications::inspect [returns: api::application::Application];
    /// Removes an application.
    delete "/applications/{name}" => applications::remove [query: applications::RemoveQuery];
    /// Makes an application trusted or confined, and grants it domains and ports.
    post "/applications/{name}/access" => applications::access::update [body: api::application::AccessRequest];
    /// Creates a release, unless nothing has changed. The cluster then rolls it out.
    post "/applications/{name}/deploy" => applications::deploy
        [query: applications::ValuesQuery, body: api::application::DeployRequest, returns: api::application::Changes];
    /// Compares two releases.
    get "/applications/{name}/diff" => applications::diff
        [query: applications::DiffQuery, returns: api::application::Changes];
    /// Returns the images of releases that a deployment would keep.
    post "/applications/{name}/images" => applications::kept_images
        [body: api::application::ImageQuery, returns: std::collections::BTreeMap<String, String>];
    /// Returns the changes that a deployment would make, and whether its tasks fit.
    post "/applications/{name}/plan" => applications::plan
        [query: applications::ValuesQuery, body: api::application::DeployRequest, returns: api::application::Changes];
    /// Creates a release with the spec of an earlier one.
    post "/applications/{name}/rollback" => applications::roll_back
        [query: applications::ValuesQuery, body: api::application::RollbackRequest, returns: api::application::Changes];
    /// Encrypts values, so that only a deployment of this application to this cluster can use them.
    post "/applications/{name}/seal" => sealing::seal [body: api::application::SealRequest, returns: api::application::Sealed];
    /// Starts or finishes the rotation of the key for sealed values.
    post "/sealing-key" => sealing::rotate_key [body: api::application::SealingKeyRequest];
    /// Returns the latest entries in the audit logs of all nodes.
    get "/audit-log" => audit::merged [query: audit::AuditQuery, returns: api::team::AuditLog];
    /// Streams the latest entries in the audit log of this node.
    get "/audit-log/local" => audit::local [internal];
    /// Lists the backups of volumes and of the cluster's state, and their target.
    get "/backups" => backups::list [returns: api::backup::BackupList];
    /// Starts backups of volumes and of the cluster's state.
    post "/backups" => backups::create [body: api::backup::BackupRequest, returns: api::volume_operation::Started];
    /// Starts to make the backups of another cluster in the target part of this cluster's history.
    post "/backups/adopt" => backups::adopt [body: api::backup::AdoptionRequest, returns: api::volume_operation::Started];
    /// Lists the clusters that have backups in a repository, on a host that is in no cluster.
    post "/backups/clusters" => backups::clusters [body: api::backup::Repository, returns: Vec<api::backup::BackedUpCluster>];
    /// Returns the key that decrypts all backups.
    get "/backups/key" => backups::key [returns: api::backup::BackupKey];
    /// Starts to delete expired backups, and the data that no backup needs.
    post "/backups/prune" => backups::prune [returns: api::volume_operation::Started];
    /// Starts to delete backups that cannot be restored.
    post "/backups/prune-damaged" => backups::prune_damaged
        [body: api::backup::PruneRequest, returns: api::volume_operation::Started];
    /// Starts to restore volumes from their backups, or a copy as a new volume.
    post "/backups/restore" => backups::restore [body: api::backup::RestoreRequest, returns: api::volume_operation::Started];
    /// Creates a cluster from a backup, on a host that is in no cluster.
    post "/backups/restore-cluster" => backups::restore_cluster
        [body: api::backup::ClusterRestoreRequest, returns: api::backup::ClusterRestoreSummary];
    /// Returns the backups that a restore would read.
    post "/backups/restore-plan" => backups::plan_restore
        [body: api::backup::RestoreRequest, returns: Vec<api::backup::Backup>];
    /// Returns the warnings about a restore: backups of different moments, and disks that it nearly fills.
    post "/backups/restore-warnings" => backups::check_restore [body: api::backup::RestoreRequest, returns: Vec<String>];
    /// Ends a drill, so that this cluster replaces the one from which it was restored.
    post "/backups/take-over" => backups::take_over [];
    /// Starts to list the target again, which shows the backups that other clusters have made.
    post "/backups/refresh" => backups::refresh [returns: api::volume_operation::Started];
    /// Starts to open or create a repository, which then becomes the target of all backups.
    post "/backups/target" => backups::set_target [body: api::backup::TargetRequest, returns: api::volume_operation::Started];
    /// Lists the tests of backups, with their schedules and results.
    get "/backups/tests" => backups::testing::list [returns: Vec<api::backup::Tests>];
    /// Starts or schedules a test of an application's backups.
    post "/backups/tests/{name}" => backups::testing::start [body: api::backup::TestRequest, returns: api::backup::TestStarted];
    /// Removes the schedule for tests of an application's backups.
    delete "/backups/tests/{name}/schedule" => backups::testing::unschedule [];
    /// Starts to read and check all data of the backups.
    post "/backups/verify" => backups::verify [returns: api::volume_operation::Started];
    /// Builds an image, with additional contexts and SSH agents.
    post "/build" => build::inputs::build [query: build::BuildQuery, archive, streams: api::progress::Progress];
    /// Offers an SSH agent to a build.
    post "/build/agents" => build::agents::offer [body: api::build::AgentConnection, upgrades];
    /// Returns the nodes and the limits for the builds of applications.
    get "/builder/settings" => builder::show [returns: api::build::BuildSettings];
    /// Replaces the nodes and the limits for the builds of applications.
    put "/builder/settings" => builder::update [body: api::build::BuildSettings];
    /// Returns the addresses of this manager's host, at which a new node may reach it.
    get "/checks/addresses" => checks::addresses [returns: Vec<String>];
    /// Tries the ports between the nodes.
    post "/checks/ports" => checks::ports::all [returns: Vec<api::network::Finding>];
    /// Tries the ports between this node and some others.
    post "/checks/ports/local" => checks::ports::local [internal];
    /// Tries a registry from each node, and the certificate authority, the DNS provider and the backup target from each manager.
    post "/checks/services" => checks::services::all [query: checks::services::ImageQuery, returns: Vec<api::network::Finding>];
    /// Tries the services that this node needs.
    post "/checks/services/local" => checks::services::local [internal];
    /// Removes the unused images and the build cache of this node.
    post "/cleanup" => cleanup::local [internal];
    /// Removes the images of this node whose releases are gone.
    post "/cleanup/ended" => cleanup::remove_ended [internal];
    /// Lists the logins for registries, without their passwords.
    get "/registries" => registries::list [returns: Vec<api::registry::Login>];
    /// Checks a login with its registry, and stores it.
    post "/registries/login" => registries::log_in [body: api::registry::LoginRequest];
    /// Removes a login.
    post "/registries/logout" => registries::log_out [body: api::registry::LoginRequest];
    /// Returns this manager's `skep` program.
    get "/client" => crate::client_download::download [query: crate::client_download::ClientQuery];
    /// Opens a connection to the API or the dashboard that belongs to the caller.
    post "/connection" => connections::open [query: connections::ConnectionQuery, upgrades];
    /// Connects to a TCP port of a container.
    post "/containers/{id}/connect" => connect::connect [query: connect::ConnectQuery, upgrades];
    /// Creates a one-time code that opens the dashboard as the caller.
    post "/dashboard/links" => sessions::create_link [body: api::team::LinkRequest, returns: api::team::Credential];
    /// Uses up a code that this manager has created.
    post "/dashboard/links/{code}/redemption" => sessions::redeem_local [internal];
    /// Returns the DNS provider, and the records of all routes.
    get "/dns" => dns::status [returns: api::dns::DnsStatus];
    /// Lets the cluster replace the address records of a host, although it has not created them.
    post "/dns/adopt/{host}" => dns::adopt [];
    /// Checks the credential of a DNS provider, and lets the leader manage the records of routes with it.
    post "/dns/connect" => dns::connect [body: api::dns::ConnectRequest, returns: api::dns::Connected];
    /// Forgets the DNS provider. The records stay.
    post "/dns/disconnect" => dns::disconnect [];
    /// Returns the objects of the Docker Engine on this node's host.
    get "/docker" => docker::inventory [internal];
    /// Streams the things of Docker on this host that a deployment could collide with.
    get "/docker/claims" => docker::claims [internal];
    /// Returns the files at a path in one of Docker's containers.
    get "/docker/containers/{id}/files" => docker::files [internal];
    /// Returns a secret of one of Docker's tasks.
    get "/docker/containers/{id}/secrets/{secret}" => docker::secret [internal];
    /// Measures directories, and lists the files that Docker's containers have written.
    post "/docker/details" => docker::details [internal];
    /// Loads an image of Docker on any node into this manager.
    post "/docker/images" => docker::import_image [internal];
    /// Streams an image of Docker on this host.
    get "/docker/images/{id}" => docker::save_image [internal];
    /// Lists the repositories whose commits the cluster deploys.
    get "/git" => git::list [returns: Vec<api::git::Repository>];
    /// Connects an application to a repository, or changes that connection.
    post "/git/{name}" => git::add [body: api::git::AddRequest, returns: api::git::Added];
    /// Stops deploying an application from its repository. The application and its previews stay.
    delete "/git/{name}" => git::remove [];
    /// Makes the leader look for new commits now.
    post "/git/{name}/check" => git::check [];
    /// Stops deploying the main branch.
    post "/git/{name}/pause" => git::pause [];
    /// Deploys new commits of the main branch again.
    post "/git/{name}/resume" => git::resume [];
    /// Deploys the latest commit of a branch again.
    post "/git/{name}/retry" => git::retry [body: api::git::RetryRequest];
    /// Lists what has happened in the cluster, or to an application.
    get "/history" => history::merged [query: skep_monitoring::history::HistoryQuery, returns: api::monitoring::History];
    /// Streams the events that this node has recorded.
    get "/history/local" => history::local [internal];
    /// Makes this node fetch an image from other nodes.
    post "/images/fetch" => images::distribute::fetch [internal];
    /// Creates a join token that expires.
    post "/join-tokens" => users::add_join_token [body: api::team::JoinTokenRequest, returns: api::team::Credential];
    /// Searches and follows the logs of an application, or of some services.
    get "/logs" => archive::output::logs
        [query: archive::output::OutputParams, query: archive::params::SearchParams, streams: api::commands::TaskLogLine];
    /// Streams all files of this node's archive.
    get "/logs/files" => archive::export [internal];
    /// Counts the matching lines in equal parts of the time from `since` to `until`.
    get "/logs/histogram" => archive::output::histogram
        [query: archive::output::OutputParams, query: archive::params::SearchParams, returns: api::monitoring::Histogram];
    /// Sets the limits of this node's archive.
    put "/logs/limits" => archive::set_limits [internal];
    /// Searches the archive of this node.
    get "/logs/local" => archive::search_local [internal];
    /// Lists the logs in this node's archive.
    get "/logs/names" => archive::list_local [internal];
    /// Promotes or demotes nodes to keep an odd number of managers.
    post "/managers/balance" => nodes::balance_managers [];
    /// Returns the history of a node, a service or a route.
    get "/metrics" => metrics::series [query: api::monitoring::MetricQuery, returns: api::monitoring::Series];
    /// Returns the latest sample of this node.
    get "/metrics/load" => metrics::local_load [internal];
    /// Returns this node's share of a history.
    get "/metrics/local" => metrics::local_series [internal];
    /// Streams the recent responses of this node's routes.
    get "/metrics/traffic" => metrics::local_traffic [internal];
    /// Streams the requests to a service on this node by which its release is judged.
    get "/metrics/requests/{service}" => metrics::local_requests [internal];
    /// Checks the networks of this node, and optionally one network or service.
    get "/networks/diagnose" => diagnose::diagnose
        [query: diagnose::DiagnoseQuery, returns: Vec<api::network::Finding>];
    /// Drains a node, optionally after moving its volumes.
    post "/nodes/{id}/drain" => nodes::drain [body: api::node::DrainRequest, returns: api::node::DrainStarted];
    /// Predicts what the loss of a node would do.
    get "/nodes/{id}/loss" => nodes::forecast_loss [returns: api::node::LossForecast];
    /// Chooses the host that acts as a node, if several hosts have its disk, or its server was restored from a snapshot.
    post "/nodes/{id}/trust" => nodes::trust_host [body: api::node::TrustRequest];
    /// Sets the addresses at which visitors reach a node.
    post "/nodes/{id}/public-addresses" => nodes::set_public_addresses [body: api::node::PublicAddressesRequest];
    /// Sends the request to `/{path}` on another node, and returns that node's response.
    any "/nodes/{id}/proxy/{*path}" => node_calls::proxy [];
    /// Sets whether a worker may get standby copies of volumes.
    post "/nodes/{id}/standby-copies" => managed_volumes::allow_standby_copies
        [body: api::managed_volume::StandbyNodeRequest];
    /// Drains a node, and then removes it from the cluster.
    post "/nodes/{id}/remove" => nodes::start_removal [body: api::node::RemovalRequest, returns: api::node::DrainStarted];
    /// Starts a one-off container after the client has attached to it.
    post "/one-offs/{id}/start" => services::one_off::start [];
    /// Lists the operations of all kinds that run, or have ended recently.
    get "/all-operations" => crate::operations::list [returns: Vec<api::operation::Operation>];
    /// Cancels an operation and its parts. The start of its ID is enough.
    post "/all-operations/{id}/cancel" => crate::operations::cancel [];
    /// Lists operations on volumes and backups with their progress, oldest first.
    get "/operations" => volume_operations::list [query: volume_operations::BatchQuery, returns: Vec<api::volume_operation::VolumeOperation>];
    /// Returns the progress of this node's work for an operation.
    get "/operations/{id}/progress" => volume_operations::local_progress [internal];
    /// Lists the previews of all applications.
    get "/previews" => previews::list [returns: Vec<api::preview::Preview>];
    /// Starts to remove a preview of an application, with its data.
    post "/previews/{name}/down" => previews::down [body: api::preview::PreviewRequest];
    /// Returns the rules for the previews of an application.
    get "/previews/{name}/settings" => previews::settings [returns: api::preview::Settings];
    /// Changes the rules for the previews of an application.
    post "/previews/{name}/settings" => previews::configure [body: api::preview::SettingsRequest];
    /// Creates a preview of an application, or extends its life. Its own application then takes a deployment.
    post "/previews/{name}/up" => previews::up [body: api::preview::PreviewRequest, returns: api::preview::Preview];
    /// Explains the problems of the cluster, or of a service, an application or a node.
    get "/problems" => problems::explain [query: skep_monitoring::problems::ProblemQuery, returns: api::monitoring::Explanation];
    /// Returns the tasks that rebalancing would move now.
    get "/rebalancing" => nodes::plan_rebalancing [returns: api::node::RebalancingPlan];
    /// Starts to move tasks away from the nodes that have more than their share.
    post "/rebalancing" => nodes::rebalance [];
    /// Lists the nodes of the current or the last series of reboots.
    get "/reboots" => reboots::list [returns: Vec<api::node::RebootStatus>];
    /// Starts to reboot nodes, one at a time.
    post "/reboots" => reboots::start [body: api::node::RebootRequest, returns: api::volume_operation::Started];
    /// Returns what a series of reboots would interrupt.
    post "/reboots/plan" => reboots::plan [body: api::node::RebootRequest, returns: api::node::RebootPlan];
    /// Tells nodes the address of this manager, and returns a message for each that has not answered.
    post "/reconnect" => nodes::reconnect [body: api::node::ReconnectRequest, returns: Vec<String>];
    /// Finds the service and the containers for a name such as `web` or `web.2`.
    get "/resolve" => names::resolve [query: names::ResolveQuery, returns: api::commands::Resolution];
    /// Lists all routes with the state of their certificates, and the problems of the proxies.
    get "/routes" => routes::list [returns: api::route::RouteList];
    /// Returns the root certificate of the CA for private names.
    get "/routes/ca" => routes::ca [returns: api::route::RouteCa];
    /// Orders the certificate of a host again, without waiting for the next attempt.
    post "/routes/certificates/{host}/retry" => routes::retry [];
    /// Serves the dashboard, and the API for users with a token, under a domain.
    put "/routes/dashboard" => routes::set_dashboard [body: api::route::DashboardRouteBody];
    /// Removes the route of the dashboard.
    delete "/routes/dashboard" => routes::remove_dashboard [];
    /// Searches and follows the requests that the nodes have answered.
    get "/routes/logs" => archive::requests::logs
        [query: archive::requests::HostParams, query: archive::params::SearchParams, streams: api::route::RouteLogLine];
    /// Lets routes show a maintenance page.
    post "/routes/pause" => routes::pause [body: api::route::PauseRequest];
    /// Lets paused routes reach their services again.
    post "/routes/resume" => routes::resume [body: api::route::PauseRequest];
    /// Returns the cluster's settings for routes.
    get "/routes/settings" => routes::settings [returns: api::route::RouteSettingsBody];
    /// Replaces the cluster's settings for routes.
    put "/routes/settings" => routes::update_settings [body: api::route::RouteSettingsBody];
    /// Creates the next version of a secret, and returns the names of the services that use it.
    post "/secrets/{id}/rotate" => payloads::rotate_secret [body: api::application::RotateRequest, returns: Vec<String>];
    /// Creates a one-off container, which is removed when the client disconnects.
    post "/services/{id}/run" => services::one_off::create
        [body: skep_model::one_off::OneOffSpec, streams: api::commands::OneOffStatus];
    /// Lists the latest runs of a scheduled job, oldest first.
    get "/services/{id}/runs" => services::state::runs [returns: Vec<api::commands::JobRun>];
    /// Starts a run of a scheduled job, and returns its number.
    post "/services/{id}/runs" => services::state::trigger [returns: api::commands::JobRun];
    /// Starts a service that is stopped, or whose tasks have all ended.
    post "/services/{id}/start" => services::state::start [];
    /// Stops all tasks of a service.
    post "/services/{id}/stop" => services::state::stop [];
    /// Lists the running containers of all tasks.
    get "/task-containers" => names::task_containers [returns: Vec<api::commands::TaskContainer>];
    /// Streams the log of a task's container on this node.
    get "/tasks/{id}/container-log" => task_logs::read_local [internal];
    /// Starts to install a binary on nodes, one at a time. `/reboots` shows the progress.
    post "/upgrade" => reboots::upgrade [body: api::node::UpgradeRequest, returns: api::volume_operation::Started];
    /// Lists the users.
    get "/users" => users::list [returns: Vec<api::team::User>];
    /// Adds a user, and returns the token.
    post "/users" => users::add [body: skep_model::user::UserSpec, returns: api::team::Credential];
    /// Removes a user, and closes the user's connections.
    delete "/users/{name}" => users::remove [];
    /// Continues with the copies of volumes whose disks have returned to an earlier state.
    post "/volume-acceptances" => managed_volumes::accept [body: api::managed_volume::AcceptRequest];
    /// Starts to make the standby copies of several volumes current.
    post "/volume-failovers" => managed_volumes::fail_over
        [body: api::managed_volume::FailoverRequest, returns: api::volume_operation::Started];
    /// Returns the copies that a failover would make current.
    post "/volume-failovers/plan" => managed_volumes::plan_failover
        [body: api::managed_volume::FailoverRequest, returns: Vec<api::managed_volume::RecoveredCopy>];
    /// Starts to make copies in the trash current again.
    post "/volume-recoveries" => managed_volumes::recover
        [body: api::managed_volume::RecoverRequest, returns: api::volume_operation::Started];
    /// Returns the copies that a recovery would make current.
    post "/volume-recoveries/plan" => managed_volumes::plan_recovery
        [body: api::managed_volume::RecoverRequest, returns: Vec<api::managed_volume::RecoveredCopy>];
    /// Puts copies of volumes on any node into the trash, or deletes them. A node that is down does so when it returns.
    post "/volume-removals" => managed_volumes::remove [body: api::managed_volume::RemoveRequest];
    /// Lists the local volumes of all nodes.
    get "/volumes" => managed_volumes::list [returns: api::managed_volume::ManagedVolumeList];
    /// Returns a local volume of any node, with all its copies.
    get "/volumes/{name}" => managed_volumes::inspect [returns: api::managed_volume::ManagedVolume];
    /// Gives a volume the shorter plan for backups that its services ask for.
    post "/volumes/{name}/backup-plan" => managed_volumes::shorten_plan [body: api::managed_volume::ShorterPlan];
    /// Starts to move a volume to another node.
    post "/volumes/{name}/move" => managed_volumes::move_to
        [body: api::managed_volume::MoveRequest, returns: api::volume_operation::Started];
    /// Starts to make a standby or outdated copy the current one.
    post "/volumes/{name}/promote" => managed_volumes::promote
        [body: api::managed_volume::PromoteRequest, returns: api::volume_operation::Started];
    /// Returns the copies that a promotion would make current.
    post "/volumes/{name}/promote/plan" => managed_volumes::plan_promotion
        [body: api::managed_volume::PromoteRequest, returns: Vec<api::managed_volume::RecoveredCopy>];
    /// Renames a volume with its copies and backups. The services that mount it restart.
    post "/volumes/{name}/rename" => managed_volumes::rename [body: api::managed_volume::RenameRequest];
}
