//! Tests previews without data. `managed_volumes::tests::temporary` has those with data.

use skep_model::node::DrainOptions;
use skep_model::reboot::{BootId, RebootOptions};
use skep_model::schedule::Schedule;
use skep_model::units::Nanos;
use skep_model::{Availability, NodeId};

use super::*;
use crate::applications::choices::Destination;
use crate::applications::previews::{PreviewRequest, SettingsChange};
use crate::nodes::{drain, reboots};

const PREVIEW: &str = "shop-preview-a";

pub(super) fn preview(lab: &mut CommandLab, user: &str, command: PreviewCommand) -> String {
    let result = lab.run(user, Command::Preview { application: "shop".into(), command });
    result.err().map(|error| error.message).unwrap_or_default()
}

pub(super) fn allow_previews(lab: &mut CommandLab, user: &str, limit: u32) -> String {
    let change = SettingsChange {
        domain: Some("p.test".into()),
        limit: Some(limit),
        lifetime: Some(Nanos::from_secs(100)),
        ..SettingsChange::default()
    };
    preview(lab, user, PreviewCommand::Configure(change))
}

fn deploy_preview(lab: &mut CommandLab, user: &str, services: Vec<ServiceSpec>) -> String {
    let result = lab.deploy(user, Deployment { destination: Destination::Preview, ..deployment(PREVIEW, services) });
    lab.pass(10);
    result.err().map(|error| error.message).unwrap_or_default()
}

pub(super) fn up(name: &str) -> PreviewCommand {
    PreviewCommand::Up(PreviewRequest { name: name.into(), ..PreviewRequest::default() })
}

fn preview_web(container: &str, service: &str) -> ServiceSpec {
    spec("shop-preview-a_web", "web:1", container, "", service)
}

#[test]
fn preview_is_small_and_leaves_nothing_behind_when_it_expires() {
    let mut lab = CommandLab::new();
    assert_eq!(lab.up(ROOT, "shop", vec![web("", "", &(route("shop.test", "") + &port(8080)))]), "");
    let owned = |lab: &CommandLab| lab.0.tables.objects().filter(|object| object.owner().is_some()).count();
    let before = owned(&lab);

    assert!(preview(&mut lab, "ci", up("a")).contains("no domain for previews"));
    assert!(allow_previews(&mut lab, "ci", 1).contains("only admins"));
    assert_eq!(allow_previews(&mut lab, ROOT, 1), "");
    assert!(preview(&mut lab, "eu", up("a")).contains("not a deployer of shop"));
    assert_eq!(preview(&mut lab, "ci", up("a")), "");
    assert!(preview(&mut lab, "ci", up("b")).contains("limit"));

    let mut web = preview_web(&volume("shop-preview-a_data"), &(route("shop.test", "") + &port(8080)));
    web.mode = ServiceMode::Replicated { replicas: 5 };
    let job = ServiceSpec {
        mode: ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 },
        schedule: Some(Schedule { cron: "* * * * *".into(), ..Schedule::default() }),
        ..spec("shop-preview-a_mail", "web:1", "", "", "")
    };
    assert_eq!(deploy_preview(&mut lab, "ci", vec![web, job]), "");
    let web = lab.0.tables.services.by_name("shop-preview-a_web").unwrap();
    assert_eq!((web.spec.mode, web.endpoint.ports.len()), (ServiceMode::Replicated { replicas: 1 }, 0));
    assert_eq!(web.spec.routes[0].host, "a.p.test");
    assert!(web.spec.routes[0].response_headers["X-Robots-Tag"].contains("noindex"));
    assert!(lab.0.tables.services.by_name("shop-preview-a_mail").is_none());

    lab.pass(150);
    assert_eq!(owned(&lab), before);
    assert!(deploy_preview(&mut lab, ROOT, vec![preview_web("", "")]).contains("has expired"));
}

