//! The pages about a period: its events, and the search in its logs. Their addresses have absolute times, so that a
//! colleague sees the same.

use std::time::SystemTime;

use askama::Template;
use askama::filters::HtmlSafe;
use axum::Extension;
use axum::extract::Query;
use axum::response::{IntoResponse as _, Redirect, Response};
use futures::StreamExt as _;
use serde::Deserialize;
use skep_api_types::commands::TaskLogLine;
use skep_api_types::monitoring::{Histogram, History};
use skep_model::history::{EventKind, HistoryEvent};
use skep_model::{Timestamp, escape};
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::Frame;
use super::parts::{BAD, BUSY, Badge, GOOD, IDLE, Prose, WARN};
use crate::State;
use crate::api::{Failure, html, read};
use crate::visitor::Visitor;

/// The periods that one click selects, in seconds.
const PRESETS: [(&str, u64); 5] =
    [("15 min", 900), ("Hour", 3600), ("Day", 86_400), ("Week", 604_800), ("14 days", 1_209_600)];
const PERIOD_DEFAULT: u64 = 86_400;
const LINES_MAX: usize = 500;
/// Longer lines are cut to this number of bytes. `skep logs` shows them whole.
const LINE_LEN_MAX: usize = 10_000;
/// The number of events on the page of the history, and on other pages.
const EVENTS_MAX: usize = 500;
const SIDE_EVENTS_MAX: usize = 12;
/// The seconds before and after a moment that its log covers.
const LEAD: u64 = 3600;
const LAG: u64 = 5;

/// The query of both pages. Empty names select everything.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct View {
    application: String,
    service: String,
    task: String,
    release: String,
    /// If not empty, `task` is a deployment from Git.
    git: String,
    /// Text that each line must contain, in upper or lower case.
    search: String,
    /// If not empty, `search` is a regular expression.
    regex: String,
    /// A condition for lines in JSON.
    #[serde(rename = "where")]
    condition: String,
    /// The period, in seconds since 1970.
    pub(super) since: u64,
    pub(super) until: u64,
    /// The length of a period that ends now, in seconds. Only used without `until`.
    last: Option<u64>,
}

pub(super) fn seconds(time: Timestamp) -> u64 {
    u64::try_from(time.as_nanos() / 1_000_000_000).unwrap_or_default()
}

impl View {
    fn between(&self, since: u64, until: u64) -> Self {
        Self { since, until, ..self.clone() }
    }

    /// Returns the view with the period that ends now.
    fn pinned(&self) -> Self {
        let now = seconds(Timestamp::from_system(SystemTime::now())) + 1;
        let since = Some(self.since).filter(|since| *since > 0);
        self.between(since.unwrap_or_else(|| now.saturating_sub(self.last.unwrap_or(PERIOD_DEFAULT))), now)
    }

    /// Returns another view if the period of this one has no end, or runs backwards.
    pub(super) fn corrected(&self) -> Option<Self> {
        match self.until {
            0 => Some(self.pinned()),
            until => (until < self.since).then(|| self.between(until, self.since)),
        }
    }

    /// Returns the address of a page. Without `until`, it has no period.
    pub(super) fn address(&self, path: &str) -> String {
        let period =
            if self.until == 0 { Default::default() } else { [self.since.to_string(), self.until.to_string()] };
        let pairs = [
            ("application", &self.application),
            ("service", &self.service),
            ("task", &self.task),
            ("release", &self.release),
            ("git", &self.git),
            ("search", &self.search),
            ("regex", &self.regex),
            ("where", &self.condition),
            ("since", &period[0]),
            ("until", &period[1]),
        ];
        let given =
            pairs.iter().filter(|(_, value)| !value.is_empty()).map(|(key, value)| format!("{key}={}", escape(value)));
        format!("{path}?{}", given.collect::<Vec<_>>().join("&"))
    }

    fn pattern(&self) -> String {
        match self.search.as_str() {
            "" => String::new(),
            text if self.regex.is_empty() => format!("(?i){}", regex::escape(text)),
            pattern => format!("(?i){pattern}"),
        }
    }

    /// Returns the parameters for the API's logs.
    fn log_query(&self) -> String {
        let [application, service, task, release, grep, condition] =
            [&self.application, &self.service, &self.task, &self.release, &self.pattern(), &self.condition]
                .map(|it| escape(it));
        format!(
            "application={application}&services={service}&task={task}&release={release}&grep={grep}&where={condition}\
             &since={}&until={}&git={}",
            self.since,
            self.until,
            escape(&self.git)
        )
    }

    /// Returns the address of the log of one task, up to a moment.
    fn around(&self, service: &str, task: &str, since: u64, until: u64) -> String {
        let view = Self {
            application: self.application.clone(),
            service: service.to_owned(),
            task: task.to_owned(),
            git: self.git.clone(),
            ..Self::default()
        };
        view.between(since, until).address("/logs")
    }

