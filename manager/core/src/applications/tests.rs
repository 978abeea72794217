//! Deploys applications in a cluster with simulated workers. The tests control the time.

mod causes;
mod containers;
mod host_names;
mod internal_networks;
mod results;
mod risks;
mod rollbacks;
mod runs;
mod traffic;
mod tunnels;
mod values;
mod verdicts;

use std::sync::Arc;
use std::time::Duration;

use skep_model::alert::ReceiverSpec;
use skep_model::application::{Origin, ReleaseState};
use skep_model::container::{FileTarget, Mount, SecretReference};
use skep_model::entry_points::EntryPoints;
use skep_model::image_check::OutdatedImage;
use skep_model::owner::NAMESPACE_LABEL;
use skep_model::port::PortConfig;
use skep_model::resources::{Platform, Resources};
use skep_model::risk::Risk;
use skep_model::route::Route;
use skep_model::schedule::Schedule;
use skep_model::service::{Dependency, DependencyCondition, FailureAction, UpdateConfig, UpdateOrder};
use skep_model::task::{NetworkAttachmentConfig, RestartCondition, RestartPolicy};
use skep_model::units::{ByteSize, Nanos};
use skep_model::user::Principal;
use skep_model::{
    NetworkSpec, SecretBytes, SecretId, SecretSpec, ServiceMode, ServiceSpec, Task, TaskState, TaskStatus, Timestamp,
};
use skep_tables::{Action, Key};

use super::*;
use crate::applications::choices::{Dialect, OnConflict, Orphans, Questions};
use crate::control::{Command, RequestId, change};
use crate::nodes::quorum::Quorum;
use crate::outcome::{ControlError, Outcome};
use crate::problems::alerts::AlertCommand;
use crate::services::network;
use crate::services::service::ServiceChange;
use crate::services::tests::{World, replicated};

/// Returns a cluster of two nodes. Tasks with the image `bad` fail, and those of jobs complete.
fn cluster() -> World {
    let mut world = World::new(2, replicated(0));
    let cluster = skep_model::fixtures::cluster();
    let ingress = network::build_network(&[], &[].into(), &cluster, NetworkSpec::ingress()).unwrap();
    world.write(vec![Action::Create(cluster.into()), Action::Create(ingress.into())]);
    world.outcome = |task| match (task.spec.container.image.as_str(), task.job_iteration) {
        ("bad", _) => TaskState::Failed,
        (_, Some(_)) => TaskState::Complete,
        (_, None) => TaskState::Running,
    };
    world
}

fn service(name: &str, image: &str) -> ServiceSpec {
    let labels = [(NAMESPACE_LABEL.to_owned(), "shop".to_owned())].into();
    let mut spec = ServiceSpec { name: name.into(), labels, ..ServiceSpec::default() };
    let task = Arc::make_mut(&mut spec.task_template);
    task.container.image = image.into();
    task.networks.push(NetworkAttachmentConfig { target: "shop".into(), ..NetworkAttachmentConfig::default() });
    spec
}

fn job(name: &str, image: &str) -> ServiceSpec {
    let mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
    let mut spec = ServiceSpec { mode, ..service(name, image) };
    let policy = RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() };
    Arc::make_mut(&mut spec.task_template).restart_policy = Some(policy);
    spec
}

/// Returns a migration with this image, and a service that waits for it.
fn after_migration(image: &str, spec: ServiceSpec) -> Vec<ServiceSpec> {
    let condition = DependencyCondition::ServiceCompletedSuccessfully;
    let depends_on = vec![Dependency { service: "migrate".into(), condition, ..Dependency::default() }];
    vec![job("migrate", image), ServiceSpec { depends_on, ..spec }]
}

fn starting_first(spec: ServiceSpec) -> ServiceSpec {
    ServiceSpec { update_config: Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::ABSENT }), ..spec }
}

fn with_secret(mut spec: ServiceSpec) -> ServiceSpec {
    let file = FileTarget { name: "key".into(), ..FileTarget::default() };
    let reference = SecretReference { file, secret_id: SecretId::from_u128(0), secret_name: "key".into() };
    Arc::make_mut(&mut spec.task_template).container.secrets.push(reference);
    spec
}

fn secret(value: &str) -> Vec<SecretSpec> {
    let (labels, data) = (service("", "").labels, SecretBytes::new(value.into()));
    vec![SecretSpec { name: "key".into(), labels, data, ..SecretSpec::default() }]
}

fn deployment(world: &World, services: Vec<ServiceSpec>) -> Deployment {
    let services = services.into_iter().map(|spec| ServiceRequest { spec, ..ServiceRequest::default() }).collect();
    let mut network = NetworkSpec { name: "shop".into(), labels: service("", "").labels, ..NetworkSpec::default() };
    network.driver.name = "overlay".into();
    let based_on = world.tables.releases.iter().map(|release| release.number).max().unwrap_or(0);
    Deployment { application: "shop".into(), services, networks: vec![network], based_on, ..Deployment::default() }
}

fn execute(world: &mut World, command: Command) -> Result<Outcome, ControlError> {
    execute_as(world, Principal::Root, command)
}

fn execute_as(world: &mut World, user: Principal, command: Command) -> Result<Outcome, ControlError> {
    let (transaction, outcome) =
        change(&world.tables, &Quorum::default(), RequestId::random(), user, command, world.now)?;
    world.write(transaction.actions);
    Ok(outcome)
}

fn submit(world: &mut World, deployment: Deployment) -> Result<Outcome, ControlError> {
    execute(world, Command::Deploy { deployment: Box::new(deployment) })
}

