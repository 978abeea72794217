//! Generates a small Compose project from a seed, with the keys that are common in public Compose files.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};

/// The settings that do not involve other services: the percentage of services with the setting, and its variants.
const SETTINGS: &[(u32, &[&str])] = &[
    (100, &["image: plain", "image: plain", "image: database"]),
    (60, &["restart: unless-stopped", "restart: always", "restart: 'no'", "restart: on-failure"]),
    (35, &["user: web", "user: '1000:1000'", "user: '33'", "user: '0:50'"]),
    (30, &["command: run 'two words' $$HOME", "command: [run, '', '${COLOR}']", "entrypoint: /probe/serve own"]),
    (30, &["env_file: app.env"]),
    (30, &["stop_signal: SIGINT", "stop_signal: SIGQUIT", "stop_signal: USR1"]),
    (15, &["working_dir: /tmp", "working_dir: /mnt/new"]),
    (15, &["expose: [80]"]),
    (15, &["init: true"]),
    (15, &["cap_add: [NET_ADMIN]", "cap_drop: [ALL]", "security_opt: ['no-new-privileges:true']"]),
    (15, &["tmpfs: /mnt/scratch", "tmpfs: ['/mnt/private:size=1m,mode=770']", "tmpfs: /tmp"]),
    (15, &["secrets: [password]", "secrets: [{source: password, target: key}]"]),
    (10, &["configs: [{source: settings, target: /mnt/settings}]"]),
    (10, &["read_only: true"]),
    (10, &["tty: true", "stdin_open: true"]),
    (10, &["shm_size: 128m"]),
    (10, &["group_add: ['1000']"]),
    (10, &["extra_hosts: ['legacy:192.0.2.7', 'host.docker.internal:host-gateway']"]),
    (10, &["sysctls: {net.core.somaxconn: 777}"]),
    (10, &["ulimits: {msgqueue: {soft: 1000, hard: 2000}}"]),
];
/// The same for the entries of `volumes`.
const MOUNTS: &[(u32, &[&str])] = &[
    (45, &["uploads:/mnt/uploads", "uploads:/mnt/uploads", "uploads:/mnt/uploads:ro"]),
    (20, &["cache:/mnt/cache", "{type: volume, source: cache, target: /mnt/cache, volume: {nocopy: true}}"]),
    (20, &["./data:/mnt/data", "./data:/mnt/data", "./data:/mnt/data:ro", "./data/inner:/mnt/data"]),
    (20, &["./html:/mnt/html:ro"]),
    (20, &["./app.conf:/mnt/app.conf:ro", "./app.conf:/mnt/app.conf"]),
    (10, &["./missing:/mnt/missing"]),
    (10, &["/mnt/anonymous"]),
];
/// The same for the entries of `environment`.
const VARIABLES: &[(u32, &[&str])] = &[
    (40, &["LEVEL: file", "LEVEL: ''", "LEVEL: null"]),
    (40, &["COLOR: null", "COLOR: '${COLOR}-${UNSET:-default}'"]),
    (30, &["TEXT: 'a=b $$c \"d\" {{e}}'", "TEXT: 1.50", "TEXT: true"]),
];
/// The files next to the Compose file, with their modes. They belong to a user other than root, as in a checkout.
const FILES: [(&str, u32); 7] = [
    ("app.conf", 0o644),
    ("data/inner/rows", 0o660),
    ("html/index.html", 0o644),
    ("html/private", 0o600),
    ("html/run", 0o755),
    ("password.txt", 0o644),
    ("settings.txt", 0o644),
];
const TOP_LEVEL: &str = "volumes: {uploads: {}, cache: {}}
secrets: {password: {file: password.txt}}
configs: {settings: {file: settings.txt}}
";

/// A generated Compose project, with the services to restart and to change.
#[derive(Default)]
pub(super) struct Project {
    pub(super) name: String,
    /// The content of `compose.yaml`.
    pub(super) text: String,
    /// The services that keep running.
    pub(super) services: Vec<Service>,
    /// The names to which each container tries to connect.
    pub(super) names: Vec<String>,
    /// The service that is restarted.
    pub(super) restarted: &'static str,
    /// The services that get a new variable before the second `up`. If all do, the files change, too.
    changed: Vec<&'static str>,
    /// The first three numbers of the addresses in the network `back`.
    subnet: String,
}

