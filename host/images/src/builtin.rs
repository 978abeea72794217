//! The built-in image `skep/whoami`: a small HTTP server that reports which host and container
//! responded.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::LazyLock;

use skep_image_spec::name::WHOAMI;
pub use skep_image_spec::name::is_builtin;
use skep_init::PROGRAM;

use crate::platform::Platform;
use crate::store::{ConfigBlob, HistoryEntry, ImageConfig, ImageStore, RootFs};

/// Returns whether `name` is in the repository of the built-in image. On Docker Hub, anybody could
/// own this name, so nothing may be pulled from it.
pub(crate) fn is_in_repository(name: &str) -> bool {
    super::repository(name) == super::repository(WHOAMI)
}

/// Adds the built-in image to the store if it is missing or outdated.
pub fn ensure(store: &ImageStore) -> io::Result<()> {
    static DIGEST: LazyLock<String> = LazyLock::new(|| crate::digest::Digest::of(PROGRAM).hex().to_owned());
    let digest = DIGEST.as_str();
    let tag = super::normalize(WHOAMI).expect("a valid name");
    // The marker file records the digest of the program from which the stored image was built. A
    // different digest means that the image is outdated.
    let marker = store.dir().join("builtin");
    let is_current = std::fs::read_to_string(&marker).is_ok_and(|stored| stored == digest);
    if is_current && store.find(WHOAMI).is_some_and(|image| image.layers.iter().all(|layer| store.has_layer(layer))) {
        return Ok(());
    }
    let dir = store.create_staging_dir()?;
    for sub in ["tmp", "data", "etc", "run", "proc", "sys", "dev"] {
        std::fs::create_dir(dir.join(sub))?;
    }
    for sub in ["tmp", "data"] {
        std::fs::set_permissions(dir.join(sub), std::fs::Permissions::from_mode(0o1777))?;
    }
    std::fs::write(dir.join("etc/passwd"), "root:x:0:0:root:/:/whoami\nwhoami:x:1000:1000::/:/whoami\n")?;
    std::fs::write(dir.join("etc/group"), "root:x:0:\nwhoami:x:1000:\n")?;
    install(&dir.join("whoami"))?;
    let (diff_id, _) = store.commit_layer(&dir)?;
    let config = ConfigBlob {
        config: Some(ImageConfig {
            entrypoint: vec!["/whoami".into()],
            user: "whoami".into(),
            working_dir: "/".into(),
            ..ImageConfig::default()
        }),
        rootfs: RootFs { kind: "layers".into(), diff_ids: vec![diff_id] },
        history: vec![HistoryEntry { created_by: "built into skep".into(), ..HistoryEntry::default() }],
        ..ConfigBlob::for_platform(Platform::host())
    };
    store.insert_image(&serde_json::to_vec(&config)?, BTreeSet::from([tag]), BTreeSet::new())?;
    std::fs::write(marker, digest)
}

/// Writes the image's program to `path` and makes it executable.
pub fn install(path: &Path) -> io::Result<()> {
    if !std::fs::read(path).is_ok_and(|content| content == PROGRAM) {
        skep_host_files::disk::write_unsynced(path, PROGRAM)?;
    }
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755))
}
