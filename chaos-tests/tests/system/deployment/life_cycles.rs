//! Takes software that we did not write through its life on three nodes: domain, release, backup test, restore, preview
//! with data, drain and power cut. Only `make soak` runs these tests.
//!
//! After each step, a visitor reads all earlier entries through the application, and adds a new entry. A command that
//! has succeeded promises a working application, so the visitor only waits after a power cut.

mod application;
mod django;
mod wordpress;

use std::time::Instant;

use skep_chaos_tests::{Example, NameServer, Terminal, TestCluster, require_root, wait_for, wait_until};

use self::application::{Application, Browser, RECOVERY_LIMIT};
use self::django::Django;
use self::wordpress::WordPress;
use crate::networking::certificates::Pebble;
use crate::networking::domains::three_nodes_and_the_internet;

const DOMAIN: &str = "www.example.com";
const PREVIEW_DOMAIN: &str = "redesign.preview.example.com";

#[test]
fn wordpress_keeps_its_data_with_health_checks() {
    require_root!();
    check(WordPress, str::to_owned);
}

#[test]
fn wordpress_keeps_its_data_without_health_checks() {
    require_root!();
    check(WordPress, remove_health_checks);
}

#[test]
fn django_keeps_its_data_with_health_checks() {
    require_root!();
    check(Django, str::to_owned);
}

#[test]
fn django_keeps_its_data_without_health_checks() {
    require_root!();
    check(Django, remove_health_checks);
}

/// Runs all steps, after `edit` has changed the example's Compose file.
fn check<A: Application>(application: A, edit: fn(&str) -> String) {
    let cluster = three_nodes_and_the_internet();
    let (first, internet) = (cluster.host(1), cluster.host(4));
    let knot = NameServer::start(internet, "");
    let pebble = Pebble::next_to_name_server(internet);
    pebble.select(first);
    knot.connect(first, &[]);
    Example::import_base_image(first, A::NAME);
    let project = Example::new(first, A::NAME).into_terminal();
    project.write("compose.yaml", &edit(&project.ok("cat compose.yaml")));

    let browser = Browser::for_published_port(internet, first);
    let mut life =
        Life { application, cluster: &cluster, pebble, project, browser, entries: Vec::new(), began: Instant::now() };
    life.deploy();
    life.add_domain();
    life.release();
    life.back_up_and_restore();
    life.preview();
    // Each node has its turn, so each service is affected, wherever the scheduler has placed it.
    (1..=3).for_each(|number| life.drain(number));
    (1..=3).for_each(|number| life.cut_power(number));
    life.project.awaits("skep why", "No problems");
}

/// Returns a Compose file without its health checks, and without the conditions that need them.
fn remove_health_checks(compose: &str) -> String {
    let mut lines = Vec::new();
    let mut is_in_check = false;
    for line in compose.lines() {
        is_in_check = line == "    healthcheck:" || (is_in_check && line.starts_with("      "));
        if !is_in_check {
            lines.push(line);
        }
    }
    let edited = lines.join("\n").replace("service_healthy", "service_started");
    assert!(compose.contains("healthcheck") && !edited.contains("healthcheck"), "{edited}");
    edited
}

/// An application on a cluster, with its operator and its visitor.
struct Life<'a, A> {
    application: A,
    cluster: &'a TestCluster,
    pebble: Pebble<'a>,
    /// The operator's shell in the example's directory.
    project: Terminal<'a>,
    browser: Browser<'a>,
    /// The entries that production must have, oldest first.
    entries: Vec<String>,
    began: Instant,
}

impl<'a, A: Application> Life<'a, A> {
    fn deploy(&mut self) {
        // Ignore the settings of someone who has followed the README in this checkout.
        self.project.ok("rm -f compose.override.yaml");
        self.project.write(".env", &self.application.variables(&self.browser));
        self.project.ok(A::CREATE_SECRETS);
        self.project.ok("skep up");
        self.application.set_up(&self.browser);
        self.visit("deployment");
    }

    fn add_domain(&mut self) {
        self.browser = self.browser_for(DOMAIN);
        let route = format!("services: {{{}: {{x-routes: [{DOMAIN}:80]}}}}", A::FRONT_SERVICE);
        self.project.write("compose.override.yaml", &route);
        self.project.write(".env", &self.application.variables(&self.browser));
        self.project.ok("skep up");
        self.browser.await_certificate();
        self.visit("domain");
    }

    fn release(&mut self) {
        self.project.ok(&self.application.change_code("second-edition"));
        self.project.ok("skep up");
        let page = self.browser.ok("/", &["--include"]);
        assert!(page.contains("second-edition"), "{page}");
        self.visit("release");
    }

