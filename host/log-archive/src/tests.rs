use std::fs;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use super::*;
use crate::filter::Filter;
use crate::segment::Segment;

const HOUR: u64 = 3_600_000;
const LIMITS: Limits = Limits { retention: Duration::from_secs(24 * 3600), disk_percent: 100 };

struct Node {
    archive: Archive,
    _dir: tempfile::TempDir,
}

impl Node {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { archive: Archive::new(dir.path().join("logs")), _dir: dir }
    }

    /// Returns the writer for a task of the service `APPLICATION_NAME`.
    fn writer(&self, service: &str, created: u64) -> Writer {
        let application = service.split('_').next().unwrap().to_owned();
        Writer::new(Destination {
            dir: self.archive.dir().to_owned(),
            log: LogName { application, service: service.to_owned(), ..LogName::default() },
            source: Source { created: Millis(created), ..Source::default() },
        })
    }

    /// Writes the lines of a task that then ends, and packs them.
    fn run_task(&self, service: &str, lines: &[(u64, &str)]) {
        let mut writer = self.writer(service, lines[0].0);
        lines.iter().for_each(|(time, text)| write(&mut writer, *time, text));
        drop(writer);
        pack(&self.archive, Packing::All).unwrap();
    }

    fn search(&self, query: Query) -> Vec<String> {
        Search::new(query).unwrap().collect(&self.archive).unwrap().iter().filter_map(describe).collect()
    }

    fn files(&self, dir: &str) -> Vec<PathBuf> {
        let mut paths: Vec<_> =
            fs::read_dir(self.archive.dir().join(dir)).unwrap().map(|it| it.unwrap().path()).collect();
        paths.sort();
        paths
    }
}

fn write(writer: &mut Writer, time: u64, line: &str) {
    writer.add(false, format!("{line}\n").as_bytes(), Millis(time));
    writer.flush();
}

fn describe(reply: &Reply) -> Option<String> {
    match reply {
        Reply::Line(line) => Some(format!("{}{}", if line.follows_omission { "-- " } else { "" }, line.text)),
        Reply::Gap(log, gap) => Some(format!("{:?} in {}", gap.reason, log.service)),
        Reply::Counts(counts) => Some(format!("{counts:?}")),
        Reply::CaughtUp(_) => None,
    }
}

fn grep(pattern: &str) -> Query {
    Query { patterns: vec![pattern.to_owned()], ..Query::default() }
}

#[test]
fn lines_of_ended_and_running_tasks_are_merged_by_time() {
    let node = Node::new();
    node.run_task("shop_web", &[(1, "a"), (4, "d"), (2 * HOUR, "f")]);
    node.run_task("blog_web", &[(3, "c")]);
    let mut running = node.writer("shop_db", 0);
    write(&mut running, 2, "b");
    write(&mut running, 5, "e");
    pack(&node.archive, Packing::All).unwrap();
    assert_eq!(node.files("open").len(), 1, "the segment of a running task stays open");

    assert_eq!(node.search(Query::default()), ["a", "b", "c", "d", "e", "f"]);
    assert_eq!(node.search(Query { since: Millis(2), until: Some(Millis(4)), ..Query::default() }), ["b", "c", "d"]);
    assert_eq!(node.search(Query { tail: Some(4), ..Query::default() }), ["c", "d", "e", "f"]);
    assert_eq!(node.search(Query { tail: Some(2), ..grep("[a-d]") }), ["c", "d"]);
    assert_eq!(node.search(Query { until: Some(Millis(7)), buckets: Some(2), ..grep("[^b]") }), ["[2, 2]"]);
    let selection = Selection { application: Some("blog".into()), ..Selection::default() };
    assert_eq!(node.search(Query { selection, ..Query::default() }), ["c"]);
    let file = fs::read(&node.files("output@shop@shop_web")[0]).unwrap();
    assert_eq!(zstd::decode_all(&file[..]).unwrap(), b"a\nd\n", "other programs can read a segment");
}

#[test]
fn long_lines_stay_whole_although_the_streams_alternate() {
    let node = Node::new();
    let mut writer = node.writer("shop_web", 0);
    for _ in 0..100 {
        writer.add(false, &[b'x'; 30_000], Millis(1));
        writer.add(true, b"e", Millis(1));
        writer.flush();
    }
    writer.finish(Millis(2));
    assert_eq!(node.search(Query::default()), ["x".repeat(3_000_000), "e".repeat(100)]);
    assert_eq!(node.search(Query { skips_stdout: true, ..Query::default() }), ["e".repeat(100)]);
}

#[test]
fn context_comes_from_the_same_task_and_crosses_segments() {
    let node = Node::new();
    let texts = ["1", "2", "3", "hit", "5", "6", "7", "8", "9", "hit", "hit", "12", "13", "14"];
    // Each step between the lines makes segments of another length.
    for step in [1, HOUR / 4, HOUR / 2, 2 * HOUR] {
        let service = format!("shop_{step}");
        node.run_task(&service, &(1..).map(|number| number * step).zip(texts).collect::<Vec<_>>());
        node.run_task(&service, &[(4 * step, "other task")]);
        let selection = Selection { services: vec![(service, None)], ..Selection::default() };
        let found = node.search(Query { selection, context: 2, ..grep("hit") });
        assert_eq!(found, ["-- 2", "3", "hit", "5", "6", "-- 8", "9", "hit", "hit", "12", "13"], "{step}");
    }
}

