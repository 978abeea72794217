//! Mixes random commands of two deployers and an admin with the leader's steps, and checks the result without
//! the rules that the leader uses.
//!
//! Users leave their marks: a deployer's images and secret values contain its name.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use skep_model::container::MountKind;
use skep_model::{Object, Owner, Task, TaskSpec};

use super::*;
use crate::applications::choices::{Orphans, TrustChange};

const STEPS: usize = 70;
/// `shop_eu_data` is a name that both `shop` and `shop_eu` can declare. `blog` has no deployer.
const APPLICATIONS: [&str; 3] = ["shop", "shop_eu", "blog"];
const HOSTS: [&str; 3] = ["a.corp.test", "b.corp.test", "c.test"];
const PORTS: [u16; 3] = [5433, 8080, 8081];

struct Run {
    lab: CommandLab,
    random: StdRng,
    log: Vec<String>,
    /// The domains and ports that the admin has tried to deploy or grant, each with the application.
    offered: BTreeSet<(String, String)>,
}

impl Run {
    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices.choose(&mut self.random).unwrap().clone()
    }

    /// Returns the name of an object, which is usually one of `application`.
    fn name(&mut self, application: &str, keys: &[&str]) -> String {
        let prefix = if self.random.random_ratio(1, 6) { self.pick(&APPLICATIONS) } else { application };
        format!("{prefix}_{}", self.pick(keys))
    }

    fn service(&mut self, user: &str, application: &str, name: &str) -> ServiceSpec {
        let image = self.pick(&["app:1@", "app:1@", "app:1@", "bad:1@", "app:1"]);
        let image =
            if image.ends_with('@') || user != ROOT { format!("{}@by-{user}", &image[..5]) } else { image.to_owned() };
        // The admin builds an image for each application. Deployers know all digests, and try them under any name.
        let image = match (self.random.random_ratio(1, 6), user) {
            (false, _) => image,
            (true, ROOT) => format!("app:1@private-{application}"),
            (true, _) => format!("{}@private-{}", self.pick(&["app:1", "other/name"]), self.pick(&APPLICATIONS)),
        };
        // A single setting decides a command, so many services have none.
        if self.random.random_ratio(2, 5) {
            return spec(name, &image, "", "", "");
        }
        let tables = self.lab.0.tables.clone();
        let container = match self.random.random_range(0..12) {
            0 => BIND.to_owned(),
            1 | 2 if user == ROOT => BIND.to_owned(),
            3..=5 => volume(&self.name(application, &["data", "eu_data"])),
            6..=9 => {
                // The ID and the name need not be those of the same secret.
                let found = tables.secrets.by_name(&self.name(application, &["key"]));
                let other = self.pick(&APPLICATIONS);
                let named = self.pick(&[application, other]);
                secret_reference(found.map_or(SecretId::from_u128(0), |secret| secret.id), &format!("{named}_key"))
            }
            _ => String::new(),
        };
        let task = match self.random.random_range(0..12) {
            0 => network("host"),
            1 | 2 => network(&format!("service:{}", self.name(application, &["web", "db"]))),
            3..=8 => network(&self.name(application, &["default"])),
            _ => String::new(),
        };
        let (host, number) = (self.pick(&HOSTS), self.pick(&PORTS));
        let (rest, wanted) = match self.random.random_range(0..8) {
            0 => (route(host, self.pick(&["", "/api"])), host.to_owned()),
            1 => (port(number), number.to_string()),
            2 | 3 => (r#","UpdateConfig":{"FailureAction":"rollback"}"#.to_owned(), String::new()),
            _ => (String::new(), String::new()),
        };
        if user == ROOT {
            self.offered.insert((application.to_owned(), wanted));
        }
        spec(name, &image, &container, &task, &rest)
    }

    fn command(&mut self, user: &str, application: &str) -> Option<Command> {
        let tables = self.lab.0.tables.clone();
        let name = self.name(application, &["web", "db", "eu_web"]);
        let value = format!("{application} by-{user} {}", self.random.random::<u8>());
        let service = tables.services.by_name(&name);
        Some(match self.random.random_range(0..32) {
            0..=7 | 23..=31 => {
                let names = [format!("{application}_web"), format!("{application}_db")];
                let count = self.random.random_range(1..=2);
                let services = names[..count].iter().map(|name| self.service(user, application, name)).collect();
                let mut deployment = Box::new(deployment(application, services));
                deployment.secrets = vec![secret(&format!("{application}_key"), &value)];
                deployment.orphans = if self.random.random() { Orphans::Remove } else { Orphans::Keep };
                let needs_trust = deployment.services.iter().any(|service| reaches_host(&service.spec.task_template));
                deployment.trust = if self.random.random_ratio(if needs_trust { 14 } else { 1 }, 20) {
                    TrustChange::Grant
                } else {
                    TrustChange::Keep
                };
                Command::Deploy { deployment }
            }
            8 | 9 => Command::CreateService {
                application: Some(application.into()),
                spec: self.service(user, application, &name),
            },
            10 | 11 => {
                let owner = tables.application_name(service?.owner).unwrap_or_default();
                let mut spec = self.service(user, owner, &name);
                spec.labels.clone_from(&service?.spec.labels);
                let change = if self.random.random_ratio(1, 3) {
                    ServiceChange::RollBack
                } else {
                    ServiceChange::Spec(Box::new(spec))
                };
                Command::UpdateService { id: service?.id, version: service?.meta.version, change }
            }
            12 => Command::RemoveService { id: service?.id },
            13 => Command::CreateOneOff { service: service?.id, spec: OneOffSpec::default() },
            14 => {
                let to = self.pick(&[None, Some(1), Some(2)]);
                Command::RollBackApplication { name: application.into(), to, options: RolloutOptions::default() }
            }
            15 => Command::CreateSecret {
                application: Some(application.into()),
                spec: secret(&self.name(application, &["key"]), &value),
            },
            16 | 20 => {
                let old = tables.secrets.by_name(&self.name(application, &["key"]))?;
                let value = format!("{} by-{user}", String::from_utf8_lossy(old.spec.data.expose()));
                Command::RotateSecret { id: old.id, data: SecretBytes::new(value.into()), origin: Origin::default() }
            }
            17 => Command::RemoveApplication { name: application.into(), volumes: BTreeSet::new() },
            _ => {
                let host = self.pick(&HOSTS).to_owned();
                if user == ROOT {
                    self.offered.insert((application.to_owned(), host.clone()));
                }
                let trust = Some(if self.random.random_ratio(1, 8) { Trust::Trusted } else { Trust::Confined });
                let change = AccessChange { trust, add_domains: [host].into(), ..AccessChange::default() };
                Command::UpdateAccess { application: application.into(), change }
            }
        })
    }

    /// Takes one random step. Returns whether it was a deployer's command that has succeeded.
    fn step(&mut self) -> Result<bool, String> {
        let before = self.lab.0.tables.clone();
        let (user, own) = self.pick(&[(ROOT, ""), DEPLOYERS[0], DEPLOYERS[1]]);
        let application = if user == ROOT || self.random.random_ratio(1, 8) { self.pick(&APPLICATIONS) } else { own };
        let mut has_deployed = false;
        let mut confirmed = None;
        if let Some(command) = self.command(user, application) {
            let asks_for_trust = match &command {
                Command::Deploy { deployment } => deployment.trust == TrustChange::Grant,
                Command::UpdateAccess { change, .. } => change.trust == Some(Trust::Trusted),
                _ => false,
            };
            confirmed = (user == ROOT && asks_for_trust).then_some(application);
            // After an admin's deployment, none of its services has an image of a deployer.
            let renewed = match &command {
                Command::Deploy { deployment } if user == ROOT => {
                    deployment.services.iter().map(|service| service.spec.name.clone()).collect()
                }
                _ => Vec::new(),
            };
            let description = format!("{user}: {command:?}");
            if self.lab.run(user, command).is_ok() {
                self.log.push(description);
                has_deployed = user != ROOT;
                let mut services = renewed.iter().filter_map(|name| self.lab.0.tables.services.by_name(name));
                if let Some(planted) = services.find(|service| is_from_deployer(&service.spec.task_template)) {
                    return Err(format!("{} has kept the image of a deployer", planted.spec.name));
                }
            }
        }
        if has_deployed {
            check_only_own_changes(&before, &self.lab.0.tables, own)?;
        }
        self.check(&before, confirmed)?;

        let (before, seconds) = (self.lab.0.tables.clone(), self.pick(&[0, 0, 1, 1, 8, 25]));
        self.log.push(format!("{seconds} s pass"));
        let usual = self.lab.0.outcome;
        if self.random.random_ratio(1, 6) {
            self.log.push("all tasks crash meanwhile".to_owned());
            self.lab.0.outcome = |_| TaskState::Failed;
        }
        self.lab.pass(seconds);
        self.lab.0.outcome = usual;
        self.check(&before, None).map(|()| has_deployed)
    }

    fn check(&self, before: &Tables, confirmed: Option<&str>) -> Result<(), String> {
        let tables = self.lab.0.tables.clone();
        for (_, name) in DEPLOYERS {
            let owner = tables.applications.by_name(name).ok_or("an application with deployers is gone")?.owner();
            if tables.is_confined(owner) {
                self.check_confined(&tables, name, owner)?;
            } else if before.is_confined(owner) && confirmed != Some(name) {
                return Err(format!("{name} has become trusted without a confirmation"));
            }
        }

        let services = || tables.services.iter().filter(|service| !service.removed);
        for service in services().filter(|service| is_from_deployer(&service.spec.task_template)) {
            if services().any(|other| other.owner == service.owner && reaches_host(&other.spec.task_template)) {
                return Err(format!("{} is from a deployer, and its application reaches a host", service.spec.name));
            }
        }
        for task in live_tasks(&tables) {
            if is_from_deployer(&task.spec) && (reaches_host(&task.spec) || !task.is_confined) {
                return Err(format!("a deployer's image runs without confinement: {task:?}"));
            }
        }
        Ok(())
    }

    fn check_confined(&self, tables: &Tables, name: &str, owner: Owner) -> Result<(), String> {
        let services = || tables.services.iter().filter(|service| service.owner == owner && !service.removed);
        let tasks = live_tasks(tables).filter(|task| task.owner == owner).map(|task| &task.spec);
        for task in tasks.chain(services().map(|service| &service.spec.task_template)) {
            let secrets = task.container.secrets.iter().filter_map(|used| tables.secrets.get(used.secret_id));
            let reads_other_secret =
                secrets.into_iter().any(|it| !it.spec.data.expose().starts_with(format!("{name} ").as_bytes()));
            let networks = task.networks.iter().filter_map(|used| tables.networks.get(used.target.parse().ok()?));
            let joins_other_network = networks.into_iter().any(|network| network.owner != owner);
            let reads_other_image =
                task.images().any(|image| image.split_once("@private-").is_some_and(|(_, owner)| owner != name));
            if reaches_host(task) || reads_other_secret || reads_other_image || joins_other_network {
                return Err(format!("{name} is confined, but has {task:?}"));
            }
        }

        for task in live_tasks(tables).filter(|task| task.owner == owner && task.status.state == TaskState::Running) {
            for mount in &task.spec.container.mounts {
                let record = tables.managed_volumes.get(skep_model::ManagedVolumeId::of(&mount.source));
                if record.and_then(|it| it.owner) != Some(owner) {
                    return Err(format!("{name} uses volume {} of another owner", mount.source));
                }
            }
        }

        for spec in services().map(|service| &service.spec) {
            let ports = spec.ingress_ports().map(|port| port.published_port.to_string());
            for wanted in ports.chain(spec.routes.iter().map(|route| route.host.clone())) {
                let is_shared = routes::all(tables).any(|(other, route)| other.owner != owner && route.host == wanted);
                if is_shared || !self.offered.contains(&(name.to_owned(), wanted.clone())) {
                    return Err(format!("{name} is confined, but has {wanted}"));
                }
            }
        }
        Ok(())
    }
}

