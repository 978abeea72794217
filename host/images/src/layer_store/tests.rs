use super::*;
use crate::layer;

/// Creates a store with one layer that contains the files `a` and `b/c`.
fn store_with_layer(top: &Path) -> (Arc<LayerStore>, Digest) {
    let store = LayerStore::open(top);
    let digest = insert_test_layer(&store, "text");
    store.sync().unwrap();
    store.sync_directories().unwrap();
    (store, digest)
}

/// Stores a layer whose file `a` contains `text`.
fn insert_test_layer(store: &LayerStore, text: &str) -> Digest {
    let dir = store.create_staging_dir().unwrap();
    let archive = dir.with_extension("archive");
    fs::create_dir(dir.join("b")).unwrap();
    fs::write(dir.join("a"), text).unwrap();
    fs::write(dir.join("b/c"), "").unwrap();
    // The digest depends on the modification times.
    for name in ["a", "b/c", "b"] {
        File::open(dir.join(name)).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    layer::pack_children(&dir, File::create(&archive).unwrap()).unwrap();
    let blob = LayerBlob::from_file(&archive).unwrap();
    store.insert(&dir, &archive, &blob, &blob.digest).unwrap();
    blob.digest
}

/// Damages a layer like a power cut does: removes its marker and truncates a file.
fn damage(store: &LayerStore, digest: &Digest) {
    fs::remove_file(store.archive(digest).with_extension(MARKER_EXTENSION)).unwrap();
    fs::write(store.path(digest).join("a"), "").unwrap();
}

#[test]
fn damaged_layer_is_repaired_from_its_archive() {
    let top = tempfile::tempdir().unwrap();
    let (store, digest) = store_with_layer(top.path());
    damage(&store, &digest);
    let store = LayerStore::open(top.path());
    assert_eq!(store.ensure_usable(&digest).unwrap(), LayerIntegrity::Verified);
    assert_eq!(fs::read_to_string(store.path(&digest).join("a")).unwrap(), "text");
    assert!(store.is_marked(&digest), "the layer is checked only once");
    assert_eq!(fs::read_dir(top.path().join("incoming")).unwrap().count(), 0);
}

#[test]
fn file_with_the_right_length_but_only_zeros_is_repaired() {
    let top = tempfile::tempdir().unwrap();
    let (store, digest) = store_with_layer(top.path());
    damage(&store, &digest);
    fs::write(store.path(&digest).join("a"), [0; 4]).unwrap();
    assert!(store.has(&digest));
    assert_eq!(fs::read_to_string(store.path(&digest).join("a")).unwrap(), "text");
}

#[test]
fn truncated_archive_is_not_exported_and_is_replaced() {
    let top = tempfile::tempdir().unwrap();
    let (store, digest) = store_with_layer(top.path());
    fs::write(store.archive(&digest), "").unwrap();
    assert!(store.blob(&digest).is_none() && !store.has(&digest));
    insert_test_layer(&store, "text");
    assert_eq!(store.blob(&digest).unwrap().1.digest, digest);
}

#[test]
fn damaged_layer_with_damaged_archive_is_missing_until_stored_again() {
    let top = tempfile::tempdir().unwrap();
    let (store, digest) = store_with_layer(top.path());
    damage(&store, &digest);
    fs::write(store.archive(&digest), "").unwrap();
    let store = LayerStore::open(top.path());
    assert!(!store.has(&digest));
    assert!(store.ensure_usable(&digest).unwrap_err().to_string().contains("is damaged: pull"));
    assert_eq!(insert_test_layer(&store, "text"), digest);
    assert!(store.has(&digest));
    assert_eq!(fs::read_to_string(store.path(&digest).join("a")).unwrap(), "text");
}

#[test]
fn layer_without_marker_returns_from_its_archive_alone() {
    use std::os::unix::fs::PermissionsExt as _;
    let top = tempfile::tempdir().unwrap();
    let (store, digest) = store_with_layer(top.path());
    let (file, archive) = (store.path(&digest).join("a"), store.archive(&digest));
    let permissions = fs::metadata(&file).unwrap().permissions();
    let losses: [&dyn Fn(); 2] = [&|| fs::set_permissions(&file, fs::Permissions::from_mode(0o400)).unwrap(), &|| {
        fs::remove_dir_all(store.path(&digest)).unwrap();
        fs::remove_file(archive.with_extension("json")).unwrap();
    }];
    for lose in losses {
        fs::remove_file(archive.with_extension(MARKER_EXTENSION)).unwrap();
        lose();
        assert!(LayerStore::open(top.path()).has(&digest));
        assert_eq!(fs::read_to_string(&file).unwrap(), "text");
        assert_eq!(fs::metadata(&file).unwrap().permissions(), permissions);
    }
    // A layer without an archive cannot be verified. It has to be pulled again.
    fs::remove_file(store.archive(&digest).with_extension(MARKER_EXTENSION)).unwrap();
    fs::remove_file(store.archive(&digest)).unwrap();
    assert!(store.ensure_usable(&digest).unwrap_err().to_string().contains("is missing"));
    assert!(!store.has(&digest));
}

#[test]
fn layers_are_distinguished_by_the_full_digest() {
    let top = tempfile::tempdir().unwrap();
    let (store, digest) = store_with_layer(top.path());
    let other: Digest = format!("sha256:{}{}", &digest.hex()[..32], "0".repeat(32)).parse().unwrap();
    assert_eq!(store.path(&other), store.path(&digest));
    assert!(store.has(&digest) && !store.has(&other));
}

#[test]
fn outdated_archive_descriptor_is_replaced() {
    let top = tempfile::tempdir().unwrap();
    let (store, digest) = store_with_layer(top.path());
    let (path, before) = store.blob(&digest).unwrap();
    let packed = zstd::encode_all(File::open(&path).unwrap(), 0).unwrap();
    fs::write(&path, &packed).unwrap();
    let (_, after) = store.blob(&digest).unwrap();
    assert_eq!(after, LayerBlob { digest: Digest::of(&packed), media_type: layer::TAR_ZSTD.into(), ..after.clone() });
    assert_ne!(after, before);
}

#[test]
fn unused_layers_are_deleted() {
    let top = tempfile::tempdir().unwrap();
    let (store, used) = store_with_layer(top.path());
    let other = insert_test_layer(&store, "other");
    assert!(store.retain(&BTreeSet::from([&used])) > 0);
    assert!(store.has(&used) && !store.has(&other) && !store.path(&other).exists());
    assert!(store.remove(&used).unwrap().is_some());
    assert_eq!(store.remove(&used).unwrap(), None);
    assert_eq!(fs::read_dir(top.path().join("blobs")).unwrap().count(), 0);
}
