//! Formats a message for people, and for each kind of webhook.

use std::collections::BTreeSet;

use serde::Serialize;
use skep_manager_core::problems::alerts::Message;
use skep_model::problem::Problem;

/// Maximum number of problems that a text describes. The others are counted.
const PROBLEMS_MAX: usize = 10;
/// The limits of Discord in characters, and of ntfy and Slack in bytes.
const DISCORD_LEN_MAX: usize = 2000;
const TEXT_LEN_MAX: usize = 4000;
const TITLE_LEN_MAX: usize = 150;

pub(super) struct Text {
    pub(super) title: String,
    pub(super) body: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct JsonAlert<'a> {
    cluster: &'a str,
    title: &'a str,
    text: &'a str,
    begun: &'a [Problem],
    ended: Vec<Problem>,
    events: &'a [Problem],
}

#[derive(Serialize)]
pub(super) struct SlackMessage {
    text: String,
    mrkdwn: bool,
}

#[derive(Serialize)]
pub(super) struct DiscordMessage {
    content: String,
    /// An empty list keeps `@everyone` in the text of a container from notifying anybody.
    allowed_mentions: DiscordMentions,
}

#[derive(Serialize)]
struct DiscordMentions {
    parse: [&'static str; 0],
}

impl Text {
    /// An empty message becomes a test.
    pub(super) fn new(cluster: &str, message: &Message) -> Self {
        // The problem of a node comes first, and its services are only named.
        let nodes = message.begun.iter().filter(|it| it.services.is_empty() && !it.node.is_empty());
        let nodes: BTreeSet<&str> = nodes.map(|problem| problem.node.as_str()).collect();
        let is_effect = |problem: &&Problem| problem.is_of_service() && nodes.contains(problem.node.as_str());
        let mut paragraphs = Vec::new();
        for problem in message.events.iter().chain(message.begun.iter().filter(|problem| !is_effect(problem))) {
            let effects = message
                .begun
                .iter()
                .filter(|it| is_effect(it) && it.node == problem.node && problem.services.is_empty());
            let services: Vec<&str> = effects.flat_map(|effect| &effect.services).map(String::as_str).collect();
            let mut lines = vec![format!("Problem: {}", problem.heading()), format!("Cause: {}", problem.cause)];
            lines.extend(problem.evidence.iter().map(|fact| format!("- {fact}")));
            if !services.is_empty() {
                lines.push(format!("- affected services: {:.500}", services.join(", ")));
            }
            if !problem.remedy.is_empty() {
                lines.push(format!("Remedy: {}", problem.remedy));
            }
            paragraphs.push(lines.join("\n"));
        }
        paragraphs.extend(message.ended.values().map(|alert| format!("Resolved: {}", alert.title)));
        // The failed commits of one branch have the same title.
        paragraphs.dedup();
        let count = paragraphs.len();
        let first =
            paragraphs.first().and_then(|text| text.lines().next()).unwrap_or("Test: alerts reach this receiver");
        let first: String = first.chars().filter(|c| !c.is_control()).take(TITLE_LEN_MAX).collect();
        let more = if count > 1 { format!(" (and {} more)", count - 1) } else { String::new() };
        paragraphs.truncate(PROBLEMS_MAX);
        if count > PROBLEMS_MAX {
            paragraphs.push(format!("'skep status' shows {} more.", count - PROBLEMS_MAX));
        }
        if count == 0 {
            paragraphs.push(first.clone());
        }
        Self { title: format!("[Skep {cluster}] {first}{more}"), body: paragraphs.join("\n\n") }
    }

    pub(super) fn json<'a>(&'a self, cluster: &'a str, message: &'a Message) -> JsonAlert<'a> {
        let ended = message.ended.iter().map(|(key, it)| Problem {
            key: key.clone(),
            node: it.node.clone(),
            title: it.title.clone(),
            ..Problem::default()
        });
        JsonAlert {
            cluster,
            title: &self.title,
            text: &self.body,
            begun: &message.begun,
            ended: ended.collect(),
            events: &message.events,
        }
    }

    /// Returns the body, after the name of the cluster.
    fn for_chat(&self) -> String {
        format!("{}]\n{}", self.title.split(']').next().unwrap_or_default(), self.body)
    }

    pub(super) fn slack(&self) -> SlackMessage {
        let text = format!("{:.TEXT_LEN_MAX$}", self.for_chat());
        SlackMessage { text: text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"), mrkdwn: false }
    }

    pub(super) fn discord(&self) -> DiscordMessage {
        let content = format!("{:.DISCORD_LEN_MAX$}", self.for_chat());
        DiscordMessage { content, allowed_mentions: DiscordMentions { parse: [] } }
    }

    pub(super) fn ntfy(&self) -> String {
        self.body[..self.body.floor_char_boundary(TEXT_LEN_MAX)].to_owned()
    }
}

#[cfg(test)]
mod tests {
    use skep_model::problem::{ProblemKind, ProblemSubject};
    use skep_model::{NodeId, ServiceId};

    use super::*;

    #[test]
    fn services_of_a_lost_node_are_only_named() {
        let on_node = |subject, title: &str, services: &[&str]| Problem {
            node: "n2".into(),
            services: services.iter().map(|name| (*name).to_owned()).collect(),
            ..Problem::new("no heartbeat")
                .about(subject, ProblemKind::Other, title)
                .with_remedy(skep_model::remedy::Remedy::say("Start it"))
        };
        let begun = vec![
            on_node(ProblemSubject::Node(NodeId::from_u128(2)), "node n2 is down <!channel>", &[]),
            on_node(ProblemSubject::Service(ServiceId::from_u128(1)), "db", &["db"]),
            on_node(ProblemSubject::Service(ServiceId::from_u128(2)), "web", &["web"]),
        ];
        let text = Text::new("shop", &Message { begun, ..Message::default() });
        assert_eq!(text.title, "[Skep shop] Problem: node n2 is down <!channel>");
        assert_eq!(
            text.slack().text,
            "[Skep shop]\nProblem: node n2 is down &lt;!channel&gt;\nCause: no heartbeat\n- affected services: db, web\n\
             Remedy: Start it."
        );
    }
}
