//! Makes the writable directories of a project volumes of its application.
//!
//! A spec only names the volume, so the application stays confined. The user's directory is a property of the first
//! copy, and only an admin on that node can give it.

use std::path::Path;
use std::sync::Arc;

use skep_model::managed_volume::CopyState;
use skep_model::node_path::NodePath;
use skep_model::owner::NAMESPACE_LABEL;
use skep_model::project::{FILES_REPOSITORY, ProjectDirectory, directory_volume};
use skep_model::remedy::Remedy;
use skep_model::{Application, ManagedVolume, ManagedVolumeId, ServiceMode, ServiceSpec};
use skep_tables::{Key, Tables};

use super::request::{Deployment, Notes};
use crate::managed_volumes::directories::{add_first_copy, adopted_place, describe_place, directory_in_use};
use crate::managed_volumes::neighbours::Neighbours;
use crate::managed_volumes::{Catalog, bind_mounts, reverted};
use crate::outcome::ControlError;
use crate::plan::draft::Draft;

/// Makes a new volume the directory that an earlier version of its service has mounted.
pub(super) fn adopt(draft: &mut Draft<'_>, name: &str, place: &NodePath) -> Result<(), ControlError> {
    let Some(mut volume) = record(draft.tables(), name) else { return Ok(()) };
    add_first_copy(draft.tables(), &mut volume, place.node, Some(place.clone()));
    draft.put(volume)
}

fn record(tables: &Tables, name: &str) -> Option<ManagedVolume> {
    tables.managed_volumes.get(ManagedVolumeId::of(name)).map(|volume| ManagedVolume::clone(volume))
}

/// Gives each new volume of a directory its first copy. Says where the files of the others are. Call it after the
/// services have changed.
pub(super) fn settle(
    draft: &mut Draft<'_>,
    application: &Application,
    deployment: &Deployment,
    notes: &mut Notes,
) -> Result<(), ControlError> {
    for directory in &deployment.project.directories {
        let tables = draft.tables();
        let name = directory_volume(&application.name, &directory.path);
        let is_mounted = tables.services.has(Key::Mounts(name.clone()));
        let before = record(tables, &name).filter(|volume| is_mounted && volume.owner == Some(application.owner()));
        // The answer decides whether the volume is new.
        let Some(before) = before.filter(|_| notes.questions.iter().all(|question| question.volume != name)) else {
            continue;
        };

        if let Some(place) = replacement(&before, directory) {
            check_replacement(&before, &directory.path, place, deployment)?;
            notes
                .warnings
                .push(format!("./{} was deleted or replaced: volume {name} has what is there now", directory.path));
            reverted::replace_directory(draft, &name, place)?;
            continue;
        }

        let mut volume = ManagedVolume { project_path: Some(directory.path.clone()), ..before.clone() };
        let mut plan = DirectoryPlan { tables, directory, volume: &mut volume, notes };
        if !before.has_data() && Catalog::new(tables).unrecorded(&name).is_empty() {
            plan.volume.labels.insert(NAMESPACE_LABEL.to_owned(), application.name.clone());
            plan.create(application)?;
        } else if before.seed.is_some() && before.copies_in(CopyState::Current).all(|copy| copy.is_unconfirmed) {
            // The node could not get the files of the last deployment.
            plan.use_seed()?;
        } else {
            plan.locate();
        }
        if volume != before {
            draft.put(volume)?;
        }
    }
    Ok(())
}

/// Returns the directory of a deployment if it is a new one, and the volume's own directory is gone.
fn replacement<'a>(volume: &ManagedVolume, directory: &'a ProjectDirectory) -> Option<&'a NodePath> {
    let old = directory_in_use(volume).filter(|_| directory.has_lost_place)?;
    directory.on_node.as_ref().filter(|new| !old.is_same_inode(new))
}

/// Fails unless the user has agreed, if the data of a lost directory may still exist somewhere.
fn check_replacement(
    volume: &ManagedVolume,
    path: &str,
    new: &NodePath,
    deployment: &Deployment,
) -> Result<(), ControlError> {
    let Some((old, copy)) =
        volume.adopted.as_ref().and_then(|adopted| Some((&adopted.place, volume.copy(adopted.copy)?)))
    else {
        return Ok(());
    };
    let (evidence, other_data) = reverted::other_data(volume, copy);
    // As in Compose, 'rm -r data' resets a database that has no other copy.
    if other_data.is_empty() && old.path == new.path || deployment.answers.get(&volume.name) == Some(&None) {
        return Ok(());
    }
    let remedy =
        other_data.or(Remedy::run(format!("Go on with the files that are in ./{path} now"), "skep up --new-volumes"));
    let evidence: String = evidence.iter().map(|fact| format!("; {fact}")).collect();
    Err(ControlError::invalid(format!(
        "nothing was deployed: the directory {} of volume {} was deleted, moved or replaced{evidence}. Put it back, or {}",
        old.path,
        volume.name,
        remedy.as_clause()
    )))
}

/// The changes of the volume for one directory.
struct DirectoryPlan<'a> {
    tables: &'a Tables,
    directory: &'a ProjectDirectory,
    volume: &'a mut ManagedVolume,
    notes: &'a mut Notes,
}