    fn title(&self) -> &str {
        [&self.application, &self.service].into_iter().find(|name| !name.is_empty()).map_or("", String::as_str)
    }
}

/// The form that selects the period.
#[derive(Template)]
#[template(path = "period.html")]
pub(super) struct PeriodForm<'a> {
    pub(super) view: &'a View,
    pub(super) path: &'static str,
}

impl HtmlSafe for PeriodForm<'_> {}

impl PeriodForm<'_> {
    fn preset(&self, length: &u64) -> String {
        format!("{}&last={length}", self.view.between(0, 0).address(self.path))
    }
}

#[derive(Template)]
#[template(path = "timeline.html")]
struct Timeline {
    /// The latest first, each with the address of its logs.
    rows: Vec<(HistoryEvent, String)>,
    warnings: Vec<String>,
    /// The number of earlier events, and the address of the page that has them.
    more: Option<(usize, String)>,
}

impl HtmlSafe for Timeline {}

impl Timeline {
    async fn fetch(visitor: &Visitor, view: &View, rows_max: usize) -> Result<Self, Failure> {
        // A series of crashes may have begun before the period. It then begins with its first crash in it.
        let path = format!("/skep/v1/history?since={}&until={}", view.since, view.until);
        let History { mut events, warnings } = read(visitor.get(&path).await?).await?;
        events.retain(|event| match (event.application.as_str(), view.application.as_str()) {
            ("", _) if event.service.is_empty() => event.concerns_all() || view.title().is_empty(),
            (_, "") => view.service.is_empty() || event.service == view.service,
            (own, wanted) => own == wanted,
        });
        let earlier = events.drain(..events.len().saturating_sub(rows_max));
        let more = earlier.enumerate().next_back().map(|(index, last)| {
            let until = if rows_max == EVENTS_MAX { seconds(last.time) + 1 } else { view.until };
            (index + 1, view.between(view.since, until).address("/history"))
        });

        let row = |event: HistoryEvent| {
            let scope = View { application: event.application.clone(), ..View::default() };
            let time = seconds(event.last_time);
            let address = match event.task.as_str() {
                "" => scope.around("", "", time.saturating_sub(120), time + 120),
                task => scope.around(&event.service, task, time.saturating_sub(LEAD), time + LAG),
            };
            (event, address)
        };
        Ok(Self { rows: events.into_iter().rev().map(row).collect(), warnings, more })
    }

    const fn badge(event: &HistoryEvent) -> Badge {
        let tone = match event.kind {
            EventKind::Crash | EventKind::Failure => BAD,
            EventKind::Restart | EventKind::Failover | EventKind::Alert => WARN,
            EventKind::Release => GOOD,
            EventKind::Change | EventKind::Scaling | EventKind::Node => BUSY,
            EventKind::Command | EventKind::Backup => IDLE,
        };
        Badge(tone, event.kind.as_str())
    }
}

#[derive(Template)]
#[template(path = "history.html")]
struct HistoryPage<'a> {
    view: &'a View,
    period: PeriodForm<'a>,
    timeline: Timeline,
}

pub(crate) async fn history(Extension(visitor): Extension<Visitor>, Query(view): Query<View>) -> Response {
    if let Some(view) = view.corrected() {
        return Redirect::to(&view.address("/history")).into_response();
    }
    let page = Timeline::fetch(&visitor, &view, EVENTS_MAX).await.map(|timeline| {
        HistoryPage { view: &view, period: PeriodForm { view: &view, path: "/history" }, timeline }.to_string()
    });
    Frame::fixed(&visitor, "History", "/history", page)
}

/// Returns the latest events as a part of another page.
pub(crate) async fn rows(
    Extension(visitor): Extension<Visitor>,
    Query(view): Query<View>,
) -> Result<Response, Failure> {
    html(&Timeline::fetch(&visitor, &view.pinned(), SIDE_EVENTS_MAX).await?)
}

#[derive(Template)]
#[template(path = "logs.html")]
struct LogPage<'a> {
    view: &'a View,
    period: PeriodForm<'a>,
    /// The names in the menu of services.
    services: Vec<String>,
    /// The form stays if the search fails.
    found: Result<Found, Failure>,
    timeline: Option<Timeline>,
}

struct Found {
    total: u64,
    bars: Vec<Bar>,
    lines: Vec<LineRow>,
    warnings: Vec<String>,
    /// The address of the lines before the shown ones, if there are any.
    earlier: Option<String>,
}

/// A part of the histogram.
struct Bar {
    count: u64,
    /// The height, from 0 to 100.
    height: u64,
    start: Timestamp,
    address: String,
}

struct LineRow {
    time: Timestamp,
    source: String,
    /// The text before the first match, the match, and the rest.
    parts: [String; 3],
    /// The address of the task's lines around this one.
    address: String,
}

