//! Finds the data that a new volume may be meant to continue with, for example after a rename.
//!
//! Names and paths are only evidence here. The user decides.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use skep_image_spec::name::repository;
use skep_model::application::ApplicationSpec;
use skep_model::container::Mount;
use skep_model::managed_volume::CopyState;
use skep_model::node_path::NodePath;
use skep_model::owner::Author;
use skep_model::project::{Predecessor, ProjectDirectory, VolumeQuestion, directory_volume};
use skep_model::{Application, ManagedVolume, ServiceSpec};
use skep_tables::{Key, Tables};

use super::directories::volume_at;
use super::request::{Deployment, Notes};
use crate::applications::choices::{Orphans, Questions};
use crate::managed_volumes::directories::describe_place;
use crate::managed_volumes::{Catalog, bind_mounts, rename};
use crate::outcome::{ControlError, ControlErrorKind};
use crate::plan::draft::Draft;
use crate::queries::releases::services_of;

/// The data that new volumes continue with.
#[derive(Default)]
pub(super) struct KeptData {
    /// The old and the new name of each volume whose records have moved.
    pub(super) renamed: Vec<(String, String)>,
    /// The former bind mounts, by the name of the volume that adopts them.
    pub(super) directories: BTreeMap<String, NodePath>,
}

/// A volume that no node has yet.
struct NewVolume<'a> {
    name: String,
    /// The services that mount it, each with the target.
    mounts: BTreeSet<(&'a str, &'a str)>,
}

/// The strength of the evidence for a predecessor, the weakest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    /// A removed application had the same volume in the same service. That only gives a warning.
    SimilarApplication,
    /// A service that is no longer in the spec has mounted it, and had the same image.
    SameImage,
    SameTarget,
    SameService,
    /// The same service has mounted it at the same target, or another application from the same directory.
    SamePlace,
    /// The service mounts it at this target now.
    Replaced,
    /// A service has a bind mount of the very directory for which the volume stands. That needs no question.
    SameDirectory,
}

struct Candidate {
    volume: String,
    evidence: Evidence,
    shown: Predecessor,
    /// Present for a bind mount.
    place: Option<NodePath>,
}

/// Applies the user's answers for the new volumes of a spec. Adds the open questions to `notes`.
pub(super) fn resolve(
    draft: &mut Draft<'_>,
    application: &Application,
    deployment: &Deployment,
    spec: &ApplicationSpec,
    author: Author,
    notes: &mut Notes,
) -> Result<KeptData, ControlError> {
    let tables = draft.base();
    let search = Search { tables, application, deployment, spec };
    for message in search.returns_to_old_volumes() {
        if deployment.questions == Questions::Ask {
            let advice = "Correct the Compose files, or run 'skep up --new-volumes' once to go back";
            return Err(ControlError::new(ControlErrorKind::Conflict, format!("{message}. {advice}")));
        }
        notes.warnings.push(message);
    }

    let new_volumes = search.new_volumes();
    let mut all = Vec::new();
    for new in &new_volumes {
        all.extend(search.own_volumes(new));
        if author == Author::Admin {
            all.extend(search.bind_mounts(new)?);
            all.extend(search.other_applications(new));
        }
    }

    let mut kept = KeptData::default();
    for NewVolume { name, .. } in new_volumes {
        let is_beaten = |one: &Candidate| {
            let mut rivals = all.iter().filter(|other| other.volume == name || other.shown.source == one.shown.source);
            rivals.any(|other| other.evidence > one.evidence)
        };
        let found: Vec<&Candidate> =
            all.iter().filter(|candidate| candidate.volume == name && !is_beaten(candidate)).collect();
        let Some(first) = found.first() else { continue };
        let chosen = match deployment.answers.get(&name) {
            _ if first.evidence == Evidence::SameDirectory => first,
            Some(None) => continue,
            Some(Some(source)) => {
                found.iter().find(|candidate| candidate.shown.source == *source).ok_or_else(|| {
                    ControlError::new(
                        ControlErrorKind::Conflict,
                        format!("volume {name} cannot continue with {source}"),
                    )
                })?
            }
            None if deployment.questions == Questions::Ask && first.evidence > Evidence::SimilarApplication => {
                let predecessors = found.iter().map(|candidate| candidate.shown.clone()).collect();
                notes.questions.push(VolumeQuestion { volume: name, predecessors });
                continue;
            }
            None => {
                let warn = |candidate: &&Candidate| {
                    format!("volume {name} is new, and lacks the data of {}", candidate.shown.description)
                };
                notes.warnings.extend(found.iter().map(warn));
                continue;
            }
        };

        let source = &chosen.shown.source;
        if let Some(place) = &chosen.place {
            notes.files.push(format!("Volume {name} continues with the files in {source}."));
            kept.directories.insert(name, place.clone());
        } else {
            search.check_rename(source, &name, author)?;
            rename::move_records(draft, source, &name, Some(application.owner()))?;
            notes.files.push(format!("Volume {source} is now {name}, with its data and its backups."));
            kept.renamed.push((source.clone(), name));
        }
    }
    Ok(kept)
}

