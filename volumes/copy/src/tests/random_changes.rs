//! Tests that a copy follows random changes of its source.

use std::sync::atomic::{AtomicBool, Ordering};

use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;

use super::*;

/// The paths that the changes use. There are so few that the changes often collide.
const PATHS: &[&str] = &["a", "b", "c", "a/a", "a/b", "b/a", "a/a/a"];

/// One change of a tree.
#[derive(Clone, Copy, Debug)]
struct Change {
    path: &'static str,
    action: Action,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    CreateDir,
    Fill { offset: u64, len: usize, byte: u8 },
    WriteNoise { offset: u64, len: usize },
    SetLen(u64),
    PunchHole { end: u64 },
    HardLinkAs(&'static str),
    RenameTo(&'static str),
    CreateSymlink(u8),
    RemoveFile,
    RemoveTree,
}

impl Change {
    /// Applies the change. Many changes fail, for example because the parent is not a directory, and are skipped.
    fn apply(self, root: &Path) {
        let path = root.join(self.path);
        let open = || File::options().write(true).create(true).truncate(false).open(&path);
        drop(match self.action {
            Action::CreateDir => fs::create_dir(&path),
            Action::Fill { offset, len, byte } => open().and_then(|file| file.write_all_at(&vec![byte; len], offset)),
            Action::WriteNoise { offset, len } => open().and_then(|file| file.write_all_at(&noise(len), offset)),
            Action::SetLen(len) => open().and_then(|file| file.set_len(len)),
            Action::PunchHole { end } => open().and_then(|file| crate::blocks::punch(&file, end / 2..end)),
            Action::HardLinkAs(other) => fs::hard_link(&path, root.join(other)),
            Action::RenameTo(other) => fs::rename(&path, root.join(other)),
            Action::CreateSymlink(number) => symlink(format!("/nowhere/{number}"), &path),
            Action::RemoveFile => fs::remove_file(&path),
            Action::RemoveTree => remove_tree(&path),
        });
    }
}

fn any_change() -> impl Strategy<Value = Change> {
    // Files are compared differently below and above 512 KiB, so cover both.
    let offset = || prop_oneof![1 => 0..50_000_u64, 3 => 0..2_500_000_u64];
    let len = |max: usize| prop_oneof![1 => Just(0), 49 => 0..max];
    let action = prop_oneof![
        1 => Just(Action::CreateDir),
        2 => (offset(), len(20_000), any::<u8>()).prop_map(|(offset, len, byte)| Action::Fill { offset, len, byte }),
        1 => (offset(), len(1_500_000)).prop_map(|(offset, len)| Action::WriteNoise { offset: offset / 2, len }),
        1 => offset().prop_map(Action::SetLen),
        1 => offset().prop_map(|end| Action::PunchHole { end }),
        1 => select(PATHS).prop_map(Action::HardLinkAs),
        1 => select(PATHS).prop_map(Action::RenameTo),
        1 => any::<u8>().prop_map(Action::CreateSymlink),
        1 => Just(Action::RemoveFile),
        1 => Just(Action::RemoveTree),
    ];
    (select(PATHS), action).prop_map(|(path, action)| Change { path, action })
}

/// The changes around one transfer.
#[derive(Clone, Debug)]
struct Round {
    before_transfer: Vec<Change>,
    /// The changes between the live passes and the pause.
    before_pause: Vec<Change>,
}

fn five_rounds() -> impl Strategy<Value = Vec<Round>> {
    let changes = |count_max| prop::collection::vec(any_change(), 0..count_max);
    let round =
        (changes(16), changes(6)).prop_map(|(before_transfer, before_pause)| Round { before_transfer, before_pause });
    prop::collection::vec(round, 5)
}

/// Runs one transfer for each round, to two alternating copies, and asserts that each copy equals the source.
///
/// If `lets_stamps_settle` is set, the transfers can skip unchanged files. The fourth transfer is a full comparison.
fn check_rounds(pair: &mut Pair, rounds: &[Round], lets_stamps_settle: bool) {
    let root = pair.from.clone();
    let apply = |changes: &[Change]| changes.iter().for_each(|change| change.apply(&root));
    for (index, round) in rounds.iter().enumerate() {
        apply(&round.before_transfer);
        if lets_stamps_settle {
            wait_until_settled();
        }
        pair.to.copy.comparison_interval = if index == 3 { Duration::ZERO } else { Duration::MAX };
        let writers = Scripted { before: &|| apply(&round.before_pause), ..Scripted::IDLE };
        assert_eq!(pair.transfer(writers.frozen()).unwrap().report.differences, [None]);
        pair.assert_equal();
        pair.swap_copies();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn receiver_follows_any_changes(rounds in five_rounds()) {
        check_rounds(&mut Pair::new(), &rounds, false);
    }
}

#[test]
fn receiver_follows_any_changes_on_real_file_systems() {
    on_each(&ALL_FORMATS, |pair, _| {
        // These cases are slow, so run few of them. `PROPTEST_CASES` still scales their number.
        let config =
            ProptestConfig { max_shrink_iters: 20, ..ProptestConfig::with_cases(ProptestConfig::default().cases / 64) };
        let result = TestRunner::new(config).run(&five_rounds(), |rounds| {
            check_rounds(&mut Pair::within(tempfile::tempdir_in(&pair.parent).unwrap()), &rounds, true);
            Ok(())
        });
        result.unwrap();
    });
}

#[test]
fn files_may_change_during_a_live_transfer() {
    let test = |pair: &mut Pair, transfers: usize| {
        // One thread keeps changing the source. The transfers must not fail, although their copies are inconsistent.
        let root = pair.from.clone();
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut runner = TestRunner::default();
                let changes = any_change();
                while !is_done.load(Ordering::Relaxed) {
                    changes.new_tree(&mut runner).unwrap().current().apply(&root);
                }
            });
            let result = (0..transfers).try_for_each(|_| pair.transfer(Mode::Live).map(|_| pair.swap_copies()));
            // Stop the thread before a panic, or the scope would wait for it for ever.
            is_done.store(true, Ordering::Relaxed);
            result.unwrap();
        });

        // Once the source is quiet, one update makes each of the two copies correct.
        for _ in 0..2 {
            pair.update();
            pair.swap_copies();
        }
    };
    test(&mut Pair::new(), 50);
    on_each(&[EXT4, XFS, BTRFS], |pair, _| test(pair, 15));
}
