//! Tests the credentials of workers, damage in the target, other clusters and drills.

use std::assert_matches;

use skep_model::backup::{Location, S3Location, Share};
use skep_model::schedule::Schedule;
use skep_model::work::{Access, Damage, Place};
use skep_model::{BackupTarget, ClusterId, NodeRole, SecretBytes, encoding};

use super::super::{RestoreScope, TargetCommand, target};
use super::backups::with_backups;
use super::*;

const DAY: Duration = Duration::from_secs(24 * 3600);
const OTHER_CLUSTER: ClusterId = ClusterId::from_u128(77);

impl Lab {
    fn work(&self, number: u128) -> Vec<Work> {
        orders::of_node(&self.world.tables, node(number)).work
    }

    /// Ends the work of a slow node.
    fn answer(&mut self, number: u128, change: impl FnOnce(&mut WorkOutput)) {
        let work = self.work(number).remove(0);
        let mut output = self.output(&work.action);
        change(&mut output);
        let result = WorkResult { id: work.id, outcome: Ok(output) };
        self.world.write(orders::record_result(&self.world.tables, node(number), result, self.world.now).actions);
        self.settle();
    }

    fn target(&self) -> BackupTarget {
        BackupTarget::clone(target(&self.world.tables).unwrap())
    }

    /// Returns the causes of all problems, and the notes about backups.
    pub(super) fn status(&self) -> String {
        let problems = crate::problems::find(&self.world.tables, &[1, 3].into(), self.world.now);
        let notes = crate::problems::backup_notes(&self.world.tables, self.world.now);
        problems.into_iter().map(|problem| problem.to_string()).chain(notes).collect::<Vec<_>>().join("\n")
    }
}

#[test]
fn worker_reaches_s3_through_a_manager_and_another_one_takes_over() {
    let mut lab = with_backups();
    lab.world.node(3, |node| {
        node.spec.role = NodeRole::Manager;
        node.raft = Some(skep_model::node::RaftMember { raft_id: 3, addr: String::new() });
    });
    let location = S3Location { secret_access_key: SecretBytes::new("hunter2".into()), ..S3Location::default() };
    lab.run(VolumeCommand::SetTarget { location: Location::S3(location), key: SecretBytes::default() }).unwrap();
    lab.is_slow = true;
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();

    for relay in [1, 3] {
        let work = lab.work(2);
        assert!(!encoding::encode(&work).windows(7).any(|bytes| bytes == b"hunter2"));
        let WorkAction::BackUp { repository, copies, .. } = &work[0].action else { panic!("{work:?}") };
        assert_matches!(&repository.place, Place::Peer(peer) if peer.node == node(relay), "{work:?}");
        let WorkAction::ServeRepository { access, expected, .. } = lab.work(relay).remove(0).action else { panic!() };
        assert_eq!((access, expected.unwrap().backups), (Access::Append, vec![copies[0].1.clone()]));
        lab.set_state(1, NodeState::Down);
    }
}

#[test]
fn each_day_checks_the_next_share() {
    let mut lab = with_backups();
    lab.pass_in(2 * DAY, DAY / 24);
    assert_eq!(lab.target().checks.next_share, Share::default().next().next());
}

#[test]
fn lost_file_leads_to_a_check_and_the_damaged_backup_is_repeated() {
    let mut lab = Lab { is_slow: true, ..with_backups() };
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();
    lab.answer(2, |output| output.damage.files = vec!["data/00".into()]);
    lab.answer(1, |_| ());
    assert_matches!(lab.work(1)[0].action, WorkAction::Verify { share: Some(_), may_repair: true, .. });

    let latest = lab.repository.iter().rfind(|backup| backup.volume == "data").unwrap().snapshot.clone();
    lab.answer(1, |output| output.damage = Damage { files: vec!["data/00".into()], snapshots: vec![latest.clone()] });
    assert!(lab.status().contains(&format!("cannot be restored: {latest:.8} (data)")), "{}", lab.status());
    let default = super::super::restored_backups(&lab.world.tables, &RestoreScope::All, false).unwrap();
    assert_ne!(default[0].snapshot, latest);
    let intact = [lab.repository[0].snapshot.clone()].into();
    lab.execute(Command::BackupTarget { command: TargetCommand::PruneDamaged { snapshots: intact } }).unwrap_err();

    // The next backup uploads the data again, and a further check finds that.
    lab.is_slow = false;
    lab.pass_in(DAY / 72, DAY / 288);
    assert!(!lab.status().contains("cannot be restored") && !lab.status().contains("failed"), "{}", lab.status());
    assert!(lab.status().contains("had lost or damaged files"), "{}", lab.status());
}

#[test]
fn backups_of_another_cluster_are_reported_and_neither_restored_nor_pruned() {
    let mut lab = with_backups();
    let own = lab.repository.iter().find(|backup| backup.volume == "data").unwrap().clone();
    assert_eq!(own.cluster, lab.world.tables.cluster().map(|cluster| cluster.id));
    let foreign = Backup { snapshot: "f".repeat(64), cluster: Some(OTHER_CLUSTER), time: lab.world.now, ..own };
    lab.repository.push(foreign.clone());
    let BackupTarget { location, key, .. } = lab.target();
    lab.run(VolumeCommand::SetTarget { location, key }).unwrap();
    assert!(lab.status().contains("another cluster writes"), "{}", lab.status());

    let restore = |lab: &mut Lab| {
        let scope = RestoreScope::Volume { name: "data".into(), backup: "ffffffff".into(), new_name: "copy".into() };
        lab.run(VolumeCommand::Restore { scope, node: None })
    };
    restore(&mut lab).unwrap_err();
    lab.pass_in(3 * DAY, DAY / 4);
    assert!(
        lab.repository.contains(&foreign) && lab.status().contains("skep recover --backups-of"),
        "{}",
        lab.status()
    );

    lab.is_slow = true;
    lab.execute(Command::BackupTarget { command: TargetCommand::Adopt { cluster: OTHER_CLUSTER.to_string() } })
        .unwrap();
    lab.answer(1, |_| ());
    restore(&mut lab).unwrap();
}

#[test]
fn drill_makes_no_backups_and_runs_no_jobs_until_it_takes_over() {
    let mut lab = with_backups();
    lab.world.write(vec![Action::Update(BackupTarget { is_drill: true, ..lab.target() }.into())]);
    let mut job = spec("report", 1, None);
    job.mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
    job.schedule = Some(Schedule { cron: "0 * * * *".into(), ..Schedule::default() });
    Arc::make_mut(&mut job.task_template).container.mounts.clear();
    lab.create(job).unwrap();
    let runs = |lab: &Lab| lab.world.tables.services.by_name("report").unwrap().schedule_status.runs.len();

    let before = lab.repository.clone();
    lab.pass_in(2 * DAY, DAY / 4);
    assert!(lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap_err().contains("drill"));
    assert_eq!((runs(&lab), &lab.repository), (0, &before));
    assert!(lab.status().contains("this cluster is a drill"));

    lab.execute(Command::BackupTarget { command: TargetCommand::TakeOver }).unwrap();
    assert!(runs(&lab) == 0 && lab.repository != before && !lab.status().contains("drill"));
    lab.pass_in(DAY / 24, DAY / 24);
    assert_eq!(runs(&lab), 1);
}
