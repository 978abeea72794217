//! Disk usage of images, containers, volumes and the build cache.

use axum::Json;
use axum::extract::Query;
use skep_api_types::build_cache::CacheRecord;
use skep_api_types::container::ContainerSummary;
use skep_api_types::image::ImageSummary;
use skep_api_types::usage::{DirectoryUsage, DiskUsage, DiskUsageLists, Usage};
use skep_api_types::volume::{Volume, VolumeUsage};
use skep_engine::BuildCache;
use skep_http::query::is_on;
use skep_http::{ApiError, State};
use skep_images::store::Image;

/// The types of objects in the `type` parameter.
const TYPES: [&str; 4] = ["container", "image", "volume", "build-cache"];

/// Returns the disk usage of all objects, or of the types in the `type` parameters. With the
/// `verbose` parameter, the response contains totals and, if it is true, the objects. Without it,
/// the response also contains the lists that older clients expect.
pub(super) async fn usage(
    state: State,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Json<DiskUsage>, ApiError> {
    let types: Vec<String> = query.iter().filter(|(name, _)| name == "type").map(|(_, kind)| kind.clone()).collect();
    if let Some(unknown) = types.iter().find(|name| !TYPES.contains(&name.as_str())) {
        return Err(ApiError::bad_request(format!("unknown object type {unknown}: use one of {}", TYPES.join(", "))));
    }
    let verbose = query.iter().find(|(name, text)| name == "verbose" && !text.is_empty()).map(|(_, text)| is_on(text));
    let wants_directories = query.iter().any(|(name, text)| name == "directories" && is_on(text));
    let measured = tokio::task::spawn_blocking(move || {
        let mut usage = measure(&state, &types, verbose);
        if let Some(lists) = usage.lists.as_mut().filter(|_| wants_directories) {
            lists.directories = Some(directories(state.engine.data_dir()));
        }
        usage
    });
    Ok(Json(measured.await.map_err(ApiError::internal)?))
}

fn directories(root: &std::path::Path) -> DirectoryUsage {
    let size = |path: &std::path::Path| skep_host_files::disk::footprint(path).bytes;
    let mut usage = DirectoryUsage { copies: size(&root.join("volumes/.copies")), ..DirectoryUsage::default() };
    for entry in std::fs::read_dir(root).into_iter().flatten().flatten() {
        let bytes = size(&entry.path());
        match entry.file_name().to_str() {
            Some("image") => usage.images = bytes,
            Some("containers") => usage.containers = bytes,
            Some("volumes") => usage.volumes = bytes.saturating_sub(usage.copies),
            Some("logs") => usage.logs = bytes,
            Some("swarm") => usage.cluster = bytes,
            _ => usage.other += bytes,
        }
    }
    usage
}

fn measure(state: &State, types: &[String], verbose: Option<bool>) -> DiskUsage {
    let is_wanted = |name: &str| types.is_empty() || types.iter().any(|wanted| wanted == name);
    let containers = is_wanted("container").then(|| containers(state));
    let images = is_wanted("image").then(|| images(state));
    let volumes = is_wanted("volume").then(|| volumes(state));
    let build_cache = is_wanted("build-cache").then(|| build_cache(state));
    // Images may share layers, so the sum of their sizes would be too high.
    let layers_size = images.as_ref().map_or(0, |_| state.engine.images().layers_size());
    let shows_items = verbose == Some(true);
    let mut usage = DiskUsage {
        lists: None,
        container_usage: containers.as_ref().map(|rows| {
            let is_used = |row: &ContainerSummary| matches!(row.state.as_str(), "running" | "paused" | "restarting");
            sum(rows, is_used, |row| row.size_rw.unwrap_or(0), shows_items)
        }),
        image_usage: images.as_ref().map(|rows| {
            let sum = sum(rows, |row| row.containers > 0, |row| row.size, shows_items);
            Usage { total_size: layers_size, reclaimable: state.engine.images().reclaimable_size(), ..sum }
        }),
        volume_usage: volumes.as_ref().map(|rows| {
            let size = |row: &Volume| row.usage_data.as_ref().map_or(0, |data| data.size.unsigned_abs());
            sum(rows, |row| row.usage_data.as_ref().is_some_and(|data| data.ref_count > 0), size, shows_items)
        }),
        build_cache_usage: build_cache.as_ref().map(|rows| sum(rows, |row| row.in_use, |row| row.size, shows_items)),
    };
    if verbose.is_none() {
        usage.lists = Some(DiskUsageLists { layers_size, images, containers, volumes, build_cache, directories: None });
    }
    usage
}

/// Returns the number and the size of objects.
fn sum<T: Clone>(rows: &[T], is_used: impl Fn(&T) -> bool, size: impl Fn(&T) -> u64, shows_items: bool) -> Usage<T> {
    let (used, unused): (Vec<&T>, Vec<&T>) = rows.iter().partition(|row| is_used(row));
    let total = |rows: &[&T]| rows.iter().map(|row| size(row)).sum::<u64>();
    Usage {
        active_count: used.len(),
        total_count: rows.len(),
        total_size: total(&used) + total(&unused),
        reclaimable: total(&unused),
        items: shows_items.then(|| rows.to_vec()),
    }
}

fn images(state: &State) -> Vec<ImageSummary> {
    let shared = state.engine.images().shared_sizes();
    let row = |image: &Image| ImageSummary {
        shared_size: shared.get(&image.id).map_or(0, |bytes| bytes.cast_signed()),
        containers: state.engine.images().users(&image.id).len() as u64,
        ..super::images::summary(image)
    };
    state.engine.images().list().iter().map(row).collect()
}

fn containers(state: &State) -> Vec<ContainerSummary> {
    let linked = state.engine.containers().link_names();
    let all = state.engine.containers().list();
    let rows = all.iter().map(|container| {
        let mut row = super::containers::summary(&state.engine, container, &linked);
        super::containers::add_size(state, container, &mut row);
        row
    });
    rows.collect()
}

fn volumes(state: &State) -> Vec<Volume> {
    let row = |volume: &skep_engine::LocalVolume| {
        let size = state.engine.volumes().size(&volume.name).cast_signed();
        let ref_count = state.engine.volumes().users(&volume.name).len() as i64;
        Volume { usage_data: Some(VolumeUsage { size, ref_count }), ..super::volumes::describe(state, volume) }
    };
    state.engine.volumes().list().iter().map(row).collect()
}

fn build_cache(state: &State) -> Vec<CacheRecord> {
    let mounts = state.engine.images().build_caches().into_iter();
    let mounts = mounts.map(|cache| record("exec.cachemount", "cache mount of RUN --mount=type=cache", cache));
    let contexts = state.build_kit.usage().into_iter();
    let contexts = contexts.map(|cache| record("source.local", "cached build context", cache));
    mounts.chain(contexts).collect()
}

/// Converts an entry of the build cache.
fn record(kind: &str, description: &str, cache: BuildCache) -> CacheRecord {
    CacheRecord {
        id: cache.id,
        kind: kind.to_owned(),
        description: description.to_owned(),
        in_use: false,
        shared: false,
        size: cache.bytes,
        created_at: cache.created,
        last_used_at: cache.used,
    }
}
