//! Conversion of containers to the entries of a list, for `docker ps`.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_api_types::container::{ContainerSummary, HealthSummary, HostConfigSummary, NetworkSettingsSummary, Port};
use skep_engine::{ContainerDetails, ContainerState, Engine, HealthStatus, PublishedPort};
use skep_http::State;
use skep_images::familiar;
use skep_images::store::Image;
use skep_model::Timestamp;

use super::describe::{mounts, network_mode, networks, ports, published_addresses};
use super::image_size;

/// Returns a container's entry in a list. `linked` contains the additional names of containers that
/// come from links.
pub(crate) fn summary(
    engine: &Engine,
    container: &ContainerDetails,
    linked: &BTreeMap<String, Vec<String>>,
) -> ContainerSummary {
    let config = &container.config;
    let served = ports(&container.state)
        .iter()
        .flat_map(|port| published_addresses(engine, container, port).into_iter().map(move |ip| (ip, port)));
    let mut listed: Vec<_> = served
        .map(|(ip, port)| Port {
            ip: ip.to_string(),
            private_port: port.container_port,
            public_port: Some(port.host_port),
            protocol: port.protocol.as_str().to_owned(),
        })
        .collect();
    if matches!(container.state, ContainerState::Running(_)) {
        let unpublished = config.exposed_ports.iter().filter_map(|key| {
            let (number, protocol) = key.split_once('/').unwrap_or((key, "tcp"));
            let number: u16 = number.parse().ok()?;
            let is_same = |port: &PublishedPort| port.container_port == number && port.protocol.as_str() == protocol;
            let published = ports(&container.state).iter().any(is_same);
            (!published).then(|| Port { private_port: number, protocol: protocol.to_owned(), ..Port::default() })
        });
        listed.extend(unpublished);
    }
    // If the image's name now refers to another image, show the image id instead.
    let is_named = |variants: Vec<Image>| variants.iter().any(|image| *image.id == *config.image_id);
    let named = engine.images().variants(&config.image).is_ok_and(is_named);
    let image = if named { familiar(&config.image) } else { &config.image_id };
    let linked = linked.get(&container.id).into_iter().flatten();
    let health = match &container.state {
        ContainerState::Running(running) => {
            Some(HealthSummary { status: running.health.as_str().to_owned(), failing_streak: container.failing_streak })
        }
        ContainerState::Created | ContainerState::Restarting(_) | ContainerState::Exited(_) => None,
    };
    ContainerSummary {
        id: container.id.clone(),
        names: std::iter::once(&config.name).chain(linked).map(|name| format!("/{name}")).collect(),
        image: image.to_owned(),
        image_id: config.image_id.clone(),
        command: command_text(&config.command()),
        created: container.created.as_nanos() / 1_000_000_000,
        ports: listed,
        labels: config.labels.clone(),
        state: container.state.as_str().to_owned(),
        status: status_text(&container.state),
        host_config: HostConfigSummary {
            network_mode: network_mode(config),
            annotations: config.options.annotations.clone(),
        },
        network_settings: NetworkSettingsSummary { networks: networks(engine, container).into_iter().collect() },
        mounts: mounts(engine, container),
        health,
        ..ContainerSummary::default()
    }
}

/// Adds the sizes of the container's own files and of its whole file system.
pub(crate) fn add_size(state: &State, container: &ContainerDetails, summary: &mut ContainerSummary) {
    let own = state.engine.files().size(&container.id);
    summary.size_rw = Some(own);
    summary.size_root_fs = Some(own + image_size(state, container));
}

/// Returns a status such as `Up 5 minutes (healthy)` or `Exited (0) 3 hours ago`.
fn status_text(state: &ContainerState) -> String {
    let now = Timestamp::from_system(std::time::SystemTime::now());
    let ago = |at: Timestamp| approximate_duration(now.since(at));
    match state {
        ContainerState::Created => "Created".into(),
        ContainerState::Running(running) => {
            let health = match running.health {
                _ if running.paused => " (Paused)".into(),
                HealthStatus::None => String::new(),
                HealthStatus::Starting => " (health: starting)".into(),
                HealthStatus::Healthy | HealthStatus::Unhealthy => format!(" ({})", running.health.as_str()),
            };
            format!("Up {}{health}", ago(running.started_at))
        }
        ContainerState::Restarting(exit) => format!("Restarting ({}) {} ago", exit.code, ago(exit.finished_at)),
        ContainerState::Exited(exit) => format!("Exited ({}) {} ago", exit.code, ago(exit.finished_at)),
    }
}

/// Returns a command in one line. Arguments with spaces are quoted.
fn command_text(command: &[String]) -> String {
    let word = |(position, word): (usize, &String)| {
        if position > 0 && word.contains(' ') { format!("'{word}'") } else { word.clone() }
    };
    command.iter().enumerate().map(word).collect::<Vec<_>>().join(" ")
}

/// Formats a duration with the same text as dockerd.
fn approximate_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let hours = (seconds + 1800) / 3600;
    match (seconds, hours) {
        (0, _) => "Less than a second".into(),
        (1, _) => "1 second".into(),
        (2..=59, _) => format!("{seconds} seconds"),
        (60..=119, _) => "About a minute".into(),
        (120..=3599, _) => format!("{} minutes", seconds / 60),
        (_, 0..=1) => "About an hour".into(),
        (_, 2..=47) => format!("{hours} hours"),
        (_, 48..=335) => format!("{} days", hours / 24),
        (_, 336..=1439) => format!("{} weeks", hours / 168),
        (_, 1440..=17_519) => format!("{} months", hours / 720),
        _ => format!("{} years", hours / 8760),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_with_spaces_are_quoted() {
        let command = ["sh", "-c", "echo one; sleep 5"].map(str::to_owned);
        assert_eq!(command_text(&command), "sh -c 'echo one; sleep 5'");
    }

    #[test]
    fn durations_have_the_text_of_dockerd() {
        const HOUR: u64 = 3600;
        for (seconds, want) in [
            (59, "59 seconds"),
            (119, "About a minute"),
            (HOUR, "About an hour"),
            (HOUR * 3 / 2, "2 hours"),
            (HOUR * 48, "2 days"),
            (HOUR * 24 * 14, "2 weeks"),
            (HOUR * 24 * 60, "2 months"),
            (HOUR * 24 * 730, "2 years"),
        ] {
            assert_eq!(approximate_duration(Duration::from_secs(seconds)), want);
        }
    }
}