impl DirectoryPlan<'_> {
    fn create(&mut self, application: &Application) -> Result<(), ControlError> {
        let tables = self.tables;
        let name = self.volume.name.clone();
        let path = &self.directory.path;
        let neighbours = Neighbours::of(&Catalog::new(tables), application.owner(), &name);
        let mut global = tables.services.find(Key::Mounts(name.clone())).map(|service| &service.spec);
        let global = global.find(|spec| matches!(spec.mode, ServiceMode::Global | ServiceMode::GlobalJob));
        let on_node = self.directory.on_node.as_ref();
        let user = on_node.and_then(|place| other_user(tables, &name, place));

        let is_used_there = |place: &&NodePath| {
            let is_allowed = |spec: &ServiceSpec| {
                tables.nodes.get(place.node).is_some_and(|node| bind_mounts::allows(tables, &spec.task_template, node))
            };
            neighbours.can_stay_on(place.node) && (!neighbours.names().is_empty() || global.is_some_and(is_allowed))
        };
        let place = on_node.filter(|_| user.is_none()).filter(is_used_there);
        if let Some(place) = place {
            add_first_copy(tables, self.volume, place.node, Some(place.clone()));
        } else if !neighbours.names().is_empty() {
            let node = neighbours.best_node().ok_or_else(|| {
                ControlError::invalid(format!(
                    "no node can have ./{path}: none satisfies the constraints of {} and has their other data",
                    neighbours.names().join(", ")
                ))
            })?;
            add_first_copy(tables, self.volume, node, None);
        }

        self.volume.seed = None;
        if let Some(user) = user {
            // A copy of files that a database is writing would be damaged, and would spread its data.
            self.notes.warnings.push(format!(
                "./{path} belongs to {user}, so volume {name} starts empty (add :ro if the service only reads it)"
            ));
            return Ok(());
        }
        if place.is_none() || global.is_some() {
            self.use_seed()?;
        }
        self.notes.files.push(match place {
            Some(_) => {
                format!("./{path} is now volume {name}. Its files stay in this directory until the volume moves.")
            }
            None => format!(
                "./{path} is now volume {name}, which starts with a copy of the directory. Later changes are not \
                 uploaded, unless you mount it with :ro."
            ),
        });
        if let Some(spec) = global {
            self.notes.files.push(format!("Service {} is global, so each node has its own ./{path}.", spec.name));
        }
        if self.volume.copies_in(CopyState::Trashed).next().is_some() {
            self.notes
                .warnings
                .push(format!("volume {name} is new, but is in the trash: see 'skep restore {name} --from trash'"));
        } else if let Some(backup) = self.volume.backups.last() {
            let command = format!("skep restore {name} --from {}", backup.short_id());
            self.notes.warnings.push(format!("volume {name} is new, but has backups: see '{command}'"));
        }
        Ok(())
    }

    /// Lets new copies start with the files of the directory, or asks the client for them.
    fn use_seed(&mut self) -> Result<(), ControlError> {
        match &self.directory.seed {
            _ if !self.directory.has_files => self.volume.seed = None,
            None => drop(self.notes.missing_seeds.insert(self.directory.path.clone())),

            Some(image) if image.split_once('@').is_some_and(|(name, _)| name == FILES_REPOSITORY) => {
                self.volume.seed = Some(image.clone());
            }
            Some(image) => {
                return Err(ControlError::invalid(format!("invalid seed {image}: expected {FILES_REPOSITORY}@DIGEST")));
            }
        }
        Ok(())
    }

    /// Follows a directory that the user has moved. Otherwise, says that the volume is elsewhere.
    fn locate(&mut self) {
        let path = &self.directory.path;
        let name = self.volume.name.clone();
        let places = directory_in_use(self.volume).zip(self.directory.on_node.as_ref());
        let places = places.filter(|(old, new)| old.is_same_inode(new) || old.node == new.node && old.path == new.path);
        let (Some((_, new)), Some(adopted)) = (places, &mut self.volume.adopted) else {
            let place = describe_place(self.volume);
            self.notes.files.push(format!(
                "./{path} is volume {name}, whose files are {place}. The directory here is not used, and changes are \
                 not uploaded, unless you mount it with :ro."
            ));
            return;
        };
        adopted.place = new.clone();
    }
}

/// Describes the volume other than `name`, or the service of another application, whose files are in a directory.
fn other_user(tables: &Tables, name: &str, place: &NodePath) -> Option<String> {
    if let Some(volume) = volume_at(tables, place).filter(|volume| volume.name != name) {
        return Some(format!("volume {}", volume.name));
    }
    let owner = tables.managed_volumes.get(ManagedVolumeId::of(name))?.owner;
    let is_foreign =
        |service: &str| tables.services.by_name(service).is_some_and(|service| Some(service.owner) != owner);
    let mut binds =
        bind_mounts::in_use(tables).into_iter().filter(|mount| mount.is_writable && mount.node == place.node);
    let bind = binds.find(|bind| Path::new(&bind.source).starts_with(&place.path) && is_foreign(&bind.service))?;
    Some(format!("service {}", bind.service))
}

/// Returns the volume that has adopted a directory, or a part of it. A volume keeps this claim after it has moved.
pub(super) fn volume_at<'a>(tables: &'a Tables, place: &NodePath) -> Option<&'a Arc<ManagedVolume>> {
    let mut volumes = tables.managed_volumes.iter().filter(|volume| volume.has_data());
    volumes.find(|volume| adopted_place(volume).is_some_and(|other| other.overlaps(place)))
}
