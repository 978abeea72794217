//! The objects assigned to this worker: tasks, their secrets and configs, and volumes.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use skep_engine::InMemoryFile;
use skep_model::config::CONFIG_LEN_MAX;
use skep_model::container::{ConfigReference, ContainerSpec, FileTarget, SecretReference};
use skep_model::csi_volume::VolumeAssignment;
use skep_model::expansion::{LookupResult, TemplateContext, TemplateNode};
use skep_model::secret::SECRET_LEN_MAX;
use skep_model::work::VolumeOrders;
use skep_model::{
    Config, ConfigId, ConfigSpec, CsiVolumeId, Secret, SecretBytes, SecretId, SecretSpec, Task, TaskId, encoding,
};
use skep_rpc::grpc::Assignments;

/// The secrets and configs assigned to this node, shared by all task runners.
#[derive(Clone, Default)]
pub(crate) struct SecretAndConfigStore(Arc<Mutex<SecretsAndConfigs>>);

#[derive(Default)]
struct SecretsAndConfigs {
    secrets: BTreeMap<SecretId, SecretOrConfigContent>,
    configs: BTreeMap<ConfigId, SecretOrConfigContent>,
}

/// The content of a secret or config.
struct SecretOrConfigContent {
    bytes: SecretBytes,
    is_template: bool,
    is_secret: bool,
    /// Maximum length after template expansion, in bytes.
    len_max: usize,
}

/// One update of the assignments, which the leader may have split into several messages.
#[derive(Debug, Default)]
pub(crate) struct AssignmentsUpdate {
    /// Whether the update lists all assignments. If so, the worker removes those that are not
    /// listed.
    pub(crate) complete: bool,
    pub(crate) tasks: Vec<Task>,
    pub(crate) removed: Vec<TaskId>,
    pub(crate) volumes: Vec<VolumeAssignment>,
    pub(crate) removed_volumes: Vec<CsiVolumeId>,
    /// `None` if the orders have not changed.
    pub(crate) volume_orders: Option<VolumeOrders>,
}

/// Reassembles an update that the leader has split into several messages.
#[derive(Debug, Default)]
pub(crate) struct AssignmentsAssembler {
    update: AssignmentsUpdate,
    /// The secrets and configs received with this update so far.
    secrets: BTreeSet<SecretId>,
    configs: BTreeSet<ConfigId>,
}

impl SecretAndConfigStore {
    fn lock(&self) -> parking_lot::MutexGuard<'_, SecretsAndConfigs> {
        self.0.lock()
    }

    /// Returns the secret and config files for a task's container, with templates expanded.
    pub(crate) fn for_task(&self, task: &Task, node: &TemplateNode) -> Result<Vec<InMemoryFile>, String> {
        let stored = self.lock();
        let context = TemplateContext::new(task, node);
        let container = task.spec.container.expanded(&context).map_err(|error| error.to_string())?;
        let file = |default_dir: &str, target: &FileTarget, content: Option<&SecretOrConfigContent>, name: &str| {
            let content = content.ok_or_else(|| format!("this node has not received {name} from the managers"))?;
            let bytes = if content.is_template {
                stored.expand(content, name, &container, &context)?
            } else {
                content.bytes.clone()
            };
            payload(default_dir, target, bytes, name)
        };

        let mut files = Vec::new();
        for SecretReference { file: target, secret_id, secret_name } in &container.secrets {
            files.push(file("/run/secrets", target, stored.secrets.get(secret_id), secret_name)?);
        }
        for ConfigReference { file: target, config_id, config_name } in &container.configs {
            files.push(file("", target, stored.configs.get(config_id), config_name)?);
        }
        Ok(files)
    }
}

