//! Tells people which images have a newer version in their registry. `skep-upkeep` asks the registries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_model::application::ReleaseReason;
use skep_model::cluster::OrchestrationConfig;
use skep_model::image_check::{ImageCheck, OutdatedImage};
use skep_model::list::shortened;
use skep_model::problem::{Problem, ProblemKey, ProblemKind, ProblemSubject};
use skep_model::{Application, Cluster, Extensible, Service, ServiceId, Timestamp};
use skep_tables::{Tables, Transaction};

use super::git::source_of;
use super::preparation::patches;
use crate::outcome::Outcome;
use crate::plan::alert_events;
use crate::queries::releases::{release, releases};

/// The shortest time between two summaries for the receivers of alerts.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum number of stored findings. Further ones appear once these are resolved.
const FINDINGS_MAX: usize = 200;

/// The answers of the registries in one check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct CheckResult {
    /// Whether this is the regular check of all services.
    pub is_complete: bool,
    /// The services whose images are the latest ones, or come from no registry.
    pub current: BTreeSet<ServiceId>,
    pub outdated: Vec<OutdatedImage>,
}

/// Returns the services to check now, and whether that is the regular check of all.
///
/// An outdated service is checked again after a deployment, which may have built it on the same old base.
#[must_use]
pub fn due_services(tables: &Tables, now: Timestamp) -> Option<(Vec<Arc<Service>>, bool)> {
    let cluster = tables.cluster()?;
    let interval = interval(cluster)?;
    let last = cluster.image_check.checked_at.max(cluster.meta.created_at);
    if last > now || now.since(last) >= interval {
        let is_lasting = |service: &&Arc<Service>| {
            let is_copy = tables.application(service.owner).is_some_and(|application| application.original().is_some());
            !service.removed && service.one_off.is_none() && !is_copy
        };
        return Some((tables.services.iter().filter(is_lasting).cloned().collect(), true));
    }

    let redeployed = cluster.image_check.outdated.iter().filter_map(|found| {
        tables.services.get(found.service).filter(|service| !service.removed && image(service) != found.deployed)
    });
    let redeployed = Vec::from_iter(redeployed.cloned());
    (!redeployed.is_empty()).then_some((redeployed, false))
}

/// Returns `None` if the check is turned off.
fn interval(cluster: &Cluster) -> Option<Duration> {
    let interval = cluster.spec.orchestration.image_check_interval.unwrap_or(OrchestrationConfig::IMAGE_CHECK_INTERVAL);
    (!interval.is_zero()).then(|| interval.duration())
}

fn image(service: &Service) -> &str {
    &service.spec.task_template.container.image
}

/// Stores the result of a check, and queues the weekly summary. A service whose registry has not answered keeps its finding.
pub(crate) fn record(tables: &Tables, tx: &mut Transaction, result: CheckResult, now: Timestamp) -> Outcome {
    let Some(cluster) = tables.cluster() else { return Outcome::Done };
    let before = &cluster.image_check;
    let still_applies =
        |found: &&OutdatedImage| service_of(tables, found).is_some() && !result.current.contains(&found.service);
    let mut findings =
        BTreeMap::from_iter(before.outdated.iter().filter(still_applies).map(|old| (old.service, old.clone())));
    for new in result.outdated {
        let old = before.outdated.iter().find(|old| old.service == new.service && old.tag == new.tag);
        let since = old.map_or(now, |old| old.since);
        let digest_since = old.filter(|old| old.digest == new.digest).map_or(now, |old| old.digest_since);
        findings.insert(new.service, OutdatedImage { since, digest_since, ..new });
    }

    let mut check = ImageCheck {
        checked_at: if result.is_complete { now } else { before.checked_at },
        reported_at: before.reported_at,
        outdated: findings.into_values().take(FINDINGS_MAX).collect(),
    };
    let sentences = describe(tables, &check.outdated);
    let has_receivers = tables.alert_receivers.iter().next().is_some();
    if !sentences.is_empty() && has_receivers && now.since(check.reported_at) >= SUMMARY_INTERVAL {
        check.reported_at = now;
        let summary = Problem {
            key: ProblemKey::new(ProblemSubject::Cluster, ProblemKind::OutdatedImages),
            title: "newer images are available".to_owned(),
            evidence: sentences,
            ..Problem::new("they often contain security fixes")
        };
        alert_events::queue(tables, tx, &summary);
    }
    tx.update(Cluster { image_check: check, ..Cluster::clone(cluster) });
    Outcome::Done
}

