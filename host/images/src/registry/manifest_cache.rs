//! The manifests that this process has downloaded, by their URL. With the digest as the key, any registry could ask for
//! the private manifest of another.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use reqwest::Url;

/// The cache is emptied when it has this many manifests.
const ENTRIES_MAX: usize = 128;
/// Larger manifests are not kept. In bytes.
const LEN_MAX: usize = 32 << 10;

static MANIFESTS: Mutex<BTreeMap<Url, Vec<u8>>> = Mutex::new(BTreeMap::new());

/// Returns what the URL had last. The registry must confirm that it is current, and that the caller may read it.
pub(super) fn get(url: &Url) -> Option<Vec<u8>> {
    MANIFESTS.lock().get(url).cloned()
}

pub(super) fn insert(url: Url, manifest: &[u8]) {
    let mut manifests = MANIFESTS.lock();
    if manifests.len() >= ENTRIES_MAX {
        manifests.clear();
    }
    if manifest.len() <= LEN_MAX {
        manifests.insert(url, manifest.to_vec());
    }
}
