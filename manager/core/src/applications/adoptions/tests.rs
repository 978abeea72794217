//! Tests adoptions against a model of Docker, in which any step can fail and any node can be away.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use skep_model::adoption::{AdoptionPhase as Phase, AdoptionWork, DataSource, DockerHost, SourceKind};
use skep_model::container::{Mount, MountKind};
use skep_model::managed_volume::CopyState;
use skep_model::schedule::Schedule;
use skep_model::user::Principal;
use skep_model::work::{Action as WorkAction, WorkError, WorkOutput, WorkResult};
use skep_model::{Adoption, CopyId, NodeId, NodeState, ServiceMode, ServiceSpec, TaskState};
use skep_tables::{Action, Transaction};

use super::*;
use crate::applications::{Deployment, ServiceRequest, rollout};
use crate::control::{Command, RequestId, change};
use crate::services::tests::{World, replicated};

const NODES: [u128; 2] = [1, 2];

/// A cluster, and a Docker that runs the service `dbN` with one volume on each node `N`.
struct Site {
    world: World,
    /// For each node, whether Docker's container runs, and the number of its writes.
    docker: BTreeMap<NodeId, (bool, u64)>,
    /// The number of Docker's writes that each copy has.
    copies: BTreeMap<CopyId, u64>,
}

fn request(image: &str) -> AdoptionRequest {
    let deployment = Deployment { application: "shop".into(), ..Deployment::default() };
    let mut request = AdoptionRequest { deployment, ..AdoptionRequest::default() };
    for number in NODES {
        let node = NodeId::from_u128(number);
        let mut spec = ServiceSpec { name: format!("shop_db{number}"), ..ServiceSpec::default() };
        let container = &mut Arc::make_mut(&mut spec.task_template).container;
        container.image = image.into();
        container.mounts.push(Mount {
            source: format!("shop_data{number}"),
            target: "/data".into(),
            ..Mount::default()
        });
        let (service, target, path) = (spec.name.clone(), "/data".into(), "/docker/data".into());
        request.sources.push(DataSource { node, service, replica: 1, target, path, kind: SourceKind::Volume });
        request.docker.hosts.insert(node, DockerHost::default());
        request.deployment.services.push(ServiceRequest { spec, ..ServiceRequest::default() });
    }
    request
}

/// Adds the application `tools`, with a proxy that looks for services through the socket, and a scheduled job.
fn with_tools(mut request: AdoptionRequest, proxy_image: &str) -> Box<AdoptionRequest> {
    let service = |name: &str, image: &str| {
        let mut spec = ServiceSpec { name: format!("tools_{name}"), ..ServiceSpec::default() };
        Arc::make_mut(&mut spec.task_template).container.image = image.into();
        ServiceRequest { spec, ..ServiceRequest::default() }
    };
    let mut proxy = service("proxy", proxy_image);
    let path = "/var/run/docker.sock".to_owned();
    let socket = Mount { kind: MountKind::Bind, source: path.clone(), target: path, ..Mount::default() };
    Arc::make_mut(&mut proxy.spec.task_template).container.mounts.push(socket);
    let mut job = service("job", "job");
    job.spec.mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
    job.spec.schedule = Some(Schedule { cron: "* * * * * *".into(), ..Schedule::default() });
    let deployment = Deployment { application: "tools".into(), services: vec![proxy, job], ..Deployment::default() };
    request.others.push(AdoptionRequest { deployment, ..AdoptionRequest::default() });
    Box::new(request)
}

impl Site {
    fn new() -> Self {
        let mut world = World::new(3, replicated(0));
        world.write(vec![Action::Create(skep_model::fixtures::cluster().into())]);
        world.outcome = |task| if task.spec.container.image == "bad" { TaskState::Failed } else { TaskState::Running };
        Self {
            world,
            docker: NODES.map(|number| (NodeId::from_u128(number), (true, 0))).into(),
            copies: BTreeMap::new(),
        }
    }

    fn write(&mut self, transaction: Transaction) {
        if !transaction.is_empty() {
            self.world.write(transaction.actions);
        }
    }

    fn execute(&mut self, command: Command) -> Result<(), String> {
        let changed = change(
            &self.world.tables,
            &Default::default(),
            RequestId::random(),
            Principal::Root,
            command,
            self.world.now,
        );
        self.write(changed.map_err(|error| error.message)?.0);
        Ok(())
    }

    fn adopt(&mut self, image: &str) -> Result<(), String> {
        self.execute(Command::Adopt { request: Box::new(request(image)) })
    }

    fn runs(&self, service: &str) -> bool {
        self.world
            .tables
            .tasks
            .iter()
            .any(|task| task.service_name == service && task.status.state == TaskState::Running)
    }

    fn adoption(&self) -> &Adoption {
        self.world.tables.adoptions.by_name("shop").unwrap()
    }

    fn skep_runs_on(&self, node: NodeId) -> bool {
        let mut tasks = self.world.tables.tasks.iter().filter(|task| task.service_name.starts_with("shop_"));
        tasks.any(|task| task.node_id == Some(node) && task.status.state == TaskState::Running)
    }

