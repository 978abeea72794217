//! Deployments and rollbacks ask before they lose data or let someone in.

use skep_model::container::{MountKind, VolumeOptions};
use skep_model::risk::RiskState;
use skep_model::route::{ForwardAuth, RouteSecret};
use skep_model::user::{Role, UserSpec};

use super::*;
use crate::access::AccessCommand;
use crate::applications::choices::OnConflict;

fn names(risks: &[Risk]) -> String {
    Vec::from_iter(risks.iter().filter(|risk| risk.prevents_release()).map(|risk| risk.id().to_string())).join(" ")
}

fn risks_of(world: &World, deployment: &Deployment) -> String {
    names(&dry_run(&world.tables, Principal::Root, deployment, world.now).unwrap().notes.risks)
}

fn risks_of_rollback(world: &World, code_only: bool) -> String {
    let options = RolloutOptions { code_only, ..RolloutOptions::default() };
    names(&dry_run_rollback(&world.tables, Principal::Root, "shop", None, &options, world.now).unwrap().risks)
}

pub(super) fn add_deployer(world: &mut World) -> Principal {
    let spec = UserSpec {
        name: "ci".into(),
        role: Role::Deployer,
        applications: ["shop".into()].into(),
        ..UserSpec::default()
    };
    execute(world, Command::Access { command: AccessCommand::AddUser { spec, token: Default::default() } }).unwrap();
    Principal::User(world.tables.users.by_name("ci").unwrap().id)
}

#[test]
fn change_of_routes_ports_and_mounts_asks_only_if_it_has_a_risk() {
    // Two versions of a service, the risks of the second, and those of the way back.
    for (first, second, forward, back) in [
        ("a.test:80", "a.test:81, b.test:81, 8000:81", "", ""),
        ("a.test:80 10.0.0.1", "a.test:80", "weaker-protection:a.test", ""),
        ("a.test:80 10.0.0.1", "a.test:80 10.0.0.0/8", "weaker-protection:a.test", ""),
        ("a.test:80 10.0.0.1", "b.test:80", "weaker-protection:b.test", "reopened:a.test"),
        ("a.test:80", "a.test:80, a.test/admin:80 10.0.0.1", "", "weaker-protection:a.test/admin"),
        ("a.test:80 10.0.0.1", "a.test:80 10.0.0.1, a.test/hooks:80", "weaker-protection:a.test/hooks", ""),
        ("*.a.test:80 10.0.0.1", "*.a.test:80 10.0.0.1, b.a.test:81", "weaker-protection:b.a.test", ""),
        ("a.test:80, a.test/metrics:81", "a.test:80", "", "reopened:a.test/metrics"),
        ("a.test:80, b.test:81", "a.test:80, b.test>a.test", "", "reopened:b.test"),
        ("a.test:80", "8000:80", "last-route:shop", "reopened:a.test"),
        ("a.test:80 10.0.0.1", "a.test:80 10.0.0.1, 8000:80", "weaker-protection:8000", ""),
        ("a.test:80 10.0.0.1", "a.test:80 10.0.0.1, 8000:80 @127.0.0.1, 8001:81", "", ""),
        ("5432:5432 10.0.0.1", "5432:5432", "weaker-protection:5432", ""),
        ("5432:5432 @127.0.0.1", "5433:5432", "weaker-protection:5433", ""),
        ("5432:5432", "5432:5432 @127.0.0.1", "", "weaker-protection:5432"),
        ("8000:80", "", "", "reopened:8000"),
        ("", "data:/data", "", "lost-mount:data"),
        ("data:/data", "", "lost-mount:data", ""),
        ("data:/data", "data:/data, files:/data/files", "lost-mount:data", "lost-mount:files"),
    ] {
        let mut world = site(vec![written("api", "1", first)]);
        let next = compose(&world, vec![written("api", "2", second)]);
        assert_eq!(risks_of(&world, &next), forward, "{first} to {second}");
        assert_eq!(submit(&mut world, next).is_ok(), forward.is_empty(), "{first} to {second}");

        compose_up(&mut world, vec![written("api", "2", second)]);
        let stored = &current(&world).risks;
        assert_eq!(stored.iter().filter(|risk| risk.state == RiskState::Accepted).count(), forward.len().min(1));
        assert_eq!(risks_of_rollback(&world, false), back);
    }
}