/// Lets time pass until the rollout has ended.
fn finish(world: &mut World) {
    for _ in 0..1000 {
        world.pass(Duration::from_secs(1));
        world.write(rollout::plan(&world.tables, u64::MAX, world.now).0.actions);
        if world.tables.applications.iter().all(|application| application.rollout.is_none()) {
            return world.pass(Duration::ZERO);
        }
    }
    panic!("the rollout does not end: {:#?}", world.tables.applications);
}

impl World {
    /// Deploys, and waits until the rollout has ended.
    fn deploy(&mut self, deployment: Deployment) -> Outcome {
        let outcome = submit(self, deployment).unwrap();
        finish(self);
        outcome
    }
}

fn up(world: &mut World, services: Vec<ServiceSpec>) -> Outcome {
    world.deploy(deployment(world, services))
}

fn roll_back(world: &mut World, to: Option<u64>) {
    execute(world, Command::RollBackApplication { name: "shop".into(), to, options: RolloutOptions::default() })
        .unwrap();
    finish(world);
}

/// Describes the current release, the state of each release, and the running tasks.
fn state(world: &World) -> String {
    let application = world.tables.applications.by_name("shop").unwrap();
    let states = releases(&world.tables, application).into_iter().map(|release| match &release.state {
        ReleaseState::Failed(failure) => {
            format!("({}{})", failure.cause, failure.rollback_error.as_deref().unwrap_or_default())
        }
        other => format!("{other:?}"),
    });
    let tasks = world.tables.tasks.iter().filter(|task| task.is_runnable() && task.status.state == TaskState::Running);
    let mut tasks: Vec<_> = tasks.map(|task| format!("{}:{}", task.service_name, task.spec.container.image)).collect();
    tasks.sort();
    format!("at {}; {}; {}", application.current, states.collect::<Vec<_>>().join(" "), tasks.join(" "))
}

#[track_caller]
fn check(world: &World, parts: &[&str]) {
    assert!(parts.iter().all(|part| state(world).contains(part)), "{}", state(world));
}

fn current(world: &World) -> &skep_model::Release {
    let application = world.tables.applications.by_name("shop").unwrap();
    release(&world.tables, application, application.current).unwrap()
}

/// Returns a service with settings that are separated by commas: routes (`a.test:80`), redirects (`b.test>a.test`), ports
/// (`8000:80`) and volumes (`data:/data`). Allowed addresses may follow a route or a port, and `@ADDRESS` a port.
fn written(name: &str, image: &str, settings: &str) -> ServiceSpec {
    let mut spec = service(name, image);
    for setting in settings.split(", ").filter(|setting| !setting.is_empty()) {
        let first = setting.split(' ').next().unwrap();
        let allow = setting.split(' ').filter_map(|range| range.parse().ok()).collect();
        let (source, target) = first.split_once([':', '>']).unwrap();
        if first.contains('>') {
            spec.routes.push(Route { redirect: target.into(), ..Route::at(source) });
        } else if target.starts_with('/') {
            let mount = Mount { source: source.into(), target: target.into(), ..Mount::default() };
            Arc::make_mut(&mut spec.task_template).container.mounts.push(mount);
        } else if let Ok(published_port) = source.parse() {
            let host_ip = setting.split_once('@').map(|(_, address)| address.parse().unwrap());
            let port = PortConfig {
                published_port,
                target_port: target.parse().unwrap(),
                host_ip,
                allow,
                ..Default::default()
            };
            spec.endpoint_spec.get_or_insert_default().ports.push(port);
        } else {
            spec.routes.push(Route { allow, ..first.parse().unwrap() });
        }
    }
    spec
}

/// Checks the routes, ports and volumes of a service. See [`written`].
#[track_caller]
fn assert_has(world: &World, name: &str, settings: &str) {
    let parts = |spec: &ServiceSpec| (EntryPoints::of([spec]), Vec::from_iter(spec.named_volumes().into_keys()));
    assert_eq!(parts(&world.tables.services.by_name(name).unwrap().spec), parts(&written(name, "", settings)));
}

/// Returns the deployment of `skep up --remove-orphans`.
fn compose(world: &World, services: Vec<ServiceSpec>) -> Deployment {
    let mut plain = deployment(world, services);
    plain.services.iter_mut().for_each(|service| service.automatic_order = true);
    Deployment { dialect: Dialect::Compose, questions: Questions::Ask, orphans: Orphans::Remove, ..plain }
}

fn accepting(world: &World, mut deployment: Deployment) -> Deployment {
    let planned = dry_run(&world.tables, Principal::Root, &deployment, world.now);
    deployment.options.accepted.extend(planned.iter().flat_map(|planned| &planned.notes.risks).map(Risk::id));
    deployment
}

/// Runs `skep up --remove-orphans`, and accepts its risks.
fn compose_up(world: &mut World, services: Vec<ServiceSpec>) {
    world.deploy(accepting(world, compose(world, services)));
}

/// Returns a cluster with a receiver of alerts, in which these services run, if any.
fn site(services: Vec<ServiceSpec>) -> World {
    let mut world = cluster();
    let spec = ReceiverSpec { name: "hook".into(), delay: Nanos::from_secs(60), ..ReceiverSpec::default() };
    execute(&mut world, Command::Alerts { command: AlertCommand::Add { spec } }).unwrap();
    if !services.is_empty() {
        compose_up(&mut world, services);
    }
    world
}

fn update_as(world: &mut World, user: Principal, name: &str, change: ServiceChange) -> Result<(), ControlError> {
    let found = world.tables.services.by_name(name).unwrap();
    execute_as(world, user, Command::UpdateService { id: found.id, version: found.meta.version, change })?;
    world.pass(Duration::from_secs(60));
    Ok(())
}

