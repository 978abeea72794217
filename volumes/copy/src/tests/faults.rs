//! Tests that no write is missed, however it is made and whatever fails.

#![expect(unsafe_code, reason = "a test writes through mmap")]

use std::os::fd::AsRawFd as _;
use std::sync::atomic::{AtomicUsize, Ordering};

use nix::fcntl::{FallocateFlags, fallocate};

use super::*;
use crate::{Granularity, Tracker};

/// The length of a large file, which gets a clone and a table of hashes.
const LARGE: u64 = 3 * MIB;

#[test]
fn writes_through_mmap_are_found() {
    let test = |pair: &mut Pair| {
        for (name, len) in [("small", 4096), ("large", LARGE as usize)] {
            let file = pair.create_file(name, len as u64);
            let access = libc::PROT_READ | libc::PROT_WRITE;
            // SAFETY: this creates a new mapping, which only this test uses.
            let map = unsafe { libc::mmap(std::ptr::null_mut(), len, access, libc::MAP_SHARED, file.as_raw_fd(), 0) };
            assert_ne!(map, libc::MAP_FAILED);
            for round in 0..4 {
                // SAFETY: the byte is in the mapping. Its page is still dirty, unless the copy has flushed it.
                unsafe { map.cast::<u8>().add(100).write_volatile(round) };
                wait_until_settled();
                pair.update();
            }
            // SAFETY: nothing uses the mapping any more.
            unsafe { libc::munmap(map, len) };
        }
    };
    test(&mut Pair::new());
    on_each(&ALL_FORMATS, |pair, _| test(pair));
}

#[test]
fn times_that_are_set_back_and_swapped_files_hide_nothing() {
    on_each(&ALL_FORMATS, |pair, _| {
        // Two files that only differ in their content: they have the same name, size and modification time.
        fs::create_dir(pair.from.join("a")).unwrap();
        fs::create_dir(pair.from.join("b")).unwrap();
        let files = ["a/f", "b/f"].map(|name| pair.create_file(name, LARGE));

        for round in 0..4 {
            files[0].write_all_at(&[round], 5).unwrap();
            for file in &files {
                file.set_modified(std::time::UNIX_EPOCH).unwrap();
            }
            // Test both a stamp that has settled, and one that is so new that the next write may not change it.
            if round % 2 == 0 {
                wait_until_settled();
            }
            pair.update();

            // Swapping the directories changes no time of the files in them.
            for (from, to) in [("a", "temporary"), ("b", "a"), ("temporary", "b")] {
                fs::rename(pair.from.join(from), pair.from.join(to)).unwrap();
            }
            pair.update();
        }
    });
}

#[test]
fn writes_into_allocated_space_and_holes_are_found() {
    on_each(&ALL_FORMATS, |pair, _| {
        let file = pair.create_file("table", LARGE);
        let allocate = |flags, offset| fallocate(&file, flags, offset, 2 << 20).unwrap();
        let steps: [&dyn Fn(); 7] = [
            // Allocate space beyond the end, write into it, and turn it into zeros again.
            &|| allocate(FallocateFlags::empty(), 4 << 20),
            &|| file.write_all_at(b"into an unwritten extent", 5 * MIB).unwrap(),
            &|| allocate(FallocateFlags::FALLOC_FL_ZERO_RANGE, 4 << 20),
            // Punch a hole, and write into it.
            &|| crate::blocks::punch(&file, MIB..2 * MIB).unwrap(),
            &|| file.write_all_at(&[7; 300_000], MIB).unwrap(),
            // Cut the file in the middle of a block, and restore its old length.
            &|| file.set_len(1_100_001).and_then(|()| file.set_len(6 * MIB)).unwrap(),
            // Make it a small file.
            &|| file.set_len(10).unwrap(),
        ];
        pair.update();
        for step in steps {
            step();
            pair.swap_copies();
            pair.update();
        }
    });
}

/// An observer that cancels after a number of checks.
struct CancelAfter(AtomicUsize);

impl Observer for CancelAfter {
    fn is_cancelled(&self) -> bool {
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_err()
    }

