//! Shows the risks of a deployment or a rollback, and gets the user's consent.

use std::collections::BTreeSet;
use std::io::IsTerminal as _;

use anyhow::{bail, ensure};
use skep_model::risk::{Risk, RiskId, RiskKind, RiskState};

use crate::confirmation::read_answer;
use crate::output::{Tone, escape_controls, print_note};

/// The risks that the user accepts on the command line.
#[derive(Clone, Default, clap::Args)]
pub(crate) struct ConsentArgs {
    /// Accept a risk that a refusal has named, such as lost-value:SMTP_HOST (repeatable)
    #[arg(long, value_name = "RISK")]
    accept: Vec<RiskId>,
    /// Accept the loss of values and of the last route, but no risk to data or access
    #[arg(short, long)]
    yes: bool,
}

/// The error for a release whose risks the user has not accepted.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Refusal {
    message: String,
    pub(crate) risks: Vec<Risk>,
}

impl ConsentArgs {
    pub(crate) fn accepted(&self) -> BTreeSet<RiskId> {
        self.accept.iter().cloned().collect()
    }

    /// Adds the risks that the user has accepted in answer to a question.
    pub(crate) fn extend(&mut self, accepted: BTreeSet<RiskId>) {
        self.accept.extend(accepted);
    }

    /// Adds the open `risks` to `accepted`, or fails if the user does not agree. Without a terminal, the error has
    /// `command` with the options that accept them.
    pub(crate) async fn obtain(
        &self,
        risks: &[Risk],
        accepted: &mut BTreeSet<RiskId>,
        command: &str,
    ) -> anyhow::Result<()> {
        let open = Vec::from_iter(risks.iter().filter(|risk| risk.prevents_release()));
        let text = describe(&open);
        let refusal = |remedy: &str| Refusal {
            message: format!("nothing was changed, because of these risks:\n{text}{remedy}"),
            risks: risks.to_vec(),
        };
        if open.iter().any(|risk| risk.state == RiskState::Refused) {
            bail!(refusal(""));
        }

        let is_confirmed = |risk: &&Risk| self.yes && matches!(risk.kind, RiskKind::LostValue | RiskKind::LastRoute);
        if !open.iter().all(is_confirmed) {
            if !std::io::stdin().is_terminal() {
                bail!(refusal(&format!("\nIf you mean it, run: {command}{}", options(&open))));
            }
            print_note(&text);
            let answer = read_answer("Accept these risks? [y/N]").await?;
            ensure!(matches!(answer.as_str(), "y" | "yes"), "cancelled: nothing was changed");
        }

        let known = accepted.len();
        accepted.extend(open.iter().map(|risk| risk.id()));
        ensure!(accepted.len() > known, "the cluster has not taken the consent to these risks:\n{text}");
        Ok(())
    }
}

/// Prints the risks of a plan or of a new release.
pub(crate) fn print(risks: &[Risk]) {
    let (open, others): (Vec<&Risk>, Vec<&Risk>) = risks.iter().partition(|risk| risk.prevents_release());
    for risk in others {
        let label = if risk.state == RiskState::Accepted { "accepted risk:" } else { "warning:" };
        print_note(format!("{} {}", Tone::Busy.paint(label).bold().for_stderr(), line(risk)));
    }
    if !open.is_empty() {
        let title = Tone::Bad.paint("'skep up' stops at these risks:").bold().for_stderr();
        print_note(format!("{title}\n{}", describe(&open)));
    }
}

/// Returns the command line of this process.
pub(crate) fn own_command() -> String {
    let words = std::env::args_os().skip(1).map(|word| quote(&word.to_string_lossy()));
    Vec::from_iter(std::iter::once("skep".to_owned()).chain(words)).join(" ")
}

fn quote(word: &str) -> String {
    escape_controls(&shlex::try_quote(word).unwrap_or_default())
}

fn options(risks: &[&Risk]) -> String {
    let ids = BTreeSet::from_iter(risks.iter().map(|risk| risk.id()));
    ids.iter().map(|id| format!(" --accept {}", quote(&id.to_string()))).collect::<Vec<_>>().concat()
}

fn line(risk: &Risk) -> String {
    escape_controls(&format!("{}: {}", risk.id(), risk.description))
}

/// Returns a line for each risk, and then the hints for their kinds.
fn describe(risks: &[&Risk]) -> String {
    let hints = BTreeSet::from_iter(risks.iter().filter_map(|risk| hint(risk.kind)));
    let lines = risks.iter().map(|risk| format!("  {}", line(risk))).chain(hints.into_iter().map(str::to_owned));
    Vec::from_iter(lines).join("\n")
}

/// Returns the usual cause of a kind of risk, or the way to avoid it.
const fn hint(kind: RiskKind) -> Option<&'static str> {
    Some(match kind {
        RiskKind::SecondWriter => {
            "Only the Compose file can allow a second writer. On a named volume, 'x-per-replica: true' gives each replica \
             its own files, and 'x-per-replica: false' confirms that they share them."
        }
        RiskKind::LostValue => {
            "Is a file such as .env missing? A push only has the files in the repository: see 'skep secret seal'."
        }
        RiskKind::SharedValue => {
            "An environment with such a value can use the data or the accounts of production. Put its own values into \
             files that end with its name, such as .env.staging or password.txt.staging."
        }
        RiskKind::OtherEnvironment => "Check -p and --env.",
        RiskKind::OtherRepository => "To deploy a separate application, set 'name' in the Compose file, or use -p.",
        RiskKind::IgnoredFiles => {
            "If the services only read the directory, mount it with :ro. Each commit then updates it."
        }
        RiskKind::NoBackup => "'skep backup ls' and 'skep why' show the state of the backups.",
        RiskKind::NoWayBack => {
            "To keep the way back, first deploy code that works with both schemas, and change the schema in a later release."
        }
        RiskKind::NoRehearsal
        | RiskKind::LostMount
        | RiskKind::WeakerProtection
        | RiskKind::Reopened
        | RiskKind::LastRoute
        | RiskKind::RemovedUser => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn yes_accepts_a_lost_value_but_never_a_second_writer() {
        let consent = ConsentArgs { yes: true, ..ConsentArgs::default() };
        let value = Risk::new(RiskKind::LostValue, "SMTP", String::new());
        let writer = Risk::new(RiskKind::SecondWriter, "shop_db", String::new());
        let mut accepted = BTreeSet::new();

        let error = consent.obtain(&[value.clone(), writer], &mut accepted, "skep up").await.unwrap_err();
        assert!(accepted.is_empty() && error.to_string().contains("second-writer:shop_db"), "{error}");
        consent.obtain(std::slice::from_ref(&value), &mut accepted, "skep up").await.unwrap();
        assert_eq!(accepted, [value.id()].into());
    }
}
