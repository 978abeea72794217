//! Tests that the work of a transfer depends on how much has changed, not on the size of the directory.

use super::*;
use crate::blocks::read_counts;

/// The bytes of file content that one update has read on both sides, and those that it has sent.
#[derive(Debug, PartialEq, Eq)]
struct Cost {
    read: u64,
    sent: u64,
}

const FREE: Cost = Cost { read: 0, sent: 0 };

impl Pair {
    /// Lets the stamps settle, runs an [`update`](Self::update) and swaps the copies. Returns the cost of the update.
    #[track_caller]
    fn measure(&mut self) -> Cost {
        wait_until_settled();
        read_counts::take(&self.from);
        let sent = self.update();
        self.swap_copies();
        Cost { read: read_counts::take(&self.from), sent }
    }

    fn count_clones(&self) -> usize {
        fs::read_dir(self.source.state.join("clones")).unwrap().count()
    }

    /// Fills the file system until only this share of it is free.
    fn fill_disk(&self, free_percent: u64) {
        let stats = nix::sys::statvfs::statvfs(&self.from).unwrap();
        let len = (stats.blocks_available() - stats.blocks() * free_percent / 100) * stats.fragment_size();
        let filler = File::create(self.parent.path().join("filler")).unwrap();
        nix::fcntl::posix_fallocate(&filler, 0, len.cast_signed()).unwrap();
    }
}

#[test]
fn unchanged_files_are_read_on_neither_side() {
    on_each(&ALL_FORMATS, |pair, _| {
        create_all_kinds(&pair.from);
        (0..100).for_each(|number| drop(pair.create_file(&format!("sub/{number}"), 1000)));
        pair.create_file("table", 9 * MIB);
        assert!(pair.measure().read >= 9 * MIB);
        // The receiver creates its second copy from the first one.
        assert_eq!(pair.measure().sent, 0);
        for _ in 0..3 {
            assert_eq!(pair.measure(), FREE);
        }

        pair.create_file("sub/7", 1000);
        assert_eq!(pair.measure(), Cost { read: 1000, sent: 1000 });
        // The other copy catches up. Without clones, the receiver reads the file for that.
        let Cost { read, sent } = pair.measure();
        assert!(read <= 1000 && sent == 0, "{read} bytes were read, and {sent} were sent");
        assert_eq!(pair.measure(), FREE);
    });
}

#[test]
fn files_that_were_just_written_are_not_read_by_the_next_update() {
    on_each(&[EXT4], |pair, _| {
        let table = pair.create_file("table", 9 * MIB);
        table.write_all_at(b"now", 0).unwrap();
        // The stamp is too new to trust, so this update must wait until it has settled.
        pair.update();
        assert_eq!(pair.measure(), FREE);
    });
}

#[test]
fn only_changed_blocks_are_read_where_files_can_be_cloned() {
    on_each(&[XFS, BTRFS, BTRFS_NO_COW], |pair, _| {
        let table = pair.create_file("table", 64 * MIB);
        pair.measure();
        for round in 0..4 {
            // Change 50 scattered blocks, and other ones in each round.
            for page in 0..50 {
                table.write_all_at(&noise(BLOCK_BYTES as usize), (page * 150 + round) * BLOCK_BYTES).unwrap();
            }
            let Cost { read, sent } = pair.measure();
            assert!(sent == 50 * BLOCK_BYTES && read <= 2 * sent, "{read} bytes were read, and {sent} were sent");
        }

        // The source and its clone share their blocks, and so do the two copies. Four separate files would need 256
        // MiB.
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
        pair.transfer(Mode::Live).unwrap();
        assert_eq!(fs::metadata(pair.to.copy.dir.join("sparse")).unwrap().len(), (1 << 60) + 3);
    });
}

#[test]
fn renamed_log_files_are_not_sent_again() {
    on_each(&[EXT4, XFS], |pair, _| {
        let log = pair.create_file("log-1", 4 * MIB);
        pair.measure();
        for number in 1..4 {
            // Like PostgreSQL: write to a log file, and then reuse it under the next name.
            log.write_all_at(&noise(10), 0).unwrap();
            let rename =
                || fs::rename(pair.from.join(format!("log-{number}")), pair.from.join(format!("log-{}", number + 1)));
            let writers = Scripted { before: &|| rename().unwrap(), ..Scripted::IDLE };
            assert_eq!(pair.transfer(writers.frozen()).unwrap().bytes, BLOCK_BYTES);
            pair.assert_equal();
            pair.swap_copies();
        }
    });
}

#[test]
fn last_pass_of_a_move_only_reads_what_has_changed() {
    on_each(&[XFS], |pair, _| {
        let table = pair.create_file("table", 32 * MIB);
        pair.transfer(Mode::Live).unwrap();
        table.write_all_at(&noise(BLOCK_BYTES as usize), MIB).unwrap();
        read_counts::take(&pair.from);

        // A full comparison is due, but must not run while the service is stopped.
        pair.to.copy.comparison_interval = Duration::ZERO;
        pair.transfer(Mode::Held(&Scripted::IDLE)).unwrap();
        assert_eq!(read_counts::take(&pair.from), BLOCK_BYTES);
        pair.assert_equal();
    });
}

#[test]
fn state_on_another_file_system_works_without_clones() {
    on_each(&[XFS], |pair, _| {
        let elsewhere = tempfile::tempdir_in("/dev/shm").unwrap();
        pair.source.state = elsewhere.path().to_owned();
        let table = pair.create_file("table", 4 * MIB);
        pair.measure();
        assert_eq!(pair.measure(), FREE);
        table.write_all_at(b"changed", MIB).unwrap();
        assert_eq!(pair.measure(), Cost { read: 4 * MIB, sent: BLOCK_BYTES });
    });
}

#[test]
fn clones_are_given_up_when_the_disk_gets_full() {
    on_each(&[XFS], |pair, _| {
        let table = pair.create_file("table", 4 * MIB);
        pair.update();
        crate::free_clones(&pair.source.state).unwrap();
        assert_eq!(pair.count_clones(), 1);

        pair.fill_disk(10);
        crate::free_clones(&pair.source.state).unwrap();
        assert_eq!(pair.count_clones(), 0);

        // Updates still work, and leave no new clones behind.
        table.write_all_at(b"changed", MIB).unwrap();
        assert_eq!(pair.update(), BLOCK_BYTES);
        assert_eq!(pair.count_clones(), 0);
    });
}

#[test]
fn running_pass_loses_its_clones_before_the_disk_is_full() {
    on_each(&[XFS], |pair, _| {
        pair.create_file("table", 2 * MIB);
        pair.update();
        let _running = crate::Tracker::open(&pair.source, crate::Granularity::Blocks, &Quiet).unwrap();
        assert_eq!(pair.count_clones(), 1);

        pair.fill_disk(5);
        crate::free_clones(&pair.source.state).unwrap();
        assert_eq!(pair.count_clones(), 0);
    });
}

#[test]
fn writers_are_not_held_for_a_pass_that_cannot_finish() {
    let pair = Pair::new();
    pair.create_file("table", 16 * MIB);
    let writers = Scripted { before: &|| panic!("the writers were held"), ..Scripted::IDLE };
    let error = pair.transfer(Mode::Frozen { writers: &writers, limit: Duration::from_micros(100) }).unwrap_err();
    assert!(error.to_string().contains("was not frozen") && !error.is_temporary(), "{error}");

    // The live passes were not in vain.
    assert_eq!(pair.update(), 0);
}
