//! `skep why`: shows the problems that the manager finds.

use skep_api_types::monitoring::Explanation;
use skep_model::problem::Problem;

use crate::client::{Client, escape};
use crate::names::current_application;
use crate::output::problems::{details, wrapped};
use crate::output::{FormatArg, Tone, capitalize, escape_controls, print_line};

#[derive(clap::Args)]
pub(crate) struct WhyArgs {
    #[command(flatten)]
    format: FormatArg,
    /// Name of a service, a node or an application [default: the whole cluster]
    #[arg(default_value = "", hide_default_value = true)]
    name: String,
}

pub(crate) async fn run(client: &Client, args: WhyArgs) -> anyhow::Result<()> {
    let (subject, application) = (escape(&args.name), escape(&current_application().unwrap_or_default()));
    let path = format!("/skep/v1/problems?subject={subject}&application={application}&logs=1");
    let explanation: Explanation = client.get(&path).await?;
    if args.format.format.is_some() {
        return args.format.print(&explanation);
    } else if explanation.problems.is_empty() {
        print_line(&format!("{} {}.", Tone::Good.paint("No problems:"), escape_controls(&explanation.summary)))?;
        return print_notes(&explanation.notes);
    }
    let mut texts = Vec::new();
    for problem in &explanation.problems {
        let cause = wrapped("", &format!("{}.", capitalize(&problem.cause)));
        let cause = cause.map(|line| Tone::Bad.paint(line).bold().to_string());
        texts.push(cause.chain(details(problem)).collect::<Vec<_>>().join("\n"));
    }
    print_line(&texts.join("\n\n"))?;
    print_notes(&explanation.notes)
}

/// Prints facts that are no problems, with a title. Prints nothing if there are none.
pub(crate) fn print_notes(notes: &[String]) -> anyhow::Result<()> {
    if !notes.is_empty() {
        print_line("\nNotes:")?;
    }
    notes.iter().flat_map(|note| wrapped("- ", note)).try_for_each(|line| print_line(&line))
}

/// Returns the problems of an application, or of the whole cluster if `subject` is empty.
pub(crate) async fn fetch(client: &Client, subject: &str) -> anyhow::Result<Vec<Problem>> {
    Ok(client.get::<Explanation>(&format!("/skep/v1/problems?subject={}", escape(subject))).await?.problems)
}
