//! The volumes and other mounts of a service.

use std::path::{Path, PathBuf};

use skep_model::container::{BindOptions, ImageOptions, Mount, MountKind, TmpfsOptions, VolumeOptions};
use skep_model::project::is_system_path;

use crate::document::{YamlField, YamlMapReader, clean};
use crate::host::FileReader;
use crate::scope::{ComposeContext, DeclaredVolume};
use crate::words::mode;

/// A bind mount whose source may exist only on the client's host.
#[derive(Clone, Debug)]
pub(crate) struct LocalBindMount {
    pub(crate) source: PathBuf,
    /// The mount's path in the container, which is unique within the service.
    pub(crate) target: String,
    /// Whether the files are in the directory of the project.
    pub(crate) is_in_project: bool,
    /// Whether a missing source is created as a directory. Otherwise, it is an error.
    pub(crate) creates_source: bool,
    /// The file name, line and YAML path, for error messages.
    pub(crate) location: String,
}

impl LocalBindMount {
    /// Returns whether the mount is probably meant for a file: both of its ends have an extension, other than that
    /// of `conf.d`.
    pub(crate) fn has_file_names(&self) -> bool {
        let is_file_name = |path: &Path| path.extension().is_some_and(|extension| extension != "d");
        is_file_name(&self.source) && is_file_name(Path::new(&self.target))
    }

    /// Fails if the source is missing, and must not be created as a directory. With `is_required`, that also holds
    /// for a path outside of the project.
    pub(crate) fn check_source(&self, reader: &dyn FileReader, is_required: bool) -> anyhow::Result<()> {
        if reader.exists(&self.source) {
            return Ok(());
        }
        let missing = format!("{}: {} does not exist: create it first", self.location, self.source.display());
        anyhow::ensure!(!self.is_in_project || !self.has_file_names(), "{missing}");
        anyhow::ensure!(
            self.creates_source || !(is_required || self.is_in_project),
            "{missing}, or set bind.create_host_path"
        );
        Ok(())
    }
}

/// Reads `volumes` and `tmpfs`. The options of a tmpfs that Swarm's mounts lack go into `extra`.
pub(crate) fn read(
    scope: &ComposeContext<'_>,
    keys: &mut YamlMapReader<'_>,
    extra: &mut skep_model::container::ExtraSettings,
) -> anyhow::Result<(Vec<LocalBindMount>, Vec<Mount>)> {
    let mut files = Vec::new();
    let mut mounts = Vec::new();
    for field in keys.items("volumes")? {
        let mut mount = if field.node.map().is_some() { long_form(scope, &field)? } else { short_form(&field)? };
        mount.target = clean(Path::new(&mount.target)).display().to_string();
        match mount.kind {
            MountKind::Bind if mount.source.contains(":\\") || mount.source.get(1..3) == Some(":/") => {
                return Err(field.error_here("Windows paths are not supported"));
            }
            MountKind::Bind if mount.source.is_empty() => return Err(field.error_here("source is missing")),
            MountKind::Bind => files.extend(locate(scope, &field, &mut mount)?),
            MountKind::Volume if !mount.source.is_empty() => use_volume(scope, &field, &mut mount)?,
            // `group:GROUP` stands for any volume of the group and is not declared in the file.
            MountKind::Cluster if !mount.source.starts_with("group:") => {
                mount.source.clone_from(&volume(scope, &field, &mount.source)?.name);
            }
            MountKind::Volume | MountKind::Cluster | MountKind::Tmpfs | MountKind::Image => {}
        }
        mount.volume_options.take_if(|options| *options == VolumeOptions::default());
        mounts.push(mount);
    }
    let Some(field) = keys.take("tmpfs") else { return Ok((files, mounts)) };
    for text in field.texts()? {
        let (target, options) = text.split_once(':').unwrap_or((&text, ""));
        let mut mount = Mount { kind: MountKind::Tmpfs, target: target.to_owned(), ..Mount::default() };
        for option in options.split(',') {
            let values = mount.tmpfs_options.get_or_insert_with(TmpfsOptions::default);
            match option.split_once('=') {
                _ if crate::values::is_further_tmpfs_option(option) => {
                    if scope.settings.follows_compose() {
                        extra.tmpfs_options.entry(target.to_owned()).or_default().push(option.to_owned());
                    } else {
                        scope.warn(&field, format_args!("option {option} has no effect: use size, mode or ro"));
                    }
                }
                Some(("size", size)) => {
                    values.size_bytes.0 = field.with_location(crate::values::size(size))?;
                }
                Some(("mode", mode)) => values.mode = u32::from_str_radix(mode, 8).ok(),
                None if option == "ro" => mount.read_only = true,
                // The remaining options are defaults.
                Some(_) | None => {}
            }
        }
        // Docker takes the mode of the directory in the image. For /tmp, that is 1777, too.
        let has_mode = mount.tmpfs_options.as_ref().is_some_and(|options| options.mode.is_some());
        if !has_mode && target != "/tmp" && scope.settings.follows_compose() {
            scope.remark(&field, "has mode 1777, not that of the directory in the image, unless you set mode");
        }
        mount.tmpfs_options = mount.tmpfs_options.filter(|options| *options != TmpfsOptions::default());
        mounts.push(mount);
    }
    Ok((files, mounts))
}