#[test]
fn new_host_or_stripped_prefix_asks_if_it_leads_to_a_protected_path() {
    let world = site(vec![written("api", "1", "a.test:80, a.test/admin:80 10.0.0.1")]);
    let mut next = written("api", "1", "a.test/v1:80, a.test:80, b.test:80, a.test/admin:80 10.0.0.1");
    next.routes[0].strip_prefix = true;
    let risks = risks_of(&world, &compose(&world, vec![next]));
    assert_eq!(risks, "weaker-protection:a.test/v1/admin weaker-protection:b.test/admin");
}

#[test]
fn older_checkout_asks_before_it_opens_what_a_later_one_has_closed() {
    let older = || vec![written("api", "1", "a.test:80, b.test:81, 5432:5432")];
    let mut world = site(older());
    compose_up(&mut world, vec![written("api", "2", "a.test:80")]);
    assert_eq!(risks_of(&world, &compose(&world, older())), "reopened:b.test reopened:5432");

    compose_up(&mut world, older());
    roll_back(&mut world, None);
    assert_eq!(risks_of(&world, &compose(&world, older())), "", "the way forward after a rollback is ordinary");
}

#[test]
fn earlier_code_asks_if_it_lacks_a_mount_or_gets_more_clients() {
    for (first, second, expected) in [
        ("a.test:80, 8000:80", "a.test:81 10.0.0.1, b.test:81, 8001:81, data:/data", ""),
        ("data:/data", "data:/other", "lost-mount:data"),
        ("", "6379:6379", "weaker-protection:6379"),
        ("", "a.test:80", "weaker-protection:a.test"),
        ("a.test:80 10.0.0.1", "a.test:80", "weaker-protection:a.test"),
    ] {
        let mut world = site(vec![written("api", "1", first)]);
        compose_up(&mut world, vec![written("api", "dies-after-30", second)]);
        assert_eq!(risks_of_rollback(&world, true), expected, "{first} to {second}");
        watch(&mut world, 120);
        check(&world, &[if expected.is_empty() { "at 3;" } else { "at 2;" }]);
    }
}

#[test]
fn rollback_asks_before_it_undoes_the_rotation_of_a_secret() {
    let mut world = site(Vec::new());
    world.deploy(Deployment { secrets: secret("leaked"), ..compose(&world, vec![with_secret(service("api", "1"))]) });
    let id = world.tables.secrets.by_name("key").unwrap().id;
    let data = SecretBytes::new("new".into());
    execute(&mut world, Command::RotateSecret { id, data, origin: Origin::default() }).unwrap();
    finish(&mut world);
    assert_eq!([false, true].map(|code_only| risks_of_rollback(&world, code_only)), ["weaker-protection:key", ""]);
}

#[test]
fn failure_of_a_replacing_release_keeps_the_protection_of_the_replaced_one() {
    let mut world = site(vec![written("api", "1", "a.test:80")]);
    for image in ["2", "bad"] {
        let next = Deployment {
            on_conflict: OnConflict::Replace,
            ..compose(&world, vec![written("api", image, "a.test:80 10.0.0.1")])
        };
        submit(&mut world, next).unwrap();
    }
    finish(&mut world);
    assert_has(&world, "api", "a.test:80 10.0.0.1");
}

#[test]
fn removed_service_asks_unless_another_one_gets_its_data() {
    let world = site(vec![written("api", "1", ""), written("db", "1", "data:/data")]);
    for (other, expected) in [("", "lost-mount:data"), ("data:/other", "lost-mount:data"), ("data:/data", "")] {
        let next = compose(&world, vec![written("api", "1", ""), written("postgres", "1", other)]);
        assert_eq!(risks_of(&world, &next), expected);
    }
}

#[test]
fn other_directory_of_a_host_or_of_a_volume_asks_unless_the_project_has_moved() {
    let bind = |source: &str| Mount { kind: MountKind::Bind, source: source.into(), ..Mount::default() };
    let part = |subpath: &str| {
        let options = VolumeOptions { subpath: subpath.into(), ..VolumeOptions::default() };
        Mount { source: "data".into(), volume_options: Some(options), ..Mount::default() }
    };
    let with_mount = |mount| {
        let mut spec = service("db", "1");
        Arc::make_mut(&mut spec.task_template).container.mounts.push(Mount { target: "/data".into(), ..mount });
        vec![spec]
    };
    for (old, new, expected) in [
        (part(""), part("db"), "lost-mount:data"),
        (bind("/srv/db"), bind("/srv/typo"), "lost-mount:/srv/db"),
        (bind("/old/db.conf"), bind("/project/db.conf"), ""),
    ] {
        let world = site(with_mount(old));
        let mut next = compose(&world, with_mount(new));
        next.project.path = "/project".into();
        assert_eq!(risks_of(&world, &next), expected);
    }
}

