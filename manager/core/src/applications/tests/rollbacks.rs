//! The two rollbacks of a user, that of a single service, and the steps that the cluster takes by itself.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use skep_model::risk::{RiskId, RiskKind};

use super::*;
use crate::applications::choices::OnConflict;

#[test]
fn code_only_rollback_keeps_mounts_routes_and_replicas() {
    let mut world = site(vec![written("api", "1", "a.test:80, b.test:80, 8000:80"), service("old", "1")]);
    let mode = ServiceMode::Replicated { replicas: 2 };
    let api = written("api", "2", "a.test:81 10.0.0.1, c.test:81, 8000:81, data:/data");
    compose_up(&mut world, vec![api, ServiceSpec { mode, ..service("new", "2") }]);

    let options = RolloutOptions { code_only: true, ..RolloutOptions::default() };
    execute(&mut world, Command::RollBackApplication { name: "shop".into(), to: None, options }).unwrap();
    finish(&mut world);
    check(&world, &["at 3; Succeeded Succeeded Succeeded; api:1 new:2 new:2"]);
    assert_has(&world, "api", "a.test:80 10.0.0.1, c.test:80, 8000:80, data:/data");
}

#[test]
fn cluster_takes_the_first_safe_step() {
    // The image of the migration, the second version of `api`, and the end. `worker` is updated, and always works.
    for (migration, image, settings, expected) in [
        (None, "bad", "a.test:80 10.0.0.1", "at 1; api:1 worker:1"),
        (None, "bad", "", "at 1; api:1 worker:1"),
        (None, "bad", "a.test:80, data:/data", "at 3; api:1 worker:2"),
        (None, "dies-after-8", "a.test:80 10.0.0.1, data:/data", "at 3; api:1 worker:2"),
        (Some("bad"), "2", "a.test:80", "at 1; api:1 worker:1"),
        (Some("2"), "bad", "a.test:80", "at 3; api:1 worker:2"),
        (Some("2"), "dies-after-8", "a.test:80", "at 3; api:1 worker:2"),
        (Some("2"), "dies-after-100", "a.test:80", "at 2; api:dies-after-100 worker:2"),
    ] {
        let mut world = site(vec![written("api", "1", "a.test:80"), service("worker", "1")]);
        let migration = migration.map(|image| job("migrate", image));
        compose_up(
            &mut world,
            [written("api", image, settings), service("worker", "2")].into_iter().chain(migration.clone()).collect(),
        );
        watch(&mut world, 240);

        let (at, tasks) = expected.split_once("; ").unwrap();
        assert!(
            state(&world).starts_with(at) && state(&world).ends_with(tasks),
            "{image} {settings}: {}",
            state(&world)
        );
        assert_has(&world, "api", if at == "at 1" { "a.test:80" } else { settings });

        let alerts = Vec::from_iter(world.tables.alert_receivers.iter().flat_map(|receiver| receiver.events.clone()));
        let [alert] = &alerts[..] else { panic!("{alerts:?}") };
        let text = format!("{alert:?}");
        assert_eq!(
            text.contains("jobs have run since release 1: migrate"),
            migration.is_some() && at != "at 1",
            "{text}"
        );
        assert_eq!(text.contains("skep rollback -p shop 1"), at != "at 1", "{text}");
        assert_eq!(text.contains("a.test admits more addresses"), at == "at 1" && settings.contains("10.0"), "{text}");
    }
}

#[test]
fn earlier_code_does_not_return_without_its_mounts_secrets_and_services() {
    let api = |image, mount| written("api", image, mount);
    let all = |api| vec![api, service("cache", "1")];
    for (second, expected) in [
        (all(with_secret(api("dies-after-8", "data:/other"))), "volume data at /data"),
        (all(api("dies-after-8", "data:/data")), "secret key"),
        (vec![with_secret(api("dies-after-8", "data:/data"))], "service cache"),
    ] {
        let mut world = site(Vec::new());
        for services in [all(with_secret(api("1", "data:/data"))), second] {
            world.deploy(accepting(&world, Deployment { secrets: secret("a"), ..compose(&world, services) }));
        }
        watch(&mut world, 60);
        check(&world, &["at 2;", expected]);
    }
}

#[test]
fn service_that_fails_after_another_one_gets_its_earlier_code_too() {
    let mut world = site(vec![service("api", "1"), service("worker", "1"), service("mailer", "1")]);
    let second = vec![service("api", "bad"), service("worker", "dies-after-20"), service("mailer", "2")];
    compose_up(&mut world, [second, vec![job("migrate", "2")]].concat());
    watch(&mut world, 400);
    check(&world, &["at 4;", "; api:1 mailer:2 worker:1"]);
    assert!(!world.tables.applications.has(Key::Changing));
}