fn update(world: &mut World, spec: ServiceSpec) {
    update_as(world, Principal::Root, &spec.name.clone(), ServiceChange::Spec(Box::new(spec))).unwrap();
}

#[test]
fn renamed_service_does_not_write_to_the_volume_of_its_orphan() {
    let with_volume = |name| vec![written(name, "pg", "data:/data")];
    let mut world = cluster();
    up(&mut world, with_volume("db"));
    let renamed = deployment(&world, with_volume("postgres"));
    assert!(submit(&mut world, renamed.clone()).unwrap_err().message.contains("add --remove-orphans"));
    submit(&mut world, Deployment { orphans: Orphans::Remove, ..renamed }).unwrap();
}

#[test]
fn unchanged_application_gets_no_release_and_rollback_repeats_no_job() {
    let mut world = cluster();
    let version = |image: &str| vec![job("migrate", image), service("api", image), service("db", "pg")];
    up(&mut world, version("1"));
    assert_eq!(up(&mut world, version("1")), Outcome::Done);
    up(&mut world, [version("2"), vec![service("new", "2")]].concat());
    assert_eq!(state(&world), "at 2; Succeeded Succeeded; api:2 db:pg new:2");
    let task_ids = |world: &World, name| {
        let tasks = world.tables.tasks_of_service(world.tables.services.by_name(name).unwrap().id);
        tasks.map(|task| task.id).collect::<Vec<_>>()
    };
    let (runs, databases) = (task_ids(&world, "migrate"), task_ids(&world, "db"));
    roll_back(&mut world, None);
    assert_eq!(state(&world), "at 3; Succeeded Succeeded Succeeded; api:1 db:pg");
    assert_eq!((task_ids(&world, "migrate"), databases.len()), (runs, 1));
    assert_eq!(up(&mut world, version("1")), Outcome::Done);
}

#[test]
fn failed_release_returns_all_services_to_the_last_good_one() {
    let mut world = cluster();
    up(&mut world, vec![service("api", "1"), service("worker", "1")]);
    up(&mut world, vec![service("api", "bad"), service("worker", "2"), service("new", "2")]);
    assert_eq!(state(&world), "at 1; Succeeded (service api failed: ); api:1 worker:1");

    let mut kept = deployment(&world, vec![service("api", "bad"), service("worker", "3")]);
    kept.options.no_rollback = true;
    world.deploy(kept);
    assert!(state(&world).starts_with("at 3;") && state(&world).ends_with("; worker:3"), "{}", state(&world));
    roll_back(&mut world, None);
    assert!(state(&world).ends_with("Succeeded; api:1 worker:1"), "{}", state(&world));
}

#[test]
fn failed_migration_keeps_the_old_version_and_runs_again_with_the_next_deployment() {
    let mut world = cluster();
    let version = |migration, image| after_migration(migration, service("api", image));
    up(&mut world, version("1", "1"));
    up(&mut world, version("bad", "2"));
    assert_eq!(state(&world), "at 1; Succeeded (service migrate failed: ); api:1");
    assert!(world.tables.tasks.iter().all(|task| task.spec.container.image != "2"));
    // The stopped migration does not block an update of the old version.
    update(&mut world, version("1", "fix").remove(1));
    assert!(state(&world).ends_with("api:fix"), "{}", state(&world));
    up(&mut world, version("3", "3"));
    assert!(state(&world).ends_with("Succeeded; api:3"), "{}", state(&world));
}

#[test]
fn service_does_not_wait_for_a_dependency_that_the_user_has_left_out() {
    let mut world = site(Vec::new());
    let depends_on = vec![Dependency { service: "db".into(), ..Dependency::default() }];
    let api = compose(&world, vec![ServiceSpec { depends_on, ..service("api", "1") }]);
    world.deploy(Deployment { unselected: ["db".into()].into(), ..api });
    assert_eq!(state(&world), "at 1; Succeeded; api:1");
}

#[test]
fn task_without_a_node_is_predicted_and_fails_the_release_after_the_timeout() {
    let mut world = cluster();
    up(&mut world, vec![service("api", "1"), service("db", "pg")]);
    let mut nowhere = service("api", "2");
    Arc::make_mut(&mut nowhere.task_template).placement.constraints.push("node.labels.gpu==1".into());
    let services = vec![nowhere, service("db", "pg2")];
    let forecast =
        dry_run(&world.tables, Principal::Root, &deployment(&world, services.clone()), world.now).unwrap().forecast();
    assert!(forecast["api"].problem.contains("constraint") && forecast["db"].problem.is_empty(), "{forecast:?}");
    assert_eq!((forecast["db"].stopped, forecast["db"].started.values().sum::<u64>()), (1, 1));
    up(&mut world, services);
    let state = state(&world);
    assert!(
        state.contains("api was not ready after 300s: no suitable node") && state.ends_with("api:1 db:pg"),
        "{state}"
    );
}

