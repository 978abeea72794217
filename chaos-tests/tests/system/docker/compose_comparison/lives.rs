//! Lets the same random events happen to a project under `docker compose` and under `skep up`. After each event, the
//! same containers must run, with the same files and number of runs, and reach the same services.
//!
//! `SKEP_TEST_SEED` sets the seed, and `SKEP_COMPOSE_EVENTS` the number of rounds: 8, or 100 in `make soak`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use anyhow::{Context as _, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand::SeedableRng as _;
use rand::rngs::Xoshiro256PlusPlus;
use skep_chaos_tests::{
    ApiClient, Dockerd, Host, LIMIT, Terminal, TestCluster, is_soak, require_root, wait_for, within_network_of,
};

use super::deployment::{get, poll};
use super::project::Dice;
use super::use_own_name_server;

const SERVICES: [&str; 3] = ["a", "b", "c"];
const PROJECTS: u16 = 3;
/// The hosts of Skep's manager, of its worker with all tasks, and of Docker.
const MANAGER: usize = 1;
const WORKER: usize = 2;
const DOCKER: usize = 4;

/// Something that happens to one service of a project.
#[derive(Clone, Copy, Debug)]
enum Event {
    Kill,
    /// The health check fails, and then passes again.
    FailHealth,
    Stop,
    Start,
    Restart,
    /// The service gets another variable, and the project is deployed.
    Edit,
}

/// Something that happens to all projects.
#[derive(Clone, Copy, Debug)]
enum HostEvent {
    RestartDaemon,
    Reboot,
}

/// What can be observed of a project: a line for each running container, and for each published port.
type Observation = BTreeMap<String, String>;

#[test]
fn containers_live_as_with_docker_compose() {
    require_root!();
    let cluster = TestCluster::new(4);
    use_own_name_server(&cluster);
    let Some(docker) = Dockerd::install_with(cluster.host(DOCKER), r#""live-restore": true,"#) else { return };
    cluster.hosts().take(2).for_each(Host::start_daemon);
    cluster.form_swarm_of(2, 1);
    import_image(cluster.host(MANAGER), &docker);
    let lab = Lab { cluster: &cluster, docker: &docker };

    let variable = |name, default: u64| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let seed = variable("SKEP_TEST_SEED", 1);
    let mut dice = Dice(Xoshiro256PlusPlus::seed_from_u64(seed));
    let mut projects = Vec::from_iter((0..PROJECTS).map(|number| Project::generate(number, &mut dice)));
    for_each(&mut projects, |project| {
        project.deploy(lab);
        project.compare(lab, &format!("seed {seed}"));
    });

    // Compose would not recognize the tasks, and start a second writer on their volumes.
    let (file, skep) = ("services: {a: {image: life, network_mode: none}}", cluster.host(MANAGER).socket());
    let compose_run =
        format!("echo '{file}' >run.yaml; DOCKER_HOST={skep} docker compose -p life0 -f run.yaml run -T a true");
    assert!(docker.fails(&compose_run).contains("skep service run"));

    for round in 1..=variable("SKEP_COMPOSE_EVENTS", if is_soak() { 100 } else { 8 }) {
        // Each host event comes regularly, so that a short run has both.
        let host_event = [None, Some(HostEvent::RestartDaemon), None, Some(HostEvent::Reboot)][round as usize % 4];
        for_each(&mut projects, |project| {
            project.mark(lab, round);
            project.take_random_step(lab);
        });
        if let Some(event) = host_event {
            lab.apply(event);
            for_each(&mut projects, |project| project.compare(lab, &format!("{event:?}")));
        }
    }
}

/// Runs `work` for all projects at the same time.
fn for_each(projects: &mut [Project], work: impl Fn(&mut Project) + Sync) {
    std::thread::scope(|scope| {
        for project in projects {
            scope.spawn(|| work(project));
        }
    });
}

fn import_image(node: &Host, docker: &Dockerd<'_>) {
    node.import("life", &["ENV PATH=/bin", r#"CMD ["/life/serve"]"#], |root| {
        fs::create_dir_all(root.join("life/cgi-bin")).unwrap();
        fs::write(root.join("life/serve"), include_str!("life.sh")).unwrap();
        fs::set_permissions(root.join("life/serve"), fs::Permissions::from_mode(0o755)).unwrap();
        symlink("/life/serve", root.join("life/cgi-bin/report")).unwrap();
        let options = r#"-c 'ENV PATH=/bin' -c 'CMD ["/life/serve"]'"#;
        docker.shell(&format!("tar -C {} -c . | docker import {options} - life", root.display()));
    });
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Engine {
    Docker,
    Skep,
}

const ENGINES: [Engine; 2] = [Engine::Docker, Engine::Skep];

#[derive(Clone, Copy)]
struct Lab<'a> {
    cluster: &'a TestCluster,
    docker: &'a Dockerd<'a>,
}

impl Lab<'_> {
    fn apply(self, event: HostEvent) {
        let worker = self.cluster.host(WORKER);
        self.docker.stop(Signal::SIGTERM);
        match event {
            HostEvent::RestartDaemon => worker.stop_daemon(),
            HostEvent::Reboot => {
                self.docker.end_containers();
                worker.power().cut();
            }
        }
        self.docker.start();
        worker.power().on();
    }
}