#[derive(Default)]
pub(super) struct Service {
    pub(super) name: &'static str,
    pub(super) replicas: usize,
    pub(super) published_port: Option<u16>,
    pub(super) dependencies: Vec<(&'static str, Condition)>,
    has_health_check: bool,
}

/// A condition in `depends_on`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Condition {
    Started,
    Healthy,
    Completed,
}

impl Project {
    pub(super) fn generate(seed: u64) -> Self {
        let mut dice = Dice(Xoshiro256PlusPlus::seed_from_u64(seed));
        let mut project = Self { name: format!("seed{seed}"), text: "services:\n".to_owned(), ..Self::default() };
        project.subnet = format!("10.99.{}", seed % 250);
        let names = &["db", "web", "task_queue"][..dice.pick(&[2, 2, 3])];
        let first_port = 10_000 + u16::try_from(seed % 5000).unwrap() * 3;
        for (port, name) in (first_port..).zip(names) {
            project.add_service(&mut dice, name, port);
        }
        project.text += TOP_LEVEL;
        project.text += &format!("networks: {{back: {{ipam: {{config: [{{subnet: {}.0/24}}]}}}}}}\n", project.subnet);
        project.restarted = dice.pick(names);
        project.changed = dice.pick(&[&[], &names[..1], &names[1..], names, names]).to_vec();
        project
    }

    fn add_service(&mut self, dice: &mut Dice, name: &'static str, port: u16) {
        let mut service = Service { name, replicas: 1, has_health_check: dice.chance(55), ..Service::default() };
        let mut keys = dice.select(SETTINGS);
        keys.push(format!("labels: {{project: {}, service: {name}}}", self.name));
        keys.push(format!("volumes: [{}]", dice.select(MOUNTS).join(", ")));
        let mut variables = dice.select(VARIABLES);
        variables.push(format!("SERVICE: {name}, REVISION: '${{{name}_revision:-1}}'"));

        if service.has_health_check {
            let test = dice.pick(&["test -e /dev/shm/ready", "[CMD, test, -e, /dev/shm/ready]"]);
            keys.push(format!("healthcheck: {{test: {test}, interval: 2s, retries: 100}}"));
            variables.push("DELAY: 1".to_owned());
        }

        // On one host, replicas can share neither a port nor the name of a container.
        if dice.chance(15) {
            service.replicas = 2;
            keys.push("deploy: {replicas: 2}".to_owned());
        } else if dice.chance(40) {
            service.published_port = Some(port);
            keys.push(format!("ports: ['{}{port}:80']", dice.pick(&["", "", "127.0.0.1:"])));
        }
        keys.extend(self.choose_names(dice, &service));
        // In several networks, Docker does not say which address a host name has.
        if name != "db" && !keys.iter().any(|key| key.starts_with("networks:")) {
            variables.push("LISTENS_ON_HOST_NAME: 1".to_owned());
        }

        service.dependencies = self.choose_dependencies(dice, name);
        keys.push(depends_on(&service.dependencies));
        let healthy = service.dependencies.iter().filter(|(_, condition)| *condition == Condition::Healthy);
        variables.push(format!("NEEDS: '{}'", healthy.map(|(other, _)| *other).collect::<Vec<_>>().join(" ")));

        keys.push(format!("environment: {{{}}}", variables.join(", ")));
        self.text += &format!("  {name}:\n    {}\n", keys.join("\n    "));
        self.services.push(service);
    }

    /// Returns the keys with the networks of a service, and with its other names.
    fn choose_names(&mut self, dice: &mut Dice, service: &Service) -> Vec<String> {
        let name = service.name;
        let mut keys = Vec::new();
        self.names.push(name.to_owned());
        let mut add_name = |suffix: &str| {
            let other = format!("{}-{}-{suffix}", self.name, name.replace('_', "-"));
            self.names.push(other.clone());
            other
        };
        let has_container_name = service.replicas == 1 && dice.chance(20);
        if has_container_name {
            keys.push(format!("container_name: {}", add_name("container")));
        }
        if dice.chance(20) {
            keys.push(format!("hostname: {}", add_name("host")));
        }
        if dice.chance(35) {
            let default = dice.pick(&["", "default: {}, ", "default: {}, "]);
            let address = match service.replicas {
                1 => format!(", ipv4_address: {}.{}", self.subnet, 200 + self.services.len()),
                _ => String::new(),
            };
            keys.push(format!("networks: {{{default}back: {{aliases: [{}]{address}}}}}", add_name("alias")));
        }
        // Compose gives this name to the only container of a service.
        if dice.chance(10) && service.replicas == 1 && !has_container_name {
            self.names.push(format!("{}-{name}-1", self.name));
        }
        keys
    }

