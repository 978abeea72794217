//! Runs generated Compose files with `docker compose` on one host and with `skep up` on three, and compares what the
//! containers observe. A difference only passes if the output of `skep up` names it.
//!
//! `SKEP_TEST_SEED` sets the first seed, and `SKEP_COMPOSE_FILES` the number of files: 10, or 200 in `make soak`.

mod deployment;
mod facts;
mod lives;
mod project;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown, symlink};
use std::path::Path;

use parking_lot::Mutex;
use skep_chaos_tests::{Dockerd, Host, NameServer, TestCluster, is_soak, require_root};

use self::deployment::{Deployment, Engine};
use self::facts::{Difference, Facts, Step};
use self::project::Project;

/// The number of projects that run at the same time. Docker has addresses for 31 networks, and a project uses up to 2.
const PARALLEL_PROJECTS: usize = 5;
/// The number of differences that the report shows for each kind and seed. It only counts the others.
const EXAMPLES_MAX: usize = 4;

#[test]
fn containers_observe_the_same_as_with_docker_compose() {
    require_root!();
    let cluster = TestCluster::new(4);
    use_own_name_server(&cluster);
    let Some(docker) = Dockerd::install(cluster.host(4)) else { return };
    cluster.hosts().take(3).for_each(Host::start_daemon_with_slow_elections);
    cluster.form_swarm_of(3, 1);
    import_images(cluster.host(1), &docker);
    cluster.hosts().for_each(|host| host.spawn("busybox", &["nc", "-ll", "-p", "9900", "-e", "echo", "hello"]));

    let variable = |name, default: u64| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first = variable("SKEP_TEST_SEED", 1);
    let seeds = Mutex::new(first..first + variable("SKEP_COMPOSE_FILES", if is_soak() { 200 } else { 10 }));
    let next_seed = || seeds.lock().next();
    let failures = Mutex::new(BTreeMap::new());
    std::thread::scope(|scope| {
        for _ in 0..PARALLEL_PROJECTS {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    let outcome = compare(&cluster, &docker, &Project::generate(seed));
                    if !outcome.differences.is_empty() {
                        failures.lock().insert(seed, outcome);
                    }
                }
            });
        }
    });

    let failures = failures.into_inner();
    assert!(failures.is_empty(), "{}", report(&failures));
}

/// Makes the lookup of an unknown name fail immediately. The hosts cannot reach the name server of this machine.
fn use_own_name_server(cluster: &TestCluster) {
    let server = cluster.host(4);
    drop(NameServer::start(server, ""));
    for host in cluster.hosts() {
        host.isolate_etc();
        let script = format!("rm -f /etc/resolv.conf; echo nameserver {} >/etc/resolv.conf", server.addr());
        assert!(host.exec("sh", &["-ec", &script]).success);
    }
}