/// Makes the source of a bind mount absolute. Returns a `LocalBindMount` if the source may be missing
/// on other nodes.
fn locate(
    scope: &ComposeContext<'_>,
    field: &YamlField<'_>,
    mount: &mut Mount,
) -> anyhow::Result<Option<LocalBindMount>> {
    let mut source = field.resolve(&mount.source);
    if !scope.reader.is_dir(&source) && !skep_model::project::TIME_ZONE_FILES.contains(&mount.source.as_str()) {
        source = field.with_location(scope.variant.files.require(scope.reader, &source, None))?;
    }
    mount.source = source.display().to_string();
    let is_in_project = source.starts_with(scope.dir);
    if is_in_project && (mount.read_only || scope.reader.is_file(&source)) {
        scope.track_file(&source);
    }
    let is_on_every_host = is_system_path(&source);
    // The short syntax always creates the source. In the long syntax, that takes a `bind` section.
    let creates_source =
        field.node.map().is_none() || mount.bind_options.as_ref().is_some_and(|options| options.create_mountpoint);
    if let Some(options) = &mut mount.bind_options {
        options.create_mountpoint = false;
    }
    mount.bind_options.take_if(|options| *options == BindOptions::default());
    let target = mount.target.clone();
    let location = field.location();
    Ok((is_in_project || !is_on_every_host).then_some(LocalBindMount {
        source,
        target,
        is_in_project,
        creates_source,
        location,
    }))
}

/// Copies the name, labels and driver of a top-level volume definition into `mount`.
fn use_volume(scope: &ComposeContext<'_>, field: &YamlField<'_>, mount: &mut Mount) -> anyhow::Result<()> {
    let volume = volume(scope, field, &mount.source)?;
    mount.source.clone_from(&volume.name);
    if let Some(defaults) = &volume.options {
        let options = mount.volume_options.get_or_insert_with(VolumeOptions::default);
        options.labels.clone_from(&defaults.labels);
        options.driver_config.clone_from(&defaults.driver_config);
    }
    Ok(())
}

fn volume<'a>(scope: &'a ComposeContext<'_>, field: &YamlField<'_>, key: &str) -> anyhow::Result<&'a DeclaredVolume> {
    let volume = scope.volumes.get(key);
    volume.ok_or_else(|| field.error_here(format_args!("undefined volume {key:?}: add it to the top-level volumes")))
}