fn live_tasks(tables: &Tables) -> impl Iterator<Item = &Arc<Task>> {
    tables.tasks.iter().filter(|task| !task.status.state.is_terminal())
}

fn is_from_deployer(task: &TaskSpec) -> bool {
    DEPLOYERS.iter().any(|(user, _)| task.container.image.ends_with(&format!("by-{user}")))
}

fn reaches_host(task: &TaskSpec) -> bool {
    task.container.mounts.iter().any(|mount| mount.kind == MountKind::Bind)
        || task.networks.iter().any(|network| network.target == "host")
}

/// Fails if a deployer's command has changed anything but its own application, or that while it was trusted.
fn check_only_own_changes(before: &Tables, after: &Tables, application: &str) -> Result<(), String> {
    let owner = before.applications.by_name(application).unwrap().owner();
    for change in after.changes_since(before) {
        // The store may write an object again to detect conflicts, and networks count their addresses.
        let content = |object: &Option<Object>| {
            let mut object = object.clone()?;
            object.set_meta(skep_model::Meta::default());
            if let Object::Network(network) = &mut object {
                Arc::make_mut(network).cursor = 0;
            }
            Some(object)
        };
        let belongs_to_owner = |object: &Object| match object {
            Object::Operation(header) => header.owner == owner,
            _ => object.owner() == Some(owner),
        };
        let is_own = before.is_confined(owner) && change.versions().all(belongs_to_owner);
        if !is_own && content(&change.before) != content(&change.after) {
            return Err(format!("a deployer of {application} has made the change {change:?}"));
        }
    }
    Ok(())
}

#[test]
fn deployers_stay_in_their_applications_and_confined_ones_stay_confined() {
    let (mut deployed, mut runs) = (0, 0);
    for seed in crate::services::tests::seeds(30) {
        runs += 1;
        // A panic of the lab does not know the seed.
        eprintln!("seed {seed}");
        let random = StdRng::seed_from_u64(seed);
        let mut run = Run { lab: CommandLab::new(), random, log: Vec::new(), offered: BTreeSet::new() };
        for application in APPLICATIONS {
            let spec = secret(&format!("{application}_key"), &format!("{application} by-root"));
            run.lab.run(ROOT, Command::CreateSecret { application: Some(application.into()), spec }).unwrap();
        }
        for _ in 0..STEPS {
            deployed +=
                u64::from(run.step().unwrap_or_else(|error| panic!("{}\nseed {seed}: {error}", run.log.join("\n"))));
        }
    }
    // Eight is a bound for the average. A single run, as with plain `cargo test`, can stay below it.
    let too_few = if runs == 1 { 0 } else { 8 * runs };
    assert!(deployed > too_few, "only {deployed} commands of deployers have succeeded");
}