/// Returns the service of a finding, if it still runs the same image.
fn service_of<'a>(tables: &'a Tables, found: &OutdatedImage) -> Option<&'a Arc<Service>> {
    tables.services.get(found.service).filter(|service| !service.removed && image(service) == found.deployed)
}

/// Returns a note for each application or single service that has outdated images, without the last full stop.
#[must_use]
pub fn notes(tables: &Tables) -> Vec<String> {
    let cluster = tables.cluster().filter(|cluster| interval(cluster).is_some());
    cluster.map(|cluster| describe(tables, &cluster.image_check.outdated)).unwrap_or_default()
}

fn describe(tables: &Tables, findings: &[OutdatedImage]) -> Vec<String> {
    // The images by the name of their user, and the way to update them.
    let mut groups: BTreeMap<(&str, String), BTreeSet<String>> = BTreeMap::new();
    for found in findings {
        let Some(service) = service_of(tables, found) else { continue };
        let name = tables.application_name(service.owner).unwrap_or(&service.spec.name);
        let role = if found.is_base { "the base image " } else { "" };
        let mut remedy = remedy(tables, service, found);
        if let Some(application) = tables.application(service.owner) {
            remedy = patches::with_outlook(tables, application, found, remedy);
        }
        let images = groups.entry((name, remedy)).or_default();
        images.insert(format!("{role}{} (since {:.10})", found.tag, found.since.to_string()));
    }
    let sentences = groups.into_iter().map(|((name, remedy), images)| {
        format!("{name} is behind the registry with {}. {remedy}", shortened(images.into_iter()).join(", "))
    });
    shortened(sentences)
}

fn remedy(tables: &Tables, service: &Service, found: &OutdatedImage) -> String {
    let OutdatedImage { tag, is_base, .. } = found;
    let application = tables.application(service.owner);
    let current = application.and_then(|application| release(tables, application, application.current));
    match application {
        Some(application) if source_of(tables, application.id).is_some() => {
            format!("To update it, run 'skep git retry --refresh -p {}'", application.name)
        }
        Some(application) if current.is_some_and(|current| current.spec.follows_compose) => {
            match selection(tables, application) {
                Some(options) => format!("To update it, deploy it with 'skep up --refresh{options}'"),
                None => "To update it, add --refresh to the command that has deployed it".to_owned(),
            }
        }
        _ if *is_base => "To update it, build its image with --pull, and deploy that".to_owned(),
        Some(application) => format!("To update it, run 'skep stack deploy -c FILE {}'", application.name),
        None => {
            format!(
                "To update it, run 'skep pull {tag}', and then 'skep service update --image {tag} {}'",
                service.spec.name
            )
        }
    }
}

/// Returns the options with which `skep up` has last deployed an application, each after a space. Without them, the command
/// might deploy production instead of staging. A deployer can report any text, so only plain options of these kinds count.
fn selection(tables: &Tables, application: &Application) -> Option<String> {
    const NAMES: [&str; 5] = ["--file", "--project-name", "--env", "--env-file", "--profile"];
    let is_plain = |option: &String| {
        let is_plain_character = |it: char| it.is_ascii_alphanumeric() || "-_./=".contains(it);
        option.split_once('=').is_some_and(|(name, _)| NAMES.contains(&name)) && option.chars().all(is_plain_character)
    };
    let deployed = releases(tables, application).into_iter().rfind(|it| it.reason == ReleaseReason::Deployment)?;
    deployed.origin.selection.iter().map(|option| is_plain(option).then(|| format!(" {option}"))).collect()
}
