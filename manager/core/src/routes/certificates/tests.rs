//! Tests the decisions about certificates, with scripted results of requests.

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_model::certificate::{AcmeAccount, Challenge, RouteSettingsSpec, TicketKey};
use skep_model::node::testing;
use skep_model::route::{Route, RouteSecret};
use skep_model::{
    Certificate, ClusterId, NetworkSpec, NodeId, NodeState, SecretBytes, SecretSpec, ServiceSpec, TaskId, Timestamp,
    fixtures,
};
use skep_pki::private_ca;
use skep_pki::server_certificate::Validity;
use skep_tables::{Tables, Transaction};

use super::CertificateState::{Failed, Pending, Valid};
use super::plan::plan;
use super::record::record;
use super::schedule::HOUR;
use super::*;
use crate::control::{Command, RequestId, change};
use crate::nodes::quorum::Quorum;
use crate::outcome::ControlError;
use crate::services;

const HOST: &str = "shop.example.com";
const DAY: Duration = Duration::from_secs(24 * 3600);

type RequestFilter = fn(&Request) -> bool;

/// A cluster of two nodes.
struct World {
    tables: Tables,
    now: Timestamp,
    /// The nodes that confirm nothing.
    silent: BTreeSet<NodeId>,
}

impl World {
    fn new() -> Self {
        let now = Timestamp::parse("2030-01-01T00:00:00Z").unwrap();
        let mut world = Self { tables: Tables::default(), now, silent: BTreeSet::new() };
        let mut tx = Transaction::new(now);
        tx.create(fixtures::cluster());
        [1, 2].into_iter().for_each(|number| tx.create(testing::node(number)));
        tx.create(
            services::network::build_network(&[], &[].into(), &fixtures::cluster(), NetworkSpec::ingress()).unwrap(),
        );
        world.write(tx);
        world
    }

    fn with_route(host: &str) -> Self {
        let mut world = Self::new();
        world.up(vec![route(host)]).unwrap();
        world
    }

    fn write(&mut self, tx: Transaction) {
        self.tables.apply_to_copy(tx).unwrap();
    }

    fn execute(&mut self, command: Command) -> Result<(), ControlError> {
        let (tx, _) = change(
            &self.tables,
            &Quorum::default(),
            RequestId::random(),
            skep_model::user::Principal::Root,
            command,
            self.now,
        )?;
        self.write(tx);
        self.write(services::tests::plan(&self.tables, self.now, &mut TaskId::random).transaction);
        Ok(())
    }

    fn up(&mut self, routes: Vec<Route>) -> Result<(), ControlError> {
        let mut spec = ServiceSpec { name: "web".into(), routes, ..ServiceSpec::default() };
        Arc::make_mut(&mut spec.task_template).container.image = "web:1".into();
        self.execute(Command::CreateService { application: None, spec })
    }

    fn down(&mut self) {
        self.execute(Command::RemoveService { id: self.tables.services.by_name("web").unwrap().id }).unwrap();
    }

    /// Plans until nothing changes. Returns the first request that is due, and the time of the next plan.
    fn settle(&mut self) -> (Option<Request>, Option<Timestamp>) {
        for _ in 0..10 {
            let applied = |node| if self.silent.contains(&node) { 0 } else { self.tables.index };
            let (tx, planned) = plan(&self.tables, &applied, self.now);
            if tx.is_empty() {
                return (planned.requests.into_iter().next(), planned.wakeup.time());
            }
            self.write(tx);
        }
        panic!("the plans never stop making changes");
    }

    /// Lets time pass until a request is due.
    fn next_request(&mut self) -> Request {
        loop {
            match self.settle() {
                (Some(request), _) => return request,
                (None, wakeup) => self.now = wakeup.expect("something is due later"),
            }
        }
    }

    fn answer(&mut self, request: &Request, result: Result<Reply, AcmeError>) {
        self.write(record(&self.tables, request, &result, self.now));
    }

    /// Answers like a CA whose certificates last 90 days, until a request satisfies `is_wanted`.
    fn run_until(&mut self, is_wanted: RequestFilter) -> Request {
        loop {
            let request = self.next_request();
            if is_wanted(&request) {
                return request;
            }
            self.answer(&request, Ok(self.success(&request)));
        }
    }

    fn success(&self, request: &Request) -> Reply {
        let unique = self.tables.index.to_string();
        match request {
            Request::Check { .. } => Reply::Checked,
            Request::Register { settings, .. } => {
                let (directory, email) = (settings.directory_url().to_owned(), settings.email.clone());
                Reply::Registered(AcmeAccount { directory, email, url: unique, ..AcmeAccount::default() })
            }
            Request::Order { .. } => {
                let challenge = Some(Challenge { token: unique.clone(), key_authorization: unique.clone() });
                Reply::Ordered { url: unique, key_pem: SecretBytes::default(), challenge, dns_value: None }
            }
            Request::Complete { .. } => {
                let validity = Validity { not_before: self.now, not_after: self.now.plus(90 * DAY) };
                Reply::Issued { chain_pem: unique, validity }
            }
            Request::RenewalWindow { .. } => Reply::NoRenewalWindow,
        }
    }