#[test]
fn failed_release_halts_again_what_it_has_started_and_keeps_what_a_user_has_protected_since() {
    let mut world = site(vec![written("api", "1", "a.test:80"), service("db", "1"), service("worker", "1")]);
    let id = world.tables.services.by_name("db").unwrap().id;
    execute(&mut world, Command::StopService { id }).unwrap();
    update(&mut world, ServiceSpec { mode: ServiceMode::Replicated { replicas: 0 }, ..service("worker", "1") });
    let services = vec![written("api", "1", "a.test:80"), service("db", "1"), service("worker", "bad")];
    compose_up(&mut world, services.clone());
    check(&world, &["at 1;", "); api:1"]);
    assert!(state(&world).ends_with("api:1"));

    let second = compose(&world, services);
    submit(&mut world, second).unwrap();
    update(&mut world, written("api", "1", "a.test:80 10.0.0.1"));
    finish(&mut world);
    assert_has(&world, "api", "a.test:80 10.0.0.1");
}

#[test]
fn service_rollback_leaves_protection_alone_and_refuses_a_risk() {
    let mut world = site(vec![written("api", "1", "a.test:80, 8000:80")]);
    update(&mut world, written("api", "2", "a.test:81 10.0.0.1, 8000:81 10.0.0.1"));
    update_as(&mut world, Principal::Root, "api", ServiceChange::RollBack).unwrap();
    assert_has(&world, "api", "a.test:80 10.0.0.1, 8000:80 10.0.0.1");

    compose_up(&mut world, vec![written("api", "2", "a.test:80, data:/data")]);
    let error = update_as(&mut world, Principal::Root, "api", ServiceChange::RollBack).unwrap_err().message;
    assert!(error.contains("no longer mount volume data") && error.contains("'skep rollback -p shop'"), "{error}");
}

#[test]
fn outage_and_unusable_check_end_a_release_at_once_and_a_slow_start_does_not() {
    let mut world = site(vec![written("db", "1", "data:/data")]);
    let start = world.now;
    compose_up(&mut world, vec![written("postgres", "bad", "data:/data")]);
    check(&world, &["at 1;", "; db:1"]);
    let failed = release(&world.tables, world.tables.applications.by_name("shop").unwrap(), 2).unwrap();
    assert!(failed.meta.updated_at.since(start) <= Duration::from_secs(15));

    world.on_start = |task| {
        task.status.has_unusable_check = task.spec.container.image == "lacks-curl";
        if task.spec.container.image != "1" {
            task.status.state = TaskState::Starting;
            task.running_since = None;
        }
    };
    for (image, timeout, seconds) in [("lacks-curl", None, 0..20), ("slow", None, 300..320), ("slow", Some(40), 40..60)]
    {
        let mut deployment = compose(&world, vec![written("db", image, "data:/data")]);
        deployment.options.timeout = timeout.map(Nanos::from_secs);
        let start = world.now;
        world.deploy(deployment);
        assert!(seconds.contains(&world.now.since(start).as_secs()), "{image}: {}", state(&world));
    }
}

/// Returns the mounts and the protected addresses of the application, by the names of the risks to them.
fn assets(world: &World) -> (BTreeSet<RiskId>, BTreeSet<RiskId>) {
    let specs = Vec::from_iter(world.tables.services.iter().filter(|it| !it.removed).map(|it| it.served_spec()));
    let volumes = specs.iter().flat_map(|spec| spec.named_volumes().into_keys());
    let mut present = BTreeSet::from_iter(volumes.map(|subject| RiskId { kind: RiskKind::LostMount, subject }));
    let mut closed = BTreeSet::new();
    let entries = EntryPoints::of(&specs);
    for address in ["a.test", "a.test/admin"] {
        let id = RiskId { kind: RiskKind::WeakerProtection, subject: address.into() };
        match entries.serving(&Route::at(address)) {
            Some((_, route)) if route.address() == address => present.extend((!route.allow.is_empty()).then_some(id)),
            Some((_, wider)) if wider.allow.is_empty() => {}
            Some(_) | None => drop(closed.insert(id)),
        }
    }
    (present, closed)
}

fn random_service(random: &mut StdRng, name: &str) -> ServiceSpec {
    let image = ["1", "2", "3", "bad", "dies-after-8"].choose(random).unwrap();
    let routes = ["", "a.test:80", "a.test:80 10.0.0.1", "a.test:80, a.test/admin:80 10.0.0.1"].choose(random).unwrap();
    let mount = ["", "", "data:/data"].choose(random).unwrap();
    written(name, image, &format!("{routes}, {mount}"))
}

