//! Carries out a node's part in moving an application from Docker, or back to it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use skep_docker::{Docker, DockerError};
use skep_engine::ContainerState;
use skep_host_files::identity::directory_inode;
use skep_model::Timestamp;
use skep_model::adoption::{AdoptionPhase, AdoptionWork};
use skep_model::owner::NAMESPACE_LABEL;
use skep_model::port::{PortConfig, Protocol};
use skep_model::work::WorkError;
use skep_volume_copy::{Channel as _, CopyError, Destination, Hold, Mode, Writers};

use super::context::{WorkContext, run_blocking, work_error};
use super::writers::other;
use crate::TASK_ID_LABEL;
use crate::tracking::{Role, tracked};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time for which a node waits until the tasks of Docker's swarm have ended.
const TASKS_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a node waits for Docker or Skep to release the ports. A timeout is not an error.
const PORTS_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a node tries to start a container that Docker refuses to start, and the delay between attempts.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const START_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Runs the work of adoptions.
#[derive(Default)]
pub(super) struct Adopter {
    /// One lock for each application. Docker goes on stopping a container after the work was cancelled, so the work that
    /// starts it again has to wait.
    turns: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

fn docker_error(error: DockerError) -> WorkError {
    WorkError { is_temporary: error.is_temporary(), message: error.to_string() }
}

fn permanent(message: String) -> WorkError {
    WorkError { message, is_temporary: false }
}

impl Adopter {
    pub(super) async fn run(&self, context: &WorkContext, work: &AdoptionWork) -> Result<(), WorkError> {
        let applications = BTreeSet::from_iter(work.others.iter().chain([&work.application]));
        let mut held = Vec::new();
        for &name in &applications {
            let turn = self.turns.lock().entry(name.clone()).or_default().clone();
            let Some(guard) = context.cancelled.run_until_cancelled(turn.lock_owned()).await else { return Ok(()) };
            held.push(guard);
        }
        let connect = async || Docker::connect().await.map_err(docker_error);
        match work.phase {
            AdoptionPhase::Copying => {
                connect().await?.keep_task_volumes(&work.host).await.map_err(docker_error)?;
                copy(context, work).await?;
                // Copying can take hours. Find out before anything stops.
                connect().await?.require_all(&work.host, &work.services).await.map_err(docker_error)
            }
            AdoptionPhase::Stopping => stop(context, &connect().await?, work).await.map_err(docker_error),
            AdoptionPhase::Finishing => finish(context, &connect().await?, work).await,
            AdoptionPhase::Checking => check(&connect().await?, work).await,
            AdoptionPhase::Removing => {
                while runs_tasks(context, &applications) && pause(context).await {}
                Ok(())
            }
            AdoptionPhase::Returning => start(context, &connect().await?, work).await.map_err(docker_error),
            AdoptionPhase::Starting | AdoptionPhase::Adopted | AdoptionPhase::Returned => Ok(()),
        }
    }
}

/// Waits a moment. Returns false if the work was cancelled.
async fn pause(context: &WorkContext) -> bool {
    context.cancelled.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await.is_some()
}

async fn stop(context: &WorkContext, docker: &Docker, work: &AdoptionWork) -> Result<(), DockerError> {
    docker.require_all(&work.host, &work.services).await?;
    if work.host.controls_services {
        docker.stop_services(&work.services).await?;
    }
    docker.stop_containers(&work.host).await?;
    let start = Instant::now();
    while !work.services.is_empty() && docker.runs_tasks(&work.services).await? && pause(context).await {
        if start.elapsed() > TASKS_TIMEOUT {
            return Err(DockerError::Unexpected("the tasks of Docker's swarm do not stop".into()));
        }
    }
    Ok(())
}

/// Copies the last changes, and checks that no container of Docker could write meanwhile.
async fn finish(context: &WorkContext, docker: &Docker, work: &AdoptionWork) -> Result<(), WorkError> {
    let dirs: Vec<&Path> = work.copies.iter().map(|(_, source)| Path::new(source)).collect();
    let before = docker.require_no_writer(&dirs).await.map_err(docker_error)?;
    copy(context, work).await?;
    let after = docker.require_no_writer(&dirs).await.map_err(docker_error)?;
    if after.iter().any(|(container, start)| before.get(container) != Some(start)) {
        return Err(permanent("a container of Docker has run during the last copy".into()));
    }
    await_free_ports(context, &work.host.ports).await;
    Ok(())
}

/// Fails if Docker could not run the application on its old data.
async fn check(docker: &Docker, work: &AdoptionWork) -> Result<(), WorkError> {
    docker.require_all(&work.host, &work.services).await.map_err(docker_error)?;
    // Docker creates a missing volume again as soon as a container mounts it.
    let is_newer =
        |dir: &Path| directory_inode(dir).is_some_and(|(_, created)| Timestamp::from_nanos(created) > work.stopped_at);
    match work.copies.iter().find(|(_, source)| !Path::new(source).is_dir() || is_newer(Path::new(source))) {
        Some((_, source)) => Err(permanent(format!("Docker's data in {source} was deleted or replaced"))),
        None => Ok(()),
    }
}

async fn start(context: &WorkContext, docker: &Docker, work: &AdoptionWork) -> Result<(), DockerError> {
    await_free_ports(context, &work.host.ports).await;
    if context.cancelled.is_cancelled() {
        return Ok(());
    }
    let mut of_containers = docker.start_containers(&work.host).await;
    let start = Instant::now();
    while let Err(DockerError::Refused(message)) = &of_containers {
        // Something else may have a container's port for good. The user has to hear that.
        if start.elapsed() > START_TIMEOUT {
            of_containers = Err(DockerError::Unexpected(message.clone()));
        } else if context.cancelled.run_until_cancelled(tokio::time::sleep(START_RETRY_DELAY)).await.is_some() {
            of_containers = docker.start_containers(&work.host).await;
        } else {
            return Ok(());
        }
    }
    if work.host.controls_services {
        docker.start_services(&work.services).await?;
    }
    of_containers
}

/// Returns whether one of this node's own containers belongs to one of the applications, and runs.
fn runs_tasks(context: &WorkContext, applications: &BTreeSet<&String>) -> bool {
    context.engine.containers().list().iter().any(|container| {
        let labels = &container.config.labels;
        matches!(container.state, ContainerState::Running(_))
            && labels.contains_key(TASK_ID_LABEL)
            && labels.get(NAMESPACE_LABEL).is_some_and(|name| applications.contains(name))
    })
}

async fn await_free_ports(context: &WorkContext, ports: &[PortConfig]) {
    let is_taken = |port: &PortConfig| {
        let addr = (port.host_ip.unwrap_or(Ipv4Addr::UNSPECIFIED), port.published_port);
        let bound = match port.protocol {
            Protocol::Tcp => TcpListener::bind(addr).map(drop),
            Protocol::Udp => UdpSocket::bind(addr).map(drop),
            Protocol::Sctp => Ok(()),
        };
        bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
    };
    let start = Instant::now();
    while ports.iter().any(is_taken) && start.elapsed() < PORTS_TIMEOUT && pause(context).await {}
}

/// Writers that have ended. The caller checks that.
struct Stopped;

impl Writers for Stopped {
    fn hold(&self) -> Result<Box<dyn Hold + '_>, CopyError> {
        Ok(Box::new(Self))
    }
}

