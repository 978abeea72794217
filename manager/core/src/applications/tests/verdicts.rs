//! Tests releases whose tasks run, but do not listen, or fail their requests.

use skep_model::condition::{Condition, ConditionKind};
use skep_model::task::StartSign;

use super::super::failing_requests::{RequestSample, Requests, SAMPLE_PERIOD};
use super::*;
use skep_orchestrator::listening::{Novelty, closed_port};

/// Returns a cluster in which a task listens on the numbers in the name of its image.
fn listening_cluster() -> World {
    let mut world = deployed();
    world.on_start = |task| {
        let image = &task.spec.container.image;
        task.status.listening_ports = image.split('-').filter_map(|word| word.parse().ok()).collect();
        task.status.start_sign =
            Some(if image.starts_with("exposed") { StartSign::ExposedPort } else { StartSign::Process });
    };
    world
}

fn routed(image: &str, port: u16) -> Vec<ServiceSpec> {
    vec![starting_first(written("api", image, &format!("shop.test:{port}")))]
}

/// Deploys, and returns the number of seconds until the rollout and any rollback have ended.
fn timed_up(world: &mut World, services: Vec<ServiceSpec>) -> u64 {
    let start = world.now;
    up(world, services);
    world.now.since(start).as_secs()
}

#[test]
fn old_task_serves_until_the_new_one_opens_the_port_of_its_route() {
    let mut world = listening_cluster();
    up(&mut world, routed("22-80", 80));
    let slow = deployment(&world, routed("22", 80));
    submit(&mut world, slow).unwrap();
    watch(&mut world, 250);
    check(&world, &["Deploying; api:22 api:22-80"]);

    let mut task = Task::clone(world.tables.tasks.iter().find(|task| task.spec.container.image == "22").unwrap());
    task.status.listening_ports.push(80);
    world.write(vec![Action::Update(task.into())]);
    finish(&mut world);
    check(&world, &["at 3;", "Succeeded; api:22 worker"]);
}

#[test]
fn release_with_a_wrong_port_is_rolled_back() {
    let mut world = listening_cluster();
    up(&mut world, routed("80", 80));
    assert!(timed_up(&mut world, routed("80", 81)) < 20, "a task that has started needs no time");
    check(&world, &["at 2;", "port 81); api:80 worker"]);
    assert!(timed_up(&mut world, routed("90", 80)) >= 300);
    check(&world, &["at 2;", "port 80); api:80 worker"]);
}

#[test]
fn port_that_only_the_image_names_delays_one_release_and_fails_none() {
    let mut world = listening_cluster();
    assert!(timed_up(&mut world, vec![service("queue", "exposed")]) >= 120);
    assert!(timed_up(&mut world, vec![service("queue", "exposed-again")]) < 20);
    check(&world, &["at 3; Succeeded Succeeded Succeeded;"]);
}

/// A site with a first release, and the requests that it has got.
struct Site {
    world: World,
    samples: Vec<(Timestamp, RequestSample)>,
    has_plain_failure: bool,
    /// Whether the failed requests ask for the start page, and whether the served ones do.
    start_page_fails: bool,
    start_page_works: bool,
}

/// Returns requests of many clients.
const fn many(count: u64) -> Requests {
    Requests { count, only_client: None }
}

impl Site {
    /// Runs release 2, in which `failed` of 20 requests fail, and then deploys release 3.
    fn released_after(failed: u64) -> Self {
        let mut world = deployed();
        up(&mut world, routed("2", 80));
        watch(&mut world, 310);
        let mut released = Self {
            world,
            samples: Vec::new(),
            has_plain_failure: true,
            start_page_fails: false,
            start_page_works: true,
        };
        released.visit(12, many(20 - failed), many(failed));
        up(&mut released.world, routed("3", 80));
        watch(&mut released.world, 1);
        released
    }

