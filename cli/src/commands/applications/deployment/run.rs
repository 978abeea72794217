//! Prepares the request that runs one service of a Compose project, for `skep service run`.

use std::collections::BTreeMap;

use skep_api_types::application::{Changes, RunRequest};
use skep_compose::project::ComposeProject;
use skep_model::one_off::OneOffSpec;
use skep_model::risk::Risk;

use super::{Action, Options, Prepared, new_volumes, prepare};
use crate::client::{Client, escape};
use crate::commands::risks;
use crate::converge::release::application_path;
use crate::output::{escape_controls, print_note, print_warning};

/// Builds and uploads what the only service of `project` needs. Returns the path and the body of the request that runs it.
pub(crate) async fn request(
    client: &Client,
    project: ComposeProject,
    options: &Options,
    container: OneOffSpec,
) -> anyhow::Result<(String, RunRequest)> {
    let client = &client.for_application(&project.name);
    let value_files = project.value_files.clone();
    let service = project.services.first().map(|service| service.spec.name.clone()).unwrap_or_default();
    let path = format!("{}/services/{}", application_path(&project.name), escape(&service));
    let Prepared { request: deployment, warnings, file_warnings, .. } =
        prepare(client, project, options, Action::Deploy, BTreeMap::new()).await?;
    warnings.iter().for_each(print_warning);

    // Repeat the plan until the leader has the answers and uploads that it asks for.
    let mut request = RunRequest { container, deployment };
    let changes = loop {
        let changes: Changes = client.post_json(&format!("{path}/plan"), &request).await?;
        if let Some(question) = changes.questions.first() {
            anyhow::bail!(
                "nothing was run. {}\nTo continue with that data, run 'skep up --keep-data' first. To start empty, add \
                 --new-volumes",
                new_volumes::introduce(question)
            );
        } else if changes.risks.iter().any(Risk::prevents_release) {
            let accepted = &mut request.deployment.options.accept;
            options
                .consent
                .obtain(&changes.risks, accepted, "the same command, and put this before the service:")
                .await?;
        } else if !changes.missing_seeds.is_empty() {
            new_volumes::upload_seeds(client, &mut request.deployment, &changes, &value_files).await?;
        } else {
            break changes;
        }
    };

    for (_, warning) in file_warnings.iter().filter(|(service, _)| !changes.kept_files.contains(service)) {
        print_warning(warning);
    }
    changes.warnings.iter().for_each(print_warning);
    risks::print(&changes.risks);
    changes.notes.iter().for_each(|note| print_note(escape_controls(note)));
    Ok((format!("{path}/run"), request))
}
