//! Implements RUN: runs a command in a container on top of the stage's layers, and stores the
//! changed files as a new layer.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use skep_dockerfile::parse::Instruction;
use skep_engine::{ContainerConfig, Engine, InMemoryFile, NetworkMode, RemoveOptions};
use skep_images::digest::Digest;
use skep_log_drivers::config::{LogConfig, LogDriver};
use skep_model::{SecretBytes, with_causes};

use crate::builder::StageBuilder;
use crate::cache::cache_key;
use crate::error::BuildError;
use crate::events::BuildEvent;
use crate::options::PROXY_ARGS;
use crate::run_flags::{self, RunMount};
use crate::run_mounts;
use crate::stage_state::{StageState, args};

impl StageBuilder {
    pub(super) async fn run_command(
        &self,
        stage: &mut StageState,
        instruction: &Instruction,
    ) -> Result<(), BuildError> {
        run_flags::check(instruction, self.plan.escape).map_err(BuildError::Dockerfile)?;
        let network = self.step_network(instruction)?;
        let mounts = self.mounts(stage, instruction)?;
        let (command, script) = command_line(stage, instruction);
        let args: Vec<String> = args(stage).collect();
        stage.key =
            cache_key(&[&stage.key, "RUN", &command.join("\0"), &args.join("\0"), &stage.config_builder.config.user]);
        if let Some(script) = &script {
            stage.key = cache_key(&[&stage.key, &String::from_utf8_lossy(script.bytes.expose())]);
        }
        if !mounts.is_empty() {
            stage.key = cache_key(&[&stage.key, &self.mounts_key(&mounts).await?]);
        }
        let _turn = self.plan.lock_step(&stage.key).await;
        if let Some(Some(layer)) = self.cached(&stage.key) {
            self.send(BuildEvent::Cached(self.step)).await?;
            stage.add_layer(layer);
            self.add_history(stage, instruction, false);
            return Ok(());
        }
        // The limit on memory is for each step, so the stages take turns. The wait only fails if the client has gone.
        let is_background = self.plan.options.is_background;
        if is_background {
            drop(self.shown_stage.clone().wait_for(|&shown| shown >= self.number).await);
        }

        let build_args = &self.plan.options.build_args;
        let mut config = ContainerConfig {
            name: format!("build-{:016x}", rand::random::<u64>()),
            image: skep_engine::BUILD_IMAGE.into(),
            args: command.clone(),
            hostname: build_args.get("BUILDKIT_SANDBOX_HOSTNAME").cloned().flatten().unwrap_or_default(),
            env: [stage.config_builder.config.env.clone(), args, proxies(build_args)].concat(),
            user: stage.config_builder.config.user.clone(),
            working_dir: stage.config_builder.config.working_dir.clone(),
            seccomp: true,
            no_new_privileges: Some(false),
            network,
            is_confined: self.plan.rights.is_confined(),
            budget: self.plan.rights.budget(),
            hosts: self.plan.options.hosts.clone(),
            limits: self.plan.options.limits.clone(),
            is_background,
            oom_score_adj: if is_background { 1000 } else { 0 },
            shm_size_bytes: self.plan.options.shm_size_bytes,
            options: skep_engine::ContainerOptions {
                cgroup_parent: self.plan.options.cgroup_parent.clone(),
                ..Default::default()
            },
            ulimits: self.plan.options.ulimits.clone(),
            log: LogConfig { driver: LogDriver::None, ..LogConfig::default() },
            payloads: script.into_iter().collect(),
            ..ContainerConfig::default()
        };
        let mount_resources = self.mount(&mounts, &mut config).await?;
        let name = config.name.clone();
        let layer = self.run_container(config, stage.layers.clone(), &command, mounts).await;
        let layer =
            layer.map_err(|error| self.plan.engine.budgets().excess_of(&name).map_or(error, BuildError::Budget))?;
        drop(mount_resources);
        self.plan.store_result(&stage.key, Some(&layer))?;
        stage.add_layer(layer);
        self.add_history(stage, instruction, false);
        Ok(())
    }

    /// Returns the network of a step. Returns an error if the step requires the host's network and
    /// the user has not allowed that, because a Dockerfile may come from an untrusted source.
    fn step_network(&self, instruction: &Instruction) -> Result<NetworkMode, BuildError> {
        let requested = instruction.flags.iter().find(|(flag, _)| flag == "network").map(|(_, value)| value.as_str());
        let network = match requested {
            Some("none") => NetworkMode::None,
            Some("host") => NetworkMode::Host,
            _ => self.plan.options.network.clone(),
        };
        if network == NetworkMode::Host && !self.plan.options.allows_host_network {
            return Err(BuildError::Dockerfile(format!(
                "line {}: network.host is not allowed: to let steps use the host's network, build with --allow network.host",
                instruction.line
            )));
        }
        Ok(network)
    }

