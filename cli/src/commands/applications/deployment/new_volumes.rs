//! Gives the leader what it needs to create volumes: the user's answers, and the content of directories.

use std::collections::BTreeSet;
use std::io::{IsTerminal as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, bail};
use skep_api_types::application::{Application, Changes, DeployRequest, ServiceRequest};
use skep_api_types::image::Image;
use skep_api_types::service::Service;
use skep_compose::project::ComposeProject;
use skep_compose::value_files::ValueFiles;
use skep_dockerfile::ignore::IgnoreRules;
use skep_model::project::{Project, ProjectDirectory, VolumeQuestion, directory_volume, repository_address};

use super::directories::{FilesKind, Writer, upload_seed};
use crate::client::Client;
use crate::confirmation::read_answer;
use crate::file_tree::{self, HashWriter};
use crate::local_files::{LocalFiles, ask_git, is_of_checkout};
use crate::output::{escape_controls, print_note};

/// The user's answers to the questions about data.
#[derive(Clone, Copy, Default, clap::Args)]
pub(crate) struct AnswerArgs {
    /// If a new volume seems to replace one with data, as after a rename, continue with that data
    #[arg(long)]
    keep_data: bool,
    /// Create such a volume without that data or Docker's, which stays where it is; also accepts a replaced ./data,
    /// and the return to an earlier volume
    #[arg(long, conflicts_with = "keep_data")]
    pub(super) new_volumes: bool,
}

/// Returns a text that identifies a project, and stays the same when its directory is renamed.
pub(crate) fn project_id(dir: &Path, files: &[PathBuf]) -> io::Result<String> {
    let metadata = fs::metadata(dir)?;
    let names: Vec<_> = files.iter().take(1).filter_map(|file| file.file_name()).collect();
    let mut hash = HashWriter::default();
    write!(hash, "{:?} {} {:?} {names:?}", nix::unistd::gethostname()?, metadata.ino(), metadata.created().ok())?;
    Ok(hash.finish())
}

/// Describes the directories that are volumes. With `creates`, creates the missing ones, as Compose does.
pub(super) fn take_directories(
    project: &mut ComposeProject,
    application: Option<&Application>,
    running: &[Service],
    creates: bool,
) -> anyhow::Result<Project> {
    // Readers stay on the volume while a service of another profile writes to it.
    let unselected: BTreeSet<String> = project.unselected().collect();
    for service in running.iter().filter(|service| unselected.contains(&service.spec.name)) {
        let written = service.spec.task_template.container.mounts.iter().filter(|mount| !mount.read_only);
        for path in written.filter_map(|mount| application?.directories.get(&mount.source)) {
            project.add_written_directory(path);
        }
    }

    let existing = application.iter().flat_map(|found| found.directories.values());
    let paths = project.take_directories(&LocalFiles, existing)?;
    let is_checkout = is_checkout(&project.dir);
    let mut directories = Vec::new();
    for path in &paths {
        let dir = project.dir.join(path);
        // Nothing is created in a directory that a container controls.
        if is_checkout || creates && !paths.iter().any(|other| other != path && Path::new(path).starts_with(other)) {
            // Ignore errors: the node creates the directory of a new volume, and a task reports any other.
            drop(fs::create_dir_all(&dir));
        }
        let has_files = match fs::read_dir(&dir) {
            // Even an empty directory of a checkout needs an owner and a mode.
            Ok(mut entries) => is_checkout || entries.next().is_some(),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        };
        let digest = (is_checkout && dir.is_dir()).then(|| digest(&dir, &project.value_files)).transpose()?;
        directories.push(ProjectDirectory { path: path.clone(), has_files, digest, ..ProjectDirectory::default() });
    }
    Ok(Project { path: project.dir.display().to_string(), directories, ..Project::default() })
}

/// Returns the digest of the names and the content of the files in a directory.
fn digest(dir: &Path, value_files: &ValueFiles) -> anyhow::Result<String> {
    let mut hash = HashWriter::default();
    for entry in file_tree::list(dir, Path::new(""), &IgnoreRules::default(), value_files)? {
        write!(hash, "\0{}\0", entry.name.display())?;
        io::copy(&mut entry.content()?, &mut hash)?;
    }
    Ok(hash.finish())
}

/// Returns the value of [`Project::repository`] for a directory.
pub(super) fn repository_marks(dir: &Path) -> BTreeSet<String> {
    let git = |arguments: &[&str]| ask_git(dir, arguments).unwrap_or_default();
    let remotes = git(&["config", "--get-regexp", r"^remote\..*\.url$"]);
    let mut marks =
        BTreeSet::from_iter(remotes.lines().filter_map(|line| Some(repository_address(line.split_once(' ')?.1))));
    // A shallow clone, as CI makes it, lacks the first commits.
    if git(&["rev-parse", "--is-shallow-repository"]) == "false" {
        marks.extend(git(&["rev-list", "--max-parents=0", "HEAD"]).lines().map(str::to_owned));
    }
    marks
}

