//! The options that select a project, its environment, and the application that results from them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use skep_api_types::application::RolloutOptions;
use skep_compose::environment::COMMIT_VARIABLE;
use skep_compose::files::{ComposeSources, MergedComposeFiles};
use skep_compose::project::ComposeProject;
use skep_compose::scope::{ComposeConversionSettings, DefaultRestartCondition};
use skep_compose::variant::SecretCommands;

use super::build::compact_progress;
use crate::converge::release::RolloutArgs;
use crate::local_files::{ask_git, local_host, repository_of};
use crate::names::current_application;
use crate::output::{print_note, print_warning};

/// Options of all commands that read Compose files.
#[derive(Default, clap::Args)]
pub(crate) struct ComposeProjectArgs {
    /// File with variables for the Compose files (repeatable) [default: .env]
    #[arg(long, value_name = "FILE")]
    pub(super) env_file: Vec<PathBuf>,
    /// Also use services with this profile; * stands for all profiles (repeatable) [env:
    /// COMPOSE_PROFILES]
    #[arg(long, value_name = "PROFILE")]
    pub(super) profile: Vec<String>,
}

impl ComposeProjectArgs {
    /// Returns the names of the enabled profiles.
    pub(super) fn profiles(&self, sources: &ComposeSources) -> Vec<String> {
        sources.profiles(&self.profile)
    }
}

/// Reads and merges Compose files, and warns about variables that are not set.
pub(super) fn load_files(sources: &ComposeSources, interpolates: bool) -> anyhow::Result<MergedComposeFiles> {
    let loaded = sources.load(interpolates)?;
    for name in &loaded.unset_variables {
        print_note(format!("variable {name} is not set: using an empty string"));
    }
    loaded.warnings.iter().for_each(print_warning);
    Ok(loaded)
}

/// Returns an error if a stack cannot have this name.
pub(super) fn check_name(stack: &str) -> anyhow::Result<()> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    anyhow::ensure!(
        stack.chars().all(is_allowed) && stack.starts_with(|c: char| c.is_ascii_alphanumeric()),
        "invalid stack name {stack:?}: use letters, digits, - and _, and start with a letter or digit"
    );
    Ok(())
}

/// Fails for `-p shop --env staging`, which could mean `shop-staging`, but would act on `shop`.
fn check_environment(application: &str, env: &str) -> anyhow::Result<()> {
    anyhow::ensure!(
        application.split(['-', '_']).any(|word| word == env) || application.ends_with(&format!("-{env}")),
        "-p names the whole application: write -p {application}-{env}. If {application} itself is the environment {env}, \
         set x-environments.{env}.name in the Compose file instead of -p"
    );
    Ok(())
}

/// Options that select the Compose files and the project name.
#[derive(Default, clap::Args)]
pub(crate) struct ProjectSelectionArgs {
    /// Compose file; later files override earlier ones (repeatable) [default: compose.yaml in this
    /// directory or a parent]
    #[arg(short, long, value_name = "FILE")]
    file: Vec<PathBuf>,
    /// Name of the application [default: 'name' in the Compose file, or the name of its directory]
    #[arg(short, long, value_name = "NAME")]
    pub(crate) project_name: Option<String>,
    /// Environment, such as staging: adds compose.NAME.yaml and .env.NAME, and is the separate application PROJECT-NAME
    #[arg(long, value_name = "NAME")]
    pub(crate) env: Option<String>,
    #[command(flatten)]
    pub(super) project: ComposeProjectArgs,
    /// The commit, if the cluster runs this command on a checkout. It has no `git` there, and nobody reads warnings.
    #[arg(long, hide = true)]
    pub(super) git_commit: Option<String>,
    #[arg(long, hide = true, default_value = "")]
    git_subject: String,
    #[arg(long, hide = true)]
    git_skips_override: bool,
}

impl ProjectSelectionArgs {
    /// Selects the project in this directory.
    pub(super) fn of_environment(env: Option<String>) -> Self {
        Self { env, ..Self::default() }
    }

    /// Returns the sources of the project's main application.
    fn main_sources(&self, env_files: &[PathBuf]) -> anyhow::Result<ComposeSources> {
        let mut host = local_host()?;
        if !host.variables.contains_key(COMMIT_VARIABLE) {
            let dir = host
                .current_dir
                .join(self.file.first().and_then(|file| file.parent()).unwrap_or_else(|| Path::new("")));
            host.variables.extend(ask_git(&dir, &["rev-parse", "HEAD"]).map(|hash| (COMMIT_VARIABLE.to_owned(), hash)));
        }

        let mut sources = ComposeSources::open(host, &self.file, env_files)?;
        if self.git_skips_override
            && let Some(skipped) = sources.skip_override_file()
        {
            print_warning(format!(
                "{} is not used, because it is usually for development: to use it, name both files with 'skep git add --file'",
                skipped.file_name().unwrap_or_default().display()
            ));
        }
        Ok(sources)
    }

    /// Returns the sources without the files of `--env-file`, which may be pipes that can only be read once.
    fn outline(&self) -> anyhow::Result<ComposeSources> {
        let sources = self.main_sources(&[])?;
        if let Some(name) = &self.env { sources.with_environment(name, &[]) } else { Ok(sources) }
    }

