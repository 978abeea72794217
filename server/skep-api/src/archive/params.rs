//! The query parameters that select lines of any log.

use serde::Deserialize;
use skep_http::ApiError;
use skep_http::caller::now;
use skep_http::query::{is_on, time};
use skep_log_archive::{Millis, Query, Search, Selection};

/// The manager has these lines in its memory.
const TAIL_MAX: usize = 100_000;

#[derive(Default, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub(crate) struct SearchParams {
    /// A time in RFC 3339 or in seconds since 1970, or a duration before now such as `10m`.
    since: String,
    /// A time like `since`.
    until: String,
    /// The number of matching lines at the end. Default: all.
    tail: String,
    /// Whether to go on with new lines.
    follow: String,
    /// A regular expression in the syntax of Rust's crate `regex`.
    grep: String,
    /// Conditions for lines in JSON, such as `level=error` or `status>=500`, separated by line breaks.
    #[serde(rename = "where")]
    conditions: String,
    /// The number of lines to add before and after each match, at most 100.
    context: usize,
}

impl SearchParams {
    pub(super) fn query(&self, selection: Selection) -> Result<Query, ApiError> {
        let until = time("until", Some(&self.until))?;
        let invalid_tail = |_| ApiError::bad_request(format!("invalid tail {:?}: must be a number or all", self.tail));
        let query = Query {
            selection,
            since: time("since", Some(&self.since))?.map(Millis::from).unwrap_or_default(),
            until: until.map(Millis::from),
            patterns: Some(self.grep.clone()).filter(|pattern| !pattern.is_empty()).into_iter().collect(),
            conditions: self.conditions.lines().map(str::to_owned).collect(),
            context: self.context,
            tail: match self.tail.as_str() {
                "" | "all" => None,
                // Like in Docker, a negative number means all lines.
                text => usize::try_from(text.parse::<i64>().map_err(invalid_tail)?).ok(),
            },
            follow: is_on(&self.follow) && until.is_none_or(|until| until > now()),
            ..Query::default()
        };
        if query.tail.is_some_and(|count| count > TAIL_MAX) {
            return Err(ApiError::bad_request(format!(
                "invalid tail: must be at most {TAIL_MAX}. For more lines, use --since"
            )));
        }
        validated(query)
    }
}

/// Finds the faults of a query before the nodes do.
pub(super) fn validated(query: Query) -> Result<Query, ApiError> {
    Search::new(query.clone()).map(|_| query).map_err(ApiError::bad_request)
}