    fn perform(&mut self, node: NodeId, work: &AdoptionWork) {
        let (runs, writes) = self.docker.get_mut(&node).unwrap();
        match work.phase {
            Phase::Copying | Phase::Finishing => {
                self.copies.extend(work.copies.iter().map(|(copy, _)| (*copy, *writes)))
            }
            Phase::Stopping => *runs = false,
            Phase::Returning => *runs = true,
            _ => {}
        }
    }

    /// Lets a second pass. `fault` returns the error of a node's work, and whether the work had its effect anyway.
    fn step(&mut self, fault: &mut dyn FnMut() -> Option<(WorkError, bool)>) {
        self.world.now = self.world.now.plus(Duration::from_secs(1));
        self.world.settle();
        self.write(rollout::plan(&self.world.tables, u64::MAX, self.world.now).0);
        self.write(plan(&self.world.tables, self.world.now).0);
        for node in NODES.map(NodeId::from_u128) {
            let is_up = self.world.tables.nodes.get(node).unwrap().status.state == NodeState::Ready;
            for work in work_of_node(&self.world.tables, node).filter(|_| is_up).collect::<Vec<_>>() {
                let WorkAction::Adopt(order) = &work.action else { unreachable!() };
                let fault = fault().filter(|(error, _)| error.is_temporary || order.phase != Phase::Returning);
                if fault.as_ref().is_none_or(|(_, has_effect)| *has_effect) {
                    self.perform(node, order);
                }
                let outcome = fault.map_or_else(|| Ok(WorkOutput::default()), |(error, _)| Err(error));
                self.write(
                    record_result(&self.world.tables, node, &WorkResult { id: work.id, outcome }, self.world.now)
                        .unwrap(),
                );
            }
            let (runs, writes) = self.docker.get_mut(&node).unwrap();
            *writes += u64::from(*runs);
        }

        let docker_runs = self.docker.values().any(|(runs, _)| *runs);
        assert!(!docker_runs || !self.runs("tools_proxy"), "the proxy runs next to Docker");
        assert!(!self.runs("tools_job") || self.adoption().is_open, "a schedule has begun too early");
        for (&node, &(_, writes)) in self.docker.iter().filter(|(node, _)| self.skep_runs_on(**node)) {
            assert!(!docker_runs, "both run in {:?}", self.adoption().phase);
            let volume = self.world.tables.managed_volumes.iter().find_map(|volume| volume.current_on(node));
            assert_eq!(self.copies[&volume.unwrap().id], writes, "a task runs on incomplete data");
        }
    }

    fn finish(&mut self) -> Phase {
        for _ in 0..600 {
            self.step(&mut || None);
            if self.adoption().phase.has_ended() {
                let is_adopted = self.adoption().phase == Phase::Adopted;
                for (&node, &(runs, _)) in &self.docker {
                    assert_eq!((self.skep_runs_on(node), runs), (is_adopted, !is_adopted), "{:?}", self.adoption());
                }
                return self.adoption().phase;
            }
        }
        panic!("it never ends: {:?}", self.adoption());
    }

    fn states(&self) -> Vec<CopyState> {
        let volume = self.world.tables.managed_volumes.get(skep_model::ManagedVolumeId::of("shop_data1"));
        volume.iter().flat_map(|volume| &volume.copies).map(|copy| copy.state).collect()
    }
}

#[test]
fn application_moves_in_goes_back_and_moves_in_again() {
    let mut site = Site::new();
    site.adopt("db").unwrap();
    let deployment = Box::new(request("db").deployment);
    let refusal = site.execute(Command::Deploy { deployment }).unwrap_err();
    assert!(refusal.contains("cannot start during the adoption"), "{refusal}");
    assert_eq!(site.finish(), Phase::Adopted);
    assert!(site.adoption().request.is_empty(), "the record keeps no secrets");
    assert!(site.adopt("db").unwrap_err().contains("already runs"));

    site.execute(Command::UndoAdoption { application: "shop".into() }).unwrap();
    assert_eq!((site.finish(), site.states()), (Phase::Returned, vec![CopyState::Current]));
    site.adopt("db").unwrap();
    assert_eq!((site.finish(), site.states()), (Phase::Adopted, vec![CopyState::Trashed, CopyState::Current]));
}

#[test]
fn unhealthy_application_goes_back_by_itself() {
    let mut site = Site::new();
    site.adopt("bad").unwrap();
    assert_eq!((site.finish(), site.states()), (Phase::Returned, vec![CopyState::Trashed]));
    assert!(site.adoption().error.as_ref().unwrap().contains("shop_db"));
}

#[test]
fn clients_stay_out_until_all_services_run() {
    let mut site = Site::new();
    let mut request = Box::new(request("db"));
    Arc::make_mut(&mut request.deployment.services[1].spec.task_template).container.image = "bad".into();
    site.execute(Command::Adopt { request }).unwrap();
    while site.adoption().phase <= Phase::Starting {
        assert!(!site.adoption().is_open);
        site.step(&mut || None);
    }
}

