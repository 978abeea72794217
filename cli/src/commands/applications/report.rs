//! The result of `skep up`, `skep plan` and `skep preview up` for machines, and as a comment for a pull request.

use std::fs::File;
use std::io::Write as _;
use std::os::fd::AsFd as _;

use skep_api_types::application::{FieldChange, Report, ReportStatus, ServiceAction, ServiceChange};
use skep_model::Timestamp;

use crate::client::is_unavailable;
use crate::commands::releases::describe_tasks;
use crate::commands::risks::Refusal;
use crate::converge::release::short_name;
use crate::output::{all_warnings, format_error};

#[derive(Default, clap::Args)]
pub(crate) struct ReportArg {
    /// Print only the result on standard output, also after a failure. The progress goes to standard error
    #[arg(long, value_name = "FORMAT")]
    pub(crate) format: Option<ReportFormat>,
}

#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum ReportFormat {
    Json,
    Markdown,
}

impl ReportArg {
    /// Runs a command that fills a report, and prints that if the user has asked for it.
    pub(crate) async fn collect(
        &self,
        command: impl AsyncFnOnce(&mut Report) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut report = Report::default();
        let Some(format) = self.format else { return command(&mut report).await };
        let mut output = File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
        nix::unistd::dup2_stdout(std::io::stderr())?;

        let result = command(&mut report).await;
        report.warnings = all_warnings();
        if let Err(error) = &result {
            report.status = ReportStatus::Failed;
            report.is_transient = is_unavailable(error);
            if let Some(refusal) = error.downcast_ref::<Refusal>() {
                report.risks.clone_from(&refusal.risks);
            }
            report.error = Some(console::strip_ansi_codes(&format_error(error)).into_owned());
        }
        let text = match format {
            ReportFormat::Json => serde_json::to_string_pretty(&report)?,
            ReportFormat::Markdown => markdown(&report),
        };
        writeln!(output, "{text}")?;
        result
    }
}

/// Returns a text as a code span, in which neither links nor mentions have an effect. It may be part of a table.
fn code(text: &str) -> String {
    format!("`{}`", text.replace('`', "'").replace('|', "\\|").replace(char::is_control, " "))
}

fn code_block(text: &str) -> String {
    format!("```text\n{}\n```", text.replace("```", "'"))
}

fn markdown(report: &Report) -> String {
    let subject = match &report.preview {
        Some(preview) => format!("Preview {} of {}", code(&preview.name), code(&preview.original)),
        None if report.application.is_empty() => "The deployment".to_owned(),
        None if report.release == 0 => format!("The deployment of {}", code(&report.application)),
        None => format!("Release {} of {}", report.release, code(&report.application)),
    };
    let mut blocks = vec![match report.status {
        ReportStatus::Planned if report.has_changes => format!("### Plan for {}", code(&report.application)),
        ReportStatus::Planned => format!("### No changes for {}", code(&report.application)),
        ReportStatus::Started => format!("### {subject} is being deployed"),
        ReportStatus::Succeeded => format!("### {subject} is running"),
        ReportStatus::Failed => format!("### {subject} has failed"),
    }];
    blocks.extend(report.error.as_deref().map(code_block));

    let mut facts: Vec<String> =
        report.urls.iter().map(|url| if url.contains("://") { format!("<{url}>") } else { code(url) }).collect();
    facts.extend((!report.commit.is_empty()).then(|| format!("Commit: {}", code(&report.commit))));
    if let Some(preview) = &report.preview {
        let minute = |time: Timestamp| format!("{:.16} UTC", time.to_string().replace('T', " "));
        facts.extend(preview.has_password.then(|| "Log in as `preview`, with its password".to_owned()));
        facts.extend(preview.backup_time.map(|time| format!("Data: the backup of {}", minute(time))));
        facts.push(format!("Expires: {}", minute(preview.expires)));
    }
    blocks.push(facts.iter().map(|fact| format!("- {fact}")).collect::<Vec<_>>().join("\n"));

    let rows: Vec<String> = report.services.iter().filter_map(|service| row(&report.application, service)).collect();
    if !rows.is_empty() {
        blocks.push(format!("| Service | Change | Details |\n| --- | --- | --- |\n{}", rows.join("\n")));
    }
    if let Some(rehearsal) = &report.rehearsal {
        let steps = rehearsal.steps.iter().map(|step| step.describe());
        let lines = Vec::from_iter(steps.chain(rehearsal.result.iter().map(|result| result.describe())));
        blocks.push(format!("Rehearsal:\n\n{}", code_block(&lines.join("\n"))));
    }
    if !report.risks.is_empty() {
        let lines = Vec::from_iter(report.risks.iter().map(|risk| format!("{}: {}", risk.id(), risk.description)));
        blocks.push(format!("Risks:\n\n{}", code_block(&lines.join("\n"))));
    }
    if !report.warnings.is_empty() {
        blocks.push(format!("Warnings:\n\n{}", code_block(&report.warnings.join("\n"))));
    }
    blocks.retain(|block| !block.is_empty());
    blocks.join("\n\n")
}

fn row(application: &str, service: &ServiceChange) -> Option<String> {
    let field = |FieldChange { field, before, after, is_hidden }: &FieldChange| match (before, after) {
        (Some(before), Some(after)) if !is_hidden && before != after => {
            format!("{}: {} → {}", code(field), code(before), code(after))
        }
        (Some(_), Some(_)) => format!("{} changed", code(field)),
        (None, _) => format!("{} added", code(field)),
        (Some(_), None) => format!("{} removed", code(field)),
    };
    let mut details: Vec<String> = service.fields.iter().map(field).collect();
    details.extend(Some(describe_tasks(service)).filter(|tasks| !tasks.is_empty()));
    details.extend((!service.problem.is_empty()).then(|| format!("**cannot start:** {}", code(&service.problem))));

    let action = match service.action {
        ServiceAction::Keep if details.is_empty() => return None,
        ServiceAction::Keep => "none",
        ServiceAction::Create => "added",
        ServiceAction::Update => "updated",
        ServiceAction::Remove => "removed",
    };
    Some(format!("| {} | {action} | {} |", code(short_name(application, &service.name)), details.join("<br>")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_from_a_branch_cannot_leave_its_code_span_or_block() {
        let fields =
            vec![FieldChange { field: "a`|\n@all".into(), after: Some(String::new()), ..FieldChange::default() }];
        let report = Report {
            application: "shop".into(),
            error: Some("```\n# title".into()),
            services: vec![ServiceChange { name: "shop_web".into(), fields, ..ServiceChange::default() }],
            ..Report::default()
        };
        let expected = "### The deployment of `shop` has failed\n\n```text\n'\n# title\n```\n\n\
            | Service | Change | Details |\n| --- | --- | --- |\n| `web` | none | `a'\\| @all` added |";
        assert_eq!(markdown(&report), expected);
    }
}