    /// Returns the context that the project names for the environment.
    pub(crate) fn context(&self) -> anyhow::Result<Option<String>> {
        // The command itself reports the files that it cannot find.
        let Some(sources) = self.outline().ok().filter(|_| self.git_commit.is_none()) else { return Ok(None) };
        Ok(sources.environment_entry(self.env.as_deref())?.and_then(|entry| entry.context))
    }

    /// Returns the name of the application, without converting the files.
    pub(super) fn application(&self) -> anyhow::Result<String> {
        let Some(given) = &self.project_name else { return self.outline()?.application_name(self.env.as_deref()) };
        if let Some(env) = &self.env
            && self.git_commit.is_none()
        {
            check_environment(given, env)?;
        }
        Ok(given.clone())
    }

    pub(super) fn open(&self) -> anyhow::Result<ComposeSources> {
        let env_files = &self.project.env_file;
        let sources = match &self.env {
            None => self.main_sources(env_files)?.with_project_name(self.project_name.clone()),
            Some(name) => {
                let sources = self.main_sources(&[])?.with_environment(name, env_files)?;
                sources.with_project_name(Some(self.application()?))
            }
        };
        Ok(self.restrict(sources))
    }

    /// Like [`open`](Self::open), for the preview `name`, which is the application `application` at `host`.
    /// `value_files` are those of the running application, which the Compose files of a branch need not name.
    pub(super) fn open_preview(
        &self,
        name: &str,
        application: &str,
        host: &str,
        value_files: &BTreeSet<String>,
    ) -> anyhow::Result<ComposeSources> {
        let sources = self.outline()?.within_repository(repository_of).with_value_files(value_files).for_preview(
            name,
            host,
            &self.project.env_file,
        )?;
        Ok(self.restrict(sources.with_project_name(Some(application.to_owned()))))
    }

    fn restrict(&self, mut sources: ComposeSources) -> ComposeSources {
        if self.git_commit.is_some() {
            sources.variant.secret_commands = SecretCommands::Refuse;
            sources.variant.renames_images = true;
            compact_progress::show_all_output();
        }
        sources
    }

    /// Reads the project. `services` are enabled even if their profiles are not. With `hint`, a variable that is not
    /// set is an error, which ends with that advice.
    pub(super) fn convert(
        &self,
        sources: &ComposeSources,
        services: &[String],
        hint: Option<&str>,
    ) -> anyhow::Result<(ComposeProject, MergedComposeFiles)> {
        let loaded = if hint.is_some() { sources.load(true)? } else { load_files(sources, true)? };
        if let Some((variable, hint)) = loaded.unset_variables.first().zip(hint) {
            anyhow::bail!("variable {variable} is not set: {hint}. If it may be empty, write ${{{variable}:-}}");
        }
        loaded.warnings.iter().for_each(print_warning);
        let name = sources.project_name(None, Some(&loaded))?;
        check_name(&name)?;

        let mut profiles = self.project.profiles(sources);
        loaded.enable_services(services, &mut profiles)?;
        let settings = ComposeConversionSettings { default_restart: DefaultRestartCondition::OnFailure, profiles };
        let project = ComposeProject::read(&name, sources, &settings, &loaded)?;
        if self.git_commit.is_some() {
            let paths =
                loaded.files.iter().chain(sources.env_files()).chain(&project.files).filter(|path| path.exists());
            let names: BTreeSet<_> =
                paths.map(|path| path.strip_prefix(&project.dir).unwrap_or(path).to_string_lossy()).collect();
            print_note(format!("Files: {}", Vec::from_iter(names).join(", ")));
        }
        Ok((project, loaded))
    }

    /// Returns the options for a release of the project.
    pub(super) fn rollout_options(
        &self,
        args: &RolloutArgs,
        project: &ComposeProject,
    ) -> anyhow::Result<RolloutOptions> {
        let Some(commit) = &self.git_commit else { return args.options(Some(&project.dir)) };
        let mut options = args.options(None)?;
        options.origin.commit.clone_from(commit);
        options.origin.subject.clone_from(&self.git_subject);
        Ok(options)
    }
}

/// The options that select an application, for commands that need no files.
#[derive(clap::Args)]
pub(crate) struct ApplicationArg {
    /// Name of the application [default: that of the Compose file in this directory]
    #[arg(short, long, value_name = "NAME")]
    project_name: Option<String>,
    /// Environment of the project in this directory, such as staging
    #[arg(long, value_name = "NAME", conflicts_with = "project_name")]
    env: Option<String>,
}

impl ApplicationArg {
    fn selection(&self) -> ProjectSelectionArgs {
        ProjectSelectionArgs::of_environment(self.env.clone())
    }

    /// Returns the context that the project in this directory names, if it is the one that the command means.
    pub(crate) fn context(&self) -> anyhow::Result<Option<String>> {
        let is_other = self.project_name.is_some() && self.project_name != current_application();
        if is_other { Ok(None) } else { self.selection().context() }
    }

    /// Returns `None` if there is neither an option nor a Compose file.
    pub(super) fn find(&self) -> anyhow::Result<Option<String>> {
        match &self.env {
            Some(_) => self.selection().application().map(Some),
            None => Ok(self.project_name.clone().or_else(current_application)),
        }
    }

    pub(super) fn name(&self) -> anyhow::Result<String> {
        self.find()?.context("there is no Compose file in this directory: name the application with -p NAME")
    }
}
