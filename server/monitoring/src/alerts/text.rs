//! Formats a message for people, and for each kind of webhook.

use std::collections::BTreeSet;

use serde::Serialize;
use skep_manager_core::problems::alerts::Message;
use skep_model::problem::{Problem, ProblemKind};

/// Maximum number of problems that a text describes. The others are counted.
const PROBLEMS_MAX: usize = 10;
/// The limits of one message at Discord, and at ntfy and Slack, in bytes. A longer text is sent in parts.
const DISCORD_LEN_MAX: usize = 2000;
const TEXT_LEN_MAX: usize = 4000;
const TITLE_LEN_MAX: usize = 150;
/// Maximum number of parts. The last one then says that there is more.
const PARTS_MAX: usize = 10;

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
            let is_news = problem.key.kind == ProblemKind::OutdatedImages && problem.remedy.is_empty();
            let (heading, cause) = if is_news { ("News", "Details") } else { ("Problem", "Cause") };
            let mut lines = vec![format!("{heading}: {}", problem.heading()), format!("{cause}: {}", problem.cause)];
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

    pub(super) fn slack(&self) -> Vec<SlackMessage> {
        let escape = |letter| match letter {
            '&' => "&amp;".to_owned(),
            '<' => "&lt;".to_owned(),
            '>' => "&gt;".to_owned(),
            other => other.to_string(),
        };
        let parts = split(&self.for_chat(), TEXT_LEN_MAX, escape);
        parts.into_iter().map(|text| SlackMessage { text, mrkdwn: false }).collect()
    }

    pub(super) fn discord(&self) -> Vec<DiscordMessage> {
        // Markdown would make links of a container's text, and drop the backslashes of a command.
        let escape =
            |letter: char| if r"\*_~`|[]<>#".contains(letter) { format!("\\{letter}") } else { letter.to_string() };
        let parts = split(&self.for_chat(), DISCORD_LEN_MAX, escape).into_iter();
        parts.map(|content| DiscordMessage { content, allowed_mentions: DiscordMentions { parse: [] } }).collect()
    }

    pub(super) fn ntfy(&self) -> Vec<String> {
        split(&self.body, TEXT_LEN_MAX, String::from)
    }
}

/// Escapes a text, and splits it into parts of at most `len_max` bytes. A part ends with a line if that is possible.
fn split(text: &str, len_max: usize, escape: fn(char) -> String) -> Vec<String> {
    let mut parts = Vec::new();
    let mut part = String::new();
    for line in text.split_inclusive('\n') {
        let letters = Vec::from_iter(line.chars().map(escape));
        let line_len: usize = letters.iter().map(String::len).sum();
        if part.len() + line_len > len_max {
            parts.push(std::mem::take(&mut part));
        }
        for letter in letters {
            if part.len() + letter.len() > len_max {
                parts.push(std::mem::take(&mut part));
            }
            part += &letter;
        }
    }
    parts.push(part);

    // Chats refuse an empty message.
    parts.retain(|part| !part.trim().is_empty());
    if parts.len() > PARTS_MAX {
        parts.truncate(PARTS_MAX - 1);
        parts.push("'skep status' shows the rest.".to_owned());
    }
    parts
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use skep_model::problem::{ProblemKind, ProblemSubject};
    use skep_model::{NodeId, ServiceId};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 50, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn chats_show_a_cause_whole_and_as_text(cause in r"[a-cä@!&*_~`|<>#()\[\]\\]{1,2500}") {
            let text = Text::new("", &Message { begun: vec![Problem::new(&cause)], ..Message::default() });

            let mut shown = String::new();
            for DiscordMessage { content, .. } in text.discord() {
                prop_assert!(content.len() <= DISCORD_LEN_MAX);
                let mut letters = content.chars();
                while let Some(letter) = letters.next() {
                    prop_assert!(!"*_~`|<[".contains(letter), "{content}");
                    shown.extend(if letter == '\\' { letters.next() } else { Some(letter) });
                }
            }
            prop_assert_eq!(&shown, &text.for_chat());

            let sent = String::from_iter(text.slack().into_iter().map(|part| part.text));
            prop_assert!(!sent.contains(['<', '>']));
            prop_assert_eq!(sent.replace("&lt;", "<").replace("&gt;", ">").replace("&amp;", "&"), text.for_chat());
        }
    }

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
            text.slack()[0].text,
            "[Skep shop]\nProblem: node n2 is down &lt;!channel&gt;\nCause: no heartbeat\n- affected services: db, web\n\
             Remedy: Start it."
        );
    }
}