impl Found {
    async fn fetch(visitor: &Visitor, view: &View) -> Result<Self, Failure> {
        let query = view.log_query();
        let count = async { read(visitor.get(&format!("/skep/v1/logs/histogram?{query}")).await?).await };
        let (Histogram { counts, warnings }, lines) = tokio::try_join!(count, Self::lines(visitor, view, &query))?;

        let highest = counts.iter().copied().max().unwrap_or_default().max(1);
        let step = |index: usize| {
            view.since + (u128::from(view.until - view.since) * index as u128 / counts.len() as u128) as u64
        };
        let bar = |(index, &count): (usize, &u64)| Bar {
            count,
            height: if count == 0 { 0 } else { (count.saturating_mul(100) / highest).max(4) },
            start: Timestamp::NEVER.plus(std::time::Duration::from_secs(step(index))),
            address: view.between(step(index), step(index + 1) + 1).address("/logs"),
        };
        let total = counts.iter().fold(0, |sum, count| count.saturating_add(sum));
        // The link must not lead to the same page, or skip lines.
        let before = lines.first().map(|first| seconds(first.time) + 1).filter(|until| *until < view.until);
        let earlier =
            before.filter(|_| total > lines.len() as u64).map(|until| view.between(view.since, until).address("/logs"));
        Ok(Self { total, bars: counts.iter().enumerate().map(bar).collect(), lines, warnings, earlier })
    }

    async fn lines(visitor: &Visitor, view: &View, query: &str) -> Result<Vec<LineRow>, Failure> {
        let response = visitor.get(&format!("/skep/v1/logs?{query}&tail={LINES_MAX}")).await?;
        let bytes =
            StreamReader::new(response.into_body().into_data_stream().map(|it| it.map_err(std::io::Error::other)));
        let pattern = regex::Regex::new(&view.pattern()).ok();
        let mut json_lines = FramedRead::new(bytes, LinesCodec::new());
        let mut rows = Vec::new();
        while let Some(json) = json_lines.next().await {
            let line: TaskLogLine =
                serde_json::from_str(&json.map_err(Failure::internal)?).map_err(Failure::internal)?;
            // The histogram has the same warnings.
            if line.is_warning {
                continue;
            }
            let (kept, rest) = line.text.split_at(line.text.floor_char_boundary(LINE_LEN_MAX));
            let plain = skep_log_archive::without_colours(kept.trim_end().as_bytes());
            let text = String::from_utf8_lossy(&plain) + if rest.is_empty() { "" } else { " […]" };
            let range = pattern.as_ref().and_then(|pattern| pattern.find(&text)).map_or(0..0, |found| found.range());
            let name = line.service.strip_prefix(&format!("{}_", view.application)).unwrap_or(&line.service);
            let replica = line.replica.map(|number| format!(".{number}")).unwrap_or_default();
            let time = seconds(line.time);
            rows.push(LineRow {
                time: line.time,
                source: format!("{name}{replica} {}", line.node),
                parts: [&text[..range.start], &text[range.clone()], &text[range.end..]].map(str::to_owned),
                address: view.around(&line.service, &line.task, time.saturating_sub(LEAD), time + LAG),
            });
        }
        Ok(rows)
    }
}

pub(crate) async fn logs(
    state: State,
    Extension(visitor): Extension<Visitor>,
    Query(view): Query<View>,
) -> Result<Response, Failure> {
    let tables = crate::snapshot::manager(&state.daemon).await?.stale_view();
    if let Some(view) = view.corrected() {
        return Ok(Redirect::to(&view.address("/logs")).into_response());
    }

    let is_listed = |service: &&std::sync::Arc<skep_model::Service>| {
        service.one_off.is_none()
            && (view.application.is_empty() || tables.application_name(service.owner) == Some(&view.application))
    };
    let mut services: Vec<String> =
        tables.services.iter().filter(is_listed).map(|service| service.spec.name.clone()).collect();
    if !view.service.is_empty() && !services.contains(&view.service) {
        services.push(view.service.clone());
    }
    services.sort();

    // The events of a service include those of its application. The form must not keep that choice.
    let mut scope = view.clone();
    if let Some(name) =
        tables.services.by_name(&view.service).and_then(|service| tables.application_name(service.owner))
    {
        name.clone_into(&mut scope.application);
    }
    let (found, timeline) =
        tokio::join!(Found::fetch(&visitor, &scope), Timeline::fetch(&visitor, &scope, SIDE_EVENTS_MAX));
    let page = LogPage {
        view: &view,
        period: PeriodForm { view: &view, path: "/logs" },
        services,
        found,
        timeline: timeline.ok(),
    };
    Ok(Frame::fixed(&visitor, "Logs", "/logs", Ok(page.to_string())))
}