/// A container, as the Engine API describes it.
#[derive(Debug)]
struct Container {
    /// `None` if it has exited.
    pid: Option<u32>,
    health: String,
}

struct Project {
    name: String,
    /// The published port of the first service. The others follow it.
    first_port: u16,
    /// The random settings of each service.
    settings: [String; 3],
    versions: [u32; 3],
    dice: Dice,
    /// The events so far, for the report of a difference.
    history: Vec<String>,
}

impl Project {
    fn generate(number: u16, dice: &mut Dice) -> Self {
        let settings = SERVICES.map(|name| {
            // With `always`, Docker would also start a stopped container after a reboot.
            let policy = dice.pick(&["unless-stopped", "unless-stopped", "on-failure", "'no'"]);
            let volumes = if dice.chance(40) { format!("['data-{name}:/data']") } else { "[]".to_owned() };
            format!("restart: {policy}, volumes: {volumes}")
        });
        let dice = Dice(Xoshiro256PlusPlus::from_rng(&mut dice.0));
        let first_port = 8000 + 10 * number;
        Self { name: format!("life{number}"), first_port, settings, versions: [1; 3], dice, history: Vec::new() }
    }

    fn text(&self) -> String {
        let mut text = "volumes: {data-a: {}, data-b: {}, data-c: {}}\nservices:\n".to_owned();
        for (index, port) in (0..SERVICES.len()).zip(self.first_port..) {
            let (name, settings, version) = (SERVICES[index], &self.settings[index], self.versions[index]);
            text += &format!(
                "  {name}: {{image: life, {settings}, environment: {{VERSION: {version}}}, ports: ['{port}:80'], \
                 labels: {{project: {}, service: {name}}}, \
                 healthcheck: {{test: test ! -e /dev/shm/sick, interval: 1s, timeout: 20s, retries: 1}}, \
                 deploy: {{placement: {{constraints: [node.hostname==n{WORKER}]}}, update_config: {{monitor: 100ms}}}}}}\n",
                self.name
            );
        }
        text
    }

    /// Runs a command of `docker compose` or of `skep`.
    fn run(&self, lab: Lab<'_>, engine: Engine, arguments: &str) {
        let host = lab.cluster.host(if engine == Engine::Docker { DOCKER } else { MANAGER });
        let shell = Terminal::new(host, host.dir().join(&self.name));
        shell.write("compose.yaml", &self.text());
        let ran = match engine {
            Engine::Docker => lab.docker.run(&format!("cd {}; docker compose {arguments}", self.name)),
            Engine::Skep => shell.run(&format!("skep {arguments}")),
        };
        assert!(ran.success, "{arguments} has failed on {}: {}\n{}", host.name(), ran.stdout, self.describe());
    }

    fn deploy(&self, lab: Lab<'_>) {
        self.run(lab, Engine::Docker, "up --detach");
        // The next kills are no reason to undo the edit.
        self.run(lab, Engine::Skep, "up --no-rollback");
    }

    fn take_random_step(&mut self, lab: Lab<'_>) {
        use Event::{Edit, FailHealth, Kill, Restart, Start, Stop};
        let event = self.dice.pick(&[Kill, Kill, FailHealth, Stop, Start, Restart, Edit]);
        let index = self.dice.pick(&[0, 1, 2]);
        let service = SERVICES[index];
        let step = format!("{event:?} {service}");
        match event {
            Kill => ENGINES.into_iter().for_each(|engine| self.kill(lab, engine, service)),
            FailHealth => {
                self.set_health(lab, service, "sicken", "unhealthy");
                self.compare(lab, &format!("{service} is unhealthy"));
                self.set_health(lab, service, "heal", "healthy");
            }
            Stop | Start | Restart => {
                ENGINES.into_iter().for_each(|engine| self.run(lab, engine, &step.to_lowercase()));
            }
            Edit => {
                self.versions[index] += 1;
                self.deploy(lab);
            }
        }
        self.compare(lab, &step);
    }

    fn kill(&self, lab: Lab<'_>, engine: Engine, service: &str) {
        let Some(pid) = self.settled(lab, engine)[service].pid else { return };
        kill(Pid::from_raw(pid.try_into().unwrap()), Signal::SIGKILL).unwrap();
        self.await_container(lab, engine, service, |container| container.pid != Some(pid));
    }