#[test]
fn leader_keeps_the_image_of_a_release_until_its_inputs_or_its_tag_change() {
    let mut world = cluster();
    let request = |name, image, build_digest: Option<&str>, tagged_at: Option<Timestamp>| ServiceRequest {
        spec: service(name, image),
        build_digest: build_digest.map(str::to_owned),
        keeps_image: tagged_at.map(|tagged_at| LocalTag { tagged_at }),
        ..ServiceRequest::default()
    };
    let mut deploy = |services| {
        world.deploy(Deployment { services, ..deployment(&world, Vec::new()) });
        state(&world).rsplit("; ").next().unwrap().to_owned()
    };
    deploy(vec![request("db", "pg:17@1", None, None), request("api", "web:1@1", Some("a"), None)]);
    let (old, new) = (Some(Timestamp::NEVER), Some(Timestamp::from_nanos(i64::MAX)));
    assert_eq!(
        deploy(vec![request("db", "pg:17", None, old), request("api", "web:1", Some("a"), new)]),
        "api:web:1@1 db:pg:17@1"
    );
    assert_eq!(
        deploy(vec![request("db", "pg:17", None, new), request("api", "web:1", Some("b"), old)]),
        "api:web:1 db:pg:17"
    );
    deploy(vec![request("db", "pg:17@2", None, None), request("api", "pg:17@3", None, None)]);
    assert_eq!(
        deploy(vec![request("db", "pg:17", None, old), request("api", "pg:17", None, old)]),
        "api:pg:17@3 db:pg:17@2"
    );
}

#[test]
fn missing_platform_and_missing_external_volume_are_refused() {
    let mut world = cluster();
    let external = Deployment { external_volumes: ["pg".to_owned()].into(), ..deployment(&world, Vec::new()) };
    assert!(submit(&mut world, external).unwrap_err().message.contains("volume pg is declared as external"));

    let platform = |architecture: &str| Platform { os: "linux".into(), architecture: architecture.into() };
    let mut nodes: Vec<_> = world.tables.nodes.iter().map(|node| skep_model::Node::clone(node)).collect();
    nodes.iter_mut().for_each(|node| node.description.platform = platform("x86_64"));
    world.write(nodes.into_iter().map(|node| Action::Update(node.into())).collect());
    let mut spec = service("api", "1");
    Arc::make_mut(&mut spec.task_template).placement.platforms.push(platform("s390x"));
    let mut foreign = deployment(&world, vec![spec]);
    foreign.services[0].requires_platform = true;
    assert!(submit(&mut world, foreign).unwrap_err().message.contains("linux/s390x (available: linux/amd64)"));
}

#[test]
fn one_of_two_simultaneous_deployments_is_refused() {
    let mut world = cluster();
    let [first, second, same] = ["1", "2", "1"].map(|image| deployment(&world, vec![service("api", image)]));
    submit(&mut world, first).unwrap();
    assert!(submit(&mut world, second.clone()).unwrap_err().message.contains("cannot start during the deployment"));
    assert_eq!(submit(&mut world, same), Ok(Outcome::Done));
    finish(&mut world);
    assert!(submit(&mut world, second.clone()).unwrap_err().message.contains("release 1 of shop in the meantime"));
    submit(&mut world, Deployment { on_conflict: OnConflict::Replace, ..second }).unwrap();
}

#[test]
fn deployment_is_checked_as_a_whole_and_may_swap_ports() {
    let mut world = cluster();
    let published = |name, port: u16| written(name, "1", &format!("{port}:80"));
    let clash = deployment(&world, vec![published("a", 80), published("b", 80)]);
    assert!(submit(&mut world, clash).unwrap_err().message.contains("cannot deploy service b: port '80'"));
    let foreign = deployment(&world, vec![service("web", "1")]);
    assert!(submit(&mut world, foreign).unwrap_err().message.contains("outside of application shop"));
    up(&mut world, vec![published("a", 80), published("b", 81)]);
    up(&mut world, vec![published("a", 81), published("b", 80)]);
    let port = |name| world.tables.services.by_name(name).unwrap().endpoint.ports[0].published_port;
    assert_eq!((port("a"), port("b")), (81, 80));
}

#[test]
fn fixed_address_is_not_given_to_an_earlier_service() {
    let mut world = cluster();
    let mut dns = service("dns", "a");
    let network = &mut Arc::make_mut(&mut dns.task_template).networks[0];
    network.driver_opts.insert(skep_model::task::ADDRESS_OPTION.into(), "172.20.0.2".into());
    let mut deployment = deployment(&world, vec![service("api", "a"), dns]);
    deployment.networks[0].ipam.subnet = Some("172.20.0.0/24".parse().unwrap());
    submit(&mut world, deployment).unwrap();
}

#[test]
fn last_ten_releases_keep_their_secrets_and_images() {
    let mut world = cluster();
    for version in 1..=12 {
        let services = vec![with_secret(service("api", &format!("api@sha256:{version}")))];
        world.deploy(Deployment { secrets: secret(&version.to_string()), ..deployment(&world, services) });
    }
    let tables = &world.tables;
    assert_eq!(
        [tables.releases.len(), tables.secrets.len(), crate::nodes::images::service_images(tables).len()],
        [10; 3]
    );
    let id = tables.secrets.by_name("key.3").unwrap().id;
    let refused = execute(&mut world, Command::RemoveSecret { id, force: false }).unwrap_err();
    assert!(refused.message.contains("rollback to release 3"), "{refused}");
    roll_back(&mut world, Some(3));
    let used = world.tables.services.by_name("api").unwrap().spec.task_template.container.secrets[0].secret_id;
    assert_eq!(world.tables.secrets.get(used).unwrap().spec.data.expose(), b"3");
}

#[test]
fn rotation_restarts_each_user_of_a_secret_once() {
    let mut world = cluster();
    let services = vec![with_secret(service("api", "1")), with_secret(job("migrate", "1")), service("db", "pg")];
    world.deploy(Deployment { secrets: secret("old"), ..deployment(&world, services) });
    let (id, data) = (world.tables.secrets.by_name("key").unwrap().id, SecretBytes::new(b"new".to_vec()));
    execute(&mut world, Command::RotateSecret { id, data, origin: Origin::default() }).unwrap();
    finish(&mut world);
    assert_eq!((state(&world).as_str(), world.tables.tasks.len()), ("at 2; Succeeded Succeeded; api:1 db:pg", 4));
    let new = world.tables.secrets.by_name("key").unwrap();
    let uses_new =
        |name| world.tables.services.by_name(name).unwrap().spec.task_template.container.secrets[0].secret_id == new.id;
    assert!(new.spec.data.expose() == b"new" && uses_new("api") && uses_new("migrate"));
}

