//! Tests repositories with lost, damaged and forged files.

use rustic_core::{FileType, Id};
use skep_model::backup::Share;
use skep_model::work::Damage;

use super::*;
use crate::backend;
use crate::index::Index;
use crate::repository::hash;
use crate::storage::Name;

impl Setup {
    fn largest(&self, kind: Kind) -> Name {
        self.storage().list(kind).unwrap().into_iter().max_by_key(|file| file.size_bytes).unwrap().name
    }

    fn file(&self, name: Name) -> PathBuf {
        self.path("repository").join(name.path())
    }

    fn damage(&self, name: Name) {
        let file = File::options().write(true).open(self.file(name)).unwrap();
        file.write_all_at(b"damaged!", file.metadata().unwrap().len() / 2).unwrap();
    }

    fn verify(&self) -> Damage {
        self.run(VERIFY).unwrap().damage
    }

    #[track_caller]
    fn check_restore(&self, backup: &Backup) {
        self.run(self.restore_job(&backup.snapshot)).unwrap();
        assert_eq!(describe(&self.path("restored")), describe(&self.path("volume")));
    }
}

#[test]
fn backup_uploads_again_what_the_target_has_lost() {
    let faults: [fn(&Setup); 3] = [
        |setup| fs::remove_file(setup.file(setup.largest(Kind::Pack))).unwrap(),
        |setup| fs::write(setup.file(setup.largest(Kind::Pack)), "cut").unwrap(),
        |setup| setup.damage(setup.largest(Kind::Index)),
    ];
    for fault in faults {
        let setup = Setup::new();
        let first = setup.back_up("pgdata");
        fault(&setup);
        let output = setup.run_remotely(Access::Append, setup.backup_job("pgdata")).unwrap();
        assert_eq!(output.damage.files.len(), 1);
        setup.check_restore(&output.backups[0]);
        setup.check_restore(&first);

        assert_eq!(setup.run(Job::Prune(Vec::new())).unwrap().damage.snapshots, [""; 0]);
        assert_eq!(setup.verify(), Damage::default());
        setup.check_restore(&first);
    }
}

#[test]
fn check_names_the_damaged_backups_and_the_next_backup_repairs_them() {
    let mut setup = Setup::without_repository();
    setup.master_key = setup.open("the key").unwrap().master_key;
    fs::write(setup.path("volume/small"), "in the same pack").unwrap();
    let damaged = setup.back_up("pgdata");
    let pack = setup.largest(Kind::Pack);
    fs::rename(setup.path("volume/table"), setup.path("table")).unwrap();
    let intact = setup.back_up("uploads");
    setup.damage(pack);
    let error = setup.run(setup.restore_job(&damaged.snapshot)).unwrap_err();
    assert!(error.message.contains(&pack.path()) && !error.is_temporary, "{error:?}");

    // A check that may not repair finds the same again.
    let expected = Damage { files: vec![pack.path()], snapshots: vec![damaged.snapshot.clone()] };
    let read_only = Job::Verify { share: None, may_repair: false };
    assert_eq!(setup.run_remotely(Access::Read, read_only).unwrap().damage, expected);
    assert_eq!(setup.verify(), expected);
    assert_eq!(setup.verify().snapshots, expected.snapshots);
    setup.check_restore(&intact);

    fs::rename(setup.path("table"), setup.path("volume/table")).unwrap();
    setup.check_restore(&setup.back_up("pgdata"));
    assert_eq!(setup.verify(), Damage::default());

    fs::remove_file(setup.file(pack)).unwrap();
    if !skep_test_support::has_program("restic") {
        return;
    }
    let mut restic = Command::new("restic");
    restic.args(["--no-cache", "--repo", "repository", "check", "--read-data"]).current_dir(setup.dir.path());
    let output = restic.env("RESTIC_PASSWORD", "the key").output().expect("restic is installed");
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn exactly_one_share_reads_each_pack() {
    let setup = Setup::new();
    setup.back_up("pgdata");
    setup.damage(setup.largest(Kind::Pack));
    let shares = std::iter::successors(Some(Share::default()), |share| Some(share.next())).take(Share::COUNT.into());
    let checks = shares.map(|share| setup.run(Job::Verify { share: Some(share), may_repair: false }).unwrap());
    assert_eq!(checks.filter(|output| !output.damage.snapshots.is_empty()).count(), 1);
}

#[test]
fn lost_pack_can_be_put_back_and_nothing_is_freed_meanwhile() {
    let setup = Setup::new();
    let backup = setup.back_up("pgdata");
    let pack = setup.file(setup.largest(Kind::Pack));
    fs::rename(&pack, setup.path("pack")).unwrap();
    for _ in 0..2 {
        assert_eq!(setup.run(Job::Prune(Vec::new())).unwrap().damage.snapshots, std::slice::from_ref(&backup.snapshot));
    }
    fs::rename(setup.path("pack"), &pack).unwrap();
    setup.check_restore(&backup);
    assert_eq!(setup.verify(), Damage::default());
}

/// A worker claims that the blobs of an old backup are also in packs of its own, so that pruning deletes the real one.
#[test]
fn forged_index_neither_breaks_a_restore_nor_makes_pruning_drop_real_data() {
    let setup = Setup::new();
    let backup = setup.back_up("pgdata");
    let repository = Repository::new(Box::new(setup.storage()), Arc::default()).unwrap();
    let repository = repository.open_with_master_key(&setup.master_key).unwrap();
    let real = Index::load(&repository).unwrap();
    let mut forged = Index::default();
    for (entry, filler) in real.entries.iter().flat_map(|entry| (0..8).map(move |filler| (entry, filler))) {
        let content = vec![filler; real.sizes[&entry.pack.id] as usize];
        let id: Id = hash(&content);
        setup.storage().write(backend::name(FileType::Pack, &id), content.into()).unwrap();
        forged.entries.push(crate::index::Entry::new(id, entry.pack.blobs.clone(), true));
    }
    forged.repair(&repository).unwrap();

    setup.check_restore(&backup);
    assert_eq!(setup.run(Job::Prune(Vec::new())).unwrap().damage.snapshots, [""; 0]);
    let pruned = Index::load(&repository).unwrap();
    let is_real = |id: Id| real.sizes.contains_key(&id);
    assert!(pruned.entries.iter().all(|entry| entry.is_leftover() || is_real(entry.pack.id)));
    setup.check_restore(&backup);
}