impl Hold for Stopped {
    fn check(&self) -> Result<(), CopyError> {
        Ok(())
    }

    fn release(self: Box<Self>) -> Result<Duration, CopyError> {
        Ok(Duration::ZERO)
    }
}

/// Makes the copies equal to Docker's directories, as a move between two nodes does.
async fn copy(context: &WorkContext, work: &AdoptionWork) -> Result<(), WorkError> {
    if work.copies.is_empty() {
        return Ok(());
    }
    let mut pairs = Vec::new();
    for (copy, source) in &work.copies {
        pairs.push((*copy, PathBuf::from(source), context.incomplete_copy_dir(*copy).await?));
    }
    let is_live = work.phase == AdoptionPhase::Copying;
    let context = context.clone();
    let copying = run_blocking(move || {
        let engine = &context.engine;
        let mut sources = Vec::new();
        let mut destinations = Vec::new();
        for (copy, source, dir) in pairs {
            // The engine follows no link, but Docker's data directory often is one.
            let missing = |error| other(format!("cannot open {}: {error}", source.display()), false);
            sources.push(tracked(engine, copy, source.canonicalize().map_err(missing)?, Role::Adopted));
            destinations.push(Destination { copy: tracked(engine, copy, dir, Role::Received), standby: None });
        }

        let (near, far) = UnixStream::pair().map_err(|error| other(error.to_string(), true))?;
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mode = if is_live { Mode::Live } else { Mode::Held(&Stopped) };
                // The receiver gets the sender's error, and reports it.
                if skep_volume_copy::send(&near, &sources, mode, 0, &context).is_err() {
                    near.abort();
                }
            });
            let received = skep_volume_copy::receive(&far, &destinations, &context);
            received.inspect_err(|_| far.abort())
        })
    });
    copying.await.map(drop).map_err(|error| work_error("cannot copy Docker's data", &error))
}
