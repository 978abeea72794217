//! The list of images on this host.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use globset::{GlobBuilder, GlobSet};
use serde::Deserialize;
use skep_api_types::image::{
    AttestationData, Descriptor, ImageData, ImageSummary, ManifestSize, ManifestSummary, UnpackedSize,
};
use skep_api_types::json;
use skep_http::filters::Filters;
use skep_http::query::{Query, is_on};
use skep_http::{ApiError, State};
use skep_images::manifest::OciDocument;
use skep_images::store::Image;
use skep_images::{Platform, name_with_digest, normalize};

use super::{describe_descriptor, describe_platform, digests, tags, without_tag};

#[derive(Deserialize, Default)]
#[serde(rename_all = "kebab-case", default)]
pub(crate) struct ListQuery {
    filters: Option<String>,
    /// A filter by reference, from older clients.
    filter: Option<String>,
    /// Whether to include the manifests of all variants.
    manifests: String,
    shared_size: String,
}

pub(crate) async fn list(state: State, Query(query): Query<ListQuery>) -> Result<Json<Vec<ImageSummary>>, ApiError> {
    let known = ["dangling", "label", "reference", "before", "since", "until"];
    let filters = Filters::parse(query.filters.as_deref(), &known).map_err(ApiError::bad_request)?;
    let dangling = filters.flag("dangling").map_err(ApiError::bad_request)?;
    let until = filters.until().map_err(ApiError::bad_request)?;
    let created_of = |filter: &str| -> Result<_, ApiError> {
        let named = filters.values(filter).next().map(|name| state.engine.images().get(name)).transpose()?;
        Ok(named.map(|image| image.created))
    };
    let (before, since) = (created_of("before")?, created_of("since")?);
    let old_filter = query.filter.as_deref().filter(|pattern| !pattern.is_empty());
    let references = parse_references(filters.values("reference").chain(old_filter)).map_err(ApiError::bad_request)?;
    let has_name = !references.is_empty();
    let is_named = |name: &String| !has_name || matches_reference(name, &references);
    // A script that looks up an ID by a name must not find an image that a deployer has given this name.
    let names =
        |image: &Image| if image.is_for_applications { tags(image) } else { [tags(image), digests(image)].concat() };
    let is_selected = |image: &&Image| {
        dangling.is_none_or(|dangling| image.tags.is_empty() == dangling)
            && filters.labels("label", &image.config.labels)
            && (!has_name || names(image).iter().any(is_named))
            && before.is_none_or(|at| image.created < at)
            && since.is_none_or(|at| image.created > at)
            && until.is_none_or(|at| image.created < at)
    };
    let shared = is_on(&query.shared_size).then(|| state.engine.images().shared_sizes());
    let described = |(image, variants): &(Image, Vec<Image>)| {
        let mut row = summary(image);
        row.size = variants.iter().map(|image| image.size_bytes).sum();
        row.virtual_size = row.size;
        // If there is a filter by reference, only show matching names.
        row.repo_tags.retain(is_named);
        row.repo_digests.retain(is_named);
        row.containers = variants.iter().map(|image| state.engine.images().users(&image.id).len() as u64).sum();
        if let Some(shared) = &shared {
            row.shared_size = shared.get(&image.id).map_or(0, |bytes| bytes.cast_signed());
        }
        row.manifests = is_on(&query.manifests).then(|| manifests(&state, variants));
        row
    };
    let mut images = group_variants(state.engine.images().list());
    images.sort_by_key(|(image, _)| std::cmp::Reverse(image.created));
    Ok(Json(images.iter().filter(|(image, _)| is_selected(&image)).map(described).collect()))
}

/// Returns an image's list entry, without the number of containers and the shared size.
pub(crate) fn summary(image: &Image) -> ImageSummary {
    ImageSummary {
        id: image.id.to_string(),
        repo_tags: tags(image),
        repo_digests: digests(image),
        created: image.created.as_nanos() / 1_000_000_000,
        size: image.size_bytes,
        shared_size: -1,
        virtual_size: image.size_bytes,
        labels: image.config.labels.clone(),
        ..ImageSummary::default()
    }
}

/// Groups the variants of an image for different platforms into one list entry.
///
/// A name that several variants have is shown for the variant that fits this host best, and the
/// remaining variants are added to that entry. A variant gets its own entry if it has other names,
/// or no names at all.
fn group_variants(mut images: Vec<Image>) -> Vec<(Image, Vec<Image>)> {
    let own = Platform::host();
    images.sort_by_key(|image| own.rank(&image.platform()).unwrap_or(u32::MAX));
    let mut listed: Vec<(Image, Vec<Image>)> = Vec::new();
    let mut taken: BTreeMap<String, usize> = BTreeMap::new();
    for image in images {
        let mut own = image.clone();
        let mut shared = BTreeSet::new();
        for names in [&mut own.tags, &mut own.digests] {
            names.retain(|name| {
                let first = *taken.entry(name.clone()).or_insert(listed.len());
                let is_own = first == listed.len();
                if !is_own {
                    shared.insert(first);
                }
                is_own
            });
        }
        for &first in &shared {
            listed[first].1.push(image.clone());
        }
        if shared.is_empty() || !own.tags.is_empty() || !own.digests.is_empty() {
            listed.push((own, vec![image]));
        }
    }
    listed
}