impl SecretsAndConfigs {
    /// Expands the template in the secret or config `name` for one task.
    fn expand(
        &self,
        content: &SecretOrConfigContent,
        name: &str,
        container: &ContainerSpec,
        context: &TemplateContext,
    ) -> Result<SecretBytes, String> {
        // The expansion calls `lookup` for each template function. It records what the error message depends on.
        let involves_secret = Cell::new(content.is_secret);
        let lookup_error = RefCell::new(None);
        let lookup = |function: &str, argument: &str| {
            if function == "secret" {
                involves_secret.set(true);
            }
            let found = self.template_lookup(container, function, argument);
            if let Some(Err(reason)) = &found {
                lookup_error.replace(Some(reason.clone()));
            }
            found
        };

        let expanded = context.expand_payload(text(&content.bytes, name)?, &lookup).map_err(|error| {
            let reason = match lookup_error.take() {
                Some(reason) => reason,
                // The error may quote the secret, and anyone who can see the task can read its error.
                None if involves_secret.get() => {
                    "its template refers to something that does not exist, or contains an invalid expression".into()
                }
                None => error.to_string(),
            };
            format!("cannot expand the template of {name}: {reason}")
        })?;

        let len = expanded.len();
        if len > content.len_max {
            return Err(format!(
                "{name} has {len} bytes after template expansion: at most {} are allowed",
                content.len_max
            ));
        }
        Ok(SecretBytes::new(expanded.into_bytes()))
    }

    /// Returns the result of the template functions `secret "TARGET"`, `config "TARGET"` and `env
    /// "NAME"`, or `None` for other functions.
    fn template_lookup(&self, container: &ContainerSpec, kind: &str, name: &str) -> Option<LookupResult> {
        let content = match kind {
            "secret" => {
                let found = container.secrets.iter().find(|reference| reference.file.name == name);
                found.and_then(|reference| self.secrets.get(&reference.secret_id))
            }
            "config" => {
                let found = container.configs.iter().find(|reference| reference.file.name == name);
                found.and_then(|reference| self.configs.get(&reference.config_id))
            }
            "env" => {
                let value = container.env.iter().find_map(|var| var.strip_prefix(name)?.strip_prefix('='));
                return Some(Ok(value.unwrap_or_default().to_owned()));
            }
            _ => return None,
        };
        let missing = || format!("the service has no {kind} with the target {name}");
        Some(content.ok_or_else(missing).and_then(|content| text(&content.bytes, name).map(str::to_owned)))
    }
}

fn text<'a>(bytes: &'a SecretBytes, name: &str) -> Result<&'a str, String> {
    std::str::from_utf8(bytes.expose()).map_err(|_| format!("{name} is not valid UTF-8, which templates require"))
}

/// Returns the file for the secret or config `name`. A relative target starts at `default_dir`.
fn payload(default_dir: &str, file: &FileTarget, bytes: SecretBytes, name: &str) -> Result<InMemoryFile, String> {
    let FileTarget { name: path, uid, gid, mode } = file;
    let target = if path.starts_with('/') { path.clone() } else { format!("{default_dir}/{path}") };
    let number = |text: &str| text.parse().map_err(|_| format!("{name}: {text:?} is not a numeric user or group id"));
    Ok(InMemoryFile { target, bytes, uid: number(uid)?, gid: number(gid)?, mode: *mode })
}

impl AssignmentsAssembler {
    /// Adds one message of an update. Returns the reassembled update after the last message, and
    /// `None` before that.
    pub(crate) fn receive(
        &mut self,
        part: Assignments,
        payloads: &SecretAndConfigStore,
    ) -> Result<Option<AssignmentsUpdate>, encoding::DecodeError> {
        self.store_secrets_and_configs(&part, payloads)?;

        let update = &mut self.update;
        update.complete |= part.complete;
        for bytes in &part.tasks {
            update.tasks.push(encoding::decode(bytes)?);
        }
        update.removed.extend(part.removed_tasks.iter().filter_map(|bytes| TaskId::from_bytes(bytes)));
        for bytes in &part.volumes {
            update.volumes.push(encoding::decode(bytes)?);
        }
        update.removed_volumes.extend(part.removed_volumes.iter().filter_map(|bytes| CsiVolumeId::from_bytes(bytes)));
        if !part.volume_orders.is_empty() {
            update.volume_orders = Some(encoding::decode(&part.volume_orders)?);
        }
        if !part.last {
            return Ok(None);
        }
        let Self { update, secrets, configs } = std::mem::take(self);
        if update.complete {
            // Delete secrets and configs that were unassigned while the node was disconnected.
            let mut stored = payloads.lock();
            stored.secrets.retain(|id, _| secrets.contains(id));
            stored.configs.retain(|id, _| configs.contains(id));
        }
        Ok(Some(update))
    }

