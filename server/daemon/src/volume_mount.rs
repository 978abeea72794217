//! The mount of the disk for volumes: its entry in `/etc/fstab`, and the check that it is there.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, ensure};
use skep_host_files::mounts::{is_mounted, unmount};

const FSTAB: &str = "/etc/fstab";
/// The mount option that marks Skep's own entry. The kernel never sees it.
const OWN_OPTION: &str = "x-skep.volumes";
/// A file in the directory on which the disk is mounted. It is only visible while the disk is missing.
pub(crate) const MARKER: &str = ".disk-is-not-mounted";
/// The name of the file in the data root that holds the file system, unless a device does.
pub(crate) const IMAGE: &str = "volumes.img";

pub(crate) fn volumes_dir(data_root: &Path) -> PathBuf {
    data_root.canonicalize().unwrap_or_else(|_| data_root.to_owned()).join("volumes")
}

/// Fails if the volumes are on a disk that is not mounted. Containers would start with empty volumes.
pub(crate) fn require_mounted(data_root: &Path) -> anyhow::Result<()> {
    let dir = volumes_dir(data_root);
    ensure!(
        !dir.join(MARKER).exists(),
        "the disk with the volumes is not mounted: run 'mount {0}'. If the disk is lost, delete {0}/{MARKER} and its \
         line in {FSTAB}",
        dir.display()
    );
    Ok(())
}

/// Returns the device or file that `skep setup --volume-disk` has entered for `dir`, if any.
pub(crate) fn source_of(dir: &Path) -> anyhow::Result<Option<String>> {
    let text = read_fstab()?;
    Ok(text.lines().find(|line| is_own(line, dir)).and_then(|line| line.split_whitespace().next()).map(str::to_owned))
}

/// Makes the host mount `source` on `dir` when it starts. A missing disk does not keep the host from starting.
pub(crate) fn add_entry(source: &str, dir: &Path, options: &str) -> anyhow::Result<()> {
    // Trimming a file would give its space back, and a later write could then fail.
    let options = format!("{options},nofail,x-systemd.before=skep.service,X-fstrim.notrim,{OWN_OPTION}");
    replace_entry(dir, &format!("{} {} xfs {options} 0 0\n", escape(source), escape(&dir.to_string_lossy())))
}

/// Deletes all volumes on the disk, and unmounts it for good. Does nothing unless Skep has set it up.
pub(crate) fn remove(data_root: &Path) -> anyhow::Result<()> {
    let dir = volumes_dir(data_root);
    if source_of(&dir)?.is_none() {
        return Ok(());
    }
    let delete = || {
        if is_mounted(&dir)? {
            if !skep_host_files::mounts::mounts_below(&[&dir])?.is_empty() {
                return Err(io::Error::other("another file system is mounted there"));
            }
            for entry in fs::read_dir(&dir)?.collect::<io::Result<Vec<_>>>()? {
                let is_dir = entry.file_type()?.is_dir();
                if is_dir {
                    skep_host_files::removal::remove_tree(entry.path())
                } else {
                    fs::remove_file(entry.path())
                }?;
            }
        }
        unmount(&dir)
    };
    delete().with_context(|| format!("cannot delete the volumes in {}", dir.display()))?;
    replace_entry(&dir, "")
}

fn replace_entry(dir: &Path, entry: &str) -> anyhow::Result<()> {
    let mut text: String = read_fstab()?.lines().filter(|line| !is_own(line, dir)).flat_map(|it| [it, "\n"]).collect();
    text += entry;
    let path = fs::canonicalize(FSTAB).unwrap_or_else(|_| FSTAB.into());
    let mode = path.metadata().map_or(0o644, |meta| meta.permissions().mode() & 0o777);
    skep_durable_file::write(&path, text.as_bytes(), mode).with_context(|| format!("cannot write {FSTAB}"))
}

fn read_fstab() -> anyhow::Result<String> {
    match fs::read_to_string(FSTAB) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        text => text.with_context(|| format!("cannot read {FSTAB}")),
    }
}

fn is_own(line: &str, dir: &Path) -> bool {
    let [source, target, _, options, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else { return false };
    !source.starts_with('#')
        && target == escape(&dir.to_string_lossy())
        && options.split(',').any(|it| it == OWN_OPTION)
}

fn escape(field: &str) -> String {
    field.replace('\\', "\\134").replace(' ', "\\040").replace('\t', "\\011").replace('\n', "\\012")
}
