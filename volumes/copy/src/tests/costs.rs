//! Tests that the number of bytes that are read follows the change.

use super::*;
use crate::blocks::read_counts;

const MIB: u64 = 1 << 20;

impl Pair {
    /// Runs an update like [`check`](Self::check). Returns the bytes that both sides have read from files, and
    /// those that were sent.
    #[track_caller]
    fn measure(&mut self) -> (u64, u64) {
        await_margin();
        read_counts::take(&self.from);
        let sent = self.check();
        self.swap();
        (read_counts::take(&self.from), sent)
    }

    fn create_table(&self, name: &str, len: u64) -> File {
        fs::write(self.from.join(name), noise(len as usize)).unwrap();
        File::options().write(true).open(self.from.join(name)).unwrap()
    }
}

#[test]
fn unchanged_files_are_read_on_neither_side() {
    on_each(&ALL_FORMATS, |pair, _| {
        create_all_kinds(&pair.from);
        (0..100).for_each(|number| drop(pair.create_table(&format!("sub/{number}"), 1000)));
        pair.create_table("table", 9 * MIB);
        assert!(pair.measure().0 >= 9 * MIB);
        // The receiver creates its second copy from the first one.
        assert_eq!(pair.measure().1, 0);
        for _ in 0..3 {
            assert_eq!(pair.measure(), (0, 0));
        }
        pair.create_table("sub/7", 1000);
        assert_eq!(pair.measure(), (1000, 1000));
        assert!(pair.measure() <= (1000, 0));
        assert_eq!(pair.measure(), (0, 0));
    });
}

#[test]
fn files_that_were_just_written_are_not_read_by_the_next_update() {
    on_each(&[EXT4], |pair, _| {
        let table = pair.create_table("table", 9 * MIB);
        table.write_all_at(b"now", 0).unwrap();
        pair.check();
        assert_eq!(pair.measure(), (0, 0));
    });
}

#[test]
fn only_changed_blocks_are_read_where_files_can_be_cloned() {
    on_each(&[XFS, BTRFS, ("btrfs", "loop,nodatacow")], |pair, _| {
        let table = pair.create_table("table", 64 * MIB);
        pair.measure();
        for round in 0..4 {
            for page in 0..50 {
                table.write_all_at(&noise(BLOCK_BYTES as usize), (page * 150 + round) * BLOCK_BYTES).unwrap();
            }
            let (read, sent) = pair.measure();
            assert!(sent == 50 * BLOCK_BYTES && read <= 2 * sent, "{read} bytes were read, and {sent} were sent");
        }
        // The source, its clone and both copies are on this file system.
        nix::unistd::syncfs(&table).unwrap();
        let stats = nix::sys::statvfs::statvfs(&pair.from).unwrap();
        let used = (stats.blocks() - stats.blocks_free()) * stats.fragment_size();
        assert!(used < 185 * MIB, "{used} bytes are used");
    });
}

#[test]
fn holes_cost_nothing() {
    on_each(&[XFS], |pair, _| {
        File::create(pair.from.join("sparse")).unwrap().write_all_at(b"end", 1 << 60).unwrap();
        pair.transfer(Mode::Live, 0).unwrap();
        assert_eq!(fs::metadata(pair.to.copy.dir.join("sparse")).unwrap().len(), (1 << 60) + 3);
    });
}

#[test]
fn renamed_log_files_are_not_sent_again() {
    on_each(&[EXT4, XFS], |pair, _| {
        let log = pair.create_table("log-1", 4 * MIB);
        pair.measure();
        for number in 1..4 {
            log.write_all_at(&noise(10), 0).unwrap();
            let rename =
                || fs::rename(pair.from.join(format!("log-{number}")), pair.from.join(format!("log-{}", number + 1)));
            let writers = Scripted { before: &|| rename().unwrap(), ..Scripted::IDLE };
            assert_eq!(pair.transfer(writers.frozen(), 0).unwrap().bytes, BLOCK_BYTES);
            pair.assert_equal();
            pair.swap();
        }
    });
}

#[test]
fn last_pass_of_a_move_only_reads_what_has_changed() {
    on_each(&[XFS], |pair, _| {
        let table = pair.create_table("table", 32 * MIB);
        pair.transfer(Mode::Live, 0).unwrap();
        table.write_all_at(&noise(BLOCK_BYTES as usize), MIB).unwrap();
        read_counts::take(&pair.from);
        pair.to.copy.comparison_interval = Duration::ZERO;
        pair.transfer(Mode::Held(&Scripted::IDLE), 0).unwrap();
        assert_eq!(read_counts::take(&pair.from), BLOCK_BYTES);
        pair.assert_equal();
    });
}

#[test]
fn state_on_another_file_system_works_without_clones() {
    on_each(&[XFS], |pair, _| {
        let elsewhere = tempfile::tempdir_in("/dev/shm").unwrap();
        pair.source.state = elsewhere.path().to_owned();
        let table = pair.create_table("table", 4 * MIB);
        pair.measure();
        assert_eq!(pair.measure(), (0, 0));
        table.write_all_at(b"changed", MIB).unwrap();
        assert_eq!(pair.measure(), (4 * MIB, BLOCK_BYTES));
    });
}

#[test]
fn clones_are_given_up_when_the_disk_gets_full() {
    on_each(&[XFS], |pair, _| {
        let table = pair.create_table("table", 4 * MIB);
        pair.check();
        let count_clones = || fs::read_dir(pair.source.state.join("clones")).unwrap().count();
        crate::free_clones(&pair.source.state).unwrap();
        assert_eq!(count_clones(), 1);

        let stats = nix::sys::statvfs::statvfs(&pair.from).unwrap();
        let len = (stats.blocks_available() - stats.blocks() / 10) * stats.fragment_size();
        let filler = File::create(pair.parent.path().join("filler")).unwrap();
        nix::fcntl::posix_fallocate(&filler, 0, len.cast_signed()).unwrap();
        crate::free_clones(&pair.source.state).unwrap();
        assert_eq!(count_clones(), 0);
        table.write_all_at(b"changed", MIB).unwrap();
        assert_eq!((pair.check(), count_clones()), (BLOCK_BYTES, 0));
    });
}

#[test]
fn running_pass_loses_its_clones_before_the_disk_is_full() {
    on_each(&[XFS], |pair, _| {
        fs::write(pair.from.join("table"), noise(2 << 20)).unwrap();
        pair.check();
        let source = &pair.source;
        let _running = crate::Tracker::open(source, crate::Granularity::Blocks, &Quiet).unwrap();
        let stats = nix::sys::statvfs::statvfs(&pair.from).unwrap();
        let filler_len = (stats.blocks_available() - stats.blocks() / 20) * stats.fragment_size();
        nix::fcntl::posix_fallocate(File::create(pair.from.join("filler")).unwrap(), 0, filler_len as i64).unwrap();
        crate::free_clones(&source.state).unwrap();
        assert_eq!(fs::read_dir(source.state.join("clones")).unwrap().count(), 0);
    });
}

#[test]
fn writers_are_not_held_for_a_pass_that_cannot_finish() {
    let pair = Pair::new();
    pair.create_table("table", 16 * MIB);
    let writers = Scripted { before: &|| panic!("the writers were held"), ..Scripted::IDLE };
    let error = pair.transfer(Mode::Frozen { writers: &writers, limit: Duration::from_micros(100) }, 0).unwrap_err();
    assert!(error.to_string().contains("was not frozen") && !error.is_temporary(), "{error}");
    assert_eq!(pair.check(), 0);
}
