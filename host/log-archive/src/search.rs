//! Answers a query: the gaps, then the past lines in order of time, then the new lines.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::io::{self, Write};
use std::time::{Duration, SystemTime};

use skep_units::Timestamp;

use crate::files::{Archive, Entry};
use crate::filter::Filter;
use crate::follower::Follower;
use crate::names::{Gap, GapReason, Millis, SegmentId};
use crate::query::{CONTEXT_MAX, Query, Reply};
use crate::scan::{ContextFilter, Scanner};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const BUCKETS_MAX: usize = 1000;

/// A valid query.
#[derive(Debug)]
pub struct Search {
    query: Query,
    filter: Filter,
}

/// Receives the replies. `flush` is called after each segment, and ends the search if it fails.
trait Sink {
    fn send(&mut self, reply: Reply) -> io::Result<()>;
    fn flush(&mut self) -> io::Result<()>;
}

impl Sink for &mut dyn Write {
    fn send(&mut self, reply: Reply) -> io::Result<()> {
        let mut line = serde_json::to_vec(&reply)?;
        line.push(b'\n');
        self.write_all(&line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Write::flush(self)
    }
}

impl Sink for Vec<Reply> {
    fn send(&mut self, reply: Reply) -> io::Result<()> {
        self.push(reply);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Parses a line that [`Search::write`] has written.
pub fn decode_reply(line: &str) -> serde_json::Result<Reply> {
    serde_json::from_str(line)
}

impl Search {
    /// Returns a message for the user if the query is invalid.
    pub fn new(query: Query) -> Result<Self, String> {
        if query.context > CONTEXT_MAX {
            return Err(format!("invalid context {}: must be at most {CONTEXT_MAX} lines", query.context));
        }
        if query.until.is_some_and(|until| until < query.since) {
            return Err("--since is later than --until: for the day before yesterday, use --since 2d --until 1d".into());
        }
        if query.buckets.is_some_and(|count| !(1..=BUCKETS_MAX).contains(&count) || query.until.is_none()) {
            return Err(format!("a histogram needs an end, and 1 to {BUCKETS_MAX} buckets"));
        }
        Ok(Self { filter: Filter::new(&query.patterns, &query.conditions)?, query })
    }

    /// Writes each [`Reply`] as a line of JSON. With [`Query::follow`], it only returns when `out` fails. It
    /// flushes `out` regularly, so that is where `out` should notice that its reader has left.
    pub fn write(&self, archive: &Archive, mut out: &mut dyn Write) -> io::Result<()> {
        self.run(archive, &mut out)
    }

    /// Returns all replies. The query must not follow the logs.
    pub fn collect(&self, archive: &Archive) -> io::Result<Vec<Reply>> {
        assert!(!self.query.follow);
        let mut replies = Vec::new();
        self.run(archive, &mut replies).map(|()| replies)
    }

    fn run(&self, archive: &Archive, out: &mut dyn Sink) -> io::Result<()> {
        let began = Timestamp::from_system(SystemTime::now()).into();
        let query = &self.query;
        let scanner = || Scanner::new(archive, query, &self.filter);
        let listing = archive.list(&|log| query.selection.has_log(log))?;
        let mut follower = query.follow.then(|| Follower::new(archive, &query.selection, scanner(), &listing));

        let until = query.until.unwrap_or(Millis::MAX);
        let is_in_time = |entry: &&Entry| entry.id.first <= until && last_of(entry) >= query.since;
        let mut past = Past {
            entries: listing.segments.values().filter(is_in_time).cloned().collect(),
            line_counts: BTreeMap::new(),
        };
        if let Some(follower) = &follower {
            past.line_counts = past.entries.iter().map(|entry| (entry.id, follower.past_lines(entry.id))).collect();
        }
        let since = match query.tail {
            Some(count) => past.narrow_to_tail(&scanner(), count, out)?.max(query.since),
            None => query.since,
        };
        for (log, gap) in listing.gaps {
            // Nobody who asks for all lines needs to hear that old ones have expired.
            let is_expected = gap.reason == GapReason::Age && query.since == Millis(0);
            if gap.first <= until && gap.last >= since && !is_expected {
                out.send(Reply::Gap(log, gap))?;
            }
        }

        let mut context = ContextFilter::new(query.context);
        if let Some(buckets) = query.buckets {
            past.count(&scanner(), query.since..=until, buckets, out)?;
        } else {
            let narrowed = Query { since, ..query.clone() };
            past.send(&Scanner::new(archive, &narrowed, &self.filter), &mut context, out)?;
        }
        out.send(Reply::CaughtUp(began))?;

        while let Some(follower) = &mut follower {
            out.flush()?;
            let mut lines: Vec<_> = follower.poll()?.into_iter().flat_map(|batch| context.apply(batch)).collect();
            if lines.is_empty() {
                std::thread::sleep(POLL_INTERVAL);
            }
            lines.sort_by_key(|line| line.time);
            lines.into_iter().try_for_each(|line| out.send(Reply::Line(line)))?;
        }
        Ok(())
    }
}

fn last_of(entry: &Entry) -> Millis {
    entry.last.unwrap_or(Millis::MAX)
}

/// The segments with the past lines of a search.
struct Past {
    /// Sorted by their first lines.
    entries: Vec<Entry>,
    /// The number of lines at which a follower takes over. Empty without one.
    line_counts: BTreeMap<SegmentId, usize>,
}

impl Past {
    fn lines_of(&self, entry: &Entry) -> std::ops::Range<usize> {
        0..self.line_counts.get(&entry.id).copied().unwrap_or(usize::MAX)
    }

    /// Reads backwards until it has seen `count` matches. Drops the older segments, and returns the time of the
    /// earliest of these matches. Returns zero if there are fewer.
    fn narrow_to_tail(&mut self, scanner: &Scanner<'_>, count: usize, out: &mut dyn Sink) -> io::Result<Millis> {
        if count == 0 {
            self.entries.clear();
            return Ok(Millis::MAX);
        }
        let mut newest_first = self.entries.clone();
        newest_first.sort_by_key(|entry| Reverse(last_of(entry)));
        let mut latest = BinaryHeap::new();
        let mut start = Millis(0);
        let scan = |scanner: &Scanner<'_>, entry: &Entry| scanner.matches(entry, &self.lines_of(entry));
        scanner.for_each(&newest_first, scan, |index, matches| {
            // The second pass reports a file that cannot be read.
            for (_, time) in matches.unwrap_or_default().into_iter().rev().take(count) {
                latest.push(Reverse(time));
                if latest.len() > count {
                    latest.pop();
                }
            }
            if let Some(Reverse(time)) = latest.peek().filter(|_| latest.len() == count) {
                start = *time;
            }
            out.flush()?;
            Ok(newest_first.get(index + 1).is_some_and(|next| last_of(next) >= start))
        })?;
        self.entries.retain(|entry| last_of(entry) >= start);
        Ok(start)
    }

    fn send(&self, scanner: &Scanner<'_>, context: &mut ContextFilter, out: &mut dyn Sink) -> io::Result<()> {
        // The lines that a later segment may still precede, by their time and their arrival.
        let mut waiting = BTreeMap::new();
        let mut arrivals = 0_u64..;
        let scan = |scanner: &Scanner<'_>, entry: &Entry| scanner.candidates(entry, &self.lines_of(entry));
        scanner.for_each(&self.entries, scan, |index, candidates| {
            for line in context.apply(or_gap(candidates, &self.entries[index], out)?) {
                waiting.insert((line.time, arrivals.next()), line);
            }
            let next = self.entries.get(index + 1).map_or(Millis::MAX, |entry| entry.id.first);
            while let Some(first) = waiting.first_entry().filter(|first| first.key().0 <= next) {
                out.send(Reply::Line(first.remove()))?;
            }
            out.flush().map(|()| true)
        })
    }

    fn count(
        &self,
        scanner: &Scanner<'_>,
        times: std::ops::RangeInclusive<Millis>,
        buckets: usize,
        out: &mut dyn Sink,
    ) -> io::Result<()> {
        let span = u128::from(times.end().0 - times.start().0) + 1;
        let mut counts = vec![0; buckets];
        let scan = |scanner: &Scanner<'_>, entry: &Entry| scanner.matches(entry, &self.lines_of(entry));
        scanner.for_each(&self.entries, scan, |index, matches| {
            for (_, time) in or_gap(matches, &self.entries[index], out)? {
                counts[(u128::from(time.0 - times.start().0) * buckets as u128 / span) as usize] += 1;
            }
            out.flush().map(|()| true)
        })?;
        out.send(Reply::Counts(counts))
    }
}

/// Returns the result for a segment, or sends a gap if it could not be read.
fn or_gap<T>(result: io::Result<Vec<T>>, entry: &Entry, out: &mut dyn Sink) -> io::Result<Vec<T>> {
    result.or_else(|error| {
        let reason = if error.kind() == io::ErrorKind::NotFound { GapReason::Space } else { GapReason::Damaged };
        let gap = Gap { first: entry.id.first, last: entry.last.unwrap_or(entry.id.first), reason };
        out.send(Reply::Gap(entry.log.clone(), gap)).map(|()| Vec::new())
    })
}
