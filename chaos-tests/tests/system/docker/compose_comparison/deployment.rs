//! Runs a project with one engine, and collects what its containers observe.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;
use skep_chaos_tests::{ApiClient, Dockerd, Host, LIMIT, TestCluster, program, wait_for, within_network_of};

use super::facts::{Facts, Replica, Step};
use super::project::{Condition, Project};

#[derive(Clone, Copy)]
pub(super) enum Engine<'a> {
    /// Docker, on host 4.
    Docker(&'a Dockerd<'a>),
    /// Skep, on the hosts 1 to 3.
    Skep,
}

/// A project on one engine.
pub(super) struct Deployment<'a> {
    engine: Engine<'a>,
    project: &'a Project,
    /// The host on which the commands run.
    host: &'a Host,
    /// A host that does not belong to the engine.
    visitor: &'a Host,
    sockets: Vec<String>,
    dir: PathBuf,
    /// The containers that were running after the last step.
    containers: BTreeMap<Replica, Container>,
    pub(super) output_of_up: String,
}

/// A running container. Its times are hundredths of a second since the machine has booted.
struct Container {
    pid: u32,
    started_at: u64,
    ready_at: u64,
    host_name: String,
    /// The file to which the container writes its stop signal. An open file outlives the container.
    signal: File,
}

impl<'a> Deployment<'a> {
    pub(super) fn new(engine: Engine<'a>, cluster: &'a TestCluster, project: &'a Project) -> Self {
        let (host, visitor, sockets) = match engine {
            Engine::Docker(docker) => (cluster.host(4), cluster.host(3), vec![docker.socket()]),
            Engine::Skep => (cluster.host(1), cluster.host(4), cluster.hosts().take(3).map(Host::socket).collect()),
        };
        let dir = host.dir().join(&project.name);
        project.write(&dir);
        Self { engine, project, host, visitor, sockets, dir, containers: BTreeMap::new(), output_of_up: String::new() }
    }

    /// Runs the command of a step, and returns what the containers observe afterwards.
    ///
    /// Names and ports need time to reach all nodes, so this waits for them to be as `expected`.
    pub(super) fn take_step(&mut self, step: Step, expected: &Facts) -> anyhow::Result<Facts> {
        match step {
            Step::FirstUp => self.up()?,
            Step::Restart => drop(self.run(&format!("restart {}", self.project.restarted))?),
            Step::SecondUp => {
                self.project.edit(&self.dir);
                self.up()?;
            }
            Step::Down => self.remove()?,
        }
        let containers = poll(|| self.find_containers(step), Result::is_ok)?;
        let previous = std::mem::replace(&mut self.containers, containers);
        let mut facts = self.observe_changes(&previous)?;
        if step == Step::Down {
            return Ok(facts);
        }
        if step == Step::FirstUp {
            facts.extend(self.observe_order()?);
        }

        // All containers write before the first one looks.
        for (replica, container) in &self.containers {
            facts.extend(container.ask(replica, &format!("write?{replica}-{step:?}"))?);
        }
        for (replica, container) in &self.containers {
            facts.extend(container.ask(replica, "look")?);
        }

        let is_expected = |found: &Facts| {
            found.iter().all(|(subject, value)| expected.get(subject).is_none_or(|wanted| wanted == value))
        };
        facts.extend(poll(|| self.observe_network(), |found| found.as_ref().is_ok_and(is_expected))?);
        Ok(facts)
    }

    fn up(&mut self) -> anyhow::Result<()> {
        let output = self.run(match self.engine {
            Engine::Docker(_) => "up --detach",
            Engine::Skep => "up",
        })?;
        self.output_of_up += &output;
        Ok(())
    }

    pub(super) fn remove(&self) -> anyhow::Result<()> {
        let arguments = match self.engine {
            Engine::Docker(_) => "down --volumes",
            Engine::Skep => "down --volumes --discard-data --yes",
        };
        self.run(arguments).map(drop)
    }