#[test]
fn default_start_first_update_stops_first_if_both_tasks_do_not_fit() {
    let mut world = cluster();
    world.node(1, |node| node.description.resources.memory_bytes = ByteSize(1 << 30));
    world.node(2, |node| node.description.resources.memory_bytes = ByteSize(1 << 20));
    for image in ["1", "2"] {
        let config = UpdateConfig { order: UpdateOrder::StartFirst, stop_first_if_full: true, ..UpdateConfig::ABSENT };
        let mut spec = ServiceSpec { update_config: Some(config), ..service("api", image) };
        let reservations = Resources { memory_bytes: ByteSize(1 << 30), ..Resources::default() };
        Arc::make_mut(&mut spec.task_template).resources.reservations = Some(reservations);
        up(&mut world, vec![spec]);
    }
    assert_eq!(state(&world), "at 2; Succeeded Succeeded; api:2");
}

#[test]
fn release_waits_until_all_nodes_route_to_its_tasks() {
    let mut world = cluster();
    let deployment = deployment(&world, vec![service("api", "1")]);
    submit(&mut world, deployment).unwrap();
    world.pass(Duration::from_secs(6));
    assert!(rollout::plan(&world.tables, 0, world.now).0.is_empty());
    assert!(!rollout::plan(&world.tables, world.tables.index, world.now).0.is_empty());
}

#[test]
fn global_service_is_ready_again_after_its_node_has_returned() {
    let mut world = cluster();
    let global = || vec![ServiceSpec { mode: ServiceMode::Global, ..service("agent", "1") }];
    up(&mut world, global());
    world.node(2, |node| node.status.state = skep_model::NodeState::Down);
    world.pass(Duration::from_secs(60));
    assert!(world.tables.tasks.iter().any(|task| task.status.error.contains("is down")));
    world.node(2, |node| node.status.state = skep_model::NodeState::Ready);
    world.pass(Duration::from_secs(1));
    assert_eq!(up(&mut world, global()), Outcome::Done);
}

#[test]
fn leader_removes_the_networks_and_secrets_of_a_removed_application() {
    let mut world = cluster();
    world.deploy(Deployment { secrets: secret("1"), ..deployment(&world, vec![with_secret(service("api", "1"))]) });
    execute(&mut world, Command::RemoveApplication { name: "shop".into(), volumes: [].into() }).unwrap();
    assert!(rollout::plan(&world.tables, u64::MAX, world.now).0.is_empty(), "the task has not stopped yet");
    finish(&mut world);
    let tables = &world.tables;
    assert!(tables.applications.is_empty() && tables.secrets.is_empty() && tables.networks.by_name("shop").is_none());
}

#[test]
fn routes_can_be_swapped_but_not_shared_and_return_with_a_rollback() {
    let mut world = cluster();
    let both = |a, b| vec![written("a", "1", a), written("b", "1", b)];
    let shared = deployment(&world, both("shop.test:80", "shop.test:81"));
    assert!(submit(&mut world, shared).unwrap_err().message.contains("both have the route shop.test"));
    up(&mut world, both("shop.test:80", "shop.test/api:80"));
    let tasks = world.tables.tasks.len();
    up(&mut world, both("shop.test/api:80", "shop.test:80"));
    let path = |world: &World| world.tables.services.by_name("a").unwrap().spec.routes[0].path.clone();
    assert_eq!((path(&world).as_str(), world.tables.tasks.len()), ("/api", tasks));
    let accepted = ["reopened:shop.test", "reopened:shop.test/api"].map(|risk| risk.parse().unwrap()).into();
    let options = RolloutOptions { accepted, ..RolloutOptions::default() };
    execute(&mut world, Command::RollBackApplication { name: "shop".into(), to: None, options }).unwrap();
    finish(&mut world);
    assert_eq!(path(&world), "");

    let published = deployment(&world, vec![written("c", "1", "443:80")]);
    assert!(submit(&mut world, published).unwrap_err().message.contains("publishes port 443, which routes"));
}

#[test]
fn dashboard_has_its_host_for_itself_and_needs_proxies() {
    let mut world = cluster();
    let set = |world: &mut World, address: Option<&str>| {
        let route = address.map(|address| Box::new(Route::at(address)));
        let result = execute(world, Command::SetDashboardRoute { route }).map(drop).map_err(|error| error.message);
        world.pass(Duration::ZERO);
        result.map(|()| crate::routes::proxies(&world.tables).count())
    };
    assert!(set(&mut world, Some("*.test")).unwrap_err().contains("a whole domain"));
    assert_eq!(set(&mut world, Some("skep.test")), Ok(2));
    assert_eq!(set(&mut world, None), Ok(0));
    up(&mut world, vec![written("a", "1", "skep.test/login:80")]);
    assert!(set(&mut world, Some("skep.test")).unwrap_err().contains("its own domain"));
}

#[test]
fn only_selected_nodes_have_a_proxy_and_only_while_a_route_exists() {
    let mut world = cluster();
    let proxies = |world: &World| crate::routes::proxies(&world.tables).count();
    up(&mut world, vec![written("a", "1", "shop.test:80")]);
    assert_eq!(proxies(&world), 2);
    world.node(1, |node| drop(node.spec.labels.insert("edge".into(), "1".into())));
    let mut spec = Box::new(skep_model::certificate::RouteSettingsSpec::default());
    spec.constraints.push("node.labels.edge==1".into());
    execute(&mut world, Command::UpdateRouteSettings { version: 0, spec }).unwrap();
    world.pass(Duration::ZERO);
    assert_eq!(proxies(&world), 1);
    up(&mut world, vec![service("a", "1")]);
    assert_eq!(proxies(&world), 0);
}

