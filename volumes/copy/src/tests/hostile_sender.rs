//! Tests that a sender can neither reach files outside of the copy nor fill the disk.

use std::assert_matches;

use super::*;
use crate::attributes::Attributes;
use crate::{Report, Special};

fn symlink_a_to(target: &[u8]) -> Update<'static> {
    Update::Special { name: b"a", kind: Special::Symlink(target.to_vec()), attributes: Attributes::default() }
}

fn create(name: &[u8]) -> Update<'_> {
    Update::File { name, len: 4, kept: None }
}

fn overwrite(name: &[u8]) -> Update<'_> {
    Update::File { name, len: 4, kept: Some(0) }
}

fn close() -> Update<'static> {
    Update::Close { attributes: Attributes::default() }
}

/// Returns the messages for two passes.
fn in_two_passes<'a>(mut first: Vec<Update<'a>>, second: Vec<Update<'a>>) -> Vec<Update<'a>> {
    first.push(Update::Leave { attributes: Attributes::default() });
    first.push(Update::Commit(1));
    first.push(Update::Pass { tree: 0, growth: 0 });
    first.extend(second);
    first
}

#[test]
fn hostile_sender_changes_nothing_outside_of_the_target() {
    // The victim is `../from/victim`, as seen from the copy.
    let pair = Pair::new();
    let victim_path = pair.from.join("victim");
    fs::write(&victim_path, "safe").unwrap();
    let outside = pair.from.as_os_str().as_bytes();
    let victim = victim_path.as_os_str().as_bytes();
    let enter = |name| Update::Enter { name };

    let attacks = [
        // Paths instead of names.
        vec![Update::Remove { name: b"../from/victim" }],
        vec![Update::Rename { from: b"../from/victim", to: b"a" }],
        vec![create(b"a"), close(), Update::Rename { from: b"a", to: victim }],
        vec![overwrite(b"../from/victim")],
        vec![create(victim)],
        vec![enter(b".."), enter(b"from"), create(b"victim")],
        // Writes through a symlink, in the same pass and in the next one.
        vec![symlink_a_to(victim), create(b"a")],
        vec![symlink_a_to(outside), enter(b"a"), create(b"victim")],
        in_two_passes(vec![symlink_a_to(victim)], vec![overwrite(b"a")]),
        in_two_passes(vec![symlink_a_to(outside)], vec![enter(b"a"), create(b"victim")]),
        // Hard links to the victim.
        vec![Update::Link { name: b"b", path: b"../from/victim" }],
        vec![Update::Link { name: b"b", path: victim }],
        vec![symlink_a_to(outside), Update::Link { name: b"b", path: b"a/victim" }],
        vec![symlink_a_to(victim), Update::Link { name: b"b", path: b"a" }],
    ];
    let before = describe(&pair.from);
    for attack in attacks {
        // Each attack ends with a write to whichever file it has opened.
        let mut updates = first_pass();
        updates.extend(attack);
        updates.extend([Update::Data { offset: 0, bytes: b"evil" }, close()]);
        pair.receive_recorded(&updates).unwrap_err();
        assert_eq!(describe(&pair.from), before, "{updates:?}");
        assert_eq!(fs::metadata(&victim_path).unwrap().nlink(), 1, "{updates:?}");

        remove_tree(&pair.to.copy.dir).unwrap();
        fs::create_dir(&pair.to.copy.dir).unwrap();
    }
}

#[test]
fn sender_cannot_finish_a_new_copy_without_a_pass() {
    let updates = [Update::Begin { tokens: vec![None], may_compare: true }, Update::Finish(Report::default())];
    let error = Pair::new().receive_recorded(&updates).unwrap_err();
    assert_matches!(error, CopyError::Protocol(_), "{error}");
}

#[test]
fn sender_that_lies_about_its_size_does_not_fill_the_disk() {
    if !is_root() {
        return;
    }
    let pair = Pair::new();
    let _mounted = Mounted::tmpfs_of_40_mib(&pair.to.copy.dir);

    // The pass announces no growth, and then sends 42 MiB.
    let bytes = vec![1; MIB as usize / 4];
    let mut updates = first_pass();
    updates.push(Update::File { name: b"f", len: 1024 * MIB, kept: None });
    updates.extend((0..42 * MIB).step_by(bytes.len()).map(|offset| Update::Data { offset, bytes: &bytes }));

    let error = pair.receive_recorded(&updates).unwrap_err();
    assert_matches!(error, CopyError::DiskFull, "{error}");
    assert!(fs::metadata(pair.to.copy.dir.join("f")).unwrap().len() <= 39 * MIB);
}