#[test]
fn preview_reaches_nothing_of_production_whoever_deploys_it() {
    let mut lab = CommandLab::new();
    let created =
        lab.run(ROOT, Command::CreateSecret { application: Some("shop".into()), spec: secret("shop_key", "a") });
    let Ok(Outcome::Created(id)) = created else { panic!("{created:?}") };
    assert_eq!(lab.up(ROOT, "shop", vec![web(&volume("shop_data"), "", "")]), "");
    allow_previews(&mut lab, ROOT, 1);
    let applications = ["shop".to_owned()].into();
    let spec = UserSpec { name: "pr".into(), role: Role::Deployer, applications, expires: None, previews_only: true };
    lab.run(ROOT, Command::Access { command: AccessCommand::AddUser { spec, token: TokenDigest::default() } }).unwrap();

    for user in [ROOT, "ci", "pr"] {
        assert_eq!(preview(&mut lab, "pr", up("a")), "");
        for container in [BIND.to_owned(), volume("shop_data"), secret_reference(id.parse().unwrap(), "shop_key")] {
            assert_ne!(deploy_preview(&mut lab, user, vec![preview_web(&container, "")]), "", "{user} {container}");
        }
    }
    assert!(lab.up(ROOT, PREVIEW, vec![preview_web("", "")]).contains("is a preview"));
    assert!(lab.up("pr", "shop", vec![web("", "", "")]).contains("only change the previews of shop"));
    let refusal = deploy_preview(&mut lab, "eu", vec![preview_web("", "")]);
    assert!(refusal.contains("may only change"), "{refusal}");
    assert_eq!(deploy_preview(&mut lab, "pr", vec![preview_web("", "")]), "");

    let service = lab.0.tables.services.by_name("shop-preview-a_web").unwrap().clone();
    let mut labeled = service.spec.clone();
    labeled.labels.insert("traefik.enable".into(), "true".into());
    let update = |spec: ServiceSpec| Command::UpdateService {
        id: service.id,
        version: service.meta.version,
        change: ServiceChange::Spec(Box::new(spec)),
    };
    assert!(lab.run("pr", update(labeled)).unwrap_err().message.contains("is a preview"));
    lab.run("pr", update(service.spec.clone())).unwrap();
}

#[test]
fn preview_gets_no_image_of_production_and_stays_within_its_limits() {
    let mut lab = CommandLab::new();
    assert_eq!(lab.up(ROOT, "shop", vec![spec("shop_web", "private@1", "", "", "")]), "");
    allow_previews(&mut lab, ROOT, 1);
    preview(&mut lab, ROOT, up("a"));
    let routed = |count| {
        Vec::from_iter((0..count).map(|number| {
            spec(&format!("{PREVIEW}_{number}"), "web:1", "", "", &route(&format!("h{number}.test"), ""))
        }))
    };
    for (services, refusal) in [
        (vec![spec("shop-preview-a_web", "private@1", "", "", "")], "is not part of"),
        (routed(21), "21 tasks"),
        (routed(6), "6 host names"),
    ] {
        let error = deploy_preview(&mut lab, ROOT, services);
        assert!(error.contains(refusal), "{refusal}: {error}");
    }
    assert_eq!(deploy_preview(&mut lab, ROOT, routed(5)), "");

    let mut task = skep_model::Task::clone(lab.0.tables.tasks.iter().find(|task| task.budget.is_some()).unwrap());
    task.status.state = TaskState::Failed;
    task.status.failure = skep_model::task::FailureKind::OutOfMemory;
    lab.0.write(vec![Action::Update(task.into())]);
    lab.pass(5);
    assert!(lab.0.tables.tasks.iter().all(|task| task.budget.is_none()));
    assert!(deploy_preview(&mut lab, "ci", routed(1)).contains("out of memory, of which it may use 1"));
    assert_eq!(preview(&mut lab, "ci", up("a")) + &deploy_preview(&mut lab, "ci", routed(1)), "");
}

#[test]
fn preview_cannot_open_the_port_of_unencrypted_networks() {
    let mut lab = CommandLab::new();
    allow_previews(&mut lab, ROOT, 1);
    preview(&mut lab, "ci", up("a"));
    for (user, encrypted) in [(ROOT, "false"), ("ci", "false"), ("ci", "true")] {
        let mut deployment =
            Deployment { destination: Destination::Preview, ..deployment(PREVIEW, vec![preview_web("", "")]) };
        deployment.networks[0].driver.options.insert("encrypted".into(), encrypted.into());
        let error = lab.deploy(user, deployment).err().map(|error| error.message).unwrap_or_default();
        assert!(if encrypted == "true" { error.is_empty() } else { error.contains("is not encrypted") }, "{error}");
    }
}