#[test]
fn deployment_keeps_the_number_of_an_autoscaled_service() {
    let (mut world, mut api) = (cluster(), service("api", "one"));
    api.autoscale = Some("min=2,max=9,cpu=50%".parse().unwrap());
    up(&mut world, vec![api.clone()]);
    world.pass(Duration::from_secs(30));
    let stored = |world: &World| world.tables.services.by_name("api").unwrap().clone();
    assert_eq!(stored(&world).spec.mode, ServiceMode::Replicated { replicas: 2 });
    let load = crate::services::autoscaling::ServiceLoad {
        service: stored(&world).id,
        cpus: 2.4,
        requests: 0.0,
        is_complete: true,
    };
    execute(&mut world, Command::Autoscale { loads: vec![load] }).unwrap();
    world.pass(Duration::from_secs(30));
    assert_eq!(up(&mut world, vec![api.clone()]), Outcome::Done, "the application has not changed");
    Arc::make_mut(&mut api.task_template).container.image = "two".into();
    up(&mut world, vec![api]);
    roll_back(&mut world, None);
    assert_eq!(stored(&world).spec.mode, ServiceMode::Replicated { replicas: 5 });
}

#[test]
fn each_rollback_goes_further_back_and_never_to_a_release_that_one_has_left() {
    let mut world = cluster();
    for image in ["1", "2", "3"] {
        up(&mut world, vec![service("api", image)]);
    }
    for image in ["api:2", "api:1"] {
        roll_back(&mut world, None);
        assert!(state(&world).ends_with(image), "{}", state(&world));
    }
    let command = || Command::RollBackApplication { name: "shop".into(), to: None, options: RolloutOptions::default() };
    assert!(execute(&mut world, command()).unwrap_err().message.contains("no earlier successful release"));

    // A repeated command goes no further while the first one is on its way.
    up(&mut world, vec![service("api", "6")]);
    up(&mut world, vec![service("api", "7")]);
    execute(&mut world, command()).unwrap();
    roll_back(&mut world, None);
    assert!(state(&world).ends_with("api:6"), "{}", state(&world));
    roll_back(&mut world, None);
    assert!(state(&world).ends_with("api:1"), "{}", state(&world));
}

/// Lets time pass, during which tasks with the image `dies-after-SECONDS` fail after that time.
fn watch(world: &mut World, seconds: u64) {
    for _ in 0..seconds {
        let is_due = |task: &&Arc<Task>| {
            let lifetime = task.spec.container.image.strip_prefix("dies-after-").map(|text| text.parse().unwrap());
            let age = task.running_since.map(|since| world.now.since(since).as_secs());
            task.is_runnable() && lifetime.zip(age).is_some_and(|(lifetime, age): (u64, u64)| age >= lifetime)
        };
        let due: Vec<_> = world.tables.tasks.iter().filter(is_due).cloned().collect();
        for task in due {
            let status = TaskStatus {
                state: TaskState::Failed,
                error: "exit 1".into(),
                timestamp: world.now,
                ..TaskStatus::default()
            };
            world.write(vec![Action::Update(Task { status, ..Task::clone(&task) }.into())]);
        }
        world.pass(Duration::from_secs(1));
        world.write(rollout::plan(&world.tables, u64::MAX, world.now).0.actions);
    }
}

/// Returns a cluster with a receiver of alerts, and a first release of `api` and `worker`.
fn deployed() -> World {
    let mut world = site(Vec::new());
    up(&mut world, vec![service("api", "1"), service("worker", "1")]);
    world
}

fn events(world: &World) -> Vec<String> {
    world.tables.alert_receivers.iter().flat_map(|receiver| &receiver.events).map(ToString::to_string).collect()
}

fn problems(world: &World) -> Vec<String> {
    crate::problems::find(&world.tables, &[].into(), world.now).into_iter().map(|problem| problem.to_string()).collect()
}

#[test]
fn service_that_keeps_crashing_after_its_release_has_succeeded_fails_it() {
    let mut not_restarted = service("api", "dies-after-20");
    Arc::make_mut(&mut not_restarted.task_template).restart_policy = job("", "").task_template.restart_policy.clone();
    for (api, cause) in [
        (service("api", "dies-after-8"), "service api keeps crashing: exit 1"),
        (service("api", "dies-after-120"), "service api keeps crashing: exit 1"),
        (not_restarted, "service api has crashed, and is not restarted: exit 1"),
    ] {
        let mut world = deployed();
        let mut settings = skep_model::Cluster::clone(world.tables.cluster().unwrap());
        settings.spec.orchestration.task_history_retention_limit = 1;
        world.write(vec![Action::Update(settings.into())]);
        up(&mut world, vec![api, service("worker", "2")]);
        assert!(state(&world).starts_with("at 2; Succeeded Succeeded;"), "{}", state(&world));
        watch(&mut world, 310);
        assert_eq!(state(&world), format!("at 3; Succeeded ({cause}) Succeeded; api:1 worker:2"));
        let text =
            format!("release 2 of shop has failed, and only the code of api was rolled back to release 1: {cause}");
        assert_eq!(events(&world), [text.as_str()]);
        assert_eq!(problems(&world), [text]);
        up(&mut world, vec![service("api", "3")]);
        assert_eq!(problems(&world), [""; 0]);
    }
}