    /// Adds and removes the secrets and configs that `part` names. They take effect before the rest of the update.
    fn store_secrets_and_configs(
        &mut self,
        part: &Assignments,
        payloads: &SecretAndConfigStore,
    ) -> Result<(), encoding::DecodeError> {
        let mut stored = payloads.lock();
        for bytes in &part.secrets {
            let secret: Secret = encoding::decode(bytes)?;
            let SecretSpec { data: bytes, templating, .. } = secret.spec;
            let content = SecretOrConfigContent {
                bytes,
                is_template: templating.is_some(),
                is_secret: true,
                len_max: SECRET_LEN_MAX,
            };
            self.secrets.insert(secret.id);
            stored.secrets.insert(secret.id, content);
        }
        for bytes in &part.configs {
            let config: Config = encoding::decode(bytes)?;
            let ConfigSpec { data: bytes, templating, .. } = config.spec;
            let content = SecretOrConfigContent {
                bytes,
                is_template: templating.is_some(),
                is_secret: false,
                len_max: CONFIG_LEN_MAX,
            };
            self.configs.insert(config.id);
            stored.configs.insert(config.id, content);
        }
        for id in part.removed_secrets.iter().filter_map(|bytes| SecretId::from_bytes(bytes)) {
            stored.secrets.remove(&id);
        }
        for id in part.removed_configs.iter().filter_map(|bytes| ConfigId::from_bytes(bytes)) {
            stored.configs.remove(&id);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use skep_model::{NodeId, fixtures};

    use super::*;

    /// Returns one message of an update, with the secrets that have these IDs.
    fn message(complete: bool, last: bool, secrets: &[u8]) -> Assignments {
        let secret = |&number: &u8| {
            let spec = SecretSpec { data: SecretBytes::new(vec![number]), ..SecretSpec::default() };
            let id = SecretId::from_u128(number.into());
            encoding::encode(&Secret::new(id, skep_model::Owner::Cluster, skep_model::owner::Author::Admin, spec))
        };
        Assignments { complete, last, secrets: secrets.iter().map(secret).collect(), ..Assignments::default() }
    }

    /// Returns the IDs of the stored secrets.
    fn stored(payloads: &SecretAndConfigStore) -> Vec<u8> {
        payloads.lock().secrets.keys().map(|id| id.to_bytes()[15]).collect()
    }

    #[test]
    fn complete_set_removes_secrets_that_it_does_not_contain() {
        let (mut inbox, payloads) = (AssignmentsAssembler::default(), SecretAndConfigStore::default());
        inbox.receive(message(true, true, &[1, 2]), &payloads).unwrap().unwrap();
        inbox.receive(message(false, true, &[3]), &payloads).unwrap().unwrap();
        assert_eq!(stored(&payloads), [1, 2, 3]);

        // All secrets stay until the last part has arrived, as running tasks may need them.
        assert!(inbox.receive(message(true, false, &[2]), &payloads).unwrap().is_none());
        assert_eq!(stored(&payloads), [1, 2, 3]);
        inbox.receive(message(true, true, &[4]), &payloads).unwrap().unwrap();
        assert_eq!(stored(&payloads), [2, 4]);
    }

    /// Returns the files of a task with the secret `pass` and the config `motd`. Both are templates.
    fn files(secret: &str, config: &str) -> Result<Vec<InMemoryFile>, String> {
        let content = |text: &str, is_secret| SecretOrConfigContent {
            bytes: SecretBytes::new(text.into()),
            is_template: true,
            is_secret,
            len_max: 50,
        };
        let store = SecretAndConfigStore::default();
        store.lock().secrets.insert(SecretId::from_u128(1), content(secret, true));
        store.lock().configs.insert(ConfigId::from_u128(2), content(config, false));
        files_from(&store)
    }

    fn files_from(store: &SecretAndConfigStore) -> Result<Vec<InMemoryFile>, String> {
        let mut task = fixtures::task(1, 1, 1);
        let container = &mut Arc::make_mut(&mut task.spec).container;
        container.env = vec!["WHO=bee".into()];
        let file = FileTarget { name: "pass".into(), uid: "7".into(), gid: "8".into(), mode: 0o400 };
        container.secrets =
            vec![SecretReference { file, secret_id: SecretId::from_u128(1), secret_name: "pass".into() }];
        let file = FileTarget { name: "motd".into(), ..FileTarget::default() };
        container.configs =
            vec![ConfigReference { file, config_id: ConfigId::from_u128(2), config_name: "motd".into() }];
        let node = TemplateNode {
            id: NodeId::from_u128(1),
            hostname: "n1".into(),
            os: "linux".into(),
            architecture: "x86_64".into(),
        };
        store.for_task(&task, &node)
    }

    #[test]
    fn files_have_their_default_directory_and_the_requested_owner() {
        let files = files("a", "b").unwrap();
        let found: Vec<_> = files.iter().map(|file| (file.target.as_str(), file.uid, file.gid, file.mode)).collect();
        assert_eq!(found, [("/run/secrets/pass", 7, 8, 0o400), ("/motd", 0, 0, 0o444)]);
    }

    #[test]
    fn templates_read_the_task_its_variables_and_its_secrets() {
        for (template, want) in [
            ("{{.Service.Name}}.{{.Task.Slot}}", "web.1"),
            (r#"{{env "WHO"}}"#, "bee"),
            (r#"{{env "WH"}}"#, ""),
            (r#"{{secret "pass"}}"#, "hunter2"),
        ] {
            assert_eq!(files("hunter2", template).unwrap()[1].bytes.expose(), want.as_bytes(), "{template}");
        }
    }

    #[test]
    fn template_errors_are_reported_without_secret_content() {
        // Each row has the content of the secret and of the config, and a part of the error. `hunter` marks secret text.
        for (secret, config, want) in [
            ("hunter2", r#"{{secret "nope"}}"#, "no secret with the target nope"),
            ("hunter2", "{{.Nope}}", "Nope"),
            (r#"hunter2 {{.hunter3 "hunter4"}}"#, "", "cannot expand the template of pass"),
            ("hunter2", r#"{{secret "pass"}}{{.hunter3}}"#, "cannot expand the template of motd"),
            ("hunter2", &r#"{{secret "pass"}}"#.repeat(8), "motd has 56 bytes"),
        ] {
            let error = files(secret, config).unwrap_err();
            assert!(error.contains(want) && !error.contains("hunter"), "{secret} {config}: {error}");
        }
    }

    #[test]
    fn task_does_not_start_without_its_secrets() {
        let error = files_from(&SecretAndConfigStore::default()).unwrap_err();
        assert_eq!(error, "this node has not received pass from the managers");
    }

    #[test]
    fn tasks_of_a_split_update_arrive_together() {
        let (mut inbox, payloads) = (AssignmentsAssembler::default(), SecretAndConfigStore::default());
        let part = |id, last| Assignments {
            tasks: vec![encoding::encode(&fixtures::task(id, 1, 1))],
            last,
            ..Assignments::default()
        };
        assert!(inbox.receive(part(1, false), &payloads).unwrap().is_none());
        assert_eq!(inbox.receive(part(2, true), &payloads).unwrap().unwrap().tasks.len(), 2);
        assert_eq!(inbox.receive(part(3, true), &payloads).unwrap().unwrap().tasks.len(), 1);
    }
}
