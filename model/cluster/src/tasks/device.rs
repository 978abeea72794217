//! Devices that nodes describe with the Container Device Interface (CDI), such as GPUs.
//!
//! A device has a name such as `nvidia.com/gpu=0`, whose first part is its *kind*. A container can also ask for `KIND=all`, and
//! for `KIND=*`, which is any one device of that kind. Containers may share a device.

/// The remedy for a host whose GPU has no CDI file.
pub const HOW_TO_DESCRIBE: &str =
    "If a host has an NVIDIA card, run 'nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml' there";

/// The kind of the devices that `--gpus` and the Compose key `gpus` ask for.
const GPU_KIND: &str = "nvidia.com/gpu";
const ALL: &str = "all";
const ANY: &str = "*";
/// Maximum number of GPUs in one request.
const GPUS_MAX: i64 = 64;

/// Translates a request for GPUs into CDI names: those with the given `ids`, or else any `count`. The count -1 means all.
///
/// # Errors
///
/// Fails for another driver than `nvidia` or `cdi`, and for an invalid count. With `cdi`, the IDs are complete names.
pub fn requested_names(driver: &str, count: i64, ids: &[String]) -> Result<Vec<String>, String> {
    let name = |id: &str| format!("{GPU_KIND}={id}");
    match (driver, count) {
        ("cdi", _) => Ok(ids.to_vec()),
        ("" | "nvidia", _) if !ids.is_empty() => Ok(ids.iter().map(|id| name(id)).collect()),
        ("" | "nvidia", -1) => Ok(vec![name(ALL)]),
        ("" | "nvidia", 0..=GPUS_MAX) => Ok((0..count).map(|_| name(ANY)).collect()),
        ("" | "nvidia", _) => Err(format!("invalid number of GPUs {count}: use all, or a number up to {GPUS_MAX}")),
        _ => Err("only the driver nvidia is supported: use devices for other hardware".to_owned()),
    }
}

/// Returns the kind of a CDI name.
#[must_use]
pub fn kind(name: &str) -> &str {
    split(name).0
}

fn split(name: &str) -> (&str, &str) {
    name.split_once('=').unwrap_or((name, ""))
}

/// Returns one name for each device of a kind. NVIDIA's files list each card twice, by its number and by its UUID.
#[must_use]
pub fn of_kind<'a>(available: &'a [String], wanted: &str) -> Vec<&'a str> {
    let mut names = Vec::from_iter(available.iter().map(String::as_str));
    names.retain(|name| kind(name) == wanted && split(name).1 != ALL);

    let is_numbered = |name: &&str| split(name).1.parse::<u32>().is_ok();
    if names.iter().any(is_numbered) {
        names.retain(is_numbered);
    }
    names
}

/// Returns whether a name stands for all devices of its kind.
#[must_use]
pub fn is_all(name: &str) -> bool {
    split(name).1 == ALL
}

/// Replaces the `requested` names by those of devices that are `available`. For `KIND=*`, takes the device that occurs least
/// often in `in_use`. Returns `None` if a device is missing.
#[must_use]
pub fn choose(requested: &[&str], available: &[String], in_use: &[String]) -> Option<Vec<String>> {
    let (any, exact): (Vec<&str>, Vec<&str>) = requested.iter().partition(|name| split(name).1 == ANY);
    let mut chosen: Vec<&str> = Vec::new();
    for name in exact {
        if available.iter().any(|known| known == name) {
            chosen.push(name);
            continue;
        }
        // Not every vendor defines a device with the name `all`.
        let all = of_kind(available, kind(name));
        if !is_all(name) || all.is_empty() {
            return None;
        }
        chosen.extend(all);
    }

    for name in any {
        let free = of_kind(available, kind(name)).into_iter().filter(|device| !chosen.contains(device));
        chosen.push(free.min_by_key(|device| in_use.iter().filter(|used| used == device).count())?);
    }
    Some(chosen.into_iter().map(str::to_owned).collect())
}

/// Describes requested names for people: `2 × nvidia.com/gpu, vendor.com/fpga=a`.
#[must_use]
pub fn describe(requested: &[&str]) -> String {
    let parts = requested.chunk_by(|first, second| first == second).map(|same| match split(same[0]) {
        (kind, ANY) => format!("{} × {kind}", same.len()),
        _ => same[0].to_owned(),
    });
    Vec::from_iter(parts).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each argument lists the IDs of GPUs, separated by spaces.
    fn chosen(requested: &str, available: &str, in_use: &str) -> Option<String> {
        let names = |ids: &str| Vec::from_iter(ids.split_whitespace().map(|id| format!("{GPU_KIND}={id}")));
        let requested = names(requested);
        let chosen = choose(&Vec::from_iter(requested.iter().map(String::as_str)), &names(available), &names(in_use))?;
        Some(Vec::from_iter(chosen.iter().map(|name| split(name).1)).join(" "))
    }

    #[test]
    fn request_for_any_gpu_gets_the_least_used_one() {
        for (requested, available, in_use, expected) in [
            ("*", "0 1 GPU-a GPU-b all", "0", Some("1")),
            ("*", "0 1", "0 1 0", Some("1")),
            ("* 0", "0 1", "1", Some("0 1")),
            ("* *", "0 GPU-a all", "", None),
            ("all", "0 1 all", "", Some("all")),
            ("all", "0 1", "", Some("0 1")),
            ("all", "", "", None),
            ("2", "0 1", "", None),
        ] {
            assert_eq!(chosen(requested, available, in_use).as_deref(), expected, "{requested} of {available}");
        }
    }
}