    /// Runs `docker compose` or `skep` in the directory of the project. Returns the output and the errors.
    fn run(&self, arguments: &str) -> anyhow::Result<String> {
        let script = |client: &str| format!("cd {}; timeout 400 {client} {arguments} 2>&1", self.dir.display());
        let ran = match self.engine {
            Engine::Docker(docker) => docker.run(&script("docker compose")),
            Engine::Skep => {
                let client = format!("'{}' -H {}", program().display(), self.host.socket());
                self.host.exec("sh", &["-ec", &script(&client)])
            }
        };
        ensure!(ran.success, "'{arguments}' failed on {}:\n{}", self.host.name(), ran.stdout);
        Ok(ran.stdout)
    }

    /// Returns the running containers. Fails unless there is one for each replica, and all of them are ready.
    fn find_containers(&self, step: Step) -> anyhow::Result<BTreeMap<Replica, Container>> {
        let filter = format!("%7B%22label%22:%5B%22project={}%22%5D%7D", self.project.name);
        let mut containers = BTreeMap::new();
        for socket in &self.sockets {
            let mut api = ApiClient::connect(Path::new(socket.trim_start_matches("unix://")))?;
            let list = api.get(&format!("/containers/json?filters={filter}"))?.body;
            for entry in list.as_array().context("cannot list the containers")? {
                let replica = self.replica(&entry["Labels"]).with_context(|| format!("labels are missing: {entry}"))?;
                let details = api.get(&format!("/containers/{}/json", entry["Id"].as_str().unwrap()))?.body;
                let container = Container::open(&details).with_context(|| format!("{replica} is not ready"))?;
                ensure!(containers.insert(replica.clone(), container).is_none(), "{replica} runs twice");
            }
        }
        let replicas = self.project.services.iter().map(|service| service.replicas).sum();
        let wanted = if step == Step::Down { 0 } else { replicas };
        ensure!(containers.len() == wanted, "{} runs {:?}", self.host.name(), containers.keys());
        Ok(containers)
    }

    fn replica(&self, labels: &Value) -> Option<Replica> {
        let number = match self.engine {
            Engine::Docker(_) => labels["com.docker.compose.container-number"].as_str()?,
            Engine::Skep => labels["com.docker.swarm.task.name"].as_str()?.split('.').nth(1)?,
        };
        Some(Replica { service: labels["service"].as_str()?.to_owned(), number: number.parse().ok()? })
    }

    /// Returns what has happened to the containers of the previous step.
    fn observe_changes(&self, previous: &BTreeMap<Replica, Container>) -> anyhow::Result<Facts> {
        let mut facts = Facts::new();
        let describe = |is_kept| if is_kept { "kept" } else { "new" }.to_owned();
        for (replica, old) in previous {
            let new = self.containers.get(replica);
            let is_running = new.is_some_and(|new| new.started_at == old.started_at);
            facts.insert(replica.subject("running process", ""), describe(is_running));
            if !is_running {
                facts.insert(replica.subject("stop signal", ""), io::read_to_string(&old.signal)?);
            }
            if let Some(new) = new {
                facts.insert(replica.subject("host name", ""), describe(new.host_name == old.host_name));
            }
        }
        Ok(facts)
    }

    /// Returns whether each container has waited for its dependencies.
    fn observe_order(&self) -> anyhow::Result<Facts> {
        let replicas_of = |name: &'a str| self.containers.iter().filter(move |(replica, _)| replica.service == name);
        let mut facts = Facts::new();
        for service in &self.project.services {
            for &(name, condition) in &service.dependencies {
                let met_at = match condition {
                    Condition::Started => replicas_of(name).map(|(_, other)| other.started_at).max().unwrap(),
                    Condition::Healthy => replicas_of(name).map(|(_, other)| other.ready_at).max().unwrap(),
                    Condition::Completed => poll(|| self.end_of_job(name), Result::is_ok)?,
                };
                for (replica, container) in replicas_of(service.name) {
                    let subject = replica.subject("order of starting", &format!("waits until {name} is {condition:?}"));
                    facts.insert(subject, (container.started_at >= met_at).to_string());
                }
            }
        }
        Ok(facts)
    }