/// Uploads the directories that a response asks for, and adds them to the request.
pub(super) async fn upload_seeds(
    client: &Client,
    request: &mut DeployRequest,
    changes: &Changes,
    value_files: &ValueFiles,
) -> anyhow::Result<()> {
    let project = &mut request.project;
    for path in &changes.missing_seeds {
        let directory = project.directories.iter_mut().find(|it| it.path == *path && it.seed.is_none());
        let directory = directory.with_context(|| format!("the cluster asks for an unexpected directory {path:?}"))?;
        let dir = Path::new(&project.path).join(path);
        let kind = if is_checkout(&dir) {
            FilesKind::Checkout(writer(client, &request.services, &dir).await)
        } else {
            FilesKind::Seed
        };
        directory.seed = Some(upload_seed(client, &dir, kind, value_files).await?);
    }
    Ok(())
}

pub(super) fn is_checkout(dir: &Path) -> bool {
    fs::metadata(dir).is_ok_and(|metadata| is_of_checkout(&metadata))
}

/// Returns the user of the services that write to a directory.
async fn writer(client: &Client, services: &[ServiceRequest], dir: &Path) -> Writer {
    let mut writers = BTreeSet::new();
    for container in services.iter().map(|service| &service.spec.task_template.container) {
        if !container.mounts.iter().any(|mount| !mount.read_only && Path::new(&mount.source).starts_with(dir)) {
            continue;
        }
        if container.user.is_empty() {
            let image = client.get::<Image>(&format!("/images/{}/json", container.image)).await;
            writers.insert(image.map_or(Writer::Unknown, |image| Writer::parse(&image.config.user)));
        } else {
            writers.insert(Writer::parse(&container.user));
        }
    }
    writers.first().copied().filter(|_| writers.len() == 1).unwrap_or(Writer::Unknown)
}

impl AnswerArgs {
    /// Returns the answers of a command that cannot give a volume the data of another.
    pub(crate) const fn without_renames(new_volumes: bool) -> Self {
        Self { keep_data: false, new_volumes }
    }

    pub(super) const fn has_answer(self) -> bool {
        self.keep_data || self.new_volumes
    }

    /// Adds the answers that need no question: whether a directory may take the place of a lost one, and whether a
    /// service may go back to an earlier volume.
    pub(super) fn add_first_answers(self, application: &str, request: &mut DeployRequest) {
        let directories = request.project.directories.iter().map(|it| directory_volume(application, &it.path));
        let named = request.services.iter().flat_map(|service| service.spec.named_volumes().into_keys());
        request.answers.extend(directories.chain(named).filter(|_| self.new_volumes).map(|volume| (volume, None)));
    }

    /// Adds the answers to the request. Without an option or a terminal, fails with the commands for both choices.
    pub(super) async fn answer(self, request: &mut DeployRequest, questions: &[VolumeQuestion]) -> anyhow::Result<()> {
        for question in questions {
            let answer = match &question.predecessors[..] {
                _ if self.new_volumes => None,
                [only] if self.keep_data => Some(only.source.clone()),
                _ if io::stdin().is_terminal() => ask(question).await?,
                _ => bail!(
                    "nothing was deployed, because a new volume would lack existing data\n{}",
                    questions.iter().map(explain).collect::<Vec<_>>().join("\n")
                ),
            };
            let volume = &question.volume;
            let is_repeated = request.answers.insert(volume.clone(), answer).is_some();
            anyhow::ensure!(!is_repeated, "the cluster has not accepted the answer for volume {volume:?}");
        }
        Ok(())
    }
}

pub(super) fn introduce(question: &VolumeQuestion) -> String {
    let mut lines = vec![format!("Volume {} is new, and would start without the data of", question.volume)];
    lines.extend((1..).zip(&question.predecessors).map(|(number, it)| format!("  {number}. {}", it.description)));
    lines.iter().map(|line| escape_controls(line)).collect::<Vec<_>>().join("\n")
}

/// Describes a question, and the commands that answer it.
pub(super) fn explain(question: &VolumeQuestion) -> String {
    let keep = match question.predecessors.len() {
        1 => "To keep the data, run 'skep up --keep-data'.".to_owned(),
        _ => format!(
            "To keep the data of one, run 'skep volume rename OLD {}' first.",
            escape_controls(&question.volume)
        ),
    };
    format!("{}\n{keep} To start without it, run 'skep up --new-volumes'.", introduce(question))
}

async fn ask(question: &VolumeQuestion) -> anyhow::Result<Option<String>> {
    print_note(introduce(question));
    let is_single = question.predecessors.len() == 1;
    let keep = if is_single { "'yes' to keep this data" } else { "the number of the data to keep" };
    let line = read_answer(&format!("Enter {keep}, or 'new' to start without it:")).await?;
    let number: usize = match line.as_str() {
        "new" => return Ok(None),
        "y" | "yes" if is_single => 1,
        other => other.parse().unwrap_or_default(),
    };
    let chosen = number.checked_sub(1).and_then(|index| question.predecessors.get(index));
    Ok(Some(chosen.context("cancelled: nothing was deployed")?.source.clone()))
}
