//! The rules by which one project gives several applications: itself, its environments, and its previews.

use crate::value_files::ValueFiles;

/// The way in which the files of a project are read.
#[derive(Clone, Debug, Default)]
pub struct Variant {
    pub(crate) kind: VariantKind,
    /// The name that the project has in its files.
    pub(crate) original: String,
    /// Whether built images get the names of their services, whatever `image` says.
    pub renames_images: bool,
    pub secret_commands: SecretCommands,
    pub(crate) files: ValueFiles,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum VariantKind {
    #[default]
    Main,
    /// A second application, which shares only the objects that are external.
    Environment,
    /// An application that shares nothing, and reads no file that may have a secret of production.
    Preview,
}

/// The treatment of secrets with `x-command`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SecretCommands {
    #[default]
    Run,
    /// The values are not needed.
    Skip,
    Refuse,
}

impl Variant {
    pub(crate) fn is_preview(&self) -> bool {
        self.kind == VariantKind::Preview
    }
}

#[cfg(test)]
mod tests {
    use crate::files::ComposeSources;
    use crate::host::ComposeHost;
    use crate::project::ComposeProject;
    use crate::scope::{ComposeConversionSettings, DefaultRestartCondition};

    const SHOP: &str = "
services:
  web:
    build: .
    image: registry.test/shop
    env_file: web.env
    environment: {KEY: '${KEY:-none}'}
    secrets: [file, variable, external, own]
    volumes: ['data:/data', 'shared:/shared']
  worker: {image: 'registry.test/shop:latest'}
volumes: {data: {name: pgdata}, shared: {external: true}}
secrets: {file: {file: key}, variable: {environment: KEY}, external: {external: true}, own: {file: own}}";

    const FILES: [(&str, &str); 7] = [
        ("compose.yaml", SHOP),
        (".env", "KEY=production\nCOMPOSE_PROJECT_NAME=store"),
        (".env.staging", "KEY=staging"),
        ("web.env", "TOKEN=production"),
        ("key", "production"),
        ("own", "production"),
        ("own.preview", "harmless"),
    ];

    fn open(more: &[(&str, &str)]) -> ComposeSources {
        ComposeSources::open(ComposeHost::with_files(&[&FILES[..], more].concat()), &[], &[]).unwrap()
    }

    fn read(name: &str, sources: &ComposeSources) -> anyhow::Result<ComposeProject> {
        let settings =
            ComposeConversionSettings { default_restart: DefaultRestartCondition::OnFailure, profiles: vec![] };
        ComposeProject::read(name, sources, &settings, &sources.load(true)?)
    }

    fn volumes(project: &ComposeProject) -> Vec<String> {
        project.services.iter().flat_map(|service| service.spec.named_volumes().into_keys()).collect()
    }

    #[test]
    fn environment_is_another_application_with_its_own_volumes() {
        let sources = open(&[]).with_environment("staging", &[]).unwrap();
        assert_eq!(sources.application_name(Some("staging")).unwrap(), "store-staging");
        assert_eq!(sources.environment.get("KEY").unwrap(), "staging");
        assert_eq!(volumes(&read("store-staging", &sources).unwrap()), ["shared", "store-staging_pgdata"]);
        assert!(open(&[]).with_environment("stagign", &[]).unwrap_err().to_string().contains("no environment"));
    }

    #[test]
    fn environment_prefers_its_own_files_and_reports_what_it_shares() {
        let files = [
            (".env", "KEY=production\nHOST=production\nUNUSED=production"),
            (".env.staging", "HOST=staging\nKEY=$HOST"),
            ("web.env", "TOKEN=production\nMAIL=production"),
            ("web.env.staging", "TOKEN=staging"),
            ("key.staging", "staging"),
        ];
        let project = read("s", &open(&files).with_environment("staging", &[]).unwrap()).unwrap();
        let web = project.services.iter().find(|service| service.key == "web").unwrap();
        assert_eq!(web.spec.task_template.container.env, ["KEY=staging", "MAIL=production", "TOKEN=staging"]);
        let secret = project.secrets.iter().find(|secret| secret.name == "s_file").unwrap();
        assert_eq!(secret.request.as_ref().unwrap().data.expose(), b"staging");
        assert_eq!(Vec::from_iter(project.value_files.used_values().shared), ["MAIL", "file own"]);
    }

