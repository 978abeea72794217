//! Creates images for tests from files on this machine.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Host;

impl Host {
    /// Imports an image with busybox and the user `web`.
    pub fn import_busybox(&self) {
        self.import("busybox", &[], |_| ());
    }

    /// Imports an image with busybox and the files that `add` creates. `changes` are Dockerfile
    /// instructions.
    #[track_caller]
    pub fn import(&self, name: &str, changes: &[&str], add: impl FnOnce(&Path)) {
        let dir = tempfile::tempdir_in(self.dir()).expect("the host has a directory");
        let root = dir.path().join("root");
        install_busybox(&root);
        add(&root);
        let archive = dir.path().join("root.tar");
        let status = Command::new("tar").arg("-C").arg(&root).arg("-cf").arg(&archive).arg(".").status();
        assert!(status.expect("tar runs").success(), "cannot create the archive of {name}");
        let mut args = vec!["import"];
        changes.iter().for_each(|change| args.extend(["--change", change]));
        let archive = archive.display().to_string();
        args.extend([archive.as_str(), name]);
        self.ok(&args);
    }
}

/// Returns the path of busybox on this machine.
fn busybox() -> PathBuf {
    let candidates = ["/bin/busybox", "/usr/bin/busybox"].map(PathBuf::from);
    candidates.into_iter().find(|path| path.exists()).expect("busybox is installed (package busybox-static)")
}

pub(crate) fn install_busybox(root: &Path) {
    let write = |path: &str, text: &str| fs::write(root.join(path), text).expect("the temporary directory is writable");
    for dir in ["bin", "etc", "tmp", "root"] {
        fs::create_dir_all(root.join(dir)).expect("the temporary directory is writable");
    }
    let program = busybox();
    fs::copy(&program, root.join("bin/busybox")).expect("the temporary directory is writable");
    let applets = Command::new(&program).arg("--list").output().expect("busybox runs").stdout;
    for applet in String::from_utf8_lossy(&applets).lines().filter(|applet| *applet != "busybox") {
        symlink("busybox", root.join("bin").join(applet)).expect("the temporary directory is writable");
    }
    write("etc/passwd", "root:x:0:0:root:/root:/bin/sh\nweb:x:1000:1000::/home/web:/bin/sh\n");
    write("etc/group", "root:x:0:\nweb:x:1000:\n");
}