    /// Returns the dependencies of a new service. Adds the job `migrate` if that is one of them.
    fn choose_dependencies(&mut self, dice: &mut Dice, name: &str) -> Vec<(&'static str, Condition)> {
        let mut dependencies = Vec::new();
        for other in &self.services {
            if dice.chance(60) {
                let awaits_health = other.has_health_check && dice.chance(80);
                dependencies.push((other.name, if awaits_health { Condition::Healthy } else { Condition::Started }));
            }
        }
        if name == "web" && dice.chance(25) {
            let volume = dice.pick(&["", "uploads:/mnt/uploads"]);
            self.text += &format!("  migrate: {{image: plain, entrypoint: /probe/migrate, volumes: [{volume}]}}\n");
            dependencies.push(("migrate", Condition::Completed));
        }
        dependencies
    }

    /// Creates the directory of the project.
    pub(super) fn write(&self, dir: &Path) {
        for (name, mode) in FILES {
            let path = dir.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, format!("first {name}")).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            for part in path.ancestors().take_while(|part| *part != dir) {
                chown(part, Some(1000), Some(1000)).unwrap();
            }
        }
        fs::write(dir.join("compose.yaml"), &self.text).unwrap();
        fs::write(dir.join("app.env"), "LEVEL=env_file\nQUOTED=\"a ${COLOR}\" # comment\n").unwrap();
        fs::write(dir.join(".env"), "COLOR=red\n").unwrap();
    }

    /// Makes the changes for the second `up`.
    pub(super) fn edit(&self, dir: &Path) {
        let revisions: String = self.changed.iter().map(|name| format!("{name}_revision=2\n")).collect();
        fs::write(dir.join(".env"), format!("COLOR=red\n{revisions}")).unwrap();
        if self.changed.len() == self.services.len() {
            for name in ["app.conf", "html/index.html", "password.txt", "settings.txt"] {
                fs::write(dir.join(name), format!("second {name}")).unwrap();
            }
        }
    }

    pub(super) fn describe_steps(&self) -> String {
        format!("The test restarts {}, and then changes {:?}.", self.restarted, self.changed)
    }
}

/// Returns the key `depends_on`, in its short form if possible.
fn depends_on(dependencies: &[(&str, Condition)]) -> String {
    if dependencies.iter().all(|(_, condition)| *condition == Condition::Started) {
        return format!("depends_on: {:?}", dependencies.iter().map(|(name, _)| name).collect::<Vec<_>>());
    }
    let entries = dependencies.iter().map(|(name, condition)| match condition {
        Condition::Started => format!("{name}: {{condition: service_started}}"),
        Condition::Healthy => format!("{name}: {{condition: service_healthy}}"),
        Condition::Completed => format!("{name}: {{condition: service_completed_successfully}}"),
    });
    format!("depends_on: {{{}}}", entries.collect::<Vec<_>>().join(", "))
}

/// A source of random choices that are the same on each machine.
pub(super) struct Dice(pub(super) Xoshiro256PlusPlus);

impl Dice {
    pub(super) fn chance(&mut self, percent: u32) -> bool {
        self.0.random_ratio(percent, 100)
    }

    pub(super) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.0.random_range(..choices.len())]
    }

    /// Selects rows of a table such as [`SETTINGS`], and returns one variant of each.
    fn select(&mut self, table: &[(u32, &[&str])]) -> Vec<String> {
        let mut selected = Vec::new();
        for (percent, variants) in table {
            if self.chance(*percent) {
                selected.push(self.pick(variants).to_owned());
            }
        }
        selected
    }
}