    /// Runs a command in a container on top of `layers`, and returns the layer with its changes.
    async fn run_container(
        &self,
        config: ContainerConfig,
        layers: Vec<Digest>,
        command: &[String],
        mounts: Vec<RunMount>,
    ) -> Result<Digest, BuildError> {
        let layer_dirs: Vec<_> =
            layers.iter().map(|layer| self.plan.engine.images().store().layer_dir(layer)).collect();
        let id = self.plan.engine.containers().create_from_layers(config, layers)?;
        let container = BuildContainer { engine: self.plan.engine.clone(), id: id.clone() };
        self.send(BuildEvent::Running(self.step, id.clone())).await?;
        let attachment = self.plan.engine.containers().attach(&id)?;
        self.plan.engine.containers().start(&id).await?;
        if let Ok(mut attachment) = attachment.await {
            while let Some((stream, bytes)) = attachment.output.next().await {
                self.send(BuildEvent::Written(self.step, stream, bytes)).await?;
            }
        }
        let exit = self.plan.engine.containers().wait(&id).await?;
        if exit.code != 0 && exit.oom_killed && self.plan.options.is_background {
            return Err(BuildError::OutOfMemory { command: command.join(" ") });
        } else if exit.code != 0 {
            return Err(BuildError::Command { command: command.join(" "), code: exit.code });
        }
        let engine = self.plan.engine.clone();
        let recipient = self.plan.rights.recipient(&self.plan.options);
        let sealed = tokio::task::spawn_blocking(move || {
            engine
                .files()
                .commit_layer(&id, recipient, |changed| run_mounts::remove_mount_points(changed, &layer_dirs, &mounts))
        });
        let layer = sealed.await.map_err(io::Error::other).flatten().map_err(|error| BuildError::Step {
            step: format!("storing the files written by '{}'", command.join(" ")),
            reason: error.to_string(),
        })?;
        drop(container);
        Ok(layer)
    }
}

/// The container of a build step. It is deleted on drop, even if the step fails or is cancelled.
struct BuildContainer {
    engine: Arc<Engine>,
    id: String,
}

impl Drop for BuildContainer {
    fn drop(&mut self) {
        let engine = self.engine.clone();
        let id = std::mem::take(&mut self.id);
        tokio::spawn(async move {
            if let Err(error) = engine.containers().remove(&id, RemoveOptions { force: true, volumes: true }).await {
                tracing::warn!(container = %id, error = with_causes(&error), "cannot delete the container of a build step");
            }
        });
    }
}

/// Returns environment variables for the proxies in the build arguments. Sets each variable in
/// upper and lower case, even if the build argument exists in only one spelling.
fn proxies(build_args: &BTreeMap<String, Option<String>>) -> Vec<String> {
    let names = PROXY_ARGS.iter().flat_map(|name| [(*name).to_owned(), name.to_uppercase()]);
    let value = |name: &str| {
        let similar = || build_args.iter().find(|(given, _)| given.eq_ignore_ascii_case(name)).map(|(_, value)| value);
        build_args.get(name).or_else(similar).cloned().flatten()
    };
    names.filter_map(|name| Some(format!("{name}={}", value(&name)?))).collect()
}

/// Returns the command line of a RUN instruction. A single heredoc is run as a script. If the
/// script starts with `#!`, also returns it as a file to create in the container.
fn command_line(stage: &StageState, instruction: &Instruction) -> (Vec<String>, Option<InMemoryFile>) {
    let command = match instruction.heredocs.as_slice() {
        [] => stage.config_builder.command(&instruction.rest),
        [doc]
            if instruction.rest.trim_start_matches("<<").trim_start_matches('-').trim_matches(['"', '\''])
                == doc.name =>
        {
            match doc.content.strip_prefix("#!") {
                Some(shebang) => {
                    let interpreter = shebang.lines().next().unwrap_or("/bin/sh").trim().to_owned();
                    // BuildKit also puts heredoc scripts in `/dev/pipes`.
                    let target = format!("/dev/pipes/{}", doc.name);
                    let words = interpreter.split_whitespace().map(str::to_owned).chain([target.clone()]).collect();
                    let bytes = SecretBytes::new(doc.content.clone().into_bytes());
                    return (words, Some(InMemoryFile { target, bytes, uid: 0, gid: 0, mode: 0o755 }));
                }
                None => stage.config_builder.shell().into_iter().chain([doc.content.clone()]).collect(),
            }
        }
        docs => {
            let mut script = instruction.rest.clone();
            for doc in docs {
                script += &format!("\n{}{}", doc.content, doc.name);
            }
            stage.config_builder.shell().into_iter().chain([script]).collect()
        }
    };
    (command, None)
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn proxies_are_set_in_upper_and_lower_case() {
        let given = [("http_proxy", "a"), ("NO_PROXY", "b"), ("no_proxy", "c"), ("OTHER", "d")];
        let given = given.map(|(name, value)| (name.to_owned(), Some(value.to_owned()))).into();
        assert_eq!(proxies(&given), ["http_proxy=a", "HTTP_PROXY=a", "no_proxy=c", "NO_PROXY=b"]);
    }
}
