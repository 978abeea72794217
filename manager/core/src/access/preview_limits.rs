//! The limits of previews: what the leader refuses, and what it asks the nodes to enforce.

use std::collections::BTreeSet;
use std::net::IpAddr;

use skep_model::application::ApplicationKind;
use skep_model::budget::Budget;
use skep_model::name::fit_object_name;
use skep_model::preview::PreviewLimits;
use skep_model::units::ByteSize;
use skep_model::{AddressRules, Application, Owner};
use skep_tables::{Key, Tables};

use crate::routes::public_addresses;

/// Previews together get one service with routes for this many addresses of the ingress network. During an update,
/// such a service has three.
const ADDRESSES_PER_SERVICE: usize = 10;
const STOPPING_TASKS_MAX: usize = 2;

/// The limits for what a preview adds to the store, including the earlier versions of its secrets and configs.
const OBJECTS_MAX: usize = 1000;
const PAYLOAD_KIB_MAX: usize = 32 << 10;

/// Returns the limits of a preview. Returns `None` for any other application, and while an admin's command prepares
/// the preview's data.
#[must_use]
pub fn of<'a>(tables: &'a Tables, application: &Application) -> Option<&'a PreviewLimits> {
    let ApplicationKind::Preview { original, preparation: None, .. } = application.kind else { return None };
    Some(&tables.applications.get(original)?.preview_settings.as_ref()?.limits)
}

/// Returns the budget for the containers of an owner, if it is a preview or the copy of a rehearsal.
#[must_use]
pub fn budget(tables: &Tables, owner: Owner) -> Option<Budget> {
    let application = tables.application(owner)?;
    if application.is_rehearsal() {
        // This budget sets no limit. It only makes nodes give production priority for CPU time and disk space.
        // All addresses are allowed, so that nodes can pull the images. The copy's internal networks isolate it.
        let allowed = ["0.0.0.0/0", "::/0"].map(|range| range.parse().expect("the range is valid")).into();
        return Some(Budget {
            group: application.id.to_string(),
            disk: ByteSize(i64::MAX),
            allowed,
            ..Budget::default()
        });
    }
    let limits = of(tables, application)?;
    Some(Budget {
        group: application.id.to_string(),
        disk: limits.disk,
        blocked: blocked_addresses(tables),
        allowed: limits.allowed_addresses.clone(),
    })
}

/// Returns the rules for what a daemon fetches for a preview. Without a preview that has limits, no address is added to
/// those of the internet.
#[must_use]
pub fn address_rules(tables: &Tables, preview: Option<&Application>) -> AddressRules {
    match preview.and_then(|preview| budget(tables, preview.owner())) {
        Some(budget) => budget.address_rules(),
        None => AddressRules::Internet { blocked: blocked_addresses(tables), allowed: Vec::new() },
    }
}

/// Returns the public addresses of the nodes.
fn blocked_addresses(tables: &Tables) -> BTreeSet<IpAddr> {
    let floating =
        tables.route_settings.iter().filter_map(|stored| Some(stored.floating_ip_holder.as_ref()?.address.into()));
    let addresses = tables.nodes.iter().flat_map(|node| public_addresses::all_of(node)).chain(floating);
    addresses.filter(|&address| public_addresses::is_public(address)).collect()
}

/// Returns the name of the secret with the password of a preview's visitors.
pub(crate) fn password_secret(application: &Application) -> String {
    fit_object_name(format!("{}_preview-password", application.name))
}

/// The amounts that a preview uses.
struct Usage {
    tasks: usize,
    hosts: usize,
    networks: usize,
    objects: usize,
    payload_kib: usize,
    /// The services with routes of all previews.
    routed_services: usize,
}