/// Sends a random command, which the cluster may refuse. Returns its description.
fn random_command(world: &mut World, random: &mut StdRng) -> String {
    let name = *["api", "api", "api", "site"].choose(random).unwrap();
    let accepts = random.random_ratio(1, 3);
    let command = match random.random_range(0..8) {
        0 | 1 => {
            let mut options = RolloutOptions { code_only: random.random(), ..RolloutOptions::default() };
            let planned = dry_run_rollback(&world.tables, Principal::Root, "shop", None, &options, world.now);
            options
                .accepted
                .extend(planned.iter().filter(|_| accepts).flat_map(|release| &release.risks).map(Risk::id));
            Command::RollBackApplication { name: "shop".into(), to: None, options }
        }
        2 => {
            let Some(found) = world.tables.services.by_name(name) else { return "nothing".into() };
            let mut spec = found.spec.clone();
            spec.routes.iter_mut().for_each(|route| route.allow = vec!["10.0.0.1".parse().unwrap()]);
            let change = if random.random() { ServiceChange::Spec(Box::new(spec)) } else { ServiceChange::RollBack };
            Command::UpdateService { id: found.id, version: found.meta.version, change }
        }
        _ => {
            let mut services = vec![
                random_service(random, name),
                service("mailer", ["1", "2", "dies-after-8"].choose(random).unwrap()),
            ];
            services.extend(random.random_ratio(1, 3).then(|| job("migrate", "1")));
            let deployment = Deployment {
                on_conflict: if random.random() { OnConflict::Replace } else { OnConflict::Refuse },
                ..compose(world, services)
            };
            Command::Deploy { deployment: Box::new(if accepts { accepting(world, deployment) } else { deployment }) }
        }
    };
    format!("{:?}", execute(world, command))
}

#[test]
fn random_series_lose_nothing_without_consent_touch_no_working_service_and_come_to_rest() {
    for seed in crate::services::tests::seeds(25) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut world = site(vec![written("api", "1", "a.test:80"), service("mailer", "1")]);
        let mut promised = BTreeSet::new();
        let mut log = vec![format!("seed {seed}")];

        for step in 0..=12 {
            let newest = world.tables.releases.iter().map(|release| release.number).max();
            if step < 12 {
                log.push(format!("{}: {}", random_command(&mut world, &mut random), state(&world)));
            }
            let created = world.tables.releases.iter().filter(|release| Some(release.number) > newest);
            for risk in created.flat_map(|release| &release.risks) {
                promised.remove(&risk.id());
            }

            for _ in 0..if step < 12 { *[1, 8, 45].choose(&mut random).unwrap() } else { 400 } {
                let before = world.tables.clone();
                let was_deploying = current(&world).state == ReleaseState::Deploying;
                watch(&mut world, 1);

                let (present, closed) = assets(&world);
                assert!(promised.is_subset(&(&present | &closed)), "{promised:?} {log:#?} {}", state(&world));
                if was_deploying
                    && current(&world).state == ReleaseState::Succeeded
                    && before.applications.iter().all(|it| it.current == current(&world).number)
                {
                    promised = present;
                }
                if before.applications.iter().all(|application| application.rollout.is_none()) {
                    for old in
                        before.services.iter().filter(|old| !old.spec.task_template.container.image.starts_with("dies"))
                    {
                        assert!(
                            old.removed
                                || world
                                    .tables
                                    .services
                                    .get(old.id)
                                    .is_some_and(|new| !new.removed && new.spec == old.spec),
                            "{log:#?}"
                        );
                    }
                }
            }
        }
        assert!(!world.tables.applications.has(Key::Changing), "{log:#?} {}", state(&world));
    }
}

#[test]
fn failed_release_does_not_cut_an_import_off() {
    let mut world = site(vec![service("api", "one")]);
    world.on_start = |task| {
        task.running_since = None;
        task.status.state = TaskState::Starting;
        task.status.container_status = Some(skep_model::task::ContainerStatus { pid: 7, ..Default::default() });
    };
    let with_database = compose(&world, vec![service("api", "one"), written("db", "import", "data:/d")]);
    submit(&mut world, with_database).unwrap();

    finish(&mut world);
    check(&world, &["at 2;", "service db was not ready"]);
    assert!(world.tables.tasks.iter().any(|task| task.service_name == "db" && task.is_runnable()));
}
