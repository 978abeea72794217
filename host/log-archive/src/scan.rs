//! Reads segments in several threads, and selects their lines.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::num::NonZero;
use std::ops::Range;
use std::sync::{Arc, mpsc};

use zstd::bulk::Decompressor;

use crate::files::{Archive, Entry};
use crate::filter::Filter;
use crate::names::Millis;
use crate::query::{Author, Line, Query};
use crate::segment::Segment;

/// Maximum number of threads of one search.
const THREADS_MAX: usize = 4;

/// Applies a query to one segment at a time, and reuses its buffers.
pub(crate) struct Scanner<'a> {
    archive: &'a Archive,
    query: &'a Query,
    filter: Filter,
    decompressor: Decompressor<'static>,
    file: Vec<u8>,
    pub(crate) segment: Segment,
}

impl<'a> Scanner<'a> {
    pub(crate) fn new(archive: &'a Archive, query: &'a Query, filter: &Filter) -> Self {
        let decompressor = Decompressor::default();
        Self { archive, query, filter: filter.clone(), decompressor, file: Vec::new(), segment: Segment::default() }
    }

    pub(crate) fn load(&mut self, entry: &Entry) -> io::Result<()> {
        if self.archive.read(entry, &mut self.file)? {
            let is_wanted = |source: &_| !self.query.selection.times_of(&entry.log, source).is_empty();
            self.segment.unpack(&self.file, &mut self.decompressor, is_wanted)
        } else {
            self.segment.read_records(&self.file);
            Ok(())
        }
    }

    /// Returns the numbers and times of the matches among some lines of the loaded segment.
    pub(crate) fn matches(&self, entry: &Entry, numbers: &Range<usize>) -> Vec<(usize, Millis)> {
        let Query { selection, since, until, skips_stdout, skips_stderr, .. } = self.query;
        let times = selection.times_of(&entry.log, &self.segment.source);
        if times.is_empty() {
            return Vec::new();
        }
        let mut runs = self.segment.run_of_each_line().enumerate();
        let mut matches = Vec::new();
        for wanted in self.filter.find(&self.segment.text) {
            let Some((number, run)) = runs.find(|(number, _)| *number == wanted) else { break };
            let is_skipped = if run.is_stderr { *skips_stderr } else { *skips_stdout };
            let is_in_time = (*since..=until.unwrap_or(Millis::MAX)).contains(&run.time)
                && times.iter().any(|range| range.contains(&run.time));
            if numbers.contains(&number) && is_in_time && !is_skipped {
                matches.push((number, run.time));
            }
        }
        matches
    }

    /// Returns the matches among some lines, and the lines that a [`ContextFilter`] may need: those near a match,
    /// and those at both ends, which may be near a match in another segment.
    pub(crate) fn candidates(&self, entry: &Entry, numbers: &Range<usize>) -> Vec<Line> {
        let context = self.query.context;
        let matches = self.matches(entry, numbers);
        let source = &self.segment.source;
        if matches.is_empty() && (context == 0 || self.query.selection.times_of(&entry.log, source).is_empty()) {
            return Vec::new();
        }
        let author = Arc::new(Author { log: entry.log.clone(), writer: entry.id.writer, source: source.clone() });
        let end = numbers.end.min(self.segment.line_count());
        // One more line before a match shows the filter that lines were left out.
        let before = if context == 0 { 0 } else { context + 1 };
        let mut upcoming = matches.iter().map(|(number, _)| *number).peekable();
        let mut wanted_until = numbers.start + context;
        let mut lines = Vec::new();
        for (number, (run, text)) in self.segment.lines().enumerate().take(end).skip(numbers.start) {
            let is_match = upcoming.next_if_eq(&number).is_some();
            if is_match {
                wanted_until = number + context + 1;
            }
            let is_near_next = upcoming.peek().map_or(end, |next| *next) <= number + before;
            if number < wanted_until || is_near_next {
                lines.push(Line {
                    author: author.clone(),
                    time: run.time,
                    is_stderr: run.is_stderr,
                    text: String::from_utf8_lossy(text).into_owned(),
                    is_context: !is_match,
                    follows_omission: false,
                });
            }
        }
        lines
    }

    /// Loads the segments in parallel, applies `scan` to each, and passes the results to `take` in order. Stops
    /// when `take` returns false.
    pub(crate) fn for_each<T: Send>(
        &self,
        entries: &[Entry],
        scan: impl Fn(&Scanner<'_>, &Entry) -> T + Sync,
        mut take: impl FnMut(usize, io::Result<T>) -> io::Result<bool>,
    ) -> io::Result<()> {
        let threads = std::thread::available_parallelism().map_or(1, NonZero::get).min(THREADS_MAX).min(entries.len());
        std::thread::scope(|scope| {
            let mut results = Vec::new();
            for thread in 0..threads {
                let (sender, receiver) = mpsc::sync_channel(1);
                results.push(receiver);
                let mut scanner = Scanner::new(self.archive, self.query, &self.filter);
                let scan = &scan;
                std::thread::Builder::new().name("log-scanner".into()).spawn_scoped(scope, move || {
                    for entry in entries.iter().skip(thread).step_by(threads) {
                        if sender.send(scanner.load(entry).map(|()| scan(&scanner, entry))).is_err() {
                            return;
                        }
                    }
                })?;
            }
            for index in 0..entries.len() {
                if !take(index, results[index % threads].recv().map_err(io::Error::other)?)? {
                    break;
                }
            }
            Ok(())
        })
    }
}

/// Keeps the candidates that are near a match of the same writer, like `grep -C`.
pub(crate) struct ContextFilter {
    context: usize,
    writers: BTreeMap<u64, Surroundings>,
}

#[derive(Default)]
struct Surroundings {
    /// The last lines that were not passed on.
    before: VecDeque<Line>,
    has_omitted: bool,
    /// The number of lines that still follow the last match.
    after: usize,
}

impl ContextFilter {
    pub(crate) const fn new(context: usize) -> Self {
        Self { context, writers: BTreeMap::new() }
    }

    /// Takes the next candidates of one writer.
    pub(crate) fn apply(&mut self, candidates: Vec<Line>) -> Vec<Line> {
        let Some(first) = candidates.first().filter(|_| self.context > 0) else { return candidates };
        let state = self.writers.entry(first.author.writer).or_default();
        let mut kept = Vec::new();
        for line in candidates {
            if !line.is_context {
                let start = kept.len();
                kept.extend(state.before.drain(..).chain([line]));
                kept[start].follows_omission = std::mem::take(&mut state.has_omitted);
                state.after = self.context;
            } else if state.after > 0 {
                state.after -= 1;
                kept.push(line);
            } else {
                state.before.push_back(line);
                if state.before.len() > self.context {
                    state.before.pop_front();
                    state.has_omitted = true;
                }
            }
        }
        kept
    }
}