impl Usage {
    fn of(tables: &Tables, owner: Owner) -> Self {
        let key = || Key::Owner(owner);
        let services = || tables.services.find(key()).filter(|service| !service.removed);
        let hosts: BTreeSet<_> = services().flat_map(|service| &service.spec.routes).map(|route| &route.host).collect();
        let secrets = tables.secrets.find(key()).map(|secret| secret.spec.data.len());
        let payloads: Vec<_> = secrets.chain(tables.configs.find(key()).map(|config| config.spec.data.len())).collect();
        let of_previews = tables
            .applications
            .find(Key::Preview)
            .flat_map(|preview| tables.services.find(Key::Owner(preview.owner())));
        Self {
            tasks: services().count(),
            hosts: hosts.len(),
            networks: tables.networks.find(key()).count(),
            objects: payloads.len() + tables.managed_volumes.find(key()).count(),
            payload_kib: payloads.iter().sum::<usize>() >> 10,
            routed_services: of_previews.filter(|service| !service.spec.routes.is_empty()).count(),
        }
    }
}

/// Returns the error for an amount that an option of `skep preview settings` limits.
pub(crate) fn refusal(count: usize, noun: &str, allowed: u32, option: &str) -> String {
    format!(
        "the preview would have {count} {noun}, and may have {allowed}: an admin can raise that with 'skep preview settings --{option}'"
    )
}

/// Fails if a command takes a preview beyond its limits. One that has more, because they were lowered, may keep that.
pub(crate) fn check(before: &Tables, after: &Tables, application: &Application) -> Result<(), String> {
    let Some(limits) = of(after, application) else { return Ok(()) };
    let [old, new] = [before, after].map(|tables| Usage::of(tables, application.owner()));
    for (old, new, noun, allowed, option) in [
        (old.tasks, new.tasks, "tasks", limits.tasks, "tasks"),
        (old.networks, new.networks, "networks", limits.tasks, "tasks"),
        (old.hosts, new.hosts, "host names", limits.hosts, "hosts"),
    ] {
        if new > old.max(allowed as usize) {
            return Err(refusal(new, noun, allowed, option));
        }
    }
    if new.objects > old.objects.max(OBJECTS_MAX) || new.payload_kib > old.payload_kib.max(PAYLOAD_KIB_MAX) {
        return Err(format!(
            "a preview may have {OBJECTS_MAX} volumes, secrets and configs, and {} MiB in the last two",
            PAYLOAD_KIB_MAX >> 10
        ));
    }
    let addresses =
        after.networks.find(Key::Ingress).next().and_then(|ingress| usize::try_from(ingress.range().len()).ok());
    let allowed = addresses.unwrap_or(usize::MAX) / ADDRESSES_PER_SERVICE;
    if new.routed_services > old.routed_services.max(allowed) {
        return Err(format!(
            "all previews together may have {allowed} services with routes, because production needs the rest of the \
             ingress network: remove one with 'skep preview down'"
        ));
    }

    check_stopping_tasks(before, after, application)?;
    let services = after.services.find(Key::Owner(application.owner())).filter(|service| !service.removed);
    let mounted = services.flat_map(|service| &service.spec.task_template.container.secrets);
    let password = password_secret(application);
    if mounted
        .filter_map(|used| after.secrets.get(used.secret_id))
        .any(|secret| secret.series.eq_ignore_ascii_case(&password))
    {
        return Err("only the proxy may read the password of a preview".to_owned());
    }
    Ok(())
}

/// Fails if a command replaces the task of a service faster than its earlier tasks stop and free their addresses.
fn check_stopping_tasks(before: &Tables, after: &Tables, application: &Application) -> Result<(), String> {
    for service in after.services.find(Key::Owner(application.owner())).filter(|service| !service.removed) {
        let is_changed = before.services.get(service.id).is_some_and(|old| old.spec != service.spec);
        let stopping = before
            .tasks_of_service(service.id)
            .filter(|task| !task.desired_state.is_wanted() && !task.status.state.is_terminal());
        if is_changed && stopping.count() > STOPPING_TASKS_MAX {
            return Err(format!(
                "the earlier tasks of {} are still stopping: try again in a minute",
                service.spec.name
            ));
        }
    }
    Ok(())
}
