//! The volumes of all nodes, for `skep volume ls` on a manager. Docker's clients do not request
//! this list.

use skep_api_types::volume as api;
use skep_engine::Engine;
use skep_http::State;
use skep_http::filters::Filters;
use skep_manager_core::managed_volumes::Catalog;

/// Annotates each local volume with its node and the services that use the volume, then appends the
/// volumes of other nodes. Does nothing if this node is not a manager.
pub(super) async fn add(state: &State, filters: &Filters, volumes: &mut Vec<api::Volume>) {
    let (Ok(own), Ok(manager)) = (state.swarm.node().await, state.swarm.manager().await) else { return };
    let Ok(tables) = manager.read().await else { return };
    let own = own.id();
    let catalog = Catalog::new(&tables);
    if let Some(node) = tables.nodes.get(own) {
        for volume in &mut *volumes {
            volume.node = Some(node.description.hostname.clone());
            volume.node_id = Some(own.to_string());
            volume.services = Some(catalog.services(node.id, &volume.name));
        }
    }
    // Managers only know the names of volumes on other nodes, so filters such as `label` and
    // `dangling` cannot match.
    if ["label", "dangling"].iter().any(|filter| filters.is_set(filter))
        || !filters.any("driver", |name| name == "local")
    {
        return;
    }
    let is_named = |name: &str| filters.any("name", |pattern| Engine::name_matches(pattern, name));
    for node in tables.nodes.iter().filter(|node| node.id != own) {
        let wanted = node.description.volumes.iter().filter(|volume| is_named(&volume.name));
        volumes.extend(wanted.map(|volume| api::Volume {
            name: volume.name.clone(),
            driver: "local".into(),
            scope: "local".into(),
            created_at: volume.created,
            node: Some(node.description.hostname.clone()),
            node_id: Some(node.id.to_string()),
            services: Some(catalog.services(node.id, &volume.name)),
            ..api::Volume::default()
        }));
    }
}