/// Parses the short syntax: `[SOURCE:]TARGET[:OPTIONS]`.
fn short_form(field: &YamlField<'_>) -> anyhow::Result<Mount> {
    let text = field.text()?;
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts[..] {
        [drive, path, ..] if drive.len() == 1 && path.starts_with('\\') => {
            return Err(field.error_here("Windows paths are not supported"));
        }
        [drive, _, target, ..]
            if drive.len() == 1 && drive.starts_with(char::is_alphabetic) && target.starts_with('/') =>
        {
            return Err(field.error_here("Windows paths are not supported"));
        }
        _ if parts.contains(&"") => {
            return Err(field.error_here(format_args!("invalid volume {text:?}: empty section between colons")));
        }
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options),
        _ => return Err(field.error_here(format_args!("invalid volume {text:?}: expected [SOURCE:]TARGET[:OPTIONS]"))),
    };
    let is_bind = source.starts_with(['/', '.', '~']);
    let kind = if is_bind { MountKind::Bind } else { MountKind::Volume };
    let mut mount = Mount { kind, source: source.to_owned(), target: target.to_owned(), ..Mount::default() };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => mount.read_only = true,
            "rw" => mount.read_only = false,
            "nocopy" if !is_bind => {
                mount.volume_options = Some(VolumeOptions { no_copy: true, ..VolumeOptions::default() });
            }
            "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" if is_bind => {
                let propagation = option.to_owned();
                mount.bind_options = Some(BindOptions { propagation, ..BindOptions::default() });
            }
            // Services have no SELinux labels, and Compose ignores unknown options.
            _ => {}
        }
    }
    Ok(mount)
}

/// Parses the long syntax, which is a map.
fn long_form(scope: &ComposeContext<'_>, field: &YamlField<'_>) -> anyhow::Result<Mount> {
    let mut keys = field.keys()?;
    let type_name = keys.text("type")?.unwrap_or_else(|| "volume".to_owned());
    let kind = match type_name.as_str() {
        "bind" => MountKind::Bind,
        "volume" => MountKind::Volume,
        "tmpfs" => MountKind::Tmpfs,
        "image" => MountKind::Image,
        "cluster" => MountKind::Cluster,
        other => return Err(field.error_here(format_args!("unknown type {other:?}: use bind, volume or tmpfs"))),
    };
    let mut mount = Mount {
        kind,
        source: keys.text("source")?.unwrap_or_default(),
        target: keys.text("target")?.ok_or_else(|| field.error_here("target is missing"))?,
        read_only: keys.flag("read_only")?,
        consistency: keys.text("consistency")?.unwrap_or_default(),
        ..Mount::default()
    };
    let options = ["bind", "volume", "tmpfs", "image"].map(|name| (name, keys.take(name)));
    keys.finish()?;
    for (name, options) in options {
        let Some(field) = options else { continue };
        if name != type_name {
            continue;
        }
        let mut keys = field.keys()?;
        match name {
            "bind" => {
                let options = mount.bind_options.insert(BindOptions {
                    propagation: keys.text("propagation")?.unwrap_or_default(),
                    create_mountpoint: keys.take("create_host_path").map_or(Ok(true), |field| field.flag())?,
                    ..BindOptions::default()
                });
                keys.ignore("selinux");
                if let Some(field) = keys.take("recursive") {
                    match field.text()?.as_str() {
                        _ if !scope.settings.follows_compose() => {
                            scope.warn(&field, crate::extra_settings::NOT_IN_STACKS)
                        }
                        "disabled" => options.non_recursive = true,
                        "writable" => options.read_only_non_recursive = true,
                        "enabled" | "readonly" => {}
                        _ => return Err(field.error_here("must be enabled, disabled, writable or readonly")),
                    }
                }
            }
            "volume" => {
                let no_copy = keys.flag("nocopy")?;
                let subpath = keys.text("subpath")?.unwrap_or_default();
                let labels = keys.labels("labels")?;
                mount.volume_options = Some(VolumeOptions { no_copy, subpath, labels, ..VolumeOptions::default() });
            }
            "tmpfs" => {
                let mode = keys.take("mode").map(|field| mode(&field)).transpose()?;
                mount.tmpfs_options = Some(TmpfsOptions { size_bytes: keys.bytes("size")?.unwrap_or_default(), mode });
            }
            _ => mount.image_options = Some(ImageOptions { subpath: keys.text("subpath")?.unwrap_or_default() }),
        }
        keys.finish()?;
    }
    Ok(mount)
}
