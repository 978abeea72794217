//! Tests what admins, and the deployers of the applications `shop` and `shop_eu`, can do to each other.

mod git;
mod images;
mod previews;
mod random_commands;

use std::sync::Arc;
use std::time::Duration;

use skep_model::cluster::TemporaryToken;
use skep_model::container::Driver;
use skep_model::node::NodeVolume;
use skep_model::owned_image::{ImageOrigin, OwnedImage};
use skep_model::owner::{NAMESPACE_LABEL, Trust};
use skep_model::user::{Role, UserSpec};
use skep_model::{ServiceMode, TaskState};
use skep_tables::Action;

use super::*;
use crate::applications::choices::{Destination, OnConflict, Orphans, TrustChange};
use crate::applications::{LocalTag, ServiceRequest, rollout};
use crate::outcome::ControlErrorKind;
use crate::services::tests::{World, replicated};

const ROOT: &str = "root";
/// The deployers, each with its application.
const DEPLOYERS: [(&str, &str); 2] = [("ci", "shop"), ("eu", "shop_eu")];
const BIND: &str = r#","Mounts":[{"Type":"bind","Source":"/","Target":"/host"}]"#;

/// A cluster of two nodes. Tasks fail if the name of their image contains `bad`. Anybody can pull an image,
/// unless its name contains `private`.
struct CommandLab(World);

impl CommandLab {
    fn new() -> Self {
        let mut lab = Self(World::new(2, replicated(0)));
        lab.0.outcome =
            |task| if task.spec.container.image.contains("bad") { TaskState::Failed } else { TaskState::Running };
        lab.0.write(vec![Action::Create(skep_model::fixtures::cluster().into())]);
        lab.run(ROOT, Command::CreateNetwork { application: None, spec: NetworkSpec::ingress() }).unwrap();
        for (name, application) in DEPLOYERS {
            let applications = [application.to_owned()].into();
            let spec = UserSpec { name: name.into(), role: Role::Deployer, applications, ..UserSpec::default() };
            let command = AccessCommand::AddUser { spec, token: TokenDigest::default() };
            lab.run(ROOT, Command::Access { command }).unwrap();
        }
        lab
    }

    /// Executes a command. First pulls the images of a deployer or a preview, as a manager does.
    fn run(&mut self, user: &str, mut command: Command) -> Result<Outcome, ControlError> {
        let pulled = |spec: &ServiceSpec| {
            Vec::from_iter(
                spec.task_template
                    .images()
                    .filter(|image| !image.contains("private"))
                    .map(|image| entry(None, image, ImageOrigin::Registry)),
            )
        };
        match &mut command {
            Command::Deploy { deployment } if user != ROOT || deployment.destination == Destination::Preview => {
                deployment.images = deployment.services.iter().flat_map(|service| pulled(&service.spec)).collect();
            }
            Command::CreateService { spec, .. } => record(self, user, pulled(spec)),
            Command::UpdateService { change: ServiceChange::Spec(spec), .. } => record(self, user, pulled(spec)),
            _ => {}
        }
        let World { tables, now, .. } = &self.0;
        let principal = tables.users.by_name(user).map_or(Principal::Root, |user| Principal::User(user.id));
        let (transaction, outcome) = change(tables, &Quorum::default(), RequestId::random(), principal, command, *now)?;
        self.0.write(transaction.actions);
        Ok(outcome)
    }

    fn deploy(&mut self, user: &str, deployment: Deployment) -> Result<Outcome, ControlError> {
        self.run(user, Command::Deploy { deployment: Box::new(deployment) })
    }

    /// Deploys services, and lets the release end. Returns the error, or an empty string.
    fn up(&mut self, user: &str, application: &str, services: Vec<ServiceSpec>) -> String {
        let result = self.deploy(user, deployment(application, services));
        self.pass(20);
        result.err().map(|error| error.message).unwrap_or_default()
    }

