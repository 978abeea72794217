//! Runs the commands that problems and refusals suggest, in the situations in which they are printed.

use std::collections::BTreeSet;

use skep_model::problem::ProblemSubject;
use skep_model::units::Nanos;
use skep_model::volume_policy::{StandbyPolicy, VolumePolicy};

use super::super::{CopySelection, RestoreScope};
use super::backups::with_backups;
use super::*;

impl Lab {
    /// Returns the text of the first problem of `subject`.
    #[track_caller]
    pub(super) fn problem(&self, subject: &ProblemSubject) -> String {
        let all = crate::problems::find(&self.world.tables, &BTreeSet::from([1]), self.world.now);
        let problem =
            all.iter().find(|it| it.key.subject == *subject).unwrap_or_else(|| panic!("no {subject:?} in {all:?}"));
        // The evidence may say what to do after the remedy.
        format!("{problem}. {}. {}", problem.remedy.as_clause(), problem.evidence.join("; "))
    }

    /// Runs all commands in `text`, as the command line would.
    #[track_caller]
    pub(super) fn follow(&mut self, text: &str) {
        let lines: Vec<&str> = text.split("'skep ").skip(1).filter_map(|rest| rest.split('\'').next()).collect();
        assert!(!lines.is_empty(), "no command in: {text}");
        for line in lines {
            let command = self.parse(&line.split(' ').collect::<Vec<_>>());
            self.execute(command).unwrap_or_else(|error| panic!("'skep {line}' fails: {error}\nin: {text}"));
            self.pass(10);
        }
    }

    fn parse(&self, words: &[&str]) -> Command {
        let (force, last) = (words.contains(&"--discard-data"), words[words.len() - 1]);
        let service = |name: &str| self.world.tables.services.by_name(name).unwrap();
        let remove = |copies| VolumeCommand::Remove { volumes: vec![last.into()], copies, now: false };
        let restore = |name: &str, backup: &str| VolumeCommand::Restore {
            scope: RestoreScope::Volume { name: name.into(), backup: backup.into(), new_name: String::new() },
            node: None,
        };
        let command = match words {
            ["node", "rm", ..] => return removal(last, force, words.contains(&"--move-volumes")),
            ["stop", name] => return Command::StopService { id: service(name).id },
            ["start", name] => {
                return Command::StartService { id: service(name).id, version: service(name).meta.version };
            }
            ["restore", name, "--from", "backup"] => restore(name, ""),
            ["restore", name, "--from", "disk"] => VolumeCommand::Accept { volumes: vec![(*name).into()] },
            ["restore", name, "--from", id, ..] => {
                let copies = &self.volume(name).copies;
                match copies.iter().find(|copy| copy.id.to_string().starts_with(id) && copy.state != CopyState::Current)
                {
                    Some(copy) => VolumeCommand::Promote { volume: (*name).into(), copy: Some(copy.id), force },
                    None if *id == "standby" => VolumeCommand::Promote { volume: (*name).into(), copy: None, force },
                    None => restore(name, id),
                }
            }
            ["volume", "rm", "--trash", "--on", node, _] => remove(CopySelection::TrashedOn((*node).into())),
            ["volume", "rm", _] => remove(CopySelection::All),
            ["volume", "rm", "--on", node, _] => remove(CopySelection::On((*node).into())),
            other => panic!("unknown command {other:?}"),
        };
        Command::Volumes { command }
    }

    /// Checks that `replicas` tasks run, and that all nodes that are left are up.
    #[track_caller]
    fn check_recovered(&mut self, replicas: usize) {
        self.pass(60);
        assert_eq!(self.slots().len(), replicas, "{}", self.messages());
        assert!(self.world.tables.nodes.iter().all(|node| node.status.state == NodeState::Ready));
    }
}

fn removal(name: &str, force: bool, move_volumes: bool) -> Command {
    let (id, timeout) = (node(name[1..].parse().unwrap()), Nanos::from_secs(60));
    Command::StartNodeRemoval { id, force, timeout, requested_on: node(1), move_volumes, protects_data: false }
}

fn unprotected() -> Lab {
    Lab::with(spec("db", 1, None))
}

pub(super) fn with_standby() -> Lab {
    let standby = StandbyPolicy { every: Nanos::from_secs(60), max_pause: None, failover_max_loss: None };
    let mut db = spec("db", 1, None);
    db.volume_policies.push(VolumePolicy { volume: "data".into(), backup: None, standby: Some(standby) });
    let mut lab = Lab::with(db);
    lab.pass(90);
    assert!(lab.copies("data").contains("Standby"));
    lab
}

/// A database on node 2, with each kind of protection.
const SITUATIONS: [fn() -> Lab; 3] = [unprotected, with_backups, with_standby];