/// A deployment, and the cluster before it.
struct Search<'a> {
    tables: &'a Tables,
    application: &'a Application,
    deployment: &'a Deployment,
    spec: &'a ApplicationSpec,
}

impl<'a> Search<'a> {
    fn new_volumes(&self) -> Vec<NewVolume<'a>> {
        let mut mounts: BTreeMap<String, BTreeSet<(&str, &str)>> = BTreeMap::new();
        for service in self.spec.services.iter().map(|service| &service.spec) {
            for (name, mount) in service.named_volumes() {
                if mount.is_declared_volume() && mount.local_volume().is_some() {
                    mounts.entry(name).or_default().insert((&service.name, &mount.target));
                }
            }
        }
        let catalog = std::cell::LazyCell::new(|| Catalog::new(self.tables));
        mounts.retain(|name, _| {
            !catalog.get(name).is_some_and(ManagedVolume::has_data) && catalog.unrecorded(name).is_empty()
        });
        mounts.into_iter().map(|(name, mounts)| NewVolume { name, mounts }).collect()
    }

    /// Returns a message for each service that would go back to an earlier volume, unless the user has accepted that.
    /// This happens if someone deploys Compose files from before a database upgrade.
    fn returns_to_old_volumes(&self) -> Vec<String> {
        let unmounted = self.unmounted(self.application);
        let mut messages = Vec::new();
        for service in self.spec.services.iter().map(|service| &service.spec) {
            let Some(running) = self.tables.services.by_name(&service.name) else { continue };
            for (present, mount) in running.spec.named_volumes() {
                let target = &mount.target;
                let is_old = |name: &String| {
                    let mut own = self.tables.managed_volumes.find(Key::Owner(self.application.owner()));
                    own.any(|volume| {
                        volume.name == *name && volume.has_data() && volume.targets.get(&service.name) == Some(target)
                    })
                };
                let mut wanted = service.named_volumes().into_iter();
                let Some((old, _)) = wanted.find(|(name, it)| it.target == *target && is_old(name)) else { continue };
                if unmounted.iter().any(|candidate| candidate.name == present)
                    && !self.deployment.answers.contains_key(&old)
                {
                    messages.push(format!(
                        "{} would go back to its earlier volume {old}, without the data in {present}",
                        service.name
                    ));
                }
            }
        }
        messages
    }

    /// Returns the volumes of an application that have data, and that the new spec does not mount.
    fn unmounted(&self, application: &Application) -> Vec<&'a ManagedVolume> {
        let is_mounted =
            |name: &String| self.spec.services.iter().any(|service| service.spec.named_volumes().contains_key(name));
        let mut volumes: Vec<_> =
            self.tables.managed_volumes.find(Key::Owner(application.owner())).map(AsRef::as_ref).collect();
        volumes.retain(|volume: &&ManagedVolume| {
            volume.copies_in(CopyState::Current).next().is_some()
                && !is_mounted(&volume.name)
                && !rename::is_further_replica(self.tables, volume)
        });
        volumes
    }

    fn own_volumes(&self, new: &NewVolume<'_>) -> Vec<Candidate> {
        let mut found = Vec::new();
        for volume in self.unmounted(self.application) {
            // The running services come last, and replace the recorded targets.
            let mut targets: BTreeMap<&str, (&str, bool)> = BTreeMap::new();
            targets.extend(volume.targets.iter().map(|(service, target)| (service.as_str(), (target.as_str(), false))));
            for service in self.tables.services.find(Key::Mounts(volume.name.clone())) {
                let mount = service.spec.named_volumes().remove(&volume.name);
                targets.extend(mount.map(|mount| (service.spec.name.as_str(), (mount.target.as_str(), true))));
            }
            if targets.keys().any(|service| self.deployment.unselected.contains(*service)) {
                continue;
            }

            let weighed = targets.into_iter().filter_map(|(service, (target, is_mounted))| {
                let is_same_service = new.mounts.iter().any(|(own, _)| *own == service);
                let evidence = match new.mounts.contains(&(service, target)) {
                    true if is_mounted => Evidence::Replaced,
                    true => Evidence::SamePlace,
                    false if is_same_service && (is_mounted || self.tables.services.by_name(service).is_none()) => {
                        Evidence::SameService
                    }
                    false if new.mounts.iter().any(|(_, own)| *own == target) => Evidence::SameTarget,
                    false if self.has_same_image(service, new) => Evidence::SameImage,
                    false => return None,
                };
                Some((evidence, format!("which {service} has used at {target}")))
            });
            found.extend(weighed.max().map(|(evidence, reason)| candidate(new, volume, evidence, &reason)));
        }
        found
    }

    /// Returns whether the service `old` has left the spec, and one with its image mounts the new volume.
    fn has_same_image(&self, old: &str, new: &NewVolume<'_>) -> bool {
        let Some(old) = self.tables.services.by_name(old).filter(|_| !self.deployment.contains(old)) else {
            return false;
        };
        let image_of = |spec: &ServiceSpec| repository(&spec.task_template.container.image);
        let mut specs = self.spec.services.iter().map(|service| &service.spec);
        specs.any(|spec| new.mounts.iter().any(|(user, _)| *user == spec.name) && image_of(spec) == image_of(&old.spec))
    }

    /// Returns the volumes that an application with another name may have left, because its directory or its
    /// `name` has changed.
    fn other_applications(&self, new: &NewVolume<'_>) -> Vec<Candidate> {
        let id = &self.deployment.project.id;
        let Some(key) = new.name.strip_prefix(&self.application.name) else { return Vec::new() };
        let mut found = Vec::new();
        for other in self.tables.applications.iter().filter(|other| !id.is_empty() && other.id != self.application.id) {
            let name = &other.name;
            let mut volumes = self.unmounted(other).into_iter();
            let Some(volume) = volumes.find(|volume| volume.name.strip_prefix(name) == Some(key)) else { continue };
            let is_same_mount = |(service, target): &(&str, &str)| {
                let key = service.trim_prefix(&self.application.name);
                volume.targets.get(&format!("{name}{key}")).is_some_and(|old| old == target)
            };
            if other.project_id == *id {
                let reason = format!("of application {name} from this directory ('skep up -p {name}' keeps that name)");
                found.push(candidate(new, volume, Evidence::SamePlace, &reason));
            } else if new.mounts.iter().any(is_same_mount) && services_of(self.tables, other).next().is_none() {
                let reason = format!("of the removed application {name}: see 'skep volume rename --help'");
                found.push(candidate(new, volume, Evidence::SimilarApplication, &reason));
            }
        }
        found
    }

    /// Returns the directories that the volume replaces in the running services.
    fn bind_mounts(&self, new: &NewVolume<'_>) -> Result<Vec<Candidate>, ControlError> {
        let mut found: Vec<Candidate> = Vec::new();
        let directory = self.directory_of(&new.name);
        for service in services_of(self.tables, self.application) {
            let name = service.spec.name.as_str();
            let is_directory = |mount: &Mount| directory.as_ref().is_some_and(|(path, _)| *path == mount.source);
            for mount in service.spec.task_template.container.mounts.iter().filter(|mount| mount.binds_data()) {
                if is_directory(mount) && !self.deployment.contains(name) && !service.stopped {
                    return Err(ControlError::new(
                        ControlErrorKind::Conflict,
                        format!(
                            "service {name} still writes to {}: remove it first with 'skep service rm {name}'",
                            mount.source
                        ),
                    ));
                }
                if !is_directory(mount) && !new.mounts.contains(&(name, mount.target.as_str())) {
                    continue;
                }
                let nodes = bind_mounts::nodes_of(self.tables, service);
                let Some(node) = nodes.first().filter(|_| nodes.len() == 1).and_then(|id| self.tables.nodes.get(*id))
                else {
                    continue;
                };
                let on_node = directory.as_ref().and_then(|(_, found)| found.on_node.clone());
                let on_node = on_node.filter(|place| place.node == node.id && is_directory(mount));
                let evidence = match (&on_node, is_directory(mount)) {
                    (Some(_), _) => Evidence::SameDirectory,
                    (None, true) => Evidence::Replaced,
                    (None, false) => Evidence::SamePlace,
                };
                let place =
                    on_node.unwrap_or_else(|| NodePath { node: node.id, path: mount.source.clone(), inode: None });
                if volume_at(self.tables, &place).is_none()
                    && found.iter().all(|candidate| candidate.place.as_ref() != Some(&place))
                {
                    let source = mount.source.clone();
                    let description =
                        format!("{source} on node {}, which {name} mounts at {}", node.display_name(), mount.target);
                    let shown = Predecessor { source, description };
                    found.push(Candidate { volume: new.name.clone(), evidence, shown, place: Some(place) });
                }
            }
        }
        Ok(found)
    }

    /// Returns the directory for which a volume stands, with its path on the client's host.
    fn directory_of(&self, volume: &str) -> Option<(String, &'a ProjectDirectory)> {
        let project = &self.deployment.project;
        let found = project
            .directories
            .iter()
            .find(|directory| directory_volume(&self.application.name, &directory.path) == volume)?;
        Some((Path::new(&project.path).join(&found.path).display().to_string(), found))
    }

    fn check_rename(&self, old: &str, new: &str, author: Author) -> Result<(), ControlError> {
        if author != Author::Admin {
            return Err(ControlError::forbidden(format!(
                "only admins may rename volumes: ask one to run 'skep volume rename {old} {new}'"
            )));
        }
        let mut users = self.tables.services.find(Key::Mounts(old.to_owned()));
        let orphan = users
            .find(|service| service.owner == self.application.owner() && !self.deployment.contains(&service.spec.name));
        match orphan.filter(|_| self.deployment.orphans == Orphans::Keep) {
            Some(orphan) => Err(ControlError::new(
                ControlErrorKind::Conflict,
                format!(
                    "service {} still uses volume {old}: add --remove-orphans if you have renamed it",
                    orphan.spec.name
                ),
            )),
            None => Ok(()),
        }
    }
}

fn candidate(new: &NewVolume<'_>, old: &ManagedVolume, evidence: Evidence, reason: &str) -> Candidate {
    let description = format!("volume {} {}, {reason}", old.name, describe_place(old));
    let shown = Predecessor { source: old.name.clone(), description };
    Candidate { volume: new.name.clone(), evidence, shown, place: None }
}
