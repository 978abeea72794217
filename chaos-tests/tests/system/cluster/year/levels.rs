//! Measures everything that a node could leak, charts it, and finds out what keeps growing.

use std::collections::BTreeMap;
use std::path::Path;

use skep_chaos_tests::TestCluster;

use crate::shop::terminal;

/// Prints a value, its unit and its subject in each line.
const MEASURE: &str = r#"
set +e; exec 2>/dev/null
for name in daemon proxy datapath; do
    pid=$(grep -laP "\x00$name\x00.*$DIR/" /proc/*/cmdline | cut -d/ -f3 | tail -1)
    awk -v name=$name '/^RssAnon/ {print $2, "KiB", name} /^Threads/ {print $2, "threads", name}' /proc/$pid/status
    echo $(ls /proc/$pid/fd | wc -l) descriptors $name
done
pid=$(awk '/^PPid/ {print $2}' /proc/$(skep inspect --format '{{.State.Pid}}' $(skep ps -q --filter name=checked))/status)
echo $(awk '/^RssAnon/ {print $2}' /proc/$pid/status) KiB shim
echo $(ls /proc/$pid/fd | wc -l) descriptors shim
echo $(wc -l </proc/self/mountinfo) mounts host
echo $(find /sys/fs/cgroup/$CGROUP /sys/fs/cgroup/memory/$CGROUP -type d | wc -l) cgroups host
echo $(nft list ruleset | wc -l) rules host
echo $(ip -o link | wc -l) interfaces host
cd $DIR
for dir in data/* run exec backups backups/snapshots; do
    du -sxk $dir | awk '{print $1, "KiB", $2}'
    du -sx --inodes $dir | awk '{print $1, "files", $2}'
done
"#;

/// The levels that take more than half a year to reach their limits in `docs/reference/limits.md`.
const LIMITS: [(&str, u64); 6] = [
    ("KiB data/audit.log", 8 << 10),
    ("KiB data/metrics", 40_000),
    ("files data/metrics", 1000),
    // The volume and the cluster's state each have 14 daily, 8 weekly and 12 monthly backups, and 7 manual ones.
    ("files backups/snapshots", 2 * 41),
    // A backup of the state has the images of up to ten releases, of 500 kB each.
    ("KiB backups", 41 * 5000),
    ("files backups", 41 * 20),
];

/// The daily values of each level on the three nodes.
#[derive(Default)]
pub(super) struct Levels(BTreeMap<String, [Vec<u64>; 3]>);

impl Levels {
    /// Adds the values of a day, and writes all values and their charts.
    pub(super) fn measure(&mut self, cluster: &TestCluster) {
        let outputs = cluster
            .hosts()
            .map(|host| terminal(host).ok(&format!("DIR={} CGROUP={}{MEASURE}", host.dir().display(), host.cgroup())));
        self.add_day(&Vec::from_iter(outputs));
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/soak");
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join("year.json"), serde_json::to_vec(&self.0).unwrap()).unwrap();
        std::fs::write(dir.join("year.svg"), self.chart()).unwrap();
    }

    /// Adds the output of [`MEASURE`] on each node. A level that is missing on a day is zero.
    fn add_day(&mut self, outputs: &[impl AsRef<str>]) {
        let today = self.0.values().next().map_or(0, |nodes| nodes[0].len());
        self.0.values_mut().flatten().for_each(|days| days.push(0));
        for (node, output) in outputs.iter().enumerate() {
            for (value, name) in output.as_ref().lines().filter_map(|line| line.split_once(' ')) {
                let nodes = self.0.entry(name.to_owned()).or_insert_with(|| std::array::repeat(vec![0; today + 1]));
                nodes[node][today] = value.parse().unwrap();
            }
        }
    }

    /// Describes the levels that are usually higher in the last quarter than they ever were in the first half.
    pub(super) fn growing(&self) -> Vec<String> {
        let mut found = Vec::new();
        for (name, nodes) in &self.0 {
            // Tasks move between the nodes, so the highest node counts.
            let early = nodes.iter().flat_map(|days| &days[..days.len() / 2]).max().copied().unwrap_or(0);
            let late = nodes.iter().map(|days| median(&days[days.len() * 3 / 4..])).max().unwrap_or(0);
            let noise = early / 10 + if name.starts_with("KiB") { 512 } else { 5 };
            let limit = LIMITS.iter().find(|(limited, _)| limited == name).map_or(early + noise, |(_, limit)| *limit);
            if late > limit {
                found.push(format!("{name}: from {early} to {late}"));
            }
        }
        found
    }

    /// Returns a picture with a chart for each level, and a line for each node.
    fn chart(&self) -> String {
        let height = self.0.len().div_ceil(5) * 110;
        let mut svg = format!(
            "<svg xmlns='http://www.w3.org/2000/svg' width='1250' height='{height}' font-family='sans-serif' font-size='12' style='background:white'>"
        );
        for (place, (name, nodes)) in self.0.iter().enumerate() {
            let top = nodes.iter().flatten().max().copied().unwrap_or(0).max(1);
            svg += &format!(
                "<g transform='translate({} {})'><text y='-5'>{top} {name}</text><rect width='230' height='80' fill='#eee'/>",
                place % 5 * 250 + 10,
                place / 5 * 110 + 20
            );
            for (days, colour) in nodes.iter().zip(["crimson", "teal", "navy"]) {
                let points = days
                    .iter()
                    .enumerate()
                    .map(|(day, value)| format!("{},{}", day * 230 / days.len(), 80 - value * 80 / top));
                svg +=
                    &format!("<polyline fill='none' stroke='{colour}' points='{}'/>", Vec::from_iter(points).join(" "));
            }
            svg += "</g>";
        }
        svg + "</svg>"
    }
}

fn median(values: &[u64]) -> u64 {
    let mut sorted = values.to_vec();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied().unwrap_or(0)
}

#[test]
fn directory_that_stays_is_growth_but_a_temporary_one_is_not() {
    let mut levels = Levels::default();
    for day in 0..20 {
        let directories = match day {
            ..12 => "",
            12 => "9000 KiB data/temporary",
            _ => "9000 KiB data/leaked",
        };
        levels.add_day(&[format!("4 threads daemon\n{directories}")]);
    }

    assert_eq!(levels.growing(), ["KiB data/leaked: from 0 to 9000"]);
}
