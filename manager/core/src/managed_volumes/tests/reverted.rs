//! Tests nodes whose disk returns to an earlier state.

use std::assert_matches;

use skep_model::ManagedVolumeId;
use skep_model::managed_volume::Generation;
use skep_model::problem::ProblemSubject;

use super::backups::HOUR;
use super::remedies::with_standby;
use super::*;

impl Lab {
    /// Gives all copies of a node a new generation, and then the one before.
    fn revert(&mut self, number: u128) {
        for generation in [self.world.now.plus(SECOND), self.world.now].map(Generation) {
            self.world.node(number, |it| it.description.copies.iter_mut().for_each(|it| it.generation = generation));
            self.settle();
        }
    }
}

/// Returns a cluster whose database has a backup and a standby copy, and a disk with older data.
fn reverted() -> Lab {
    let mut lab = with_standby();
    lab.set_target();
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();
    lab.revert(2);
    lab
}

#[test]
fn reverted_copy_neither_runs_nor_replaces_a_better_one() {
    let mut lab = reverted();
    let standby = |lab: &Lab| lab.volume("data").copies_in(CopyState::Standby).next().unwrap().clone();
    let before = standby(&lab);
    lab.pass_in(48 * HOUR, 12 * HOUR);
    assert_eq!((lab.slots(), standby(&lab), lab.backups()), (Vec::new(), before, 1));
    assert!(lab.move_to(3).unwrap_err().contains("has returned to an earlier state"));
}

#[test]
fn each_choice_for_a_reverted_copy_works_and_keeps_the_others() {
    for choice in 0..3 {
        let mut lab = reverted();
        let mut before = lab.volume("data").copies.clone();
        before.retain(|copy| copy.state != CopyState::Incomplete);
        let text = lab.problem(&ProblemSubject::Volume(ManagedVolumeId::of("data")));
        lab.follow(text.split(", or ").nth(choice).unwrap());
        lab.pass(200);
        assert_eq!((lab.slots().len(), lab.messages().as_str()), (1, ""));
        for copy in before {
            let state = lab.volume("data").copy(copy.id).map(|copy| copy.state);
            assert_matches!(state, Some(CopyState::Current | CopyState::Trashed), "{choice}: {state:?}");
        }
    }
}

#[test]
fn reverted_standby_copy_is_not_promoted() {
    let mut lab = with_standby();
    lab.set_state(2, NodeState::Down);
    lab.revert(1);
    let promotion = VolumeCommand::Promote { volume: "data".into(), copy: None, force: false };
    assert!(lab.run(promotion).unwrap_err().contains("in the trash"));
}

#[test]
fn service_that_may_start_empty_does_not_wait() {
    let mut lab = Lab::with(ServiceSpec { fresh_volumes: true, ..spec("db", 1, None) });
    lab.revert(2);
    lab.check(&[2], "n2:Current", "");
}
