//! Pins the image of a service to its digest.

use skep_api_types::image::{Distribution, LocalImageUse};
use skep_image_spec::name::with_default_tag;

use crate::client::{Client, read_json};
use crate::credentials::DockerCliConfig;
use crate::output::{has_warned_about, print_warning};
use crate::pipes::full_body;

/// Adds the current digest to an image name, so that all nodes run the same version. If the
/// registry cannot be queried, prints a warning and returns the name without a digest.
pub(crate) async fn with_digest(client: &Client, image: &str, local: LocalImageUse) -> String {
    let image = with_default_tag(image);
    match resolve_digest(client, &image, local).await {
        Ok((pinned, warning)) => {
            warning.iter().for_each(print_warning);
            pinned
        }
        Err(error) => {
            // Do not repeat the same cause for each image.
            let cause = if has_warned_about(&error.to_string()) { String::new() } else { format!(" ({error})") };
            print_warning(format!(
                "cannot resolve the digest of image {image}: nodes may run different versions of it{cause}"
            ));
            image
        }
    }
}

/// Adds the digest to an image's tag. Also returns the daemon's warning if it used a local image.
pub(crate) async fn resolve_digest(
    client: &Client,
    image: &str,
    local: LocalImageUse,
) -> anyhow::Result<(String, Option<String>)> {
    if image.contains('@') || skep_image_spec::name::is_builtin(image) {
        return Ok((image.to_owned(), None));
    }
    let auth = DockerCliConfig::header_for_image(image).unwrap_or_default().unwrap_or_default();
    let request = hyper::Request::builder().header("x-registry-auth", auth);
    let path = format!("/distribution/{image}/json?local={}", local.as_str());
    let found: Distribution = read_json(client.send_request(request, &path, full_body(Vec::new())).await?).await?;
    let digest = found.descriptor.digest;
    Ok((if digest.is_empty() { image.to_owned() } else { format!("{image}@{digest}") }, found.warning))
}