    fn certificate(&self, host: &str) -> &Certificate {
        self.tables.certificates.by_name(host).unwrap()
    }

    #[track_caller]
    fn expect(&self, host: &str, state: CertificateState, problem: &str) {
        let found = status(&self.tables, &route(host), self.now);
        assert_eq!((found.state, found.problem.as_str()), (state, problem));
    }
}

fn route(host: &str) -> Route {
    Route { port: 80, ..Route::at(host) }
}

fn is_check(request: &Request) -> bool {
    matches!(request, Request::Check { .. })
}

fn is_order(request: &Request) -> bool {
    matches!(request, Request::Order { .. })
}

fn is_completion(request: &Request) -> bool {
    matches!(request, Request::Complete { .. })
}

fn is_question(request: &Request) -> bool {
    matches!(request, Request::RenewalWindow { .. })
}

#[test]
fn validation_waits_for_every_proxy_that_is_ready() {
    let mut world = World::with_route(HOST);
    let second = NodeId::from_u128(2);
    world.silent.insert(second);
    assert_eq!(world.settle().0, None, "the check waits for the route");
    world.silent.clear();
    let order = world.run_until(is_order);
    world.answer(&order, Ok(world.success(&order)));
    world.silent.insert(second);
    assert_eq!(world.settle().0, None);
    world.expect(HOST, Pending, "");
    world.now = world.now.plus(Duration::from_secs(61));
    assert_eq!(world.settle().0, None);
    world.expect(HOST, Failed, "node n2 has not confirmed the challenge (next attempt in 1 second)");

    let (mut tx, mut node) = (Transaction::new(world.now), (**world.tables.nodes.get(second).unwrap()).clone());
    node.status.state = NodeState::Down;
    tx.update(node);
    world.write(tx);
    assert!(is_completion(&world.next_request()));
    world.run_until(is_question);
    world.expect(HOST, Valid, "");
    assert_eq!(world.certificate(HOST).challenge, None);
}

#[test]
fn back_off_depends_on_the_failure_and_survives_down_and_up() {
    let limited = AcmeError::RateLimited { reason: "too many".into(), retry_after: 3 * HOUR };
    let cases: [(RequestFilter, _, _); 4] = [
        (is_check, AcmeError::Temporary("wrong DNS".into()), [1, 4, 9, 16]),
        (is_completion, AcmeError::Temporary("no connection".into()), [1, 4, 9, 16]),
        (is_completion, AcmeError::Refused("invalid".into()), [60, 240, 960, 3840]),
        (is_order, limited, [10_800; 4]),
    ];
    for (fails, error, expected) in cases {
        let mut world = World::with_route(HOST);
        let delays = [(); 4].map(|()| {
            let (request, start) = (world.run_until(fails), world.now);
            world.answer(&request, Err(error.clone()));
            world.down();
            assert_eq!(world.settle().0, None);
            world.up(vec![route(HOST)]).unwrap();
            world.next_request();
            world.now.since(start).as_secs()
        });
        assert_eq!(delays, expected, "{error}");
    }
}

#[test]
fn retries_stay_below_five_failed_validations_per_hour() {
    let mut world = World::with_route(HOST);
    let start = world.now;
    for attempt in 1..=4 {
        let request = world.run_until(is_completion);
        world.answer(&request, Err(AcmeError::Refused("invalid".into())));
        let retried = world.execute(Command::RetryCertificate { host: HOST.into() });
        assert_eq!((retried.is_ok(), world.now), (attempt < 4, start));
    }
    world.expect(HOST, Failed, "invalid (next attempt in 60 minutes)");
    world.next_request();
    assert_eq!(world.now, start.plus(HOUR));
}

#[test]
fn renewal_follows_the_window_or_comes_after_two_thirds() {
    for (window_days, expected_hours) in [
        (None, 1440..=1440),
        (Some(10..12), 240..=288),
        // Neither a loop of orders nor a renewal after the end.
        (Some(0..0), 1..=1),
        (Some(100..101), 1944..=1944),
    ] {
        let mut world = World::with_route(HOST);
        let (question, start) = (world.run_until(is_question), world.now);
        let reply = window_days.clone().map_or(Reply::NoRenewalWindow, |days: std::ops::Range<u32>| {
            let window = start.plus(days.start * DAY)..start.plus(days.end * DAY + Duration::from_secs(1));
            Reply::RenewalWindow { window, ask_again_in: 6 * HOUR }
        });
        world.answer(&question, Ok(reply));
        let old = world.certificate(HOST).issued.clone().unwrap().chain_pem;
        let Request::Order { replaces, .. } = world.run_until(is_order) else { unreachable!() };
        assert_eq!(replaces, Some(old));
        assert!(expected_hours.contains(&(world.now.since(start).as_secs() / 3600)), "{window_days:?}: {}", world.now);
    }
}

