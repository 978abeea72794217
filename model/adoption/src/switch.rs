//! Everything that Docker stops in one adoption.

use std::collections::BTreeSet;

use crate::fleet::{Member, Workload};

/// The parts of all applications that move together.
#[derive(Clone, Debug, Default)]
pub struct Switch<'a> {
    pub members: Vec<&'a Member<'a>>,
    /// The proxy that routes replace. It may be one of `members`.
    pub replaced: Option<&'a Member<'a>>,
}

impl Switch<'_> {
    #[must_use]
    pub fn contains(&self, member: &Member<'_>) -> bool {
        self.members.iter().copied().chain(self.replaced).any(|own| own.ids() == member.ids())
    }
}

/// Returns those of `candidates` that share a network with `chosen`, or with another of the returned workloads.
#[must_use]
pub fn connected<'a, 'b>(chosen: &[&Workload<'a>], candidates: &[&'b Workload<'a>]) -> Vec<&'b Workload<'a>> {
    let mut reached = BTreeSet::from_iter(chosen.iter().flat_map(|workload| networks(workload)));
    let mut rest = candidates.to_vec();
    let mut found = Vec::new();
    while let Some(index) = rest.iter().position(|workload| !networks(workload).is_disjoint(&reached)) {
        let workload = rest.remove(index);
        reached.extend(networks(workload));
        found.push(workload);
    }
    found
}

/// Returns the IDs of the networks in which the parts of a workload find others by their names.
fn networks<'a>(workload: &Workload<'a>) -> BTreeSet<&'a str> {
    let mut ids = BTreeSet::new();
    for member in &workload.members {
        let of_service = member.service.iter().flat_map(|(service, _)| &service.spec.task_template.networks);
        let mut used = Vec::from_iter(of_service.map(|network| network.target.as_str()));
        let mut hosts = Vec::from_iter(member.service.map(|(_, manager)| manager));
        if member.service.is_none() {
            for replica in &member.replicas {
                used.extend(replica.container.network_settings.networks.keys().map(String::as_str));
                hosts.push(replica.host);
            }
        }
        let known = hosts.into_iter().flat_map(|host| &host.docker.networks);
        let known = known.filter(|network| !["bridge", "host", "none", "ingress"].contains(&network.name.as_str()));
        let joined =
            known.filter(|network| used.contains(&network.id.as_str()) || used.contains(&network.name.as_str()));
        ids.extend(joined.map(|network| network.id.as_str()));
    }
    ids
}