/// Gives both engines the images `plain` and `database`, whose program is `probe.sh`.
fn import_images(node: &Host, docker: &Dockerd<'_>) {
    let plain = ["ENV PATH=/bin LEVEL=image", r#"ENTRYPOINT ["/probe/serve"]"#, r#"CMD ["default"]"#];
    let database = [&plain[..], &["VOLUME /mnt/db", "USER web", "WORKDIR /mnt/db", "EXPOSE 80"]].concat();
    for (name, changes) in [("plain", &plain[..]), ("database", &database)] {
        node.import(name, changes, |root| {
            add_image_files(root);
            let options: String = changes.iter().map(|change| format!("-c '{change}' ")).collect();
            docker.shell(&format!("tar -C {} -c . | docker import {options} - {name}", root.display()));
        });
    }
}

fn add_image_files(root: &Path) {
    let set_mode = |path: &str, mode| fs::set_permissions(root.join(path), fs::Permissions::from_mode(mode)).unwrap();
    fs::create_dir_all(root.join("probe/cgi-bin")).unwrap();
    fs::write(root.join("probe/serve"), include_str!("compose_comparison/probe.sh")).unwrap();
    set_mode("probe/serve", 0o755);
    for action in ["migrate", "cgi-bin/identify", "cgi-bin/write", "cgi-bin/look", "cgi-bin/connect"] {
        symlink("/probe/serve", root.join("probe").join(action)).unwrap();
    }

    // Without a directory in the image, Docker changes the mode of a tmpfs to 755 at a restart.
    for (dir, mode) in [("tmp", 0o1777), ("mnt/scratch", 0o777), ("mnt/private", 0o770)] {
        fs::create_dir_all(root.join(dir)).unwrap();
        set_mode(dir, mode);
    }

    // A new volume gets the owner, the mode and the files of its directory in the image.
    for dir in ["mnt/db", "mnt/uploads"] {
        fs::create_dir_all(root.join(dir)).unwrap();
        fs::write(root.join(dir).join("from-image"), "image").unwrap();
        chown(root.join(dir), Some(1000), Some(1000)).unwrap();
        set_mode(dir, 0o2775);
    }
}

/// The result of running one project with both engines.
struct Outcome {
    /// The differences that `skep up` does not name.
    differences: Vec<Difference>,
    /// The Compose file, and Skep's commands with their output.
    context: String,
}

fn compare(cluster: &TestCluster, dockerd: &Dockerd<'_>, project: &Project) -> Outcome {
    let mut docker = Deployment::new(Engine::Docker(dockerd), cluster, project);
    let mut skep = Deployment::new(Engine::Skep, cluster, project);
    let mut differences = Vec::new();
    if let Err(failure) = take_steps(&mut docker, &mut skep, &mut differences) {
        differences.push(failure);
        // The project has failed already. This only frees its networks and ports.
        drop(docker.remove());
        drop(skep.remove());
    }
    differences.retain(|difference| !difference.is_named_in(&skep.output_of_up));
    let context = format!("{}\n{}\n{}", project.text, project.describe_steps(), skep.output_of_up);
    Outcome { differences, context }
}

/// Takes all steps with Docker, and then with Skep. Stops at the first step that fails.
fn take_steps(
    docker: &mut Deployment<'_>,
    skep: &mut Deployment<'_>,
    differences: &mut Vec<Difference>,
) -> Result<(), Difference> {
    let mut reference = Vec::new();
    for step in [Step::FirstUp, Step::Restart, Step::SecondUp, Step::Down] {
        let facts = docker.take_step(step, &Facts::new()).map_err(|error| Difference::failure(step, &error))?;
        reference.push((step, facts));
    }

    for (step, mut expected) in reference {
        // Report each difference once, and do not wait again for a name that has never answered.
        let is_new = |subject: &_| differences.iter().all(|known| known.subject != *subject);
        expected.retain(|subject, _| is_new(subject));
        let mut observed = skep.take_step(step, &expected).map_err(|error| Difference::failure(step, &error))?;
        observed.retain(|subject, _| is_new(subject));
        differences.extend(facts::differences(step, &expected, &observed));
    }
    Ok(())
}

/// Returns the files of the failed seeds, followed by their differences, grouped by kind.
fn report(failures: &BTreeMap<u64, Outcome>) -> String {
    let mut lines = Vec::new();
    let mut kinds: BTreeMap<&str, BTreeMap<u64, Vec<&Difference>>> = BTreeMap::new();
    for (&seed, outcome) in failures {
        lines.push(format!("--- seed {seed}\n{}", outcome.context));
        for difference in &outcome.differences {
            kinds.entry(&difference.subject.kind).or_default().entry(seed).or_default().push(difference);
        }
    }
    for (kind, seeds) in kinds {
        lines.push(format!("=== {kind}: seeds {:?}", seeds.keys()));
        for (seed, differences) in seeds {
            lines.extend(differences.iter().take(EXAMPLES_MAX).map(|difference| format!("seed {seed}, {difference}")));
            if differences.len() > EXAMPLES_MAX {
                lines.push(format!("seed {seed}: {} more", differences.len() - EXAMPLES_MAX));
            }
        }
    }
    lines.push(format!("{} files differ. Repeat one with SKEP_TEST_SEED=N SKEP_COMPOSE_FILES=1", failures.len()));
    lines.join("\n")
}