    /// Lets periods with these requests pass.
    fn visit(&mut self, periods: u32, served: Requests, failed: Requests) {
        for _ in 0..periods {
            let start_page_served = if self.start_page_works { served.count } else { 0 };
            let start_page_failed = if self.start_page_fails { failed.count } else { 0 };
            let has_plain_failure = self.has_plain_failure;
            let sample =
                RequestSample { age_secs: 0, served, failed, has_plain_failure, start_page_served, start_page_failed };
            self.samples.push((self.world.now, sample));
            watch(&mut self.world, SAMPLE_PERIOD.as_secs());
            let aged = self
                .samples
                .iter()
                .map(|&(start, sample)| RequestSample { age_secs: self.world.now.since(start).as_secs(), ..sample });
            let samples = [(self.world.tables.services.by_name("api").unwrap().id, aged.collect())].into();
            execute(&mut self.world, Command::ReportRequests { samples }).unwrap();
        }
    }
}

#[test]
fn release_is_rolled_back_only_if_clearly_more_requests_fail() {
    let of_one_client = |count| Requests { count, only_client: Some([10, 0, 0, 1].into()) };
    for (case, failed_before, periods, served, failed, current) in [
        ("all fail", 0, 4, many(0), many(20), "at 4;"),
        ("one page in five fails", 0, 4, many(16), many(4), "at 4;"),
        ("the only visitor gets errors", 0, 4, many(0), of_one_client(5), "at 4;"),
        ("a few fail", 0, 20, many(99), many(1), "at 3;"),
        ("about as many have failed before", 4, 20, many(14), many(6), "at 3;"),
        ("an outage has begun before", 20, 20, many(0), many(20), "at 3;"),
        ("a burst", 0, 2, many(0), many(500), "at 3;"),
        ("a quiet night", 0, 3, many(0), many(1), "at 3;"),
        ("a scanner", 0, 20, many(5), of_one_client(100), "at 3;"),
    ] {
        let mut site = Site::released_after(failed_before);
        site.visit(periods, served, failed);
        site.visit(6, many(20), many(0));
        assert!(state(&site.world).starts_with(current), "{case}: {}", state(&site.world));
        let alerts = events(&site.world).concat();
        assert_eq!(alerts.contains("%), and 0 of 240 before the release"), current == "at 4;", "{case}: {alerts}");
    }
}

#[test]
fn requests_do_not_count_while_another_service_is_down() {
    let mut site = Site::released_after(0);
    let id = site.world.tables.services.by_name("worker").unwrap().id;
    execute(&mut site.world, Command::StopService { id }).unwrap();
    site.visit(10, many(0), many(20));
    let version = site.world.tables.services.get(id).unwrap().meta.version;
    execute(&mut site.world, Command::StartService { id, version }).unwrap();
    site.visit(2, many(0), many(20));
    check(&site.world, &["at 3;"]);
    site.visit(6, many(0), many(20));
    check(&site.world, &["at 4;"]);
}

#[test]
fn release_is_not_blamed_for_the_condition_of_a_node() {
    let mut site = Site::released_after(0);
    let worker = site.world.tables.services.by_name("worker").unwrap().id;
    let task = site.world.tables.tasks_of_service(worker).find(|task| task.is_runnable()).unwrap();
    let node = u128::from_be_bytes(task.node_id.unwrap().to_bytes());

    site.world.node(node, |node| node.description.conditions = [(ConditionKind::Dns, Condition::default())].into());
    site.visit(10, many(0), many(20));
    site.visit(3, many(20), many(0));
    site.world.node(node, |node| node.description.conditions.clear());
    site.visit(3, many(20), many(0));
    check(&site.world, &["at 3;"]);

    site.visit(6, many(0), many(20));
    check(&site.world, &["at 4;"]);
}