#[test]
fn applications_move_together_and_the_proxy_starts_last() {
    let mut site = Site::new();
    site.execute(Command::Adopt { request: with_tools(request("db"), "proxy") }).unwrap();
    while !site.runs("shop_db1") {
        site.step(&mut || None);
    }
    assert!(!site.runs("tools_proxy"));
    assert_eq!(site.finish(), Phase::Adopted);
    site.step(&mut || None);
    assert!(site.runs("tools_proxy") && site.runs("tools_job"));
    assert!(
        site.world.tables.tasks.iter().filter(|task| task.service_name == "tools_proxy").all(|task| task.is_adopted)
    );

    site.execute(Command::UndoAdoption { application: "tools".into() }).unwrap();
    assert_eq!(site.finish(), Phase::Returned);
}

#[test]
fn broken_application_goes_back_with_all_others() {
    let mut site = Site::new();
    site.execute(Command::Adopt { request: with_tools(request("db"), "bad") }).unwrap();
    assert_eq!(site.finish(), Phase::Returned);
    assert!(site.adoption().error.as_ref().unwrap().contains("tools_proxy") && !site.adoption().is_open);
}

#[test]
fn failure_after_clients_were_let_in_leaves_the_way_back_to_a_person() {
    let mut site = Site::new();
    site.adopt("db").unwrap();
    while !site.adoption().is_open {
        site.step(&mut || None);
    }
    site.world.outcome = |_| TaskState::Failed;
    let fail = |task: &Arc<skep_model::Task>| {
        let mut task = skep_model::Task::clone(task);
        task.status.state = TaskState::Failed;
        Action::Update(task.into())
    };
    let failures = site.world.tables.tasks.iter().map(fail).collect();
    site.world.write(failures);
    while site.adoption().phase == Phase::Starting {
        site.step(&mut || None);
    }
    assert_eq!(site.adoption().phase, Phase::Adopted);
    assert!(site.adoption().error.as_ref().unwrap().contains("shop_db"));
}

#[test]
fn files_that_are_used_in_place_keep_their_node_and_are_not_split() {
    let mut request = request("db");
    request.deployment.host_node = Some(NodeId::from_u128(1));
    let service = &mut request.deployment.services[1];
    service.needs_host_files = true;
    let bind = Mount { kind: MountKind::Bind, source: "/docker".into(), target: "/data".into(), ..Mount::default() };
    Arc::make_mut(&mut service.spec.task_template).container.mounts = vec![bind];
    request.sources[1].path = "/docker".into();
    request.sources.iter_mut().for_each(|source| source.kind = SourceKind::Bind);
    let site = Site::new();
    let plan = |request: &AdoptionRequest| dry_run(&site.world.tables, request, site.world.now).unwrap();
    assert_eq!(plan(&request).deployed[0].after.services[1].spec.task_template.files_node, Some(NodeId::from_u128(2)));
    assert_eq!(plan(&request).copies.len(), 1);

    // The directory of the first service is now in the bind mount of the second.
    request.sources[1].node = NodeId::from_u128(1);
    assert_eq!(plan(&request).copies, []);
}

#[test]
fn exactly_one_side_runs_on_complete_data_whatever_fails() {
    let mut ends = BTreeMap::new();
    for seed in 0..150 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut site = Site::new();
        let set_state = |site: &mut Site, number, state| {
            let now = site.world.now;
            site.world.node(number, |node| (node.status.state, node.status.since) = (state, now));
        };
        for _ in 0..rng.random_range(1..60) {
            match rng.random_range(0..20) {
                0..=2 => drop(site.adopt(if rng.random_ratio(1, 5) { "bad" } else { "db" })),
                3..=5 => {
                    let request = with_tools(request("db"), if rng.random_ratio(1, 5) { "bad" } else { "proxy" });
                    drop(site.execute(Command::Adopt { request }));
                }
                6 => drop(site.execute(Command::UndoAdoption { application: "shop".into() })),
                7 => set_state(&mut site, rng.random_range(1..=2), NodeState::Down),
                8..=10 => set_state(&mut site, rng.random_range(1..=2), NodeState::Ready),
                11 => site.world.now = site.world.now.plus(Duration::from_secs(40)),
                _ => {}
            }
            site.step(&mut || {
                let error = WorkError { message: "fault".into(), is_temporary: rng.random_ratio(3, 4) };
                rng.random_ratio(1, 6).then(|| (error, rng.random()))
            });
        }
        NODES.into_iter().for_each(|number| set_state(&mut site, number, NodeState::Ready));
        if !site.world.tables.adoptions.is_empty() {
            site.world.pass(Duration::from_secs(60));
            *ends.entry(site.finish()).or_insert(0) += 1;
        }
    }
    assert!(ends[&Phase::Adopted] > 10 && ends[&Phase::Returned] > 10, "{ends:?}");
}
