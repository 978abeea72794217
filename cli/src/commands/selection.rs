//! The options that select a project, its environment, and the application that results from them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::builder::NonEmptyStringValueParser;
use skep_api_types::application::RolloutOptions;
use skep_compose::environment::COMMIT_VARIABLE;
use skep_compose::files::{ComposeSources, MergedComposeFiles, name_in_environment};
use skep_compose::project::ComposeProject;
use skep_compose::scope::{ComposeConversionSettings, DefaultRestartCondition};
use skep_compose::variant::SecretCommands;

use super::build::compact_progress;
use crate::client::Client;
use crate::converge::release::RolloutArgs;
use crate::local_files::{ask_git, local_host, repository_of};
use crate::names::{Names, current_application};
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

/// Options that select the Compose files and the project name.
#[derive(Default, clap::Args)]
pub(crate) struct ProjectSelectionArgs {
    /// Compose file; later files override earlier ones (repeatable) [default: compose.yaml in this
    /// directory or a parent]
    #[arg(short, long, value_name = "FILE")]
    file: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) names: ApplicationArg,
    #[command(flatten)]
    pub(super) project: ComposeProjectArgs,
    /// The commit, if the cluster runs this command on a checkout. It has no `git` there, and nobody reads warnings.
    #[arg(long, hide = true)]
    pub(super) git_commit: Option<String>,
    #[arg(long, hide = true, default_value = "")]
    git_subject: String,
}

impl ProjectSelectionArgs {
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
        if self.git_commit.is_some()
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
        if let Some(name) = &self.names.env { sources.with_environment(name, &[]) } else { Ok(sources) }
    }

    /// Returns the context that the project names for the environment.
    pub(crate) fn context(&self) -> anyhow::Result<Option<String>> {
        // The command itself reports the files that it cannot find.
        let Some(sources) = self.outline().ok().filter(|_| self.git_commit.is_none()) else { return Ok(None) };
        let entry = sources.environment_entry(self.names.env.as_deref())?;
        if self.names.env.is_none() {
            self.refuse_name_of_environment(sources)?;
        }
        Ok(entry.and_then(|entry| entry.context))
    }

    /// Fails if `-p` or `COMPOSE_PROJECT_NAME` names the application of an environment. It would get the values and
    /// the cluster of the main application.
    fn refuse_name_of_environment(&self, sources: ComposeSources) -> anyhow::Result<()> {
        let (chosen, origin, sources) = match (&self.names.project_name, sources.application_name(None)) {
            (Some(given), _) => (given.clone(), "-p", sources),
            // With an empty variable, the project has the name of its files.
            (None, Ok(name)) => (name, "COMPOSE_PROJECT_NAME", sources.with_project_name(Some(String::new()))),
            (None, Err(_)) => return Ok(()),
        };
        if sources.application_name(None).is_ok_and(|project| !project.eq_ignore_ascii_case(&chosen))
            && let Some(env) =
                sources.environment_named(&chosen).or_else(|| sources.environment_named(&chosen.to_lowercase()))
        {
            anyhow::bail!("{chosen} is an environment of this project: use --env {env} instead of {origin}");
        }
        Ok(())
    }

    /// Like [`context`](Self::context), but returns `None` if `-p` names an application of another project.
    pub(crate) fn context_of_named(&self) -> anyhow::Result<Option<String>> {
        let Some(given) = &self.names.project_name else { return self.context() };
        let Ok(sources) = self.main_sources(&[]) else { return Ok(None) };
        let Ok(project) = sources.application_name(None) else { return Ok(None) };
        if *given == project {
            return self.context();
        }
        // Messages of the cluster use full names, such as `-p shop-staging`.
        match sources.environment_named(given).as_deref().or_else(|| given.strip_prefix(&format!("{project}-"))) {
            Some(env) => Ok(sources.environment_entry(Some(env))?.and_then(|entry| entry.context)),
            None => Ok(None),
        }
    }

    /// Returns the project's context for a command that may or may not mean it. For example, `-p` may name another
    /// project, or an application that `skep up -p` has put into this project's cluster.
    pub(crate) fn possible_context(&self) -> Option<String> {
        let sources = self.outline().ok().filter(|_| self.git_commit.is_none())?;
        if self.names.project_name.as_ref().is_some_and(|given| sources.environment_named(given).is_some()) {
            return None;
        }
        sources.environment_entry(self.names.env.as_deref()).ok()??.context
    }

    /// Returns whether the user has named the Compose files.
    pub(crate) const fn names_files(&self) -> bool {
        !self.file.is_empty()
    }

    /// Returns whether there are Compose files.
    pub(super) fn has_files(&self) -> bool {
        self.names_files() || self.outline().is_ok()
    }

    /// Returns whether the Compose files themselves have a service. This does not read the files that they include.
    pub(super) fn has_service(&self, key: &str) -> bool {
        self.outline().is_ok_and(|sources| sources.has_service(key))
    }

    /// Returns the name of the application, without converting the files.
    pub(super) fn application(&self) -> anyhow::Result<String> {
        let env = self.names.env.as_deref();
        let Some(given) = &self.names.project_name else { return self.outline()?.application_name(env) };
        // The cluster passes the full name.
        let Some(env) = env.filter(|_| self.git_commit.is_none()) else { return Ok(given.clone()) };
        let is_named = |sources: &ComposeSources| sources.application_name(None).is_ok_and(|name| name == *given);
        if self.main_sources(&[]).as_ref().is_ok_and(is_named) {
            return self.outline()?.application_name(Some(env));
        }
        Ok(name_in_environment(given, env))
    }

    pub(super) fn open(&self) -> anyhow::Result<ComposeSources> {
        let env_files = &self.project.env_file;
        let sources = match &self.names.env {
            None => self.main_sources(env_files)?.with_project_name(self.names.project_name.clone()),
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
            let names: BTreeSet<_> = paths.map(|path| path.trim_prefix(&project.dir).to_string_lossy()).collect();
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
        let Some(commit) = &self.git_commit else {
            let mut options = args.options(Some(&project.dir))?;
            options.origin.selection = self.words();
            return Ok(options);
        };
        let mut options = args.options(None)?;
        options.origin.commit.clone_from(commit);
        options.origin.subject.clone_from(&self.git_subject);
        Ok(options)
    }

    /// Returns these options as words of a command line.
    fn words(&self) -> Vec<String> {
        let files = self.file.iter().map(|path| format!("--file={}", path.display()));
        let name = self.names.project_name.iter().map(|name| format!("--project-name={name}"));
        let environment = self.names.env.iter().map(|name| format!("--env={name}"));
        let env_files = self.project.env_file.iter().map(|path| format!("--env-file={}", path.display()));
        let profiles = self.project.profile.iter().map(|name| format!("--profile={name}"));
        files.chain(name).chain(environment).chain(env_files).chain(profiles).collect()
    }
}