    /// Lets the leader and the workers take their steps.
    fn pass(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.0.pass(Duration::from_secs(1));
            let (transaction, _) = rollout::plan(&self.0.tables, u64::MAX, self.0.now);
            self.0.write(transaction.actions);
            self.0.write(crate::applications::previews::plan(&self.0.tables, self.0.now).0.actions);
            self.confirm_deleted_copies();
        }
    }

    fn confirm_deleted_copies(&mut self) {
        use skep_model::managed_volume::{CopyReport, CopyState};
        let tables = self.0.tables.clone();
        for copy in tables.managed_volumes.iter().flat_map(|volume| volume.copies_in(CopyState::Deleted)) {
            let report = CopyReport { is_deleted: true, ..CopyReport::new(copy.id) };
            self.0.node(u128::from_be_bytes(copy.node.to_bytes()), |node| node.description.copies.push(report));
        }
    }

    fn update(&mut self, user: &str, name: &str, edit: impl FnOnce(&mut ServiceSpec)) -> Result<Outcome, ControlError> {
        let service = self.0.tables.services.by_name(name).ok_or_else(|| ControlError::not_found("service", name))?;
        let mut spec = service.spec.clone();
        edit(&mut spec);
        let change = ServiceChange::Spec(Box::new(spec));
        self.run(user, Command::UpdateService { id: service.id, version: service.meta.version, change })
    }

    fn grant(&mut self, user: &str, application: &str, change: AccessChange) -> Result<Outcome, ControlError> {
        self.run(user, Command::UpdateAccess { application: application.into(), change })
    }

    fn trust_of(&self, application: &str) -> Trust {
        self.0.tables.applications.by_name(application).unwrap().trust
    }

    fn image_of(&self, service: &str) -> &str {
        &self.0.tables.services.by_name(service).unwrap().spec.task_template.container.image
    }
}

/// Gives images to the application of a deployer, unless that is trusted.
fn record(lab: &mut CommandLab, user: &str, images: Vec<OwnedImage>) {
    if let Some(&application) = lab.0.tables.users.by_name(user).and_then(|user| user.applications.first()) {
        drop(lab.run(user, Command::RecordImages { application, images }));
    }
}

fn entry(tag: Option<&str>, image: &str, origin: ImageOrigin) -> OwnedImage {
    let tag = tag.and_then(skep_image_spec::name::normalize);
    OwnedImage { tag, reference: access::owned_images::reference(image), origin, recorded_at: Timestamp::NEVER }
}