/// Returns the manifests of an image's variants and of their attestations.
pub(super) fn manifests(state: &State, variants: &[Image]) -> Vec<ManifestSummary> {
    let described = |image: &Image| {
        let Some((manifest, attestation)) = state.engine.images().manifests(image) else { return Vec::new() };
        let platform = describe_platform(&image.platform());
        let mut described = describe_manifest(&manifest, "image", image.size_bytes);
        described.descriptor.platform = Some(platform.clone());
        described.image_data = Some(ImageData {
            platform,
            containers: state.engine.images().users(&image.id),
            size: UnpackedSize { unpacked: image.size_bytes },
            unpacked_size: image.size_bytes,
        });
        let attestation = attestation.map(|attestation| ManifestSummary {
            attestation_data: Some(AttestationData { image: manifest.digest.to_string() }),
            ..describe_manifest(&attestation, "attestation", 0)
        });
        std::iter::once(described).chain(attestation).collect()
    };
    variants.iter().flat_map(described).collect()
}

/// The fields of a manifest that are needed to compute an image's size.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Manifest {
    config: Descriptor,
    layers: Vec<Descriptor>,
}

/// Describes a manifest. `unpacked` is the size of its layers on disk, in addition to the
/// compressed content.
fn describe_manifest(document: &OciDocument, kind: &str, unpacked: u64) -> ManifestSummary {
    let manifest: Manifest = json::read(&document.bytes).unwrap_or_default();
    let content = manifest.config.size + manifest.layers.iter().map(|layer| layer.size).sum::<u64>();
    ManifestSummary {
        id: document.digest.to_string(),
        descriptor: describe_descriptor(document.descriptor()),
        available: true,
        kind: kind.to_owned(),
        size: ManifestSize { content, total: content + unpacked },
        ..ManifestSummary::default()
    }
}

/// Parses filters by reference: `repo`, `repo:tag`, or a pattern in which `*` matches no slash.
fn parse_references<'a>(patterns: impl Iterator<Item = &'a str>) -> Result<GlobSet, globset::Error> {
    let globs = patterns.map(|pattern| GlobBuilder::new(pattern).literal_separator(true).build());
    GlobSet::new(globs.collect::<Result<Vec<_>, _>>()?)
}

/// Returns whether a pattern matches the short name (`busybox:1`) or the full one
/// (`docker.io/library/busybox:1`), with or without its tag.
fn matches_reference(name: &str, patterns: &GlobSet) -> bool {
    let full = name_with_digest(name).or_else(|| normalize(name)).unwrap_or_else(|| name.to_owned());
    [name, &full].into_iter().any(|name| patterns.is_match(name) || patterns.is_match(without_tag(name)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_images::digest::Digest;

    use super::*;

    #[test]
    fn variants_of_an_image_are_listed_together() {
        let digest = |name: &str| Digest::of(name.as_bytes());
        let image = |id: &str, architecture: &str, tags: &[&str], digests: &[&str]| -> Image {
            serde_json::from_value(json!({
                "id": digest(id), "tags": tags, "digests": digests, "config": {}, "layers": [], "size_bytes": 1,
                "architecture": architecture, "os": "linux", "created": "2026-01-01T00:00:00Z",
                "tagged_at": "2026-01-01T00:00:00Z",
            }))
            .unwrap()
        };
        let own = Platform::host().architecture;
        let images = vec![
            image("a", "s390x", &["x:1", "y:1"], &["x@1"]),
            image("b", &own, &["x:1"], &["x@1"]),
            image("c", "mips64", &["x:1"], &["x@1"]),
            image("d", &own, &[], &[]),
        ];
        let listed: Vec<_> = group_variants(images)
            .into_iter()
            .map(|(image, variants)| {
                let variants: Vec<_> = variants.into_iter().map(|image| image.id).collect();
                (image.id, image.tags.into_iter().collect::<Vec<_>>().join(" "), variants)
            })
            .collect();
        let row = |id: &str, tags: &str, variants: &str| {
            (digest(id), tags.to_owned(), variants.split(' ').map(digest).collect::<Vec<_>>())
        };
        assert_eq!(listed, [row("b", "x:1", "b a c"), row("d", "", "d"), row("a", "y:1", "a")]);
    }

    #[test]
    fn references_are_matched_with_and_without_tag() {
        let matches_reference =
            |name, pattern| matches_reference(name, &parse_references([pattern].into_iter()).unwrap());
        assert!(matches_reference("busybox:1", "busybox") && matches_reference("busybox:1", "busybox:1"));
        assert!(matches_reference("busybox:1", "busy*") && matches_reference("a/b:1", "*/b"));
        assert!(!matches_reference("a/b:1", "*") && !matches_reference("busybox:1", "busybox:2"));
        for pattern in ["docker.io/library/busybox", "docker.io/library/busybox:1", "docker.io/*/b*", "[a-c]usybox"] {
            assert!(matches_reference("busybox:1", pattern) && !matches_reference("hive:5000/busybox:1", pattern));
        }
        assert!(matches_reference("a/b:1", "docker.io/a/b") && matches_reference("hive:5000/b:1", "hive:5000/b"));
    }
}