#[test]
fn failed_preview_gives_up_its_place() {
    let mut lab = CommandLab::new();
    allow_previews(&mut lab, ROOT, 1);
    preview(&mut lab, "ci", up("a"));
    assert_eq!(deploy_preview(&mut lab, "ci", vec![spec("shop-preview-a_web", "bad:1", "", "", "")]), "");
    lab.pass(70);
    assert_eq!(preview(&mut lab, "ci", up("b")), "");
    lab.pass(5);
    assert!(lab.0.tables.applications.by_name(PREVIEW).is_none());
}

#[test]
fn preview_keeps_its_password_and_does_not_drain_for_long() {
    let mut lab = CommandLab::new();
    allow_previews(&mut lab, ROOT, 1);
    let password = Some(SecretBytes::new(b"sesame".into()));
    preview(&mut lab, ROOT, PreviewCommand::Up(PreviewRequest { name: "a".into(), password, ..Default::default() }));
    let mut web = preview_web("", &route("shop.test", ""));
    web.routes[0].drain_timeout = Some(Nanos::from_secs(3600));
    assert_eq!(deploy_preview(&mut lab, ROOT, vec![web]), "");
    let service = lab.0.tables.services.by_name("shop-preview-a_web").unwrap().clone();
    let mut open = Box::new(service.spec.clone());
    open.routes[0].basic_auth = None;
    let update =
        Command::UpdateService { id: service.id, version: service.meta.version, change: ServiceChange::Spec(open) };
    assert_eq!((lab.run("ci", update).is_err(), service.spec.drain_timeout()), (true, Some(Nanos::from_secs(5))));
}

const HOME: NodeId = NodeId::from_u128(1);

/// Returns a cluster with a preview that only works on the node [`HOME`].
fn lab_with_fragile_preview(container: &str) -> CommandLab {
    let mut lab = CommandLab::new();
    lab.0.outcome = |task| if task.node_id == Some(HOME) { TaskState::Running } else { TaskState::Failed };
    lab.0.node(1, |node| node.description.boot = Some(BootId::random()));
    lab.0.node(2, |node| node.spec.availability = Availability::Pause);
    allow_previews(&mut lab, ROOT, 1);
    let lasting = SettingsChange { lifetime: Some(Nanos::from_secs(86_400)), ..SettingsChange::default() };
    assert_eq!(preview(&mut lab, ROOT, PreviewCommand::Configure(lasting)), "");
    preview(&mut lab, "ci", up("a"));
    assert_eq!(deploy_preview(&mut lab, "ci", vec![preview_web(container, "")]), "");
    lab.pass(60);
    lab.0.node(2, |node| node.spec.availability = Availability::Active);
    assert!(lab.0.tables.tasks_of_node(HOME).any(|task| task.status.state == TaskState::Running));
    lab
}

#[test]
fn reboot_does_not_wait_for_a_preview() {
    let mut lab = lab_with_fragile_preview("");
    let command = RebootCommand::Start { nodes: vec![HOME], options: RebootOptions::default() };
    lab.run(ROOT, Command::Reboot { command }).unwrap();
    for _ in 0..20 {
        lab.0.write(reboots::plan(&lab.0.tables, &Quorum::default(), lab.0.now).actions);
        lab.pass(1);
    }
    assert!(reboots::work_of_node(&lab.0.tables, HOME).is_some(), "{:?}", reboots::series(&lab.0.tables)[0].1);
}

#[test]
fn drain_waits_neither_for_a_preview_nor_for_its_data() {
    for container in [String::new(), volume("shop-preview-a_data")] {
        let mut lab = lab_with_fragile_preview(&container);
        let data = NodeVolume { name: "shop-preview-a_data".into(), created: lab.0.now, ..NodeVolume::default() };
        lab.0.node(1, |node| node.description.volumes.extend((!container.is_empty()).then_some(data)));
        lab.pass(1);

        lab.run(ROOT, Command::DrainNode { id: HOME, options: DrainOptions::DEFAULT }).unwrap();
        for _ in 0..20 {
            lab.0.write(drain::plan(&lab.0.tables, lab.0.now).0.actions);
            lab.pass(1);
        }
        let node = lab.0.tables.nodes.get(HOME).unwrap();
        assert!(node.is_drained() && node.evacuation.is_none(), "{:?}", node.evacuation);
    }
}
