//! Finds the directories of a project on this host.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use skep_model::NodeId;
use skep_model::node_path::NodePath;
use skep_model::project::Project;

/// Sets `on_node` of the directories that this host has, or can create.
pub(super) fn locate(project: &mut Project, node: NodeId) {
    // A client in a container has the daemon's socket, but other files.
    let Ok(root) = fs::canonicalize(&project.path) else { return };
    for directory in project.directories.iter_mut().filter(|directory| directory.has_valid_path()) {
        let path = root.join(&directory.path);
        // A container may have left a link that leads out of the project.
        let is_plain = |dir: &Path| match fs::symlink_metadata(dir) {
            Ok(found) => found.is_dir(),
            Err(error) => error.kind() == ErrorKind::NotFound && !directory.has_files,
        };
        if path.ancestors().take_while(|dir| *dir != root).all(is_plain) {
            directory.on_node = path.to_str().map(|text| NodePath { node, path: text.to_owned(), inode: inode(&path) });
        }
    }
}

/// Returns the number and the time of creation of an inode. The number alone is soon used again.
fn inode(path: &Path) -> Option<(u64, i64)> {
    let found = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::INO | StatxFlags::BTIME).ok()?;
    let nanos = found.stx_btime.tv_sec.saturating_mul(1_000_000_000).saturating_add(found.stx_btime.tv_nsec.into());
    (found.stx_mask & StatxFlags::BTIME.bits() != 0).then_some((found.stx_ino, nanos))
}

#[cfg(test)]
mod tests {
    use skep_model::project::ProjectDirectory;

    use super::*;

    #[test]
    fn no_link_leads_a_directory_out_of_its_project() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("data")).unwrap();
        std::os::unix::fs::symlink("/", root.path().join("link")).unwrap();
        let directory = |path: &str| ProjectDirectory { path: path.into(), ..ProjectDirectory::default() };
        let directories = ["data", "new/sub", "link", "link/etc", "../x"].map(directory).into();
        let mut project = Project { path: root.path().display().to_string(), directories, ..Project::default() };
        locate(&mut project, NodeId::from_u128(1));
        let found: Vec<bool> = project.directories.iter().map(|directory| directory.on_node.is_some()).collect();
        assert_eq!(found, [true, true, false, false, false]);
    }
}
