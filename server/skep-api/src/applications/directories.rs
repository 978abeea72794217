//! Finds the directories of a project on this host.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use skep_host_files::identity::directory_inode;
use skep_manager_core::managed_volumes::directories::directory_in_use;
use skep_model::node_path::NodePath;
use skep_model::project::{Project, directory_volume};
use skep_model::{ManagedVolumeId, NodeId};
use skep_raft_store::Tables;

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
            directory.on_node =
                path.to_str().map(|text| NodePath { node, path: text.to_owned(), inode: directory_inode(&path) });
        }
    }
}

/// Sets `has_lost_place` of the directories whose volume has a directory on this host that is no longer there.
pub(super) fn find_lost_places(tables: &Tables, application: &str, project: &mut Project, node: NodeId) {
    for directory in &mut project.directories {
        let volume = tables.managed_volumes.get(ManagedVolumeId::of(&directory_volume(application, &directory.path)));
        let Some(old) = volume.and_then(|it| directory_in_use(it)).filter(|old| old.node == node) else { continue };
        let path = Path::new(&old.path);
        directory.has_lost_place = !path.is_dir() || old.inode.is_some() && old.inode != directory_inode(path);
    }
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