    fn set_progress(&self, _: u64, _: u64) {}
}

#[test]
fn interrupted_update_loses_no_write_and_leaves_the_standby_copy_alone() {
    on_each(&[EXT4, XFS], |pair, _| {
        let files = ["a", "b"].map(|name| pair.create_file(name, LARGE));
        let write =
            || files.iter().for_each(|file| file.write_all_at(&noise(9), rand::random_range(0..3_000_000)).unwrap());
        pair.update();

        // Each round cancels the receiver a little later, and then updates the same copy properly.
        for checks in (0..70).step_by(3) {
            pair.swap_copies();
            let standby = describe(&pair.to.standby.as_ref().unwrap().dir);
            write();
            let writers = Scripted { before: &write, ..Scripted::IDLE };
            drop(pair.transfer_with(writers.frozen(), 0, &CancelAfter(checks.into())));
            pair.update();
            assert_eq!(describe(&pair.to.standby.as_ref().unwrap().dir), standby);
        }
    });
}

#[test]
fn pause_that_exceeds_its_limit_loses_no_write() {
    on_each(&[EXT4, XFS], |pair, _| {
        let file = pair.create_file("table", LARGE);
        pair.update();
        let write = || file.write_all_at(b"during the failed update", 0).unwrap();
        let writers = Scripted { before: &write, exceeds_limit: true, ..Scripted::IDLE };
        let error = pair.transfer(writers.frozen()).unwrap_err();
        assert!(error.to_string().contains("7ms: raise max-pause") && !error.is_temporary(), "{error}");

        // On XFS, the failed update has already cloned the write. The next update must send it nevertheless.
        assert_eq!(pair.update(), BLOCK_BYTES);
    });
}

#[test]
fn full_comparison_reports_and_repairs_a_damaged_copy() {
    on_each(&[EXT4, XFS], |pair, _| {
        fs::create_dir(pair.from.join("dir")).unwrap();
        pair.create_file("dir/large", LARGE);
        pair.create_file("dir/small", 100);
        wait_until_settled();
        pair.update();

        // From now on, each transfer is a full comparison. An intact copy has no differences.
        pair.to.copy.comparison_interval = Duration::ZERO;
        assert_eq!(pair.update(), 0);

        let overwrite = |path: &Path| File::options().write(true).open(path)?.write_all_at(b"damage", 50);
        type Damage = fn(&Path) -> std::io::Result<()>;
        let damages: [(&str, Damage); 4] = [
            ("dir/large", overwrite),
            ("dir/small", overwrite),
            ("dir/large", |path| fs::remove_file(path)),
            ("dir/extra", |path| fs::write(path, "")),
        ];
        for (name, damage) in damages {
            damage(&pair.to.copy.dir.join(name)).unwrap();
            assert_eq!(pair.transfer(Mode::Live).unwrap().report.differences, [Some(name.to_owned())]);
            assert_eq!(pair.update(), 0);
        }
    });
}

#[test]
fn full_comparison_reports_and_repairs_a_missed_write() {
    on_each(&[EXT4, XFS], |pair, _| {
        let file = pair.create_file("table", LARGE);
        wait_until_settled();
        pair.update();

        // Hide a write from the tracker, by giving its record of the file the new stamp. An ordinary pass then misses it.
        file.write_all_at(b"missed", 0).unwrap();
        let mut tracker = Tracker::open(&pair.source, Granularity::Blocks, &Quiet).unwrap();
        std::sync::Arc::make_mut(&mut tracker.manifest.tree[1]).stamp =
            crate::stamp::Stamp::of(&file.metadata().unwrap());
        tracker.needs_saving = true;
        tracker.save();
        assert_eq!(pair.transfer(Mode::Live).unwrap().bytes, 0);

        pair.to.copy.comparison_interval = Duration::ZERO;
        assert_eq!(pair.transfer(Mode::Live).unwrap().report.differences, [Some("table".to_owned())]);
        assert_eq!(pair.update(), 0);
    });
}
