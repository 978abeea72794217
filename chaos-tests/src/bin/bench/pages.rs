//! Writes the tables of `docs/PERFORMANCE.md` and the README's chart.

use std::fmt::Write as _;
use std::fs;
use std::process::Command;

use skep_chaos_tests::repository;

use crate::results::{Figure, SKEP, figures, rounded};

/// The figures in the chart, with their shorter titles.
const CHARTED: [(&str, &str); 7] = [
    (crate::swarm::SERVICE_START, "Start a service"),
    (crate::swarm::SCALE_UP, "Scale to 100 tasks"),
    (crate::swarm::LEADER_KILLED, "Pause after the leader dies"),
    ("writes per second, 64 at a time", "Writes per second"),
    (crate::swarm::LOST_NODE, "Replace a lost node's tasks"),
    (crate::swarm::IDLE_MEMORY, "Memory of an idle manager"),
    (crate::engine::RUN, "docker run --rm"),
];
/// The length of the longer bar of each pair, in pixels.
const BAR_LEN: f64 = 400.0;
const PAIR_HEIGHT: usize = 44;

/// One measurement of Skep, next to one baseline.
struct Row {
    benchmark: &'static str,
    skep: Figure,
    baseline: Option<Figure>,
}

fn rows_of(benchmark: &'static str) -> Vec<Row> {
    let (own, baselines): (Vec<_>, Vec<_>) = figures(benchmark).into_iter().partition(|figure| figure.subject == SKEP);
    let mut rows = Vec::new();
    for skep in own {
        let is_same = |figure: &Figure| figure.what == skep.what;
        let mut compared: Vec<_> = baselines.iter().filter(|it| is_same(it)).cloned().map(Some).collect();
        if compared.is_empty() {
            compared.push(None);
        }
        for baseline in compared {
            rows.push(Row { benchmark, skep: skep.clone(), baseline });
        }
    }
    rows
}

/// Replaces the text between the page's comments `<!-- TABLE -->` and `<!-- end -->`, and writes the chart.
/// `benchmarks` are pairs of a table and a benchmark.
pub(crate) fn write(benchmarks: &[(&'static str, &'static str)]) {
    let path = repository().join("docs/PERFORMANCE.md");
    let mut page = fs::read_to_string(&path).expect("the page exists");
    replace(&mut page, "machine", &describe_machine());
    let mut all = Vec::new();
    for group in benchmarks.chunk_by(|a, b| a.0 == b.0) {
        let rows: Vec<Row> = group.iter().flat_map(|(_, benchmark)| rows_of(benchmark)).collect();
        replace(&mut page, group[0].0, &table(&rows));
        all.extend(rows);
    }
    fs::write(path, page).expect("the page is writable");
    fs::write(repository().join("docs/performance.svg"), chart(&all)).expect("the directory is writable");
}

fn replace(page: &mut String, name: &str, text: &str) {
    let marker = format!("<!-- {name} -->\n");
    let start = page.find(&marker).unwrap_or_else(|| panic!("the page lacks {marker}")) + marker.len();
    let len = page[start..].find("<!-- end -->").expect("each table has an end");
    page.replace_range(start..start + len, &format!("\n{text}\n"));
}

fn describe_machine() -> String {
    let script = "echo \"Measured on $(date +%F), on $(nproc) cores ($(uname -m)) with \
                  $(free -g | awk '/^Mem/ { print $2 }') GiB and Linux $(uname -r | cut -d . -f 1,2).\"";
    let output = Command::new("sh").args(["-c", script]).output().expect("a shell runs");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn table(rows: &[Row]) -> String {
    let has_baseline = rows.iter().any(|row| row.baseline.is_some());
    let line = |cells: [String; 5]| {
        let is_shown = [true, true, has_baseline, has_baseline, true];
        let shown: Vec<String> = cells.into_iter().zip(is_shown).filter(|it| it.1).map(|it| it.0).collect();
        format!("| {} |\n", shown.join(" | "))
    };
    let mut text = line(["measurement", "Skep", "baseline", "ratio", "benchmark"].map(Into::into));
    text += &line(["---"; 5].map(Into::into));
    for Row { benchmark, skep, baseline } in rows {
        let ratio = baseline.as_ref().map(|baseline| match skep.advantage_over(baseline) {
            worse @ ..0.995 => format!("**{worse:.2}**"),
            better => rounded(better),
        });
        text += &line([
            skep.what.clone(),
            skep.in_detail(None),
            baseline.as_ref().map(|it| it.in_detail(Some(&it.subject))).unwrap_or_default(),
            ratio.unwrap_or_default(),
            format!("`{benchmark}`"),
        ]);
    }
    text
}

/// Draws the bars of Skep and of its best peer for each of [`CHARTED`]. The colours work on light and on dark pages.
fn chart(rows: &[Row]) -> String {
    let height = CHARTED.len() * PAIR_HEIGHT + 30;
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='760' height='{height}' viewBox='0 0 760 {height}' \
         font-family='sans-serif' font-size='13' fill='#768390'>\n"
    );
    for (index, (what, title)) in CHARTED.into_iter().enumerate() {
        let pairs = rows.iter().filter(|row| row.skep.what == what);
        let pairs = pairs.filter_map(|row| Some((&row.skep, row.baseline.as_ref()?)));
        let strongest = pairs.min_by(|a, b| a.0.advantage_over(a.1).total_cmp(&b.0.advantage_over(b.1)));
        let (own, baseline) = strongest.unwrap_or_else(|| panic!("{what} has no baseline"));
        let top = index * PAIR_HEIGHT + 4;
        // Writing to a string cannot fail.
        let _ = writeln!(svg, "<text x='200' y='{}' text-anchor='end'>{title}</text>", top + 21);
        for (figure, y, colour) in [(own, top, "#e0a010"), (baseline, top + 17, "#768390")] {
            let len = (BAR_LEN * figure.value / own.value.max(baseline.value)).max(1.0);
            let _ = writeln!(
                svg,
                "<rect x='210' y='{y}' width='{len:.0}' height='15' fill='{colour}'/>\
                 <text x='{:.0}' y='{}'>{figure}  {}</text>",
                216.0 + len,
                y + 12,
                figure.subject.split(',').next().unwrap_or_default()
            );
        }
    }
    svg + &format!(
        "<text x='210' y='{}'>Skep and the best peer, on one machine. Shorter is better, except for writes.</text>\n</svg>\n",
        height - 8
    )
}