    fn end_of_job(&self, name: &str) -> anyhow::Result<u64> {
        let log = self.run(&format!("logs {name}"))?;
        let time = log.lines().find_map(|line| line.split_once("ended at ")?.1.trim().parse().ok());
        time.with_context(|| format!("{name} has not ended: {log}"))
    }

    /// Returns which service answers under each name, and on each published port.
    fn observe_network(&self) -> anyhow::Result<Facts> {
        let mut facts = Facts::new();
        for (replica, container) in &self.containers {
            facts.extend(container.ask(replica, &format!("connect?{}", self.project.names.join(",")))?);
        }
        for service in &self.project.services {
            let Some(port) = service.published_port else { continue };
            let replica = Replica { service: service.name.to_owned(), number: 1 };
            let clients = [("on localhost", self.host, "127.0.0.1"), ("from outside", self.visitor, self.host.addr())];
            for (item, client, address) in clients {
                let answer = client.within_network(|| get(address, port, "identify"));
                facts.insert(replica.subject("port", item), answer.unwrap_or_else(|_| "nobody".to_owned()));
            }
        }
        Ok(facts)
    }
}

impl Container {
    /// Reads the state of `probe.sh` in the container that the Engine API has described with `details`.
    fn open(details: &Value) -> anyhow::Result<Self> {
        let pid = details["State"]["Pid"].as_u64().context("it has no process")?.try_into()?;
        let state = PathBuf::from(format!("/proc/{pid}/root/dev/shm"));
        let ready = fs::read_to_string(state.join("ready"))?;
        let [started_at, ready_at, host_name] = ready.split_whitespace().collect::<Vec<_>>()[..] else {
            bail!("invalid state {ready:?}");
        };
        Ok(Self {
            pid,
            started_at: started_at.parse()?,
            ready_at: ready_at.parse()?,
            host_name: host_name.to_owned(),
            signal: File::open(state.join("signal"))?,
        })
    }

    /// Calls a function of `probe.sh`, and returns the facts that it prints.
    fn ask(&self, replica: &Replica, action: &str) -> anyhow::Result<Facts> {
        ensure!(Path::new(&format!("/proc/{}/ns/net", self.pid)).exists(), "{replica} has stopped");
        let answer = within_network_of(self.pid, || get("127.0.0.1", 80, action));
        let mut facts = Facts::new();
        for line in answer.with_context(|| format!("{replica} does not answer {action}"))?.lines() {
            let [kind, item, value] = line.splitn(3, '|').collect::<Vec<_>>()[..] else {
                bail!("invalid answer {line:?} of {replica}");
            };
            facts.insert(replica.subject(kind, item), value.to_owned());
        }
        ensure!(!facts.is_empty(), "{replica} has an empty answer to {action}");
        Ok(facts)
    }
}

/// Sends a request to `probe.sh`, and returns the body of the response.
pub(super) fn get(address: &str, port: u16, action: &str) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::new(address.parse()?, port), LIMIT)?;
    stream.set_read_timeout(Some(LIMIT))?;
    stream.write_all(format!("GET /cgi-bin/{action} HTTP/1.0\r\n\r\n").as_bytes())?;
    let response = io::read_to_string(stream)?;
    Ok(response.split_once("\r\n\r\n").context("the response has no body")?.1.trim_end().to_owned())
}

/// Returns the first observation that `is_final`, or the last one after [`LIMIT`], so that the other seeds continue.
pub(super) fn poll<T>(observe: impl Fn() -> T, is_final: impl Fn(&T) -> bool) -> T {
    let deadline = Instant::now() + LIMIT;
    wait_for("the deadline", Duration::MAX, || {
        let is_last = Instant::now() >= deadline;
        let observation = observe();
        if is_last || is_final(&observation) { Ok(observation) } else { Err(String::new()) }
    })
}
