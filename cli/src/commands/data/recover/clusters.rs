//! Asks which cluster `skep recover` restores, and whether the new one takes over from it.

use std::io::IsTerminal as _;

use skep_api_types::backup::BackedUpCluster;

use crate::commands::volume::trash::describe_age;
use crate::confirmation::{ask, confirm};
use crate::output::{escape_controls, format_time, print_note};

/// The limits of a drill, as the end of a sentence.
pub(crate) const DRILL_LIMITS: &str =
    "makes no backups, runs no scheduled jobs, orders no certificates and sends no alerts";
/// The consequence of taking over from a cluster that still runs.
pub(super) const TWO_CLUSTERS: &str = "Both clusters would run the scheduled jobs, and write backups.";

/// The options that say what the restored cluster is for.
#[derive(clap::Args)]
pub(crate) struct PurposeArgs {
    /// ID of the cluster to restore, if the target has the backups of several
    #[arg(long = "cluster", id = "cluster_id", value_name = "ID", requires = "target")]
    cluster: Option<String>,
    /// Restore as a drill, without backups, scheduled jobs, certificate orders and alerts [default, unless you
    /// answer that the original cluster is gone]
    #[arg(long, requires = "target")]
    drill: bool,
    /// Replace the original cluster, which must be gone for good. Without TARGET, ends a drill
    #[arg(long, conflicts_with = "drill")]
    pub(super) take_over: bool,
}

impl PurposeArgs {
    /// Returns the cluster to restore. Never guesses between two histories.
    pub(crate) fn choose<'a>(&self, clusters: &'a [BackedUpCluster]) -> anyhow::Result<&'a BackedUpCluster> {
        let with_id = |id: &str| Vec::from_iter(clusters.iter().filter(|it| !id.is_empty() && it.id.starts_with(id)));
        let found = match &self.cluster {
            Some(id) => with_id(id),
            None => clusters.iter().filter(|cluster| !cluster.is_replaced).collect(),
        };
        if let [only] = found[..] {
            return Ok(only);
        }

        print_note("The target has the backups of these clusters:");
        clusters.iter().for_each(|cluster| print_note(escape_controls(&format!("  {}", describe(cluster)))));
        anyhow::ensure!(
            self.cluster.is_none() && std::io::stdin().is_terminal(),
            "choose exactly one of these clusters with --cluster ID"
        );
        match with_id(&ask("ID of the cluster to restore:")?)[..] {
            [only] => Ok(only),
            _ => anyhow::bail!("that is not the ID of exactly one cluster: nothing was changed"),
        }
    }

    /// Returns whether the new cluster replaces `original`. A manager that does not answer may still run, so only the
    /// user can know.
    pub(crate) fn takes_over(&self, original: &BackedUpCluster, is_confirmed: bool) -> anyhow::Result<bool> {
        if let Some(fact) = describe_running(&original.running_managers) {
            match self.take_over {
                true => {
                    print_note(&fact);
                    confirm(is_confirmed, TWO_CLUSTERS)?;
                }
                false => print_note(format!("{fact} This restore is a drill.")),
            }
            return Ok(self.take_over);
        }
        if self.take_over || self.drill || is_confirmed || !std::io::stdin().is_terminal() {
            return Ok(self.take_over);
        }

        let managers = escape_controls(&original.managers.join(", "));
        print_note(format!(
            "The managers of the original cluster ({managers}) do not answer from here. Its last backup is from {}.\n\
             If it is gone for good, this host takes over. Otherwise, this is a drill, which {DRILL_LIMITS}.",
            describe_age(Some(original.last_backup))
        ));
        Ok(matches!(ask("Take over? [y/N]")?.to_lowercase().as_str(), "y" | "yes"))
    }
}

/// Returns the sentence that names the managers of the original cluster that have answered, if any have.
pub(super) fn describe_running(managers: &[String]) -> Option<String> {
    (!managers.is_empty())
        .then(|| escape_controls(&format!("The original cluster still runs ({}).", managers.join(", "))))
}

fn describe(cluster: &BackedUpCluster) -> String {
    let mut facts = vec![format!("last backup {}", format_time(cluster.last_backup))];
    facts.push(format!("managers {}", cluster.managers.join(" ")));
    if !cluster.running_managers.is_empty() {
        facts.push("still running".to_owned());
    }
    if !cluster.applications.is_empty() {
        facts.push(format!("applications {}", cluster.applications.join(" ")));
    }
    if !cluster.ancestors.is_empty() {
        facts.push(format!("restored from {}", cluster.ancestors.join(" ")));
    }
    if cluster.is_replaced {
        facts.push("replaced by another one".to_owned());
    }
    format!("{}: {}", cluster.id, facts.join(", "))
}