#[test]
fn patterns_and_conditions_apply_to_single_lines() {
    let text = b"a\n\nb z\r\n{\"level\":\"ERROR\",\"http\":{\"status\":502}}\n{\"level\":\"info\",\"msg\":\"error\",\"a.b\":\"x\\/y\"}\na z\n";
    let find = |pattern: &[&str], condition: &[&str]| {
        let own = |texts: &[&str]| texts.iter().map(ToString::to_string).collect::<Vec<_>>();
        Filter::new(&own(pattern), &own(condition)).map(|filter| filter.find(text))
    };
    for (pattern, expected) in
        [("^$", &[1][..]), ("z$", &[2, 5]), ("^a[^q]*z", &[5]), (r"a\s+b", &[]), ("", &[0, 1, 2, 3, 4, 5])]
    {
        assert_eq!(find(&[pattern], &[]).unwrap(), expected, "{pattern}");
    }
    for (condition, expected) in [
        ("level=error", &[3][..]),
        ("level != error", &[4]),
        ("http.status>=500", &[3]),
        ("http.status<502", &[]),
        ("a.b=x/y", &[4]),
    ] {
        assert_eq!(find(&[], &[condition]).unwrap(), expected, "{condition}");
    }
    let coloured = Filter::new(&["^KeyError: x".to_owned()], &[]).unwrap();
    assert_eq!(coloured.find(b"\x1b[\n\x1b[1;31mKeyError\x1b[0m: x\n"), [1]);
    assert_eq!(find(&["("], &[]).unwrap_err(), "invalid regular expression \"(\": unclosed group");
    for invalid in ["level", "=error", "level==error", "status>high", "level!error"] {
        assert!(find(&[], &[invalid]).is_err(), "{invalid}");
    }
}

#[test]
fn release_has_its_own_tasks_and_the_unchanged_ones_of_its_time() {
    let node = Node::new();
    node.run_task("shop_db", &[(1, "db 1"), (15, "db 2"), (25, "db 3")]);
    node.run_task("shop_web", &[(1, "web 1"), (11, "web 1 stops")]);
    node.run_task("shop_web", &[(10, "web 2"), (21, "web 2 stops")]);
    node.run_task("shop_web", &[(20, "web 3")]);
    let web = || ["shop_web".to_owned()].into();
    let period = Period { start: Millis(10), end: Some(Millis(20)), replaced_at_start: web(), replaced_at_end: web() };
    let selection = Selection { periods: Some(vec![period]), ..Selection::default() };
    assert_eq!(node.search(Query { selection, ..Query::default() }), ["web 2", "db 2", "web 2 stops"]);
}

#[test]
fn noisy_services_only_lose_their_own_lines_and_the_search_says_so() {
    let node = Node::new();
    node.run_task("shop_db", &[(1, "oldest")]);
    node.run_task("blog_web", &[(2, "old"), (2 * HOUR, "also old")]);
    for hour in 1..=20 {
        node.run_task("shop_web", &[(hour * HOUR, "noise")]);
        // Many small services do not get more room than one large one.
        node.run_task(&format!("spam_{hour}"), &[(hour * HOUR, "noise")]);
    }
    enforce(&node.archive, LIMITS, 15 * 4096, Millis(20 * HOUR)).unwrap();
    assert_eq!(node.search(grep("old")).iter().filter(|line| line.contains("old")).count(), 3);
    assert!(node.search(grep("noise")).iter().filter(|line| *line == "noise").count() <= 12);

    let of = |service: &str, since| {
        let selection = Selection { services: vec![(service.to_owned(), None)], ..Selection::default() };
        node.search(Query { selection, since: Millis(since), ..Query::default() })
    };
    assert_eq!(of("shop_web", 1)[0], "Space in shop_web");
    assert_eq!(of("shop_web", 20 * HOUR), ["noise"]);
    enforce(&node.archive, LIMITS, u64::MAX, Millis(25 * HOUR)).unwrap();
    assert_eq!(of("blog_web", 1), ["Age in blog_web", "also old"]);
    for days in [3, 6] {
        enforce(&node.archive, LIMITS, u64::MAX, Millis(days * 24 * HOUR)).unwrap();
    }
    assert_eq!(node.archive.logs().unwrap(), []);
}

