//! Gets the content of a secret or config: from a file, a variable, a command, or the Compose file itself.

use anyhow::Context as _;

use crate::document::{YamlField, YamlMapReader, YamlValue};
use crate::scope::ComposeContext;
use crate::variant::SecretCommands;

pub(super) const COMMAND_KEY: &str = "x-command";
/// Stands for a value that is not needed, or that the cluster generates. It is also a valid list of users.
const PLACEHOLDER: &[u8] = b"not:used";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PayloadKind {
    Secret,
    Config,
}

impl ComposeContext<'_> {
    /// Returns the content of the secret or config `field`, whose name in the cluster is `name`.
    pub(super) fn payload_data(
        &self,
        kind: PayloadKind,
        name: &str,
        field: &YamlField<'_>,
        keys: &mut YamlMapReader<'_>,
    ) -> anyhow::Result<Vec<u8>> {
        let take = |key| Some((key, keys.take(key)?));
        let mut sources: Vec<_> =
            [COMMAND_KEY, "file", "environment", "content"].into_iter().filter_map(take).collect();

        let is_for_previews = |(_, source): &(&str, YamlField<'_>)| self.variant.files.is_own_setting(source.node);
        if self.variant.is_preview() && sources.iter().any(is_for_previews) {
            sources.retain(is_for_previews);
        } else if self.variant.is_preview() && kind == PayloadKind::Secret {
            return self.preview_secret(name, &sources);
        }

        // Other tools ignore the command, and use the source next to it.
        match &sources[..] {
            [(COMMAND_KEY, command)] | [(COMMAND_KEY, command), _] => {
                if !self.variant.files.is_own_setting(command.node) {
                    self.environment.usage.lock().shared.insert(command.path.clone());
                }
                self.run_command(command)
            }
            [("file", file)] => {
                let setting = (kind == PayloadKind::Secret).then_some(file.node);
                self.read_file(
                    file,
                    &file.with_location(self.variant.files.require(self.reader, &file.file_path()?, setting))?,
                )
            }
            [("environment", variable)] => {
                let name = variable.text()?;
                let not_set = || variable.error_here(format_args!("environment variable {name} is not set"));
                Ok(self.environment.use_value(&name).ok_or_else(not_set)?.into_bytes())
            }
            [(_, content)] => Ok(content.text()?.into_bytes()),
            [] if self.variant.is_preview() => {
                Err(field.error_here("a preview cannot use an external config: define it in compose.preview.yaml"))
            }
            _ => Err(field.error_here("specify exactly one of file, environment, content and external")),
        }
    }

    /// Returns the value that the project has for previews. Without one, lets the cluster generate it.
    fn preview_secret(&self, name: &str, sources: &[(&str, YamlField<'_>)]) -> anyhow::Result<Vec<u8>> {
        for (key, source) in sources {
            match *key {
                "file" => {
                    let own = self.variant.files.select_for(self.reader, &source.file_path()?, Some(source.node));
                    if let Some(path) = source.with_location(own)? {
                        return self.read_file(source, &path);
                    }
                }
                "environment" => {
                    if let Some(value) = self.environment.get_from_file(&source.text()?) {
                        return Ok(value.into_bytes());
                    }
                }
                _ => {}
            }
        }
        self.generated_secrets.borrow_mut().insert(name.to_owned());
        Ok(PLACEHOLDER.to_vec())
    }

    fn read_file(&self, field: &YamlField<'_>, path: &std::path::Path) -> anyhow::Result<Vec<u8>> {
        self.track_file(path);
        field.with_location(self.reader.read(path).with_context(|| format!("cannot read {}", path.display())))
    }

    /// Returns the output of a command. Removes the line break after a single line, which is not part of a password.
    fn run_command(&self, field: &YamlField<'_>) -> anyhow::Result<Vec<u8>> {
        let words = match &field.node.kind {
            YamlValue::List(_) => field.texts()?,
            YamlValue::Scalar(_) | YamlValue::Map(_) => shlex::split(&field.text()?).unwrap_or_default(),
        };
        let Some(program) = words.first() else {
            return Err(field.error_here("expected a command, such as [op, read, \"op://shop/db/password\"]"));
        };
        if words.iter().any(|word| ["|", "&&", "||", ";", ">", "<"].contains(&word.as_str())) {
            return Err(field.error_here("this command runs without a shell: write [sh, -c, \"COMMAND\"]"));
        }
        let mut output = match self.variant.secret_commands {
            SecretCommands::Skip => return Ok(PLACEHOLDER.to_vec()),
            SecretCommands::Refuse => {
                return Err(field.error_here("the cluster runs no commands of a repository: use 'skep secret seal'"));
            }
            SecretCommands::Run if self.variant.is_preview() => {
                return Err(field.error_here("a preview does not run the commands of a branch on your computer: use 'skep secret seal --previews'"));
            }
            SecretCommands::Run => {
                let ran = self.reader.run(field.node.dir(), &words);
                field.with_location(ran.with_context(|| format!("cannot get the value from {program}")))?
            }
        };
        if output.iter().position(|&byte| byte == b'\n').is_some_and(|index| index + 1 == output.len()) {
            output.pop();
        }
        if output.is_empty() {
            Err(field.error_here(format_args!("{program} has printed nothing")))
        } else {
            Ok(output)
        }
    }
}