#[test]
fn failing_renewal_is_a_problem_while_the_certificate_is_valid() {
    let mut world = World::with_route(HOST);
    world.run_until(is_question);
    let check = world.run_until(is_check);
    world.answer(&check, Err(AcmeError::Temporary("wrong DNS".into())));
    world.expect(HOST, Valid, "cannot renew the certificate: wrong DNS (next attempt in 1 second)");
}

#[test]
fn unused_certificate_is_kept_until_its_end_without_renewal() {
    let mut world = World::with_route(HOST);
    world.run_until(is_question);
    world.down();
    let end = world.now.plus(90 * DAY);
    assert_eq!(world.settle(), (None, Some(end)));
    world.now = end;
    assert_eq!(world.settle(), (None, None));
    assert!(world.tables.certificates.is_empty());
}

#[test]
fn ticket_keys_are_rotated_and_then_forgotten() {
    let mut world = World::with_route("shop.test");
    let keys = [(); 3].map(|()| {
        let (_, wakeup) = world.settle();
        assert_eq!(wakeup, Some(world.now.plus(TicketKey::LIFETIME)));
        world.now = wakeup.unwrap();
        world.tables.route_settings.iter().next().unwrap().ticket_keys.clone()
    });
    assert_eq!(keys.each_ref().map(Vec::len), [1, 2, 2]);
    assert_eq!((&keys[1][1], &keys[2][1]), (&keys[0][0], &keys[1][0]));
    assert_ne!(keys[1][0].secret, keys[0][0].secret);
}

#[test]
fn another_directory_gets_its_own_account_and_replaces_certificates() {
    let mut world = World::with_route(HOST);
    world.run_until(is_question);
    let mut spec = Box::<RouteSettingsSpec>::default();
    spec.acme.directory = "https://ca.example.com/directory".into();
    world.execute(Command::UpdateRouteSettings { version: 0, spec }).unwrap();
    let start = world.now;
    let order = world.run_until(is_order);
    assert!(matches!(order, Request::Order { replaces: None, .. }) && world.now == start);
    world.expect(HOST, Valid, "");
    assert_eq!(world.tables.route_settings.iter().next().unwrap().accounts.len(), 2);
    world.answer(&order, Err(AcmeError::UnknownAccount));
    assert_matches!(world.next_request(), Request::Register { existing: None, .. });
}

#[test]
fn private_names_are_issued_and_renewed_without_requests() {
    let mut world = World::new();
    let plain = Route { http_only: true, ..route(HOST) };
    world.up(vec![route("*.shop.test"), route("db.internal"), plain]).unwrap();
    let (request, _) = world.settle();
    assert_eq!((request, world.tables.certificates.len()), (None, 2));
    world.expect("*.shop.test", Valid, "");
    let (root, first) = (root_pem(&world.tables).unwrap(), world.certificate("db.internal").issued.clone());
    // The next rotation of the ticket keys comes after the renewal.
    let renewal = first.as_ref().unwrap().renew_at;
    world.now = Timestamp::from_nanos(renewal.as_nanos() - 1);
    assert_eq!(world.settle(), (None, Some(renewal)));
    world.now = renewal;
    assert_eq!(world.settle().0, None);
    assert_ne!(world.certificate("db.internal").issued, first);
    assert_eq!(root_pem(&world.tables), Some(root));
}

#[test]
fn own_certificate_is_checked_and_its_end_is_reported() {
    let mut world = World::new();
    let now = SystemTime::UNIX_EPOCH + world.now.since(Timestamp::NEVER);
    let (chain, key) = private_ca::issue(&private_ca::generate(ClusterId::random(), now).unwrap(), HOST, now).unwrap();
    let data = SecretBytes::new([chain.as_bytes(), key.expose()].concat());
    let spec = SecretSpec { name: "tls".into(), data, ..SecretSpec::default() };
    world.execute(Command::CreateSecret { application: None, spec }).unwrap();
    let own = |host| Route { certificate: Some(RouteSecret { name: "tls".into(), id: None }), ..route(host) };
    assert!(world.up(vec![own("example.com")]).unwrap_err().message.contains("does not cover example.com"));
    world.up(vec![own("shop.example.com/api"), route(HOST)]).unwrap();
    assert_eq!(world.settle(), (None, Some(world.now.plus(TicketKey::LIFETIME))), "only the ticket keys are due");
    world.expect(HOST, Valid, "");
    world.now = world.now.plus(80 * DAY);
    world.expect(HOST, Valid, "the certificate in secret tls expires in 10 days: replace it");
    world.now = world.now.plus(10 * DAY);
    world.expect(HOST, Failed, "the certificate in secret tls has expired: replace it");
}

#[test]
fn drill_orders_no_certificate() {
    let mut world = World::with_route(HOST);
    assert!(is_check(&world.next_request()));
    let location = skep_model::backup::Location::S3(Default::default());
    let target = skep_model::BackupTarget::new(location, SecretBytes::default(), SecretBytes::default(), world.now);
    let mut tx = Transaction::new(world.now);
    tx.create(skep_model::BackupTarget { is_drill: true, ..target });
    world.write(tx);
    world.now = world.now.plus(DAY);
    assert!(world.settle().0.is_none());
}