#[test]
fn power_cut_only_costs_the_last_lines() {
    let node = Node::new();
    node.run_task("shop_web", &[(1, "packed")]);
    let mut writer = node.writer("shop_web", 0);
    ["one", "two"].iter().for_each(|line| write(&mut writer, 2, line));
    drop(writer);
    let path = node.files("open").remove(0);
    let whole = fs::read(&path).unwrap();
    for len in 0..whole.len() {
        for zeros in [0, whole.len() - len] {
            fs::write(&path, [&whole[..len], &vec![0; zeros]].concat()).unwrap();
            let found = node.search(Query::default());
            assert!(found == ["packed"] || found == ["packed", "one"], "{len}: {found:?}");
        }
    }

    // The cut may also come between packing a segment and deleting it.
    fs::write(&path, &whole).unwrap();
    pack(&node.archive, Packing::All).unwrap();
    fs::write(&path, &whole).unwrap();
    assert_eq!(node.search(Query::default()), ["packed", "one", "two"]);

    let first = node.files("output@shop@shop_web").remove(0);
    let mut bytes = fs::read(&first).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(first, bytes).unwrap();
    assert_eq!(node.search(Query::default()), ["Damaged in shop_web", "one", "two"]);
}

#[test]
fn writer_without_a_daemon_does_not_fill_the_disk() {
    let node = Node::new();
    let mut writer = node.writer("shop_web", 0);
    (1..=70).for_each(|number| write(&mut writer, number * 2 * HOUR, "early"));
    assert_eq!(node.files("open").len(), 64);
    pack(&node.archive, Packing::All).unwrap();
    write(&mut writer, 200 * HOUR, "late");
    assert_eq!(node.search(grep("late")), ["Backlog in shop_web", "late"]);
}

#[test]
fn clock_that_steps_back_loses_no_line() {
    let node = Node::new();
    node.run_task("shop_web", &[(HOUR, "a"), (HOUR - 5, "b"), (7, "c")]);
    assert_eq!(node.search(Query::default()), ["c", "a", "b"]);
}

/// Runs a step at each `flush` of a search, and ends the search after the last one.
struct Steps<F> {
    step: F,
    received: Vec<u8>,
}

impl<F: FnMut() -> bool> Write for Steps<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.received.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        if (self.step)() { Ok(()) } else { Err(io::ErrorKind::BrokenPipe.into()) }
    }
}

#[test]
fn follower_gets_each_line_once_while_segments_are_packed() {
    let node = Node::new();
    let mut writer = node.writer("shop_web", 0);
    write(&mut writer, 0, "0");
    let mut steps = 0..;
    let step = || {
        let step = steps.next().unwrap();
        for number in (1..=5).map(|index| 5 * step + index).filter(|number| *number < 60) {
            write(&mut writer, number * HOUR / 3, &number.to_string());
        }
        if step % 2 == 0 {
            pack(&node.archive, Packing::Superseded).unwrap();
        }
        step < 14
    };
    let mut out = Steps { step, received: Vec::new() };
    Search::new(Query { follow: true, ..Query::default() }).unwrap().write(&node.archive, &mut out).unwrap_err();
    let replies = String::from_utf8(out.received).unwrap();
    let lines: Vec<_> = replies.lines().filter_map(|line| describe(&decode_reply(line).unwrap())).collect();
    assert_eq!(lines, (0..60).map(|number| number.to_string()).collect::<Vec<_>>());
}

#[test]
fn handover_can_be_repeated_and_notices_a_cut_off_transfer() {
    let (leaving, staying) = (Node::new(), Node::new());
    leaving.run_task("shop_web", &[(1, "a")]);
    staying.run_task("shop_web", &[(2, "b")]);
    let mut writer = leaving.writer("shop_web", 0);
    let former = FormerNode { id: "1".into(), name: "../n1".into() };
    let import = |mut tar: &[u8]| import(&staying.archive, &former, &mut tar, &mut |_| Ok(()));
    for (time, line) in [(3, "c"), (4, "d")] {
        write(&mut writer, time, line);
        let mut tar = Vec::new();
        export(&leaving.archive, &mut tar).unwrap();
        for len in (0..tar.len() - 1536).step_by(256) {
            import(&tar[..len]).unwrap_err();
        }
        import(&tar).unwrap();
    }
    assert_eq!(staying.search(Query::default()), ["a", "b", "c", "d"]);
    assert_eq!(staying.files("output@shop@shop_web").len(), 1);
}

#[test]
fn fuzz_segments() {
    bolero::check!().with_iterations(1_000).for_each(|bytes: &[u8]| {
        let mut decompressor = Default::default();
        let mut segment = Segment::default();
        drop(segment.unpack(bytes, &mut decompressor, |_| true));
        segment.read_records(bytes);
        let mut copy = Segment::default();
        copy.unpack(&segment.pack().unwrap(), &mut decompressor, |_| true).unwrap();
        assert!(
            segment.lines().map(|(run, text)| (run.time, text)).eq(copy.lines().map(|(run, text)| (run.time, text)))
        );

        let text = String::from_utf8_lossy(bytes);
        let (condition, lines) = text.split_once('\n').unwrap_or_default();
        if let Ok(filter) = Filter::new(&[], &[condition.to_owned()]) {
            filter.find(lines.as_bytes());
        }
    });
}