    fn set_health(&self, lab: Lab<'_>, service: &str, action: &str, health: &str) {
        for engine in ENGINES {
            let Some(pid) = self.settled(lab, engine)[service].pid else { continue };
            ask(pid, action).unwrap();
            // Docker does not act on the result, and version 20.10 runs no more checks after a restart of its daemon.
            if engine == Engine::Skep {
                self.await_container(lab, engine, service, |container| container.health == health);
            }
        }
    }

    /// Lets each running container write the number of the round, inside and outside of its volume.
    fn mark(&self, lab: Lab<'_>, round: u64) {
        for engine in ENGINES {
            for pid in self.settled(lab, engine).values().filter_map(|container| container.pid) {
                ask(pid, &format!("mark={round}")).unwrap();
            }
        }
    }

    /// Waits until Skep's project looks like Docker's.
    fn compare(&mut self, lab: Lab<'_>, step: &str) {
        self.history.push(step.to_owned());
        let observe = |engine| self.observe(lab, engine).map_err(|error| format!("{error:#}"));
        let (docker, skep) = poll(|| (observe(Engine::Docker), observe(Engine::Skep)), |(a, b)| a.is_ok() && a == b);
        assert!(docker.is_ok() && docker == skep, "Docker: {docker:#?}\nSkep: {skep:#?}\n{}", self.describe());
    }

    fn describe(&self) -> String {
        format!("{}after {:?}", self.text(), self.history)
    }

    fn observe(&self, lab: Lab<'_>, engine: Engine) -> anyhow::Result<Observation> {
        let containers = self.containers(lab, engine)?;
        let host = lab.cluster.host(if engine == Engine::Docker { DOCKER } else { MANAGER });
        let mut found = Observation::new();
        for (service, port) in SERVICES.into_iter().zip(self.first_port..) {
            let Some(pid) = containers[service].pid else { continue };
            found.insert(service.to_owned(), ask(pid, "")?);
            let answer = lab.cluster.host(3).within_network(|| get(host.addr(), port, "report?ping"));
            found.insert(format!("port of {service}"), answer.is_ok().to_string());
        }
        Ok(found)
    }

    fn settled(&self, lab: Lab<'_>, engine: Engine) -> BTreeMap<String, Container> {
        wait_for("the containers have started", LIMIT, || {
            self.containers(lab, engine).map_err(|error| error.to_string())
        })
    }

    fn await_container(&self, lab: Lab<'_>, engine: Engine, service: &str, is_done: impl Fn(&Container) -> bool) {
        wait_for(&format!("{service} has changed under {engine:?}\n{}", self.describe()), LIMIT, || {
            let container = &self.settled(lab, engine)[service];
            if is_done(container) { Ok(()) } else { Err(format!("{container:?}")) }
        });
    }

    /// Returns the container of each service. Fails while one of them is starting, or runs twice.
    fn containers(&self, lab: Lab<'_>, engine: Engine) -> anyhow::Result<BTreeMap<String, Container>> {
        let socket = if engine == Engine::Docker { lab.docker.socket() } else { lab.cluster.host(WORKER).socket() };
        let mut api = ApiClient::connect(Path::new(socket.trim_start_matches("unix://")))?;
        let filter = format!("%7B%22label%22:%5B%22project={}%22%5D%7D", self.name);
        let list = api.get(&format!("/containers/json?filters={filter}"))?.body;

        let exited = || Container { pid: None, health: String::new() };
        let mut containers = BTreeMap::from(SERVICES.map(|service| (service.to_owned(), exited())));
        for entry in list.as_array().context("cannot list the containers")? {
            let service = entry["Labels"]["service"].as_str().context("a label is missing")?;
            let state = api.get(&format!("/containers/{}/json", entry["Id"].as_str().unwrap()))?.body["State"].take();
            let health = state["Health"]["Status"].as_str().unwrap_or_default().to_owned();
            ensure!(state["Status"] == "running" && health != "starting", "{service} is starting");
            let pid = Some(state["Pid"].as_u64().context("it has no process")?.try_into()?);
            let other = containers.insert(service.to_owned(), Container { pid, health });
            ensure!(other.is_some_and(|other| other.pid.is_none()), "{service} runs twice");
        }
        Ok(containers)
    }
}

/// Sends a request to `life.sh` in the container of process `pid`.
fn ask(pid: u32, query: &str) -> anyhow::Result<String> {
    ensure!(Path::new(&format!("/proc/{pid}/ns/net")).exists(), "the container has stopped");
    within_network_of(pid, || get("127.0.0.1", 80, &format!("report?{query}")))
}