#[test]
fn remedies_for_a_dead_node_work() {
    type Advice = fn(&mut Lab) -> String;
    let advice: [Advice; 2] = [
        |lab| lab.problem(&ProblemSubject::Node(node(2))),
        |lab| lab.execute(removal("n2", false, false)).unwrap_err(),
    ];
    for (situation, advice) in SITUATIONS.into_iter().flat_map(|it| advice.map(|advice| (it, advice))) {
        let mut lab = situation();
        lab.set_state(2, NodeState::Down);
        lab.pass(60);
        let refusal = lab.drain(2, "").unwrap_err();
        assert!(!refusal.contains("--move-volumes"), "{refusal}");
        let text = advice(&mut lab);
        lab.follow(&text);
        lab.check_recovered(1);
    }
}

#[test]
fn remedy_for_the_removal_of_a_live_node_keeps_the_data() {
    let mut lab = unprotected();
    let refusal = lab.execute(removal("n2", false, false)).unwrap_err();
    lab.follow(refusal.split(". ").nth(1).unwrap());
    lab.check_recovered(1);
    assert!(lab.world.tables.nodes.len() == 2 && lab.world.tables.cluster().unwrap().lost_volumes.is_empty());
}

#[test]
fn loss_of_a_volume_is_no_problem_once_its_service_is_removed() {
    let mut lab = unprotected();
    lab.remove_node(2, true).unwrap();
    assert!(lab.messages().contains("was lost"));
    lab.down("db");
    assert!(!lab.messages().contains("was lost"));
}

#[test]
fn failed_backup_is_no_problem_once_its_volume_is_removed() {
    let mut lab = with_backups();
    let mut volume = lab.volume("data").clone();
    volume.backup_attempt.at = lab.world.now;
    volume.backup_attempt.error = Some("the target is full".into());
    lab.world.write(vec![Action::Update(volume.into())]);
    lab.down("db");
    assert!(lab.messages().contains("the target is full"));
    lab.remove_volume(CopySelection::All).unwrap();
    assert!(!lab.messages().contains("the target is full"));
}

#[test]
fn each_remedy_for_a_volume_of_a_removed_node_works() {
    for (situation, choice) in SITUATIONS[1..].iter().flat_map(|it| [(it, 0), (it, 1)]) {
        let mut lab = situation();
        lab.remove_node(2, true).unwrap();
        lab.pass(30);
        let text = lab.problem(&ProblemSubject::Volume(skep_model::ManagedVolumeId::of("data")));
        lab.follow(text.split(", or ").nth(choice).unwrap());
        lab.check_recovered(1);
    }
}

#[test]
fn each_remedy_for_a_volume_that_is_missing_on_its_node_works() {
    for (situation, choice) in [(0, 1), (1, 1), (1, 2), (2, 1), (2, 2)] {
        let mut lab = SITUATIONS[situation]();
        lab.world.node(2, |node| (node.description.copies, node.description.volumes) = Default::default());
        let text = lab.problem(&ProblemSubject::Volume(skep_model::ManagedVolumeId::of("data")));
        lab.follow(text.split(", or ").nth(choice).unwrap());
        lab.check_recovered(1);
    }
}

#[test]
fn remedy_for_one_replica_leaves_the_data_of_the_others_alone() {
    for restores in [true, false] {
        let mut lab = with_backups();
        lab.scale("db", 2);
        lab.run(VolumeCommand::BackUp { volumes: vec!["data".into()] }).unwrap();
        let copies = |lab: &Lab| -> BTreeSet<_> {
            let volume = super::super::catalog::stored(&lab.world.tables, "data").unwrap();
            volume.copies_in(CopyState::Current).filter(|copy| copy.node != node(2)).map(|copy| copy.id).collect()
        };
        let healthy = copies(&lab);
        lab.set_state(2, NodeState::Down);
        let text = lab.problem(&ProblemSubject::Node(node(2)));
        let (restore, start_empty) = text.split_once(", or, ").unwrap();
        if restores {
            lab.follow(restore);
            lab.check_recovered(2);
        } else {
            lab.follow("'skep node rm --discard-data n2'");
            lab.follow(start_empty);
            assert_eq!(lab.slots().len(), 2);
        }
        assert!(healthy.len() == 1 && healthy.is_subset(&copies(&lab)));
    }
}

#[test]
fn forced_removal_gives_up_no_data() {
    let mut lab = unprotected();
    let mut forced = removal("n2", true, false);
    let Command::StartNodeRemoval { protects_data, .. } = &mut forced else { unreachable!() };
    *protects_data = true;
    assert!(lab.execute(forced).unwrap_err().contains("'skep node rm --discard-data n2'"));
}

#[test]
fn service_whose_data_is_on_a_drained_node_gets_the_ways_out() {
    let mut lab = Lab::with(spec("db", 1, None));
    lab.drain(2, "--force").unwrap();
    lab.pass(30);

    let text = lab.problem(&ProblemSubject::Service(lab.world.tables.services.by_name("db").unwrap().id));
    assert!(text.contains("'skep node activate n2'") && text.contains("'skep volume move data NODE'"), "{text}");
}
