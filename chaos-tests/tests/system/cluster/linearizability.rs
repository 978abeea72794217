//! Checks that concurrent clients of real daemons see one linearizable history, whatever happens to the managers.
//!
//! The clients read and change registers: configs with a number in a label. Meanwhile, faults overlap, managers and the
//! worker swap their roles, and the root CA is rotated.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_chaos_tests::{ApiClient, Host, LIMIT, TestCluster, require_root, wait_for, wait_until};
use skep_test_support::linearizability::{Event, Operation};

use crate::cluster::agreement::agreements;

const HOSTS: usize = 4;
const CLIENTS_PER_HOST: usize = 2;
const REGISTERS: usize = 4;
/// The number of faults that can be in effect at the same time.
const FAULT_SOURCES: usize = 2;
const ROLE_SWAPS: usize = 4;
/// How long the faults go on before each step of the admin, and after the last one.
const STEP_PAUSE: Duration = Duration::from_secs(20);
/// The time for one step of the admin, which faults may interrupt many times.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
/// The least number of acknowledged changes for which a run counts.
const CHANGES_MIN: usize = 500;

#[test]
fn clients_see_one_history_during_faults_role_changes_and_a_ca_rotation() {
    require_root!();
    let cluster = TestCluster::swarm(4, 3);
    for register in 0..REGISTERS {
        cluster.host(1).ok(&[
            "config",
            "create",
            "--label",
            "value=0",
            &format!("register-{register}"),
            "/etc/hostname",
        ]);
    }
    let run = Run::new(&cluster);
    std::thread::scope(|scope| {
        let run = &run;
        let _stop = StopOnDrop(&run.is_stopped);
        for host in cluster.hosts() {
            for _ in 0..CLIENTS_PER_HOST {
                scope.spawn(move || run.use_registers(host));
            }
        }
        for _ in 0..FAULT_SOURCES {
            scope.spawn(|| run.cause_faults());
        }
        run.administrate();
    });

    // These reads show a change that was acknowledged at the very end, and then lost.
    for manager in run.await_roles(|roles| roles.managers.len() == 3).managers {
        for register in 0..REGISTERS {
            wait_for("a manager answers", LIMIT, || run.read(cluster.host(manager), register).ok_or_else(String::new));
        }
    }
    run.check_history();
    check_managers_agree(&run);
}

/// Lets a new leader compare the managers. No comparison of the whole run may have found a difference.
fn check_managers_agree(run: &Run<'_>) {
    let cluster = run.cluster;
    let observer = *run.await_roles(|_| true).managers.first().unwrap();
    let leader = cluster.host(cluster.leader(observer));
    leader.stop_daemon();
    let before = agreements(cluster, 3);
    leader.start_daemon();
    wait_until("all managers are compared", LIMIT, || (agreements(cluster, 3) > before, leader.log()));

    let logs: String = cluster.hosts().map(Host::log).collect();
    let comparisons: Vec<_> = logs.lines().filter(|line| line.contains("compared the state")).collect();
    assert!(comparisons.iter().all(|line| line.contains("in_doubt=0")), "{comparisons:#?}");
    eprintln!("{} comparisons found no difference", comparisons.len());
}

/// Stops the clients and the faults, also if the admin's steps panic.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The state that the clients, the faults and the admin share.
struct Run<'a> {
    cluster: &'a TestCluster,
    start: Instant,
    is_stopped: AtomicBool,
    /// A logical clock. It numbers all calls and responses, and provides unique values to write.
    clock: AtomicU64,
    histories: [Mutex<Vec<Event>>; REGISTERS],
    /// The numbers of the hosts that have a fault.
    faulty: Mutex<BTreeSet<usize>>,
    faults: AtomicU64,
    /// The number of faults that began while another one was in effect.
    overlaps: AtomicU64,
}

/// The numbers of the hosts with each role, as `node ls` shows them.
#[derive(Debug, Default)]
struct Roles {
    leader: Option<usize>,
    /// Includes the leader.
    managers: BTreeSet<usize>,
    workers: BTreeSet<usize>,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Crash,
    Restart,
    /// The daemon does not run, and then continues with its old view, as after the migration of a virtual machine.
    Pause,
    Isolation,
    /// The host drops the packets from this other host.
    Deafness(usize),
}

impl<'a> Run<'a> {
    fn new(cluster: &'a TestCluster) -> Self {
        Self {
            cluster,
            start: Instant::now(),
            is_stopped: AtomicBool::new(false),
            clock: AtomicU64::new(1),
            histories: Default::default(),
            faulty: Mutex::default(),
            faults: AtomicU64::new(0),
            overlaps: AtomicU64::new(0),
        }
    }