#[test]
fn monitoring_window_ends_and_blocks_no_other_release() {
    let mut world = deployed();
    up(&mut world, vec![service("api", "dies-after-200")]);
    watch(&mut world, 700);
    assert!(state(&world).starts_with("at 2; Succeeded Succeeded;"), "{}", state(&world));
    assert!(!world.tables.applications.has(Key::Changing));

    // The next release corrects the service.
    up(&mut world, vec![service("api", "dies-after-8")]);
    up(&mut world, vec![service("api", "4")]);
    watch(&mut world, 100);
    assert_eq!((state(&world).contains('('), events(&world).len()), (false, 0), "{}", state(&world));

    // The next release changes another service, which keeps its new version.
    up(&mut world, vec![service("api", "dies-after-8")]);
    up(&mut world, vec![service("worker", "6")]);
    watch(&mut world, 100);
    assert!(
        state(&world).ends_with("(service api keeps crashing: exit 1) Succeeded Succeeded; api:4 worker:6"),
        "{}",
        state(&world)
    );
}

#[test]
fn crashes_while_a_dependency_is_down_do_not_fail_a_release() {
    for is_stopped in [true, false] {
        let mut world = deployed();
        let depends_on = vec![Dependency { service: "worker".into(), ..Dependency::default() }];
        up(&mut world, vec![ServiceSpec { depends_on, ..service("api", "dies-after-8") }]);
        let worker = world.tables.services.by_name("worker").unwrap().clone();
        if is_stopped {
            execute(&mut world, Command::StopService { id: worker.id }).unwrap();
        } else {
            let mode = ServiceMode::Replicated { replicas: 0 };
            update(&mut world, ServiceSpec { mode, ..ServiceSpec::clone(&worker.spec) });
        }
        watch(&mut world, 100);
        assert!(state(&world).starts_with("at 2; Succeeded Succeeded;"), "{}", state(&world));
    }
}

#[test]
fn power_cuts_and_exits_with_code_0_do_not_fail_a_release() {
    let power_cut = Some(skep_model::task::Interruption::HostFailure);
    for (end, interruption) in [(TaskState::Failed, power_cut), (TaskState::Complete, None)] {
        let mut world = deployed();
        up(&mut world, vec![service("api", "2")]);
        for _ in 0..3 {
            let task = world.tables.tasks.iter().find(|task| task.is_runnable() && task.service_name == "api").unwrap();
            let status = TaskStatus { state: end, interruption, ..TaskStatus::default() };
            world.write(vec![Action::Update(Task { status, ..Task::clone(task) }.into())]);
            watch(&mut world, 30);
        }
        assert_eq!(state(&world), "at 2; Succeeded Succeeded; api:2 worker:1");
    }
}

#[test]
fn power_cut_just_after_the_start_of_a_task_does_not_fail_its_release() {
    for new in [service("api", "2"), starting_first(service("api", "2"))] {
        let mut world = deployed();
        let second = deployment(&world, vec![new]);
        submit(&mut world, second).unwrap();
        world.pass(Duration::from_secs(1));

        let task = world.tables.tasks.iter().find(|task| task.spec.container.image == "2").unwrap();
        assert_eq!(task.status.state, TaskState::Running);
        let interruption = Some(skep_model::task::Interruption::HostFailure);
        let status =
            TaskStatus { state: TaskState::Failed, interruption, timestamp: world.now, ..TaskStatus::default() };
        world.write(vec![Action::Update(Task { status, ..Task::clone(task) }.into())]);
        finish(&mut world);
        assert_eq!(state(&world), "at 2; Succeeded Succeeded; api:2 worker:1");
    }
}

#[test]
fn repeated_deployment_does_not_succeed_while_its_service_crashes() {
    // Try each moment of the restart delay, and of the task's short run.
    for seconds in 0..12 {
        let mut world = site(Vec::new());
        let deploy = |world: &mut World| {
            let crashing = deployment(world, vec![service("api", "dies-after-2")]);
            submit(world, crashing).unwrap();
        };
        deploy(&mut world);
        while current(&world).state == ReleaseState::Deploying {
            watch(&mut world, 1);
        }
        watch(&mut world, seconds + 15);

        deploy(&mut world);
        watch(&mut world, 400);
        assert!(!current(&world).has_ever_succeeded(), "after {seconds} s: {}", state(&world));
    }
}

#[test]
fn way_back_does_not_lead_to_a_failed_release() {
    let mut world = deployed();
    let mut second = deployment(&world, vec![service("api", "bad")]);
    second.options.no_rollback = true;
    world.deploy(second);
    up(&mut world, vec![starting_first(service("api", "bad"))]);

    let ReleaseState::Failed(failure) = &current(&world).state else { panic!("{}", state(&world)) };
    assert!(failure.advice("shop").to_string().contains("skep rollback -p shop 1"), "{failure:?}");
}

#[test]
fn worker_that_ends_itself_restarts_at_once_and_is_no_problem() {
    let mut world = site(vec![service("worker", "1")]);
    for _ in 0..5 {
        watch(&mut world, 10);
        let mut task = Task::clone(world.tables.tasks.iter().find(|task| task.is_runnable()).unwrap());
        task.status = TaskStatus { state: TaskState::Complete, timestamp: world.now, ..TaskStatus::default() };
        world.write(vec![Action::Update(task.into())]);
        world.pass(Duration::ZERO);
        assert_eq!((state(&world).as_str(), problems(&world)), ("at 1; Succeeded; worker:1", Vec::new()));
    }
}

