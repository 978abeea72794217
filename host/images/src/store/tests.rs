use super::*;

/// Stores an image with one layer and the name `app`.
fn insert_test_image(store: &ImageStore) -> Image {
    let dir = store.create_staging_dir().unwrap();
    fs::write(dir.join("file"), "text").unwrap();
    let (diff_id, _) = store.commit_layer(&dir).unwrap();
    let config = ConfigBlob {
        rootfs: RootFs { kind: "layers".into(), diff_ids: vec![diff_id] },
        ..ConfigBlob::for_platform(Platform::host())
    };
    let tags = BTreeSet::from(["docker.io/library/app:latest".to_owned()]);
    store.insert_image(&serde_json::to_vec(&config).unwrap(), tags, BTreeSet::new()).unwrap()
}

#[test]
fn temporary_files_of_a_killed_daemon_are_deleted_on_start() {
    let dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(dir.path());
    let image = insert_test_image(&store);
    let record = fs::read(store.record_path(&image.id)).unwrap();
    fs::create_dir_all(dir.path().join("incoming/0123/rootfs")).unwrap();
    fs::write(dir.path().join("incoming/0123.archive"), "half a layer").unwrap();
    std::os::unix::fs::symlink("/etc", dir.path().join("incoming/link")).unwrap();
    fs::write(store.record_path(&image.id).with_extension("4567.new"), &record).unwrap();
    fs::write(dir.path().join("records/89ab.cdef.new"), &record[..record.len() / 2]).unwrap();
    let store = ImageStore::open(dir.path());
    let count = |sub: &str| fs::read_dir(dir.path().join(sub)).unwrap().count();
    assert_eq!((count("incoming"), count("records")), (0, 1));
    assert!(Path::new("/etc/passwd").exists());
    // The image is listed once and can be deleted completely.
    assert_eq!(store.list(), std::slice::from_ref(&image));
    store.remove("app", &image, &BTreeSet::new(), false).unwrap();
    assert!(ImageStore::open(dir.path()).list().is_empty());
    assert_eq!((count("layers"), count("blobs"), count("configs")), (0, 0, 0));
}

#[test]
fn image_with_damaged_record_loses_only_its_names() {
    let dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(dir.path());
    let image = insert_test_image(&store);
    fs::write(store.record_path(&image.id), "").unwrap();
    let store = ImageStore::open(dir.path());
    assert_eq!(store.list(), [Image { tags: BTreeSet::new(), tagged_at: Timestamp::NEVER, ..image.clone() }]);
    fs::write(store.record_path(&image.id), "").unwrap();
    fs::write(store.config_path(&image.id), "").unwrap();
    assert!(ImageStore::open(dir.path()).list().is_empty());
}

#[test]
fn stored_image_with_invalid_layer_digest_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(dir.path());
    let image = insert_test_image(&store);
    let hostile =
        |path: &Path| fs::read_to_string(path).unwrap().replace(image.layers[0].as_str(), "sha256:../../outside");
    let (config, record) = (hostile(&store.config_path(&image.id)), hostile(&store.record_path(&image.id)));
    let id = Digest::of(config.as_bytes());
    fs::write(store.config_path(&id), config).unwrap();
    fs::write(store.record_path(&id), record.replace(image.id.as_str(), &id)).unwrap();
    assert_eq!(ImageStore::open(dir.path()).list(), [image]);
    assert!(!store.record_path(&id).exists());
}

#[test]
fn image_is_not_pruned_until_its_last_lease_ends() {
    let dir = tempfile::tempdir().unwrap();
    let (store, id) = (ImageStore::open(dir.path()), Digest::of(b"image"));
    let is_pruned = || store.unless_leased(&id, || Some(())).is_some();
    let (first, second) = (store.lease(&id), store.lease(&id));
    drop(first);
    assert!(!is_pruned());
    drop(second);
    assert!(is_pruned());
}

#[test]
fn tag_stays_with_its_image_if_moving_it_fails() {
    let dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(dir.path());
    let old = insert_test_image(&store);
    let config = serde_json::to_vec(&ConfigBlob::for_platform(Platform::host())).unwrap();
    let new = store.insert_image(&config, BTreeSet::new(), BTreeSet::new()).unwrap();
    fs::remove_dir_all(dir.path().join("records")).unwrap();
    fs::write(dir.path().join("records"), "").unwrap();
    assert!(store.tag(&new.id, old.tags.first().unwrap().clone()).is_err());
    assert_eq!(store.find("app"), Some(old));
}

#[test]
fn layer_has_nothing_that_its_digest_does_not_cover() {
    let top = tempfile::tempdir().unwrap();
    let store = ImageStore::open(top.path());
    let dir = store.create_staging_dir().unwrap();
    std::os::unix::net::UnixListener::bind(dir.join("app")).unwrap();
    let (planted, _) = store.commit_layer_for(Recipient::Deployer, &dir).unwrap();

    let (empty, _) = store.commit_layer(&store.create_staging_dir().unwrap()).unwrap();
    assert_eq!(planted, empty, "an archive has no sockets");
    assert_eq!(fs::read_dir(store.layer_dir(&empty)).unwrap().count(), 0);
    assert_eq!(fs::read_dir(top.path().join("incoming")).unwrap().count(), 0);
}
