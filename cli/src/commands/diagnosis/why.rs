//! `skep why`: shows the problems that the manager finds.

use skep_api_types::monitoring::Explanation;
use skep_model::problem::Problem;

use crate::client::{Client, escape};
use crate::commands::selection::ApplicationArg;
use crate::output::problems::{body, wrapped};
use crate::output::{OutputArg, Tone, capitalize, escape_controls, print_line};

#[derive(clap::Args)]
#[command(mut_arg("project_name", |name| name.help("Name of an application")))]
pub(crate) struct WhyArgs {
    #[command(flatten)]
    format: OutputArg,
    #[command(flatten)]
    application: ApplicationArg,
    /// Name of a service or a node [default: the application of -p, or the whole cluster]
    #[arg(default_value = "", hide_default_value = true)]
    name: String,
}

pub(crate) async fn run(client: &Client, args: WhyArgs) -> anyhow::Result<()> {
    let subject = escape(&args.application.given()?.filter(|_| args.name.is_empty()).unwrap_or(args.name));
    let application = escape(&args.application.find()?.unwrap_or_default());
    let path = format!("/skep/v1/problems?subject={subject}&application={application}&logs=1");
    let explanation: Explanation = client.get(&path).await?;
    if !args.format.is_for_people() {
        return args.format.print(&explanation);
    } else if explanation.problems.is_empty() {
        print_line(&format!("{} {}.", Tone::Good.paint("No problems:"), escape_controls(&explanation.summary)))?;
        return print_notes(&explanation.notes);
    }
    let mut texts = Vec::new();
    for problem in &explanation.problems {
        let title = wrapped("", &capitalize(problem.heading()));
        let title = title.map(|line| Tone::Bad.paint(line).bold().to_string());
        texts.push(title.chain(body(problem)).collect::<Vec<_>>().join("\n"));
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