#[test]
fn new_password_asks_nothing_but_an_earlier_one_or_another_check_does() {
    let with_users = |world: &World, users: &str, path: &str| {
        let mut spec = written("api", "1", "a.test:80");
        spec.routes[0].basic_auth = Some(RouteSecret { name: "key".into(), id: None });
        spec.routes[0].forward_auth =
            Some(ForwardAuth { service: "api".into(), port: 80, path: path.into(), headers: Vec::new() });
        Deployment { secrets: secret(users), ..compose(world, vec![spec]) }
    };
    let mut world = site(Vec::new());
    for users in ["ada:a", "ada:a\neve:e", "ada:a"] {
        world.deploy(with_users(&world, users, "/admins"));
    }
    assert_eq!(risks_of(&world, &with_users(&world, "ada:b", "/admins")), "");
    assert_eq!(risks_of(&world, &with_users(&world, "ada:a\neve:e", "/admins")), "weaker-protection:a.test");
    assert_eq!(risks_of(&world, &with_users(&world, "ada:a", "/")), "weaker-protection:a.test");
    assert_eq!(risks_of_rollback(&world, false), "weaker-protection:a.test");
}

#[test]
fn only_an_admin_weakens_what_an_admin_has_protected() {
    let mut world = site(vec![written("api", "1", "a.test:80, b.test:81 10.0.0.1")]);
    let ci = add_deployer(&mut world);
    let deploy = |world: &mut World, text| {
        let deployment = Box::new(accepting(world, compose(world, vec![written("api", "1", text)])));
        execute_as(world, ci, Command::Deploy { deployment }).map(|_| finish(world)).map_err(|error| error.message)
    };
    assert!(deploy(&mut world, "a.test:80, b.test:81").unwrap_err().contains("only an admin may weaken"));
    deploy(&mut world, "a.test:80 10.0.0.2").unwrap();
    deploy(&mut world, "a.test:80").unwrap();
    assert!(deploy(&mut world, "a.test:80, b.test:81").is_err(), "closing the route first is no way around that");

    compose_up(&mut world, vec![written("api", "bad", "a.test:80, b.test:81")]);
    assert!(deploy(&mut world, "a.test:80, b.test:81").is_err(), "the admin's release was undone");

    compose_up(&mut world, vec![written("api", "1", "a.test:80, b.test:81")]);
    deploy(&mut world, "b.test:81").unwrap();
}

#[test]
fn code_of_a_removed_user_only_returns_with_consent() {
    let mut world = site(vec![written("api", "1", "")]);
    let ci = add_deployer(&mut world);
    let Principal::User(id) = ci else { unreachable!() };
    let mut spec = world.tables.services.by_name("api").unwrap().spec.clone();
    Arc::make_mut(&mut spec.task_template).container.args = vec!["steal".into()];
    update_as(&mut world, ci, "api", ServiceChange::Spec(Box::new(spec))).unwrap();
    let mut unfinished = Box::new(compose(&world, vec![written("api", "1", "")]));
    unfinished.options.origin.user = "ci".into();
    execute_as(&mut world, ci, Command::Deploy { deployment: unfinished }).unwrap();

    execute(&mut world, Command::Access { command: AccessCommand::RemoveUser { id } }).unwrap();
    check(&world, &["(its user ci was removed", "a removed user has chosen"]);
    compose_up(&mut world, vec![written("api", "dies-after-8", "")]);
    watch(&mut world, 60);
    check(&world, &["keeps crashing: exit 1the way back has a risk", "a removed user has chosen"]);
}

#[test]
fn other_repository_asks_once() {
    let from = |world: &World, marks: &[&str]| {
        let mut deployment = compose(world, vec![written("api", "1", "")]);
        deployment.project.repository = marks.iter().map(ToString::to_string).collect();
        deployment
    };
    let mut world = site(Vec::new());
    for (marks, asks) in [
        (&["root", "git.test/shop"][..], false),
        (&["root"], false),
        (&[], false),
        (&["blog"], true),
        (&["root"], true),
    ] {
        assert_eq!(risks_of(&world, &from(&world, marks)), if asks { "other-repository:shop" } else { "" });
        world.deploy(accepting(&world, from(&world, marks)));
        assert_eq!(risks_of(&world, &from(&world, marks)), "");
    }
}
