//! The problems that nodes find in themselves.

use std::time::Duration;

use skep_model::condition::{Condition, ConditionKind};
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_model::{Node, Task, Timestamp};
use skep_tables::Tables;

/// How long a kill for lack of memory stays a problem. Alerts are only sent for problems that last.
const KILL_REPORT_TIME: Duration = Duration::from_secs(3600);

/// Describes a condition of a node, and the leader's response to it.
#[must_use]
pub fn of_condition(node: &Node, kind: ConditionKind, condition: &Condition) -> Problem {
    let name = node.display_name();
    let taints = &node.taints;
    let is_reason = taints.is_out_of_service && (kind.is_disk_fault() || kind == ConditionKind::Tunnels);
    let state = if is_reason { "is out of service" } else { summary(kind) };

    let mut evidence = condition.evidence.clone();
    if is_reason && !taints.kept_tasks.is_empty() {
        evidence.push("the tasks that no other node can replace keep running there".to_owned());
    }
    if condition.is_recovering {
        evidence.push("the node passes this test again, and waits to see whether that lasts".to_owned());
    }
    let problem = Problem::new(&condition.cause)
        .about(ProblemSubject::Node(node.id), ProblemKind::Condition(kind), format!("node {name} {state}"))
        .with_remedy(remedy(kind, &name));
    Problem { evidence, node: name, ..problem }
}

/// Returns the problem of a node's disk that makes programs fail.
pub(super) fn of_unusable_disk(node: &Node) -> Option<Problem> {
    let mut all = node.description.conditions.iter();
    let (&kind, condition) = all.find(|(kind, _)| kind.is_disk_fault() || **kind == ConditionKind::DiskFull)?;
    Some(of_condition(node, kind, condition))
}

/// Returns the problem of a node whose kernel has recently killed a task. The shortage is then over before the node's test sees it.
pub(super) fn of_recent_kill(tables: &Tables, node: &Node, now: Timestamp) -> Option<Problem> {
    let runs = tables.tasks_of_node(node.id).flat_map(Task::runs);
    let killed = runs.filter_map(|run| run.status.host_shortage.clone().map(|largest| (run, largest)));
    let (task, largest) = killed.max_by_key(|(task, _)| task.status.timestamp)?;
    if now.since(task.status.timestamp) > KILL_REPORT_TIME
        || node.description.conditions.contains_key(&ConditionKind::Memory)
    {
        return None;
    }
    let cause = format!("it ran out of memory, so its kernel has killed task {}", task.slot_name());
    let condition = Condition { evidence: vec![format!("the largest user was {largest}")], ..Condition::new(cause) };
    Some(of_condition(node, ConditionKind::Memory, &condition))
}

/// Returns the words that follow the node's name in the title.
const fn summary(kind: ConditionKind) -> &'static str {
    match kind {
        ConditionKind::DiskHangs | ConditionKind::DiskErrors => "has a faulty disk",
        ConditionKind::Tunnels => "cannot reach other nodes",
        ConditionKind::Proxy => "cannot serve routes",
        ConditionKind::DiskFull | ConditionKind::DiskFilling | ConditionKind::Eviction => "is low on disk space",
        ConditionKind::Memory => "is low on memory",
        ConditionKind::Dns => "cannot resolve names",
        ConditionKind::Clock => "has the wrong time",
        ConditionKind::DiskSlow => "has a slow disk",
    }
}

fn remedy(kind: ConditionKind, node: &str) -> Remedy {
    let read_kernel_log = || Remedy::run(format!("Read the kernel's log on {node}"), "dmesg");
    let recovers = || Remedy::say("The node then recovers by itself");
    match kind {
        ConditionKind::DiskHangs => {
            read_kernel_log().and(Remedy::say("Ask your provider about its storage")).and(recovers())
        }
        ConditionKind::DiskSlow => {
            Remedy::run("See which containers use the disk", format!("skep --node {node} stats"))
                .or(Remedy::say("If none does, ask your provider about its storage"))
        }
        ConditionKind::DiskErrors => {
            read_kernel_log().and(Remedy::say("Reboot the host to check its file system, or replace the server"))
        }
        ConditionKind::Tunnels => {
            Remedy::say(format!("Check the firewalls of {node} and of your provider")).and(recovers())
        }
        ConditionKind::Proxy => {
            Remedy::run(format!("Find the cause in the daemon's log on {node}"), "journalctl -u skep")
        }
        ConditionKind::DiskFull | ConditionKind::DiskFilling => free_space(node),
        ConditionKind::Eviction => {
            Remedy::say(format!("Free some space on {node}, and rescue the files that you need"))
                .and(Remedy::say("Then let the program log to its standard output, and keep its data in a volume"))
        }
        ConditionKind::Memory => Remedy::say("Set deploy.resources.limits.memory for the largest user, or add memory"),
        ConditionKind::Dns => Remedy::say(format!("Check /etc/resolv.conf on {node}, and the servers that it names")),
        ConditionKind::Clock => {
            Remedy::run(format!("Set the clocks of {node} and of the managers"), "timedatectl set-ntp true")
        }
    }
}

pub(super) fn free_space(node: &str) -> Remedy {
    Remedy::run("See what uses the space", format!("skep --node {node} system df"))
        .and(Remedy::say("Then delete data, or enlarge the disk"))
        .or(Remedy::run("Move a volume", "skep volume move VOLUME NODE"))
}