/// The options that select an application. An empty value is an error, so that an unset variable selects no other one.
#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
pub(crate) struct ApplicationArg {
    /// Name of the application [default: that of the Compose file]
    #[arg(short, long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) project_name: Option<String>,
    /// Environment, such as staging: the separate application PROJECT-NAME
    #[arg(long = "env", id = "environment", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) env: Option<String>,
}

impl ApplicationArg {
    /// Returns the values of the innermost command.
    pub(crate) fn of_command(mut matches: &clap::ArgMatches) -> Self {
        while let Some((_, inner)) = matches.subcommand() {
            matches = inner;
        }
        let value = |id| matches.try_get_one::<String>(id).ok().flatten().cloned();
        Self { project_name: value("project_name"), env: value("environment") }
    }

    /// Makes these values the defaults of all subcommands, so that the options may come first, as in Compose.
    pub(crate) fn pass_down(&self, command: clap::Command) -> clap::Command {
        let inherit = |arg: clap::Arg| match (arg.get_id().as_str(), self) {
            ("project_name", Self { project_name: Some(value), .. })
            | ("environment", Self { env: Some(value), .. }) => {
                // clap needs a static text.
                arg.default_value(&*value.clone().leak())
            }
            _ => arg,
        };
        command.mut_args(inherit).mut_subcommands(|child| self.pass_down(child))
    }

    /// Returns whether `other` has all values that are set here.
    pub(crate) fn is_part_of(&self, other: &Self) -> bool {
        (self.project_name.is_none() || self.project_name == other.project_name)
            && (self.env.is_none() || self.env == other.env)
    }

    pub(crate) const fn is_given(&self) -> bool {
        self.project_name.is_some() || self.env.is_some()
    }

    pub(crate) fn selection(&self) -> ProjectSelectionArgs {
        ProjectSelectionArgs { names: self.clone(), ..ProjectSelectionArgs::default() }
    }

    /// Returns the context that the project in this directory names, if it is the one that the command means.
    pub(crate) fn context(&self) -> anyhow::Result<Option<String>> {
        self.selection().context_of_named()
    }

    /// Returns the application that the options name, for commands whose default is the whole cluster.
    pub(super) fn given(&self) -> anyhow::Result<Option<String>> {
        self.is_given().then(|| self.selection().application()).transpose()
    }

    /// Returns `None` if there is neither an option nor a Compose file.
    pub(super) fn find(&self) -> anyhow::Result<Option<String>> {
        Ok(self.given()?.or_else(current_application))
    }

    pub(super) fn name(&self) -> anyhow::Result<String> {
        self.find()?.context("there is no Compose file in this directory: name the application with -p NAME")
    }

    /// Returns the resolver for the short names of services.
    pub(super) fn resolver<'a>(&self, client: &'a Client) -> anyhow::Result<Names<'a>> {
        Ok(self.given()?.map_or_else(|| Names::new(client), |application| Names::within(client, application)))
    }
}

/// Fails for `exec --env staging`, which would pass a variable, and run in production.
pub(super) fn check_variables(variables: &[String], command: &str) -> anyhow::Result<()> {
    for name in variables {
        let may_be_environment = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
        anyhow::ensure!(
            !may_be_environment || std::env::var_os(name).is_some(),
            "variable {name} is not set. To select an environment, put the option first: skep --env {name} {command}"
        );
    }
    Ok(())
}

/// Hides the option for the environment in a command whose `--env` sets a variable. It can still precede the command.
pub(super) fn only_before_command(environment: clap::Arg) -> clap::Arg {
    environment.long("project-env").hide(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::parse_args;

    #[test]
    fn environment_has_one_name_with_and_without_its_project() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("compose.yaml");
        std::fs::write(&file, "name: shop\nx-environments: {staging: {}, live: {name: store}}").unwrap();
        for (options, want) in [
            ("--env staging", Some("shop-staging")),
            ("-p shop --env staging", Some("shop-staging")),
            ("-p shop --env live", Some("store")),
            ("-p blog --env live", Some("blog-live")),
            ("-p shop --env stagign", None),
        ] {
            let words = ["up", "-f", file.to_str().unwrap()].into_iter().chain(options.split(' '));
            let args: ProjectSelectionArgs = parse_args(&Vec::from_iter(words));
            assert_eq!(args.application().ok().as_deref(), want, "{options}");
        }
    }
}
