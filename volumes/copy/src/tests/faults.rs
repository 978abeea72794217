//! Tests that no write is missed, however it is made and whatever fails.

#![expect(unsafe_code, reason = "a test writes through mmap")]

use std::os::fd::AsRawFd as _;
use std::sync::atomic::AtomicUsize;

use nix::fcntl::{FallocateFlags, fallocate};

use super::*;
use crate::{Granularity, Tracker};

const LEN: usize = 3 << 20;

fn create(path: &Path, len: usize) -> File {
    fs::write(path, noise(len)).unwrap();
    File::options().read(true).write(true).open(path).unwrap()
}

#[test]
fn writes_through_mmap_are_found() {
    let test = |pair: &mut Pair| {
        for len in [4096, LEN] {
            let file = create(&pair.from.join(len.to_string()), len);
            let access = libc::PROT_READ | libc::PROT_WRITE;
            // SAFETY: this creates a new mapping, which only this test uses.
            let map = unsafe { libc::mmap(std::ptr::null_mut(), len, access, libc::MAP_SHARED, file.as_raw_fd(), 0) };
            assert_ne!(map, libc::MAP_FAILED);
            for round in 0..4 {
                // SAFETY: the byte is in the mapping. Its page is still dirty, unless the copy has flushed it.
                unsafe { map.cast::<u8>().add(100).write_volatile(round) };
                await_margin();
                pair.check();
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
        let path = |name: &str| pair.from.join(name);
        let files =
            ["a", "b"].map(|dir| fs::create_dir(path(dir)).map(|()| create(&path(dir).join("f"), LEN)).unwrap());
        let swap = || [("a", "c"), ("b", "a"), ("c", "b")].map(|(from, to)| fs::rename(path(from), path(to)).unwrap());
        for round in 0..4 {
            files[0].write_all_at(&[round], 5).unwrap();
            files.iter().for_each(|file| file.set_modified(std::time::UNIX_EPOCH).unwrap());
            // Without the wait, the next write may be in the same tick.
            if round % 2 == 0 {
                await_margin();
            }
            pair.check();
            swap();
            pair.check();
        }
    });
}

#[test]
fn writes_into_allocated_space_and_holes_are_found() {
    on_each(&ALL_FORMATS, |pair, _| {
        let file = create(&pair.from.join("table"), LEN);
        let allocate = |flags, offset| fallocate(&file, flags, offset, 2 << 20).unwrap();
        let steps: [&dyn Fn(); 7] = [
            &|| allocate(FallocateFlags::empty(), 4 << 20),
            &|| file.write_all_at(b"into an unwritten extent", 5 << 20).unwrap(),
            &|| allocate(FallocateFlags::FALLOC_FL_ZERO_RANGE, 4 << 20),
            &|| crate::blocks::punch(&file, 1 << 20..2 << 20).unwrap(),
            &|| file.write_all_at(&[7; 300_000], 1 << 20).unwrap(),
            &|| file.set_len(1_100_001).and_then(|()| file.set_len(6 << 20)).unwrap(),
            &|| file.set_len(10).unwrap(),
        ];
        pair.check();
        for step in steps {
            step();
            pair.swap();
            pair.check();
        }
    });
}

/// An observer that cancels after a number of checks.
struct CancelAfter(AtomicUsize);

impl Observer for CancelAfter {
    fn is_cancelled(&self) -> bool {
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_err()
    }

    fn set_progress(&self, _: u64, _: u64) {}
}

#[test]
fn interrupted_update_loses_no_write_and_leaves_the_standby_copy_alone() {
    on_each(&[EXT4, XFS], |pair, _| {
        let files = ["a", "b"].map(|name| create(&pair.from.join(name), LEN));
        let write =
            || files.iter().for_each(|file| file.write_all_at(&noise(9), rand::random_range(0..3_000_000)).unwrap());
        pair.check();
        for checks in (0..70).step_by(3) {
            pair.swap();
            let standby = describe(&pair.to.standby.as_ref().unwrap().dir);
            write();
            let writers = Scripted { before: &write, ..Scripted::IDLE };
            drop(pair.transfer_with(writers.frozen(), 0, &CancelAfter(checks.into())));
            pair.check();
            assert_eq!(describe(&pair.to.standby.as_ref().unwrap().dir), standby);
        }
    });
}

#[test]
fn pause_that_exceeds_its_limit_loses_no_write() {
    on_each(&[EXT4, XFS], |pair, _| {
        let file = create(&pair.from.join("table"), LEN);
        pair.check();
        let write = || file.write_all_at(b"during the failed update", 0).unwrap();
        let writers = Scripted { before: &write, exceeds_limit: true, ..Scripted::IDLE };
        let error = pair.transfer(writers.frozen(), 0).unwrap_err();
        assert!(error.to_string().contains("7ms: raise max-pause") && !error.is_temporary(), "{error}");
        assert_eq!(pair.check(), BLOCK_BYTES);
    });
}

#[test]
fn full_comparison_reports_and_repairs_a_damaged_copy() {
    on_each(&[EXT4, XFS], |pair, _| {
        fs::create_dir(pair.from.join("dir")).unwrap();
        create(&pair.from.join("dir/large"), LEN);
        create(&pair.from.join("dir/small"), 100);
        await_margin();
        pair.check();
        pair.to.copy.comparison_interval = Duration::ZERO;
        assert_eq!(pair.check(), 0);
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
            assert_eq!(pair.transfer(Mode::Live, 0).unwrap().report.differences, [Some(name.to_owned())]);
            assert_eq!(pair.check(), 0);
        }
    });
}

#[test]
fn full_comparison_reports_and_repairs_a_missed_write() {
    on_each(&[EXT4, XFS], |pair, _| {
        let file = create(&pair.from.join("table"), LEN);
        await_margin();
        pair.check();

        // No write keeps the stamp, so this changes the remembered one.
        file.write_all_at(b"missed", 0).unwrap();
        let mut tracker = Tracker::open(&pair.source, Granularity::Blocks, &Quiet).unwrap();
        std::sync::Arc::make_mut(&mut tracker.manifest.tree[1]).stamp =
            crate::stamp::Stamp::of(&file.metadata().unwrap());
        tracker.needs_saving = true;
        tracker.save();
        assert_eq!(pair.transfer(Mode::Live, 0).unwrap().bytes, 0);

        pair.to.copy.comparison_interval = Duration::ZERO;
        assert_eq!(pair.transfer(Mode::Live, 0).unwrap().report.differences, [Some("table".to_owned())]);
        assert_eq!(pair.check(), 0);
    });
}