#[test]
fn failures_during_a_condition_do_not_count_after_it() {
    let mut site = Site::released_after(0);
    let set_conditions = |site: &mut Site, kinds: &[ConditionKind]| {
        let conditions = || kinds.iter().map(|&kind| (kind, Condition::default())).collect();
        (1..=2).for_each(|number| site.world.node(number, |node| node.description.conditions = conditions()));
    };
    set_conditions(&mut site, &[ConditionKind::Dns]);
    site.visit(10, many(0), many(20));
    set_conditions(&mut site, &[]);
    site.visit(1, many(1), many(0));
    check(&site.world, &["at 3;"]);
}

#[test]
fn only_visitor_cannot_roll_a_release_back_with_a_cookie() {
    let visitor = |count| Requests { count, only_client: Some([10, 0, 0, 1].into()) };
    let mut site = Site { has_plain_failure: false, ..Site::released_after(0) };
    site.samples.iter_mut().for_each(|(_, sample)| sample.served = visitor(20));
    site.visit(10, many(0), visitor(20));
    check(&site.world, &["at 3;"]);
}

#[test]
fn monitoring_window_goes_on_after_a_failed_hotfix() {
    let mut released = Site::released_after(0);
    released.visit(2, many(0), many(20));
    up(&mut released.world, routed("bad", 80));
    released.visit(10, many(0), many(20));
    check(&released.world, &["at 5;", "; api:2 worker"]);
}

#[test]
fn failed_hotfix_stays_if_an_older_release_has_stopped_working() {
    let mut world = deployed();
    up(&mut world, vec![service("api", "dies-after-8")]);
    world.pass(Duration::from_secs(3600));
    watch(&mut world, 60);
    up(&mut world, vec![service("worker", "bad")]);
    check(&world, &["at 2;", "worker:1"]);
    up(&mut world, vec![service("api", "bad")]);
    check(&world, &["at 4;", "was already failing in release 2"]);
}

#[test]
fn scanner_on_a_quiet_site_causes_no_rollback() {
    let mut released = Site { has_plain_failure: false, ..Site::released_after(0) };
    released.visit(10, many(0), Requests { count: 20, only_client: Some([10, 0, 0, 1].into()) });
    check(&released.world, &["at 3;"]);
}

#[test]
fn service_that_was_crashing_before_does_not_excuse_a_release() {
    let mut released = Site::released_after(0);
    up(&mut released.world, vec![service("worker", "dies-after-8")]);
    released.world.pass(Duration::from_secs(3600));
    released.visit(12, many(20), many(0));
    up(&mut released.world, routed("5", 80));
    released.visit(10, many(0), many(20));
    check(&released.world, &["at 6;", "requests to service api have failed"]);
}

#[test]
fn published_port_is_only_required_if_one_was_open() {
    let publishing = |image, port: u16| vec![written("queue", image, &format!("9000:{port}"))];
    let mut world = listening_cluster();
    up(&mut world, publishing("debugger", 5678));
    assert!(timed_up(&mut world, publishing("debugger-again", 5678)) < 20);
    up(&mut world, publishing("80", 80));
    up(&mut world, publishing("80", 81));
    check(&world, &["at 4; Succeeded Succeeded Succeeded Succeeded (", "port 81)"]);
}

#[test]
fn wrong_port_is_found_before_the_task_has_its_new_route() {
    let mut world = listening_cluster();
    up(&mut world, routed("80", 80));
    let task = world.tables.tasks.iter().find(|task| task.spec.container.image == "80").unwrap();
    let closed = closed_port(&routed("80", 81)[0], None, task, Novelty::Spec, world.now);
    assert_eq!(closed.and_then(|closed| closed.port), Some(81));
}

#[test]
fn visitors_behind_one_address_count_if_the_start_page_works_for_nobody() {
    for (start_page_works, current) in [(true, "at 3;"), (false, "at 4;")] {
        let mut released = Site { start_page_fails: true, start_page_works, ..Site::released_after(0) };
        released.visit(8, many(2), Requests { count: 20, only_client: Some([10, 0, 0, 1].into()) });
        check(&released.world, &[current]);
    }
}