    #[test]
    fn branch_cannot_ask_for_a_file_of_production() {
        for overlay in [
            "services: {web: {env_file: .env}}",
            "services: {web: {label_file: .env.staging}}",
            "services: {web: {volumes: ['./key:/key:ro']}}",
            "services: {web: {configs: [a]}}\nconfigs: {a: {file: key}}",
            "secrets: {own: {file: key}}",
            "secrets: {own: {file: ../private}}",
            "secrets: {own: {x-command: cat key}}",
        ] {
            let sources = open(&[("web.env.preview", ""), ("../private", "a"), ("compose.preview.yaml", overlay)])
                .within_repository(|_| None);
            let error = read("p", &sources.for_preview("a", "a.test", &[]).unwrap()).unwrap_err();
            assert!(format!("{error:#}").contains("a preview does not "), "{overlay}: {error:#}");
        }
    }

    #[test]
    fn preview_gets_no_file_of_an_environment_or_of_a_running_release() {
        let sources = open(&[("compose.production.yaml", "secrets: {other: {file: other}}")]);
        let preview = sources.with_value_files(&["dropped".to_owned()].into()).for_preview("a", "a.test", &[]).unwrap();
        for name in ["other", "dropped", "prod.env", ".envrc", "api/.env", "index.html"] {
            let chosen = preview.variant.files.select(&*preview.host.files, &preview.dir.join(name)).unwrap();
            assert_eq!(chosen.is_some(), name == "index.html", "{name}");
        }
    }

    #[test]
    fn preview_gets_no_copy_of_a_file_with_values() {
        let preview = open(&[]).for_preview("a", "a.test", &[]).unwrap();
        let gets =
            |name| preview.variant.files.select(&*preview.host.files, &preview.dir.join(name)).unwrap().is_some();
        for name in [".env~", "#.env#", ".env-old", ".env copy", ".envrc.bak~", "prod.env.orig", "key~", ".key.swp"] {
            assert!(!gets(name), "{name}");
        }
        for name in [".env2", ".env_prod", ".env-production", ".env (1)", "prod.env.1", "prod.env.BAK", "prod.env.bak2"]
        {
            assert!(!gets(name), "{name}");
        }
        for name in [".env-example", "index.html~", "app.env.ts", "key-utils.js", ".envoy", "~", ".bak"] {
            assert!(gets(name), "{name}");
        }
    }

    #[test]
    fn partial_env_file_extends_the_main_one_but_cannot_replace_it_in_a_mount() {
        let staging = open(&[(".env.staging", "KEY=${KEY}-2")]).with_environment("staging", &[]).unwrap();
        assert_eq!(staging.environment.get("KEY").unwrap(), "production-2");
        let path = staging.dir.join(".env");
        assert_eq!(staging.variant.files.select(&*staging.host.files, &path).unwrap(), Some(path));
        assert!(staging.variant.files.used_values().shared.iter().any(|value| value.starts_with("file .env")));
    }

    #[test]
    fn values_of_production_in_the_shell_count_like_those_in_its_file() {
        let mut sources = open(&[("web.env.preview", "")]);
        sources.host.variables.insert("KEY".into(), "production".into());
        assert_eq!(sources.for_preview("a", "a.test", &[]).unwrap().environment.get("KEY"), None);
        let staging = read("s", &sources.with_environment("staging", &[]).unwrap()).unwrap();
        assert!(staging.value_files.used_values().shared.contains("KEY"));
    }

    #[test]
    fn preview_reads_no_secret_of_production() {
        let preview = |more| read("p", &open(more).for_preview("a", "a.test", &[])?);
        assert!(format!("{:#}", preview(&[]).unwrap_err()).contains("create /srv/shop/web.env.preview"));

        let project = preview(&[("web.env.preview", "TOKEN=$SKEP_PREVIEW_HOST")]).unwrap();
        let web = project.services.iter().find(|service| service.key == "web").unwrap();
        assert_eq!(web.spec.task_template.container.env, ["KEY=none", "TOKEN=a.test"]);
        assert_eq!(Vec::from_iter(&project.generated_secrets), ["p_external", "p_file", "p_variable"]);
        assert!(project.secrets.iter().all(|it| it.request.as_ref().unwrap().data.expose() != b"production"));
        assert_eq!(volumes(&project), ["p_pgdata", "p_shared"]);
        assert!(project.services.iter().all(|service| service.image == "p-web"));
    }
}