    fn tick(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    /// Prints what happens, with the logical time, so that a wrong response can be matched with a fault.
    fn note(&self, text: &str) {
        eprintln!("{:6.1} s, time {}: {text}", self.start.elapsed().as_secs_f64(), self.tick());
    }

    /// Reads and changes registers through one host. A worker refuses that, until it is promoted.
    fn use_registers(&self, host: &Host) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(rand::random_range(0..150)));
            let register = rand::random_range(0..REGISTERS);
            if let Some(config) = self.read(host, register)
                && rand::random()
            {
                self.change(host, register, &config);
            }
        }
    }

    /// Returns the config of a register, or `None` if the read has failed.
    fn read(&self, host: &Host, register: usize) -> Option<Value> {
        let called = self.tick();
        let response = connect(host)?.get(&format!("/configs/register-{register}")).ok()?;
        let responded = Some(self.tick());
        let value = match response.status {
            200 => value_of(&response.body),
            // No client writes this value, so the check fails: the register has existed from the start.
            404 => u64::MAX,
            _ => return None,
        };
        self.record(register, Event { operation: Operation::Read(value), called, responded });
        (response.status == 200).then_some(response.body)
    }

    /// Writes a new value, unless the register has changed since `config` was read.
    fn change(&self, host: &Host, register: usize, config: &Value) {
        let Some(mut api) = connect(host) else { return };
        let called = self.tick();
        let name = format!("register-{register}");
        let path = format!("/configs/{name}/update?version={}", config["Version"]["Index"]);
        let responded = match api.post(&path, &json!({"Name": name, "Labels": {"value": called.to_string()}})) {
            Ok(response) if response.status == 200 => Some(self.tick()),
            // This refusal promises that nothing has changed, so no read may return the new value.
            Ok(response) if response.body.to_string().contains("update out of sequence") => return,
            // The change may take effect now, later or never.
            Ok(_) | Err(_) => None,
        };
        let operation = Operation::Change { from: value_of(config), to: called };
        self.record(register, Event { operation, called, responded });
    }

    fn record(&self, register: usize, event: Event) {
        self.histories[register].lock().push(event);
    }

    fn check_history(&self) {
        let mut all = Vec::new();
        for (register, history) in self.histories.iter().enumerate() {
            let events = history.lock();
            if let Err(error) = skep_test_support::linearizability::check(&events) {
                panic!("register {register} is not linearizable: {error}");
            }
            all.extend(events.iter().copied());
        }
        let reads = all.iter().filter(|event| matches!(event.operation, Operation::Read(_))).count();
        let unknown = all.iter().filter(|event| event.responded.is_none()).count();
        let changes = all.len() - reads - unknown;
        let faults = self.faults.load(Ordering::Relaxed);
        let overlaps = self.overlaps.load(Ordering::Relaxed);
        eprintln!(
            "{reads} reads, {changes} changes, {unknown} without an answer; {faults} faults, {overlaps} overlapping"
        );
        assert!(changes >= CHANGES_MIN && overlaps > 0, "this run proves too little");
    }

    /// Causes one fault after the other. Every host works again when this returns.
    fn cause_faults(&self) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(rand::random_range(1000..8000)));
            // Faults of the leader are the most dangerous ones.
            let leader = if rand::random() { self.roles().ok().and_then(|roles| roles.leader) } else { None };
            let number = leader.unwrap_or_else(random_host);
            let mut faulty = self.faulty.lock();
            if !faulty.insert(number) {
                continue;
            }
            self.faults.fetch_add(1, Ordering::Relaxed);
            self.overlaps.fetch_add(u64::from(faulty.len() > 1), Ordering::Relaxed);
            drop(faulty);

            let other = (number + rand::random_range(0..HOSTS - 1)) % HOSTS + 1;
            let faults = [Fault::Crash, Fault::Restart, Fault::Pause, Fault::Isolation, Fault::Deafness(other)];
            let fault = faults[rand::random_range(0..faults.len())];
            self.note(&format!("n{number}: {fault:?}"));
            self.suffer(self.cluster.host(number), fault, Duration::from_millis(rand::random_range(200..5000)));
            self.note(&format!("n{number} works again"));
            self.faulty.lock().remove(&number);
        }
    }

    fn suffer(&self, host: &Host, fault: Fault, duration: Duration) {
        let nft = |rules: &str| assert!(host.exec("nft", &[rules]).success, "{rules}");
        match fault {
            Fault::Crash => host.kill_daemon(),
            Fault::Restart => host.stop_daemon(),
            Fault::Pause => host.pause_daemon(true),
            Fault::Isolation => host.disconnect(),
            Fault::Deafness(other) => {
                let rule = format!("ip saddr {} drop", self.cluster.host(other).addr());
                nft(&format!("table inet fault {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}"));
            }
        }
        sleep(duration);
        match fault {
            Fault::Crash | Fault::Restart => host.start_daemon(),
            Fault::Pause => host.pause_daemon(false),
            Fault::Isolation => host.reconnect(),
            Fault::Deafness(_) => nft("delete table inet fault"),
        }
    }

    /// Takes the steps of the admin. The rotation of the CA overlaps with one change of the roles.
    fn administrate(&self) {
        let first_root = self.await_root(|_| true);
        for swap in 0..ROLE_SWAPS {
            sleep(STEP_PAUSE);
            if swap == 1 {
                self.command(&["swarm", "ca", "--rotate", "--detach"]);
                self.swap_roles(swap);
                self.await_root(|root| root != first_root);
                self.note("the root CA is rotated");
            } else {
                self.swap_roles(swap);
            }
        }
        sleep(STEP_PAUSE);
    }

    /// Replaces a manager by the worker. In between, the cluster has four managers or, in every second swap, two.
    fn swap_roles(&self, swap: usize) {
        let roles = self.await_roles(|roles| roles.managers.len() == 3 && roles.leader.is_some());
        let worker = *roles.workers.first().unwrap();
        let follower = roles.managers.iter().copied().find(|&manager| Some(manager) != roles.leader);
        let manager = if swap < ROLE_SWAPS / 2 { roles.leader } else { follower }.unwrap();
        let promote = || {
            self.command(&["node", "promote", &format!("n{worker}")]);
            self.await_roles(|roles| roles.managers.contains(&worker));
        };
        let demote = || {
            self.command(&["node", "demote", &format!("n{manager}")]);
            self.await_roles(|roles| roles.workers.contains(&manager));
        };
        if swap.is_multiple_of(2) {
            promote();
            demote();
        } else {
            demote();
            promote();
        }
    }

    /// Runs a command on random hosts until it succeeds.
    fn command(&self, args: &[&str]) {
        wait_for(&format!("{args:?} succeeds"), STEP_TIMEOUT, || self.try_command(args));
        self.note(&args.join(" "));
    }

    fn try_command(&self, args: &[&str]) -> Result<String, String> {
        let ran = self.cluster.host(random_host()).run(args);
        if ran.success { Ok(ran.stdout) } else { Err(ran.stderr) }
    }

    fn roles(&self) -> Result<Roles, String> {
        let mut roles = Roles::default();
        for line in self.try_command(&["node", "ls", "--format", "{{.Hostname}}={{.ManagerStatus}}"])?.lines() {
            let (name, status) = line.split_once('=').unwrap();
            let number = name.strip_prefix('n').unwrap().parse().unwrap();
            if status == "Leader" {
                roles.leader = Some(number);
            }
            let hosts = if status.is_empty() { &mut roles.workers } else { &mut roles.managers };
            hosts.insert(number);
        }
        Ok(roles)
    }

    #[track_caller]
    fn await_roles(&self, are_expected: impl Fn(&Roles) -> bool) -> Roles {
        wait_for("the nodes have the expected roles", STEP_TIMEOUT, || {
            let roles = self.roles()?;
            if are_expected(&roles) { Ok(roles) } else { Err(format!("{roles:?}")) }
        })
    }

    /// Waits until no rotation is in progress, and returns the root certificate.
    fn await_root(&self, is_expected: impl Fn(&str) -> bool) -> String {
        wait_for("the cluster has the expected root", STEP_TIMEOUT, || {
            let text = self.try_command(&["swarm", "inspect", "--format", "{{json .}}"])?;
            let swarm: Value = serde_json::from_str(&text).unwrap();
            let root = swarm["TLSInfo"]["TrustRoot"].as_str().unwrap();
            if swarm["RootRotationInProgress"] == false && is_expected(root) { Ok(root.to_owned()) } else { Err(text) }
        })
    }
}

fn random_host() -> usize {
    rand::random_range(1..=HOSTS)
}

/// Returns `None` while the daemon is down.
fn connect(host: &Host) -> Option<ApiClient> {
    ApiClient::connect(&host.dir().join("skep.sock")).ok()
}

fn value_of(config: &Value) -> u64 {
    config["Spec"]["Labels"]["value"].as_str().unwrap().parse().unwrap()
}