#[test]
fn release_says_that_it_waits_for_an_old_task() {
    let mut world = deployed();
    let second = deployment(&world, vec![service("api", "2")]);
    submit(&mut world, second).unwrap();
    // The old task is told to stop once the new one has its image.
    for _ in 0..2 {
        world.work();
        let plan = crate::services::tests::plan(&world.tables, world.now, &mut skep_model::TaskId::random);
        world.write(plan.transaction.actions);
    }
    let all = progress(&world.tables, world.tables.applications.by_name("shop").unwrap(), world.now);
    let details = all.into_iter().map(|(_, progress)| progress.detail).collect::<String>();
    for text in [details, problems(&world).concat()] {
        assert!(text.contains("old task has finished its requests"), "{text}");
    }
}

#[test]
fn each_automatic_rollback_is_one_event_for_the_receivers() {
    let mut world = deployed();
    let config = UpdateConfig { failure_action: FailureAction::Rollback, ..UpdateConfig::ABSENT };
    let rolls_back = ServiceSpec { update_config: Some(config), ..service("api", "bad") };
    up(&mut world, vec![service("api", "bad")]);
    up(&mut world, vec![rolls_back.clone()]);
    update(&mut world, rolls_back);
    let events = events(&world);
    let starts: Vec<_> = events.iter().map(|text| text.split(':').next().unwrap()).collect();
    assert_eq!(
        starts,
        [
            "release 2 of shop was rolled back to release 1",
            "release 3 of shop was rolled back to release 1",
            "the update of service api has failed, and was rolled back",
        ]
    );
}

#[test]
fn scheduled_job_never_runs_the_version_whose_migration_has_failed() {
    let mut world = cluster();
    let version = |migration: &str, image: &str| {
        let schedule = Some(Schedule { cron: "*/10 * * * * *".into(), ..Schedule::default() });
        after_migration(migration, ServiceSpec { schedule, ..job("cron", image) })
    };
    up(&mut world, version("1", "1"));
    let second = deployment(&world, version("bad", "2"));
    submit(&mut world, second).unwrap();
    world.pass(Duration::from_secs(15));
    finish(&mut world);
    world.pass(Duration::from_secs(15));
    let cron = world.tables.services.by_name("cron").unwrap();
    let images: Vec<_> = world.tables.tasks_of_service(cron.id).map(|task| &*task.spec.container.image).collect();
    assert!(images.len() >= 2 && images.iter().all(|image| *image == "1"), "{images:?}");
}

#[test]
fn outdated_task_keeps_its_port_and_gets_the_current_time_for_draining() {
    let mut world = cluster();
    let version = |image, route| starting_first(written("api", image, route));
    let ports = |world: &World| {
        let live = world.tables.tasks.iter().filter(|task| task.is_runnable());
        let targets =
            live.flat_map(|task| task.targets.values().map(|target| (task.spec.container.image.clone(), target.port)));
        Vec::from_iter(std::collections::BTreeSet::from_iter(targets))
    };
    // A correction of the port alone applies to the running task.
    up(&mut world, vec![version("1", "shop.test:81")]);
    up(&mut world, vec![version("1", "shop.test:80")]);
    assert_eq!(ports(&world), [("1".into(), 80)]);

    let mut second = version("2", "shop.test:90");
    second.routes[0].drain_timeout = Some(Nanos::from_secs(7));
    let second = deployment(&world, vec![second]);
    submit(&mut world, second).unwrap();
    let plan = crate::services::tests::plan(&world.tables, world.now, &mut skep_model::TaskId::random);
    world.write(plan.transaction.actions);
    assert_eq!(ports(&world), [("1".into(), 80), ("2".into(), 90)]);
    finish(&mut world);
    let old = world.tables.tasks.iter().find(|task| task.spec.container.image == "1").unwrap();
    assert_eq!((old.desired_state, old.drain_timeout), (TaskState::Shutdown, Some(Nanos::from_secs(7))));
}

#[test]
fn outdated_image_is_noted_until_it_is_deployed_and_reported_once_a_week() {
    const DAY: Duration = Duration::from_secs(24 * 3600);
    let mut world = site(vec![service("db", "postgres:17@sha256:1")]);
    assert!(image_check::due_services(&world.tables, world.now).is_none());
    let check_images = |world: &mut World, is_reachable: bool| {
        world.now = world.now.plus(DAY);
        let (services, is_complete) = image_check::due_services(&world.tables, world.now).unwrap();
        let found = services.iter().filter(|service| is_reachable && service.spec.name == "db").map(|service| {
            let deployed = service.spec.task_template.container.image.clone();
            let tag = "postgres:17".to_owned();
            let (since, digest_since, digest) = (Timestamp::NEVER, Timestamp::NEVER, String::new());
            OutdatedImage { service: service.id, deployed, tag, is_base: false, since, digest, digest_since }
        });
        let result = image_check::CheckResult { is_complete, outdated: found.collect(), ..Default::default() };
        execute(world, Command::ReportImageCheck { result }).unwrap();
    };

    world.now = world.now.plus(7 * DAY);
    check_images(&mut world, true);
    let notes = image_check::notes(&world.tables);
    assert!(notes[0].contains("postgres:17 (since ") && notes[0].ends_with("'skep up --refresh'"), "{notes:?}");
    for day in 1..7 {
        check_images(&mut world, day % 2 == 0);
        assert_eq!((image_check::notes(&world.tables), events(&world).len()), (notes.clone(), 1));
    }
    check_images(&mut world, true);
    assert_eq!(events(&world).len(), 2);

    compose_up(&mut world, vec![service("db", "postgres:17@sha256:2")]);
    assert_eq!(image_check::notes(&world.tables), [""; 0]);
}
