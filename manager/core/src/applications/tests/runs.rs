//! Tests the single runs of services.

use skep_model::container::MountKind;
use skep_model::one_off::OneOffSpec;
use skep_model::{ManagedVolumeId, ServiceId};

use super::risks::add_deployer;
use super::*;

fn database() -> ServiceSpec {
    written("db", "1", "data:/data")
}

/// Returns the deployment for a run of `spec`, from files that also have the deployed services.
fn files(world: &World, spec: ServiceSpec) -> Deployment {
    let unselected = world.tables.services.iter().map(|service| service.spec.name.clone());
    let unselected = unselected.filter(|name| *name != spec.name).collect();
    Deployment { unselected, ..compose(world, vec![spec]) }
}

fn run_as(world: &mut World, user: Principal, deployment: Deployment) -> Result<ServiceId, String> {
    let command = Command::RunService { deployment: Box::new(deployment), spec: OneOffSpec::default() };
    match execute_as(world, user, command) {
        Ok(Outcome::Created(id)) => Ok(id.parse().unwrap()),
        other => Err(format!("{other:?}")),
    }
}

fn run(world: &mut World, spec: ServiceSpec) -> Result<ServiceId, String> {
    run_as(world, Principal::Root, files(world, spec))
}

fn run_deployed(world: &mut World, name: &str, args: &[&str]) -> Result<Outcome, ControlError> {
    let service = world.tables.services.by_name(name).unwrap().id;
    let spec = OneOffSpec { args: args.iter().map(|&arg| arg.to_owned()).collect(), ..OneOffSpec::default() };
    execute(world, Command::CreateOneOff { service, spec })
}

#[test]
fn service_of_the_files_runs_once_next_to_its_data_without_a_release() {
    let mut world = site(vec![database()]);
    let before = world.tables.services.by_name("db").unwrap().clone();
    let id = run(&mut world, written("dump", "bad", "data:/data, out:/out, 8000:80, a.test:80")).unwrap();
    execute(&mut world, Command::RenewOneOff { id, is_attached: true }).unwrap();
    world.pass(Duration::from_secs(10));

    let tasks = Vec::from_iter(world.tables.tasks_of_service(id));
    let db_node = world.tables.tasks_of_service(before.id).next().unwrap().node_id;
    assert_eq!((tasks.len(), tasks[0].status.state, tasks[0].node_id), (1, TaskState::Failed, db_node));
    assert!(tasks[0].is_one_off && tasks[0].mesh_ports.is_empty());
    assert!(world.tables.managed_volumes.get(ManagedVolumeId::of("out")).unwrap().is_shared());
    assert_eq!(world.tables.services.by_name("db"), Some(&before));
    check(&world, &["at 1; Succeeded; db:1"]);

    world.pass(Duration::from_secs(20));
    world.pass(Duration::from_secs(20));
    assert!(world.tables.services.get(id).is_none_or(|job| job.removed), "the lease has expired");
}

#[test]
fn run_creates_its_network_and_secret_before_the_first_release() {
    let mut world = cluster();
    let deployment = Deployment { secrets: secret("1"), ..files(&world, with_secret(service("setup", "1"))) };
    run_as(&mut world, Principal::Root, deployment).unwrap();
    assert!(world.tables.networks.by_name("shop").is_some() && world.tables.secrets.by_name("key").is_some());
    assert_eq!(world.tables.releases.len(), 0);
}

#[test]
fn run_is_no_second_writer() {
    let mut world = site(vec![database()]);
    assert!(run_deployed(&mut world, "db", &[]).unwrap_err().message.contains("A second db would write"));
    assert!(run(&mut world, database()).unwrap_err().contains("A second db would write"));
    let renamed = compose(&world, vec![written("postgres", "1", "data:/data")]);
    assert!(run_as(&mut world, Principal::Root, renamed).unwrap_err().contains("while db still does"));
    run_deployed(&mut world, "db", &["pg_dump"]).unwrap();

    let id = world.tables.services.by_name("db").unwrap().id;
    execute(&mut world, Command::StopService { id }).unwrap();
    run_deployed(&mut world, "db", &[]).unwrap();
}

#[test]
fn files_can_allow_a_second_writer() {
    let mut world = cluster();
    world.deploy(Deployment { per_replica: [("data".into(), false)].into(), ..compose(&world, vec![database()]) });
    run_deployed(&mut world, "db", &[]).unwrap();
}

#[test]
fn deployer_runs_nothing_that_it_could_not_deploy() {
    let mut world = site(vec![service("api", "1")]);
    let deployer = add_deployer(&mut world);
    let mut attempt = |change: fn(&mut skep_model::container::ContainerSpec)| {
        let mut spec = service("shop_tool", "1");
        change(&mut Arc::make_mut(&mut spec.task_template).container);
        let deployment = files(&world, spec);
        run_as(&mut world, deployer, deployment).map(drop)
    };
    assert_eq!(attempt(|_| {}), Ok(()));
    assert!(attempt(|container| container.privileged = true).unwrap_err().contains("is privileged"));
    assert!(attempt(|container| container.image = "foreign".into()).unwrap_err().contains("is not part of shop"));
    let refusal = attempt(|container| {
        let bind = Mount { kind: MountKind::Bind, source: "/".into(), target: "/host".into(), ..Mount::default() };
        container.mounts.push(bind);
    });
    assert!(refusal.unwrap_err().contains("mounts / of the host"));
}

#[test]
fn run_does_not_ignore_that_its_network_should_be_internal() {
    let mut world = site(vec![service("api", "1")]);
    let mut deployment = files(&world, service("tool", "1"));
    deployment.networks[0].internal = true;
    assert!(run_as(&mut world, Principal::Root, deployment).unwrap_err().contains("is not internal yet"));
}
