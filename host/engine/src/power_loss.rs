//! Simulates power failures at every point while images and volumes are created and removed, and
//! checks that no completed change is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use skep_images::Platform;
use skep_images::store::{ConfigBlob, ImageStore, RootFs};
use skep_model::Timestamp;
use skep_power_loss::{Cuts, check_power_cuts};

use crate::volume::{LocalVolume, VolumeStore};

const ROUNDS: u32 = 3;

fn images(directory: &Path) -> ImageStore {
    ImageStore::open(&directory.join("image"))
}

fn volumes(directory: &Path) -> VolumeStore {
    VolumeStore::open(&directory.join("volumes"), &directory.join("mounts"))
}

/// Stores a test image with one layer, which has a file called `name` that contains `number`.
fn store_image(store: &ImageStore, number: u32) {
    let dir = store.create_staging_dir().unwrap();
    fs::write(dir.join("name"), number.to_string()).unwrap();
    let (diff_id, _) = store.commit_layer(&dir).unwrap();
    let config = ConfigBlob {
        rootfs: RootFs { kind: "layers".into(), diff_ids: vec![diff_id] },
        ..ConfigBlob::for_platform(Platform::host())
    };
    let tags = BTreeSet::from([tag(number)]);
    store.insert_image(&serde_json::to_vec(&config).unwrap(), tags, BTreeSet::new()).unwrap();
}

fn tag(number: u32) -> String {
    format!("docker.io/library/app:{number}")
}

fn volume(number: u32) -> LocalVolume {
    let created = Timestamp::from_nanos(1);
    LocalVolume {
        name: format!("data{number}"),
        labels: BTreeMap::new(),
        created,
        anonymous: false,
        copy: None,
        directory: None,
        replaces_record: false,
        options: BTreeMap::new(),
    }
}

/// Runs the operations for the power failure test. Does nothing unless that test starts this
/// function in a separate process.
#[test]
fn writer() {
    let Some(writer) = skep_power_loss::writer() else { return };
    let images = images(&writer.directory);
    let volumes = volumes(&writer.directory);
    println!();
    for number in 0..ROUNDS {
        store_image(&images, number);
        println!("image {number}");
        volumes.ensure(&volume(number)).unwrap();
        println!("volume {number}");
    }
    println!("removing");
    let first = images.find(&tag(0)).unwrap();
    images.remove(&tag(0), &first, &BTreeSet::new(), false).unwrap();
    volumes.remove("data0").unwrap().delete_files().unwrap();
    println!("removed");
}

fn assert_image_is_intact(images: &ImageStore, number: u32) {
    let image = images.find(&tag(number)).expect("the image exists");
    images.require_usable(&image.layers).expect("its layer is undamaged");
    let file = images.layer_dir(&image.layers[0]).join("name");
    assert_eq!(fs::read_to_string(file).unwrap(), number.to_string());
}

fn check(directory: &Path, output: &[String]) {
    let images = images(directory);
    let volumes = volumes(directory);
    let surviving = if output.contains(&"removing".to_owned()) { 1.. } else { 0.. };
    for number in surviving.take(ROUNDS as usize) {
        if output.contains(&format!("image {number}")) {
            assert_image_is_intact(&images, number);
        }
        if output.contains(&format!("volume {number}")) {
            assert_eq!(volumes.get(&format!("data{number}")), Some(volume(number)));
        }
    }
    if output.contains(&"removed".to_owned()) {
        assert!(images.find(&tag(0)).is_none(), "the removed image is back");
        assert!(volumes.get("data0").is_none(), "the removed volume is back");
    }
    // Leftovers of interrupted operations must not prevent creating new images and volumes.
    store_image(&images, 0);
    assert_image_is_intact(&images, 0);
    volumes.ensure(&volume(0)).unwrap();
}

#[test]
fn power_cut_loses_no_image_and_no_volume() {
    check_power_cuts("power_loss::writer", Cuts { runs: 1, states: 3, at_least: 300 }, check);
}
