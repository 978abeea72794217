//! Shows the backup and the rehearsal that come before a release.

use skep_api_types::application::{Application, Release};
use skep_api_types::operation::Operation;
use skep_model::preparation::{Rehearsal, RehearsalResult};
use skep_model::risk::Risk;

use crate::client::Client;
use crate::operations;
use crate::output::escape_controls;
use crate::watcher::{Display, Watcher};

/// The error for a release that has ended before it has changed anything.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct NotDeployed {
    pub(super) message: String,
    /// If one of them is open, the user can deploy by accepting it.
    pub(crate) risks: Vec<Risk>,
}

/// The things that were printed about the preparation of one operation, so that none is repeated.
#[derive(Default)]
pub(super) struct PreparationView {
    steps: usize,
    has_omissions: bool,
    has_log: bool,
    has_result: bool,
    has_backups: bool,
}

impl PreparationView {
    /// Shows what an operation that has changed nothing yet is doing.
    pub(super) fn show_phase(display: &mut Display, operation: &Operation) {
        display.show(&operation.id, &escape_controls(&format!("{}: {}", operation.title, operation.details)));
    }

    /// Prints the news of the rehearsal of the operation `id`, and returns that rehearsal.
    pub(super) fn show_rehearsal(
        &mut self,
        display: &Display,
        application: &Application,
        id: &str,
    ) -> Option<Rehearsal> {
        let of_releases = application.releases.iter().flat_map(|release| &release.preparation.rehearsal);
        let rehearsal = application.rehearsal.iter().chain(of_releases).find(|it| it.operation.to_string() == id)?;
        if !rehearsal.omissions.is_empty() && !std::mem::replace(&mut self.has_omissions, true) {
            rehearsal
                .omissions
                .iter()
                .for_each(|text| display.print(&escape_controls(&format!("In the copy, {text}."))));
        }
        for step in rehearsal.steps.iter().skip(self.steps) {
            display.print(&escape_controls(&step.describe()));
        }
        self.steps = self.steps.max(rehearsal.steps.len());

        let log = if application.rehearsal.as_ref() == Some(rehearsal) { &application.rehearsal_log[..] } else { &[] };
        if !log.is_empty() && !std::mem::replace(&mut self.has_log, true) {
            display.print("The log of the failed task in the copy ends with:");
            log.iter().for_each(|line| display.print(&format!("    {}", escape_controls(line))));
        }
        if rehearsal.result == Some(RehearsalResult::Passed) && !std::mem::replace(&mut self.has_result, true) {
            display.print("The rehearsal has passed.");
        }
        Some(rehearsal.clone())
    }

    /// Prints the backups of a release that has stopped waiting, or why it has none.
    pub(super) fn show_backups(&mut self, display: &Display, release: &Release) {
        if release.preparation.is_held || std::mem::replace(&mut self.has_backups, true) {
            return;
        }
        for (id, volume) in &release.preparation.backups {
            display.print(&format!("Backup {id:.8} has {volume} as it was before this release."));
        }
        for risk in release.risks.iter().filter(|risk| risk.kind == skep_model::risk::RiskKind::NoBackup) {
            display.print(&escape_controls(&format!("accepted risk: {}: {}", risk.id(), risk.description)));
        }
    }
}

/// Waits for the operation `id`, which only rehearses a release of the application at `path`. Fails unless it succeeds.
pub(crate) async fn await_plan(
    client: &Client,
    path: &str,
    id: &str,
    rehearsal: &mut Option<Rehearsal>,
) -> anyhow::Result<()> {
    let mut view = PreparationView::default();
    let poll = async |display: &mut Display| {
        // Read the application last: it has the result once the operation has ended.
        let operation = operations::fetch(client, id).await?.into_iter().find(|operation| operation.id == id);
        let operation = operation.ok_or_else(|| anyhow::anyhow!("the cluster no longer knows the rehearsal"))?;
        *rehearsal = view.show_rehearsal(display, &client.get(path).await?, id);
        if operation.state.has_ended() {
            return Ok(Some(operation));
        }
        PreparationView::show_phase(display, &operation);
        Ok(None)
    };
    let ended = Watcher::of_operation(id).run(poll).await?;
    match rehearsal.as_ref().and_then(|rehearsal| rehearsal.result.as_ref()) {
        Some(result) if ended.state == skep_api_types::operation::OperationState::Failed => {
            let risk = if matches!(result, RehearsalResult::NoWayBack(_)) { "no-way-back: " } else { "" };
            anyhow::bail!(escape_controls(&format!("{risk}{}", result.describe())))
        }
        Some(_) | None => operations::require_success(&ended),
    }
}
