//! Checks the overlay networks of this node, for `network diagnose`.

use skep_model::overlay::{Digests, NetworkObject, NetworkObjectKey, OverlayNetwork};

use super::Overlay;
use crate::diagnosis::{DiagnosticResult, check_tunnels};

impl Overlay {
    /// Checks the overlay networks of this node, and returns the result of each check.
    pub async fn diagnose(&self) -> Vec<DiagnosticResult> {
        let (objects, revision) = {
            let inputs = self.inputs();
            (inputs.objects.clone(), inputs.revision)
        };
        let applied = *self.applied_revision.borrow();
        let problem = (applied < revision).then(|| {
            format!("this node still uses outdated network configuration (revision {applied}): see the daemon's log")
        });
        let mut findings = vec![DiagnosticResult::new(
            format!("network configuration received from the managers (revision {revision})"),
            problem,
        )];
        let digests: Digests = objects.values().collect();
        findings.extend(objects.values().filter_map(|object| match object {
            NetworkObject::Network(OverlayNetwork { id, name, .. }) => {
                Some(DiagnosticResult::new(format!("network {name}, digest {:016x}", digests.of(Some(*id))), None))
            }
            _ => None,
        }));
        let mut data_plane = self.data_plane.lock().await;
        let Some(data_plane) = data_plane.as_mut() else {
            let needed = objects.keys().any(|key| matches!(key, NetworkObjectKey::Network(_)));
            let problem =
                needed.then(|| "the networks are not set up yet: see the daemon's log if this persists".to_owned());
            findings.push(DiagnosticResult::new("networks of this node", problem));
            return findings;
        };
        let audited = data_plane
            .audit()
            .await
            .err()
            .map(|error| format!("{error}: the daemon will try to repair the overlay networks in a few seconds"));
        findings.push(DiagnosticResult::new("nftables rules, tunnel device and data path process", audited));
        match data_plane.path.report().await {
            Ok(reports) => {
                findings.extend(check_tunnels(self.config.node, &objects, &reports, data_plane.mtus.overlay_bytes))
            }
            Err(error) => findings.push(DiagnosticResult::new("tunnels", Some(error.to_string()))),
        }
        findings.extend(data_plane.kernel.describe_fast_path().map(|path| DiagnosticResult::new(path, None)));
        findings
    }
}