/// Returns a service with further JSON fields of its container, its task and itself.
fn spec(name: &str, image: &str, container: &str, task: &str, service: &str) -> ServiceSpec {
    let container = format!(r#""ContainerSpec":{{"Image":"{image}"{container}}}"#);
    serde_json::from_str(&format!(r#"{{"Name":"{name}","TaskTemplate":{{{container}{task}}}{service}}}"#)).unwrap()
}

fn web(container: &str, task: &str, service: &str) -> ServiceSpec {
    spec("shop_web", "web:1", container, task, service)
}

#[test]
fn paused_host_stays_paused_when_a_release_adds_a_route_or_renames_the_service() {
    let mut lab = CommandLab::new();
    let routed = |name: &str, address: &str| ServiceSpec {
        routes: vec![Route { port: 80, ..Route::at(address) }],
        ..spec(name, "web:1", "", "", "")
    };
    let paused = |lab: &CommandLab| -> Vec<bool> {
        routes::all(&lab.0.tables).map(|(service, route)| service.pause_of(route).is_some()).collect()
    };
    assert_eq!(lab.up(ROOT, "shop", vec![routed("shop_web", "shop.test")]), "");
    lab.run(ROOT, Command::PauseRoutes { address: "shop.test".into(), pause: Some(RoutePause::default()) }).unwrap();
    let mut renamed = deployment("shop", vec![routed("shop_api", "shop.test/api"), routed("shop_front", "shop.test")]);
    renamed.orphans = Orphans::Remove;
    lab.deploy(ROOT, renamed).unwrap();
    lab.pass(20);
    assert_eq!(paused(&lab), [true, true]);
    assert!(lab.run(ROOT, Command::PauseRoutes { address: "shop.test/api".into(), pause: None }).is_err());
    lab.run(ROOT, Command::PauseRoutes { address: "shop.test".into(), pause: None }).unwrap();
    assert_eq!(paused(&lab), [false, false]);
}

/// Returns the JSON for the mount of a volume that an application declares.
fn volume(name: &str) -> String {
    format!(
        r#","Mounts":[{{"Source":"{name}","Target":"/d","VolumeOptions":{{"Labels":{{"{NAMESPACE_LABEL}":"x"}}}}}}]"#
    )
}

fn secret_reference(id: SecretId, name: &str) -> String {
    format!(
        r#","Secrets":[{{"SecretID":"{id}","SecretName":"{name}","File":{{"Name":"x","UID":"0","GID":"0","Mode":292}}}}]"#
    )
}

fn network(name: &str) -> String {
    format!(r#","Networks":[{{"Target":"{name}"}}]"#)
}

fn route(host: &str, path: &str) -> String {
    format!(r#","Routes":[{{"Host":"{host}","Path":"{path}","Port":80}}]"#)
}

fn port(number: u16) -> String {
    format!(r#","EndpointSpec":{{"Ports":[{{"TargetPort":1,"PublishedPort":{number}}}]}}"#)
}

fn overlay(name: &str) -> NetworkSpec {
    NetworkSpec { name: name.into(), driver: Driver::named("overlay"), ..NetworkSpec::default() }
}

fn secret(name: &str, value: &str) -> SecretSpec {
    SecretSpec { name: name.into(), data: SecretBytes::new(value.into()), ..SecretSpec::default() }
}

/// Returns a deployment of these services and no others, with the network `APPLICATION_default`.
fn deployment(application: &str, services: Vec<ServiceSpec>) -> Deployment {
    let request = |spec| ServiceRequest { spec, keeps_image: Some(LocalTag::default()), ..ServiceRequest::default() };
    Deployment {
        application: application.into(),
        services: services.into_iter().map(request).collect(),
        networks: vec![overlay(&format!("{application}_default"))],
        orphans: Orphans::Remove,
        on_conflict: OnConflict::Replace,
        ..Deployment::default()
    }
}

#[test]
fn deployer_is_refused_whatever_leads_to_a_host_or_to_another_owner() {
    let mount = |rest: &str| web(&format!(r#","Mounts":[{{"Target":"/d",{rest}}}]"#), "", "");
    let auth = r#","Routes":[{"Host":"shop.test","Port":80,"ForwardAuth":{"Service":"blog_web","Port":80}}]"#;
    for (spec, refusal) in [
        (web(&volume("shop_data"), &network("shop_default"), &port(8080)), ""),
        (web(r#","Privileges":{"NoNewPrivileges":true},"CapabilityDrop":["ALL"]"#, "", &route("shop.test", "")), ""),
        (web(BIND, "", ""), "mounts / of the host"),
        (mount(r#""Source":"shop_x","VolumeOptions":{"DriverConfig":{"Options":{"device":"/"}}}"#), "driver options"),
        (mount(r#""VolumeOptions":{"DriverConfig":{"Options":{"device":"/"}}}"#), "driver options"),
        (web(&volume("shop_old"), "", ""), "volume shop_old is not part of it"),
        (web(&volume("blog_data"), "", ""), "uses volume blog_data, which is not part of the application"),
        (web(&volume("blog_data.2"), "", ""), "volume blog_data.2 is not part of it"),
        (web(&volume("shop_eu_data"), "", ""), "is reserved for shop_eu"),
        (mount(r#""Source":"shop_{{.Service.Name}}""#), "template"),
        (mount(r#""Type":"cluster","Source":"group:x""#), "any cluster volume"),
        (mount(r#""Type":"image","Source":"private@sha256:1""#), "is not part of shop"),
        (spec("shop_web", "private:latest", "", "", ""), "is not part of shop"),
        (spec("shop_web", "skep/whoami@sha256:private", "", "", ""), "is not part of shop"),
        (web(r#","StopGracePeriod":3600000000000"#, "", ""), "grace period"),
        (web(r#","Extra":{"Options":{"pid_mode":"Host"}}"#, "", ""), "has pid: host"),
        (web(r#","Extra":{"Runtime":"runc"}"#, "", ""), "has runtime"),
        (web(r#","Extra":{"PreStop":[{"Command":["a"],"Privileged":true}]}"#, "", ""), "has a privileged hook"),
        (web(r#","Extra":{"Options":{"umask":63},"PreStop":[{"Command":["a"]}]}"#, "", ""), ""),
        (web(r#","Privileged":true"#, "", ""), "privileged"),
        (web(r#","CapabilityAdd":["CAP_SYS_ADMIN"]"#, "", ""), "capabilities"),
        (web(r#","Devices":[{"PathOnHost":"/dev/sda"}]"#, "", ""), "devices"),
        (web(r#","Privileges":{"Seccomp":{"Mode":"unconfined"}}"#, "", ""), "seccomp"),
        (web("", r#","LogDriver":{"Name":"syslog"}"#, ""), "log driver"),
        (web("", &network("host"), ""), "network host"),
        (web("", &network("blog_default"), ""), "network blog_default"),
        (web("", "", &port(5433)), "--port-add 5433"),
        (web("", "", &port(0)), "--port-add 0"),
        (web("", "", &route("other.test", "")), "--domain-add other.test"),
        (web("", "", &route("blog.corp.test", "/x")), "shares the domain blog.corp.test"),
        (web("", "", auth), "uses service blog_web"),
        (spec("blog_db", "db:1", "", "", ""), "is reserved for blog"),
        (spec("db", "db:1", "", "", ""), "must start with shop_"),
    ] {
        let mut lab = CommandLab::new();
        let mut node = Node::clone(lab.0.tables.nodes.iter().next().unwrap());
        node.description.volumes.push(NodeVolume { name: "shop_old".into(), ..NodeVolume::default() });
        lab.0.write(vec![Action::Update(node.into())]);
        let own =
            self::spec("blog_web", "private:latest@sha256:1", &volume("blog_data"), "", &route("blog.corp.test", ""));
        let mut blog = deployment("blog", vec![own]);
        blog.services[0].build_digest = Some("1".into());
        lab.deploy(ROOT, blog).unwrap();
        let add_domains = ["shop.test".into(), "*.corp.test".into()].into();
        let change =
            AccessChange { add_domains, add_ports: ["8080".parse().unwrap()].into(), ..AccessChange::default() };
        lab.grant(ROOT, "shop", change).unwrap();

        let error = lab.deploy("ci", deployment("shop", vec![spec])).err().map(|it| it.message).unwrap_or_default();
        assert!(error.contains(refusal) && error.is_empty() == refusal.is_empty(), "{refusal}: {error}");
    }
}

#[test]
fn application_is_refused_whole_if_its_network_can_never_hold_it() {
    let mut lab = CommandLab::new();
    let service = |number| spec(&format!("big_web{number}"), "web", "", &network("big_default"), "");
    // Each service needs a virtual IP, and an address for its task.
    let error = lab.deploy(ROOT, deployment("big", (0..127).map(service).collect())).unwrap_err();
    assert!(error.message.contains("has 253 addresses, but its services and their replicas would need 254"), "{error}");
    assert!(lab.0.tables.services.by_name("big_web0").is_none());

    lab.deploy(ROOT, deployment("big", (0..120).map(service).collect())).unwrap();
    let mut scale = |replicas, per_node| {
        let edit = |spec: &mut ServiceSpec| {
            spec.mode = ServiceMode::Replicated { replicas };
            Arc::make_mut(&mut spec.task_template).placement.max_replicas = per_node;
        };
        lab.update(ROOT, "big_web0", edit).map(drop).map_err(|error| error.message.contains("addresses"))
    };
    assert_eq!([scale(14, 0), scale(15, 0), scale(1000, 7), scale(1000, 8)], [Ok(()), Err(true), Ok(()), Err(true)]);

    let routed = ServiceSpec { mode: ServiceMode::Replicated { replicas: 254 }, ..web("", "", &route("big.test", "")) };
    let error = lab.run(ROOT, Command::CreateService { application: None, spec: routed }).unwrap_err();
    assert!(error.message.starts_with("network ingress"), "{error}");
}

#[test]
fn deployer_chooses_no_subnet_grants_nothing_and_deletes_no_volume() {
    let mut lab = CommandLab::new();
    let mut own_subnet = deployment("shop", Vec::new());
    own_subnet.networks[0].ipam.subnet = Some("192.168.1.0/24".parse().unwrap());
    assert!(lab.deploy("ci", own_subnet).unwrap_err().message.contains("chooses its own subnet"));
    let trusted = Deployment { trust: TrustChange::Grant, ..deployment("shop", Vec::new()) };
    assert!(lab.deploy("ci", trusted).unwrap_err().message.contains("only admins"));
    let change = AccessChange { add_ports: ["22".parse().unwrap()].into(), ..AccessChange::default() };
    assert!(lab.grant("ci", "shop", change).unwrap_err().message.contains("only admins"));

    assert_eq!(lab.up("ci", "shop", vec![web(&volume("shop_data"), "", "")]), "");
    let removal = || Command::RemoveApplication { name: "shop".into(), volumes: ["shop_data".into()].into() };
    assert!(lab.run("ci", removal()).unwrap_err().message.contains("only admins may delete volumes"));
    lab.run(ROOT, removal()).unwrap();
    lab.pass(3);
    let copies = lab.0.tables.managed_volumes.iter().flat_map(|volume| &volume.copies);
    assert!(copies.into_iter().all(|copy| copy.state == skep_model::managed_volume::CopyState::Deleted));
}

#[test]
fn template_of_a_deployer_stays_its_own_in_the_previous_spec() {
    let mut lab = CommandLab::new();
    assert_eq!(lab.up("ci", "shop", vec![spec("shop_web", "evil:1", "", "", "")]), "");
    lab.update("ci", "shop_web", |spec| Arc::make_mut(&mut spec.task_template).container.image = "bad:1".into())
        .unwrap();
    lab.pass(20);
    let agent = spec("shop_agent", "agent:1", BIND, "", "");
    lab.deploy(ROOT, Deployment { trust: TrustChange::Grant, ..deployment("shop", vec![web("", "", ""), agent]) })
        .unwrap();
    let service = Arc::clone(lab.0.tables.services.by_name("shop_web").unwrap());
    assert_eq!(service.previous_spec.as_ref().unwrap().task_template.container.image, "evil:1");
    let rollback =
        Command::UpdateService { id: service.id, version: service.meta.version, change: ServiceChange::RollBack };
    assert!(lab.run(ROOT, rollback).unwrap_err().message.contains("what a deployer has chosen"));
}

#[test]
fn trusted_application_only_reaches_the_metadata_service_with_a_grant() {
    let mut lab = CommandLab::new();
    let check = |lab: &mut CommandLab, image: &str, blocks_metadata: bool| {
        let helper = spec("tools_helper", image, r#","CapabilityAdd":["CAP_SYS_NICE"]"#, "", "");
        assert_eq!(lab.up(ROOT, "tools", vec![spec("tools_web", image, "", "", ""), helper]), "");
        let running = lab.0.tables.tasks.iter().filter(|task| task.status.state == TaskState::Running);
        assert_eq!(Vec::from_iter(running.map(|task| task.blocks_metadata)), [blocks_metadata; 2]);
    };
    check(&mut lab, "web:1", true);
    assert_eq!(lab.trust_of("tools"), Trust::Trusted);
    let grant = || AccessChange { metadata: Some(true), ..AccessChange::default() };
    lab.grant(ROOT, "tools", grant()).unwrap();
    check(&mut lab, "web:2", false);

    // A deployer could read the credentials of the node.
    assert!(lab.grant(ROOT, "shop", grant()).unwrap_err().message.contains("is confined, but it has access"));
}

#[test]
fn trust_replaces_the_tasks_that_a_deployer_could_enter() {
    let mut lab = CommandLab::new();
    assert_eq!(lab.up(ROOT, "shop", vec![web("", "", "")]), "");
    lab.deploy(ROOT, Deployment { trust: TrustChange::Grant, ..deployment("shop", vec![web("", "", "")]) }).unwrap();
    lab.pass(20);
    let running = lab.0.tables.tasks.iter().filter(|task| task.status.state == TaskState::Running);
    assert_eq!(running.map(|task| task.is_confined).collect::<Vec<_>>(), [false]);
}

#[test]
fn external_secret_outlasts_its_application_and_is_not_trusted_if_a_deployer_has_created_it() {
    let mut lab = CommandLab::new();
    lab.run("ci", Command::CreateSecret { application: None, spec: secret("shop_key", "script") }).unwrap();
    let id = lab.0.tables.secrets.by_name("shop_key").unwrap().id;
    let with_bind = || {
        let spec = web(&format!("{BIND}{}", secret_reference(id, "shop_key")), "", "");
        Deployment { trust: TrustChange::Grant, ..deployment("shop", vec![spec]) }
    };
    assert!(lab.deploy(ROOT, with_bind()).unwrap_err().message.contains("what a deployer has chosen"));
    let data = SecretBytes::new("checked".into());
    lab.run(ROOT, Command::RotateSecret { id, data, origin: Origin::default() }).unwrap();
    lab.deploy(ROOT, with_bind()).unwrap();

    lab.run(ROOT, Command::RemoveApplication { name: "shop".into(), volumes: BTreeSet::new() }).unwrap();
    lab.pass(3);
    assert_eq!((lab.0.tables.secrets.len(), lab.trust_of("shop")), (2, Trust::Confined));
}

#[test]
fn rotation_follows_the_id_of_a_secret_and_not_the_name_in_a_reference() {
    let mut lab = CommandLab::new();
    lab.run(ROOT, Command::CreateSecret { application: Some("blog".into()), spec: secret("blog_key", "old") }).unwrap();
    lab.run("ci", Command::CreateSecret { application: None, spec: secret("shop_key", "own") }).unwrap();
    let [foreign, own] = ["blog_key", "shop_key"].map(|name| lab.0.tables.secrets.by_name(name).unwrap().id);
    let spec = web(&secret_reference(own, "blog_key"), "", "");
    lab.run("ci", Command::CreateService { application: None, spec }).unwrap();

    let rotation = |value: &str| Command::RotateSecret {
        id: foreign,
        data: SecretBytes::new(value.into()),
        origin: Origin::default(),
    };
    assert_eq!(
        lab.run("ci", rotation("old")).unwrap_err().reason,
        ControlErrorKind::Forbidden,
        "a guess is not confirmed"
    );
    lab.run(ROOT, rotation("new")).unwrap();
    assert_eq!(
        lab.0.tables.services.by_name("shop_web").unwrap().spec.task_template.container.secrets[0].secret_id,
        own
    );
}

#[test]
fn new_application_does_not_adopt_what_another_has_declared() {
    for (container, task, kind) in [
        (volume("shop_admin_data"), String::new(), "volume"),
        (String::new(), network("shop_admin_default"), "network"),
    ] {
        let mut lab = CommandLab::new();
        let mut spy = deployment("shop", vec![web(&container, &task, "")]);
        spy.networks.extend((kind == "network").then(|| overlay("shop_admin_default")));
        lab.deploy("ci", spy).unwrap();
        let error = lab.up(ROOT, "shop_admin", vec![spec("shop_admin_db", "db:1", &container, &task, "")]);
        assert!(error.contains(kind) && error.contains("belongs to application shop:"), "{error}");
    }
}

#[test]
fn admin_must_confirm_that_an_application_is_taken_from_its_deployers() {
    let mut lab = CommandLab::new();
    assert_eq!(lab.up(ROOT, "tools", vec![spec("tools_agent", "agent:1", BIND, "", "")]), "");
    assert_eq!(lab.trust_of("tools"), Trust::Trusted, "it has no deployers");

    assert_eq!(lab.up("ci", "shop", vec![spec("shop_web", "web:1@evil", "", "", "")]), "");
    let with_bind = || deployment("shop", vec![web(BIND, "", "")]);
    assert_eq!(lab.deploy(ROOT, with_bind()).unwrap_err().reason, ControlErrorKind::NeedsTrust);
    let beside = Deployment {
        trust: TrustChange::Grant,
        orphans: Orphans::Keep,
        ..deployment("shop", vec![spec("shop_agent", "agent:1", BIND, "", "")])
    };
    assert!(lab.deploy(ROOT, beside).unwrap_err().message.contains("what a deployer has chosen (shop_web)"));
    lab.deploy(ROOT, Deployment { trust: TrustChange::Grant, ..with_bind() }).unwrap();
    assert_eq!(lab.image_of("shop_web"), "web:1");

    let scaled = lab.update("ci", "shop_web", |spec| spec.mode = ServiceMode::Replicated { replicas: 3 });
    assert!(scaled.unwrap_err().message.contains("is trusted: service shop_web mounts / of the host"));
    let confine = || AccessChange { trust: Some(Trust::Confined), ..AccessChange::default() };
    lab.pass(20);
    assert!(lab.grant(ROOT, "shop", confine()).unwrap_err().message.contains("mounts / of the host"));
    assert_eq!(lab.up(ROOT, "shop", vec![web("", "", "")]), "");
    lab.grant(ROOT, "shop", confine()).unwrap();

    // Neither a deployer nor the leader returns to the release with the mount.
    let rollback = Command::RollBackApplication { name: "shop".into(), to: None, options: RolloutOptions::default() };
    assert!(lab.run("ci", rollback).unwrap_err().message.contains("is confined"));
    lab.0.outcome = |_| TaskState::Failed;
    lab.pass(60);
    let application = lab.0.tables.applications.by_name("shop").unwrap();
    let newest = crate::queries::releases::releases(&lab.0.tables, application).pop().unwrap();
    assert!(format!("{:?}", newest.state).contains("has the same code as in release 2"), "{:?}", newest.state);
}

#[test]
fn failed_update_is_paused_instead_of_rolled_back_to_a_host() {
    let mut lab = CommandLab::new();
    lab.grant(ROOT, "shop", AccessChange { trust: Some(Trust::Trusted), ..AccessChange::default() }).unwrap();
    lab.run(ROOT, Command::CreateService { application: Some("shop".into()), spec: web(BIND, "", "") }).unwrap();
    lab.pass(1);
    let watched = r#","UpdateConfig":{"FailureAction":"rollback","Monitor":60000000000}"#;
    lab.update(ROOT, "shop_web", |spec| *spec = web("", "", watched)).unwrap();
    lab.pass(5);
    lab.grant(ROOT, "shop", AccessChange { trust: Some(Trust::Confined), ..AccessChange::default() }).unwrap();
    lab.0.outcome = |_| TaskState::Failed;
    lab.pass(5);
    let status = lab.0.tables.services.by_name("shop_web").unwrap().update_status.clone().unwrap();
    assert!(status.state.is_paused() && status.message.contains("is confined"), "{status:?}");
}

#[test]
fn domain_belongs_to_the_application_for_which_an_admin_has_last_deployed_it() {
    let mut lab = CommandLab::new();
    let routed = || vec![web("", "", &route("a.test", ""))];
    assert_eq!(lab.up(ROOT, "shop", routed()), "");
    let blog = |path| vec![spec("blog_web", "blog:1", "", "", &route("a.test", path))];
    assert!(lab.up(ROOT, "blog", blog("/blog")).contains("application shop would become trusted"));
    assert_eq!(lab.up("ci", "shop", vec![web("", "", "")]), "");
    assert_eq!(lab.up("ci", "shop", routed()), "", "the grant stays");
    assert_eq!(lab.up("ci", "shop", vec![web("", "", "")]), "");
    assert_eq!(lab.up(ROOT, "blog", blog("")), "");
    assert_eq!(lab.up(ROOT, "blog", Vec::new()), "");
    assert!(lab.up("ci", "shop", routed()).contains("not granted"));
}

#[test]
fn label_gives_an_owner_once_and_the_last_object_takes_the_application_with_it() {
    let mut lab = CommandLab::new();
    lab.run(
        ROOT,
        Command::CreateService { application: Some("blog".into()), spec: spec("site", "blog:1", "", "", "") },
    )
    .unwrap();
    lab.update(ROOT, "site", |spec| spec.labels.clear()).unwrap();
    let service = Arc::clone(lab.0.tables.services.by_name("site").unwrap());
    assert_eq!(service.spec.labels[NAMESPACE_LABEL], "blog");
    let moved = lab.update(ROOT, "site", |spec| drop(spec.labels.insert(NAMESPACE_LABEL.into(), "shop".into())));
    assert!(moved.unwrap_err().message.contains("cannot move to application shop"));

    lab.run(ROOT, Command::RemoveService { id: service.id }).unwrap();
    lab.pass(1);
    lab.0.write(access::ownership::delete_unused_applications(&lab.0.tables, lab.0.now).actions);
    assert_eq!(lab.0.tables.applications.len(), DEPLOYERS.len());
}

#[test]
fn join_token_admits_nodes_until_it_expires_or_is_used_up() {
    for (lifetime, is_single_use, admitted) in [(1, true, 1), (1, false, 2), (0, false, 0)] {
        let (mut lab, digest, role) =
            (CommandLab::new(), TokenDigest::of(&SecretBytes::new(vec![1])), NodeRole::Worker);
        let expires = Timestamp::from_nanos(lab.0.now.as_nanos() + lifetime);
        let token = TemporaryToken { digest: digest.clone(), role, expires, is_single_use };
        lab.run(ROOT, Command::Access { command: AccessCommand::AddJoinToken { token } }).unwrap();
        for _ in 0..2 {
            let (id, availability, supported) = (NodeId::random(), Availability::Active, ClusterVersion::LATEST);
            drop(lab.run(ROOT, Command::AdmitNode { id, role, availability, supported, token: Some(digest.clone()) }));
        }
        assert_eq!(lab.0.tables.nodes.len(), 2 + admitted);
    }
}