    fn back_up_and_restore(&mut self) {
        let server = self.cluster.host(4).start_s3_server();
        let credentials = "export AWS_ACCESS_KEY_ID=id AWS_SECRET_ACCESS_KEY=secret";
        self.project.ok(&format!("{credentials}; skep backup init s3:{server}/backups/site; skep backup now"));
        let saved = self.entries.clone();
        self.visit("backup");

        // Production has one entry more by now, so the command only passes on the backup.
        self.write_uploads_check(&saved);
        let (name, service) = (A::NAME, A::BACKGROUND_SERVICE);
        self.project
            .ok(&format!("skep backup test -p {name} --service {service} -- sh -c \"$(cat ../check-uploads)\""));
        self.visit("backup-test");

        self.project.ok(&format!("skep restore -p {name} --from backup --yes"));
        self.entries = saved;
        self.visit("restore");
    }

    fn preview(&mut self) {
        let (name, command) = (A::NAME, A::SET_PREVIEW_PASSWORD);
        self.project.ok("skep backup now; skep preview settings --domain preview.example.com");
        self.project.ok(&format!("skep preview settings --allow-data-from {name} --service db -- sh -c '{command}'"));
        self.project.ok(&format!("skep preview up redesign --data-from {name}"));
        let browser = self.browser_for(PREVIEW_DOMAIN);
        browser.await_certificate();
        self.read_and_add(&browser, "only-in-preview");
        self.visit("preview");
        self.project.ok("skep preview down redesign");
        self.visit("preview-down");
    }

    fn drain(&mut self, number: usize) {
        self.project.ok(&format!("skep node drain --move-volumes n{number}"));
        assert_eq!(self.cluster.host(number).running(), []);
        self.browser.connect_to(self.cluster.host(number % 3 + 1));
        self.visit(&format!("drain-n{number}"));
        self.project.ok(&format!("skep node activate n{number}"));
    }

    /// Keeps a node off until the cluster has noticed. Its services must not start elsewhere on empty or old volumes.
    fn cut_power(&mut self, number: usize) {
        let (lost, manager) = (self.cluster.host(number), self.cluster.host(number % 3 + 1));
        let await_state = |expected: &str| {
            wait_until(&format!("n{number} is {expected}"), RECOVERY_LIMIT, || {
                let state = manager.run(&["node", "inspect", "--format", "{{.Status.State}}", lost.name()]);
                (state.stdout.trim() == expected, format!("{state:?}"))
            });
        };
        lost.power().cut();
        await_state("down");
        lost.power().on();
        await_state("ready");

        self.browser.connect_to(lost);
        wait_for("the application has recovered", RECOVERY_LIMIT, || {
            self.application.verify(&self.browser, &self.entries)?;
            self.verify_uploads()
        });
        self.visit(&format!("power-cut-n{number}"));
    }

    /// Checks the data of production after `step`, and adds an entry with that name.
    fn visit(&mut self, step: &str) {
        eprintln!("{:.0?}: checking {} after {step}", self.began.elapsed(), A::NAME);
        self.entries = self.read_and_add(&self.browser, step);
        self.assert_ok(self.verify_uploads());
    }

    /// Checks that a site has the entries of production, and that it stores `entry`. Returns all its entries.
    fn read_and_add(&self, browser: &Browser<'_>, entry: &str) -> Vec<String> {
        let mut entries = self.entries.clone();
        self.assert_ok(self.application.verify(browser, &entries));
        self.assert_ok(self.application.add(browser, entry));
        entries.push(entry.to_owned());
        self.assert_ok(self.application.verify(browser, &entries));
        self.application.await_background_work(browser);
        entries
    }

    /// Checks that the background service sees the files that the visitor has uploaded.
    fn verify_uploads(&self) -> Result<(), String> {
        self.write_uploads_check(&self.entries);
        let ran = self.project.run(&format!("skep exec {} sh -c \"$(cat ../check-uploads)\"", A::BACKGROUND_SERVICE));
        if ran.success { Ok(()) } else { Err(ran.stdout) }
    }

    /// Writes a script for the background service, which fails unless the uploads are exactly those of `entries`.
    fn write_uploads_check(&self, entries: &[String]) {
        let script = format!("set -ex; found=$({}); test \"$found\" = '{}'", A::PRINT_UPLOADS, entries.join("\n"));
        self.project.write("../check-uploads", &script);
    }

    fn browser_for(&self, domain: &str) -> Browser<'a> {
        Browser::for_domain(self.cluster.host(4), self.cluster.host(2), domain, self.pebble.root_file())
    }

    /// Panics after an error, with the state and the logs of the application.
    #[track_caller]
    fn assert_ok(&self, result: Result<(), String>) {
        if let Err(error) = result {
            let state =
                self.project.run(&format!("set +e; skep status; skep stack ps {}; skep logs --tail 15", A::NAME));
            panic!("{error}\n{}", state.stdout);
        }
    }
}
