//! Tests which commands the leader accepts from a deployer of the application `shop`.

use std::sync::Arc;

use skep_model::container::{Driver, SecretReference};
use skep_model::node::{NodeVolume, testing};
use skep_model::{
    Availability, ClusterVersion, NetworkSpec, NodeId, NodeRole, SecretBytes, SecretSpec, ServiceMode, ServiceSpec,
};

use super::*;
use crate::control::{Command, RequestId, change};
use crate::objects::service::ServiceChange;
use crate::quorum::Quorum;

const NOW: Timestamp = Timestamp::from_nanos(1_000_000_000_000);

struct Lab(Tables);

impl Lab {
    fn new() -> Self {
        let (mut lab, mut node) = (Self(Tables::default()), testing::node(1));
        node.description.volumes =
            vec![NodeVolume { name: "shop_etc".into(), has_device: true, ..NodeVolume::default() }];
        let mut objects = Transaction::new(NOW);
        objects.create(skep_model::fixtures::cluster());
        objects.create(node);
        lab.0.apply_to_copy(objects).unwrap();
        for (name, application) in [("ci", "shop"), ("eu", "shop_eu")] {
            let applications = [application.to_owned()].into();
            let spec = UserSpec { name: name.into(), role: Role::Deployer, applications, expires: None };
            let command = AccessCommand::AddUser { spec, token: TokenDigest::default() };
            lab.as_root(Command::Access { command }).unwrap();
        }
        for name in ["shop_key", "shop_eu_key", "key"] {
            let spec = SecretSpec { name: name.into(), data: SecretBytes::new(vec![1]), ..SecretSpec::default() };
            lab.as_root(Command::CreateSecret { spec }).unwrap();
        }
        for name in ["ingress", "shop_default", "blog_default"] {
            let driver = Driver { name: "overlay".into(), ..Driver::default() };
            let spec = NetworkSpec { name: name.into(), driver, ingress: name == "ingress", ..NetworkSpec::default() };
            lab.as_root(Command::CreateNetwork { spec }).unwrap();
        }
        let mut blog = spec("", "", r#","Routes":[{"Host":"blog.test","Port":80}]"#);
        (blog.name, blog.labels) = ("blog_web".into(), [("com.docker.stack.namespace".into(), "blog".into())].into());
        lab.as_root(Command::CreateService { spec: blog }).unwrap();
        lab
    }

    fn run(&mut self, user: Option<&str>, command: Command) -> Result<(), String> {
        let changed = change(&self.0, &Quorum::default(), RequestId::random(), command, NOW);
        let (transaction, _) = changed.map_err(|error| format!("invalid: {error}"))?;
        if let Some(name) = user {
            check(&self.0, self.0.users.by_name(name).unwrap().id, &transaction).map_err(|error| error.message)?;
        }
        self.0.apply_to_copy(transaction).map_err(|error| error.to_string())
    }

    fn as_root(&mut self, command: Command) -> Result<(), String> {
        self.run(None, command)
    }

    fn update(&mut self, name: &str, edit: impl FnOnce(&mut ServiceSpec)) -> Result<(), String> {
        let service = self.0.services.by_name(name).unwrap().clone();
        let mut spec = service.spec.clone();
        edit(&mut spec);
        let change = ServiceChange::Spec(Box::new(spec));
        self.run(Some("ci"), Command::UpdateService { id: service.id, version: service.meta.version, change })
    }
}

/// Returns the service `shop_web` with further JSON fields of its container, its task and itself.
fn spec(container: &str, task: &str, service: &str) -> ServiceSpec {
    let labels = r#""Name":"shop_web","Labels":{"com.docker.stack.namespace":"shop"}"#;
    let json =
        format!(r#"{{{labels},"TaskTemplate":{{"ContainerSpec":{{"Image":"web"{container}}}{task}}}{service}}}"#);
    serde_json::from_str(&json).unwrap()
}

#[test]
fn deployer_is_refused_whatever_leads_to_root_or_to_other_applications() {
    let volume = |rest: &str| spec(&format!(r#","Mounts":[{{"Target":"/d",{rest}}}]"#), "", "");
    let network = |name: &str| spec("", &format!(r#","Networks":[{{"Target":"{name}"}}]"#), "");
    let port = |number: u16| {
        spec("", "", &format!(r#","EndpointSpec":{{"Ports":[{{"TargetPort":1,"PublishedPort":{number}}}]}}"#))
    };
    for (spec, refusal) in [
        (volume(r#""Source":"shop_data""#), ""),
        (network("shop_default"), ""),
        (port(8080), ""),
        (spec(r#","Privileges":{"NoNewPrivileges":true},"CapabilityDrop":["ALL"]"#, "", ""), ""),
        (volume(r#""Type":"bind","Source":"/var/run/docker.sock""#), "mounts /var/run/docker.sock of the host"),
        (volume(r#""Source":"shop_x","VolumeOptions":{"DriverConfig":{"Options":{"device":"/"}}}"#), "driver options"),
        (volume(r#""VolumeOptions":{"DriverConfig":{"Options":{"device":"/"}}}"#), "driver options"),
        (volume(r#""Source":"shop_etc""#), "mounts a device"),
        (volume(r#""Source":"blog_data""#), "volume blog_data, which is not part of shop"),
        (volume(r#""Source":"shop_eu_data""#), "is not part of shop"),
        (volume(r#""Source":"shop_{{.Service.Labels.x}}""#), "template"),
        (spec(r#","Privileged":true"#, "", ""), "privileged"),
        (spec(r#","CapabilityAdd":["CAP_SYS_ADMIN"]"#, "", ""), "capabilities"),
        (spec(r#","Devices":[{"PathOnHost":"/dev/sda"}]"#, "", ""), "devices"),
        (spec(r#","Privileges":{"Seccomp":{"Mode":"unconfined"}}"#, "", ""), "seccomp"),
        (spec("", r#","LogDriver":{"Name":"syslog"}"#, ""), "log driver"),
        (network("host"), "network host"),
        (network("blog_default"), "network blog_default"),
        (network("service:blog_web"), "service blog_web"),
        (port(22), "port 22"),
        (spec("", "", r#","Routes":[{"Host":"blog.test","Path":"/x","Port":80}]"#), "route blog.test/x"),
        (ServiceSpec { name: "blog_db".into(), ..spec("", "", "") }, "must start with shop_"),
        (ServiceSpec { labels: Default::default(), ..spec("", "", "") }, "may only change shop"),
    ] {
        let error = Lab::new().run(Some("ci"), Command::CreateService { spec }).err().unwrap_or_default();
        assert!(error.contains(refusal) && error.is_empty() == refusal.is_empty(), "{refusal}: {error}");
        assert!(!error.starts_with("invalid"), "{error}");
    }
}

#[test]
fn deployer_only_uses_and_changes_the_secrets_of_its_application() {
    for (name, is_own) in [("shop_key", true), ("shop_eu_key", false), ("key", false)] {
        let (mut lab, mut spec) = (Lab::new(), spec("", "", ""));
        let id = lab.0.secrets.by_name(name).unwrap().id;
        let file = serde_json::from_str(r#"{"Name":"key","UID":"0","GID":"0","Mode":292}"#).unwrap();
        let reference = SecretReference { file, secret_id: id, secret_name: name.into() };
        Arc::make_mut(&mut spec.task_template).container.secrets.push(reference);
        assert_eq!(lab.run(Some("ci"), Command::CreateService { spec }).is_ok(), is_own, "{name}");
        let rotation = Command::RotateSecret { id, data: SecretBytes::new(vec![2]), origin: Default::default() };
        assert_eq!(lab.run(Some("ci"), rotation).is_ok(), is_own, "{name}");
    }
}

#[test]
fn deployer_scales_a_privileged_service_but_cannot_change_or_enter_it() {
    let mut lab = Lab::new();
    lab.as_root(Command::CreateService { spec: spec(r#","Privileged":true"#, "", "") }).unwrap();
    lab.update("shop_web", |spec| spec.mode = ServiceMode::Replicated { replicas: 3 }).unwrap();
    let set_image = |spec: &mut ServiceSpec| Arc::make_mut(&mut spec.task_template).container.image = "evil".into();
    assert!(lab.update("shop_web", set_image).unwrap_err().contains("privileged"));
    let service = lab.0.services.by_name("shop_web").unwrap().clone();
    assert!(lab.run(Some("ci"), Command::CreateOneOff { service: service.id, spec: Default::default() }).is_err());
    let task = skep_model::Task {
        service_id: service.id,
        spec: service.spec.task_template.clone(),
        ..skep_model::fixtures::task(1, 1, 1)
    };
    assert!(check_exec(&lab.0, &lab.0.users.by_name("ci").unwrap().spec, &task).unwrap_err().contains("privileged"));
    let adopt = |spec: &mut ServiceSpec| spec.labels = service.spec.labels.clone();
    assert!(lab.update("blog_web", adopt).unwrap_err().contains("may only change shop"));
}

#[test]
fn join_token_admits_nodes_until_it_expires_or_is_used_up() {
    for (lifetime, is_single_use, admitted) in [(1, true, 1), (1, false, 2), (0, false, 0)] {
        let (mut lab, digest, role) = (Lab::new(), TokenDigest::of(&SecretBytes::new(vec![1])), NodeRole::Worker);
        let expires = Timestamp::from_nanos(NOW.as_nanos() + lifetime);
        let token = TemporaryToken { digest: digest.clone(), role, expires, is_single_use };
        lab.as_root(Command::Access { command: AccessCommand::AddJoinToken { token } }).unwrap();
        for _ in 0..2 {
            let (id, availability, supported) = (NodeId::random(), Availability::Active, ClusterVersion::LATEST);
            drop(lab.as_root(Command::AdmitNode { id, role, availability, supported, token: Some(digest.clone()) }));
        }
        assert_eq!(lab.0.nodes.len(), 1 + admitted);
    }
}

#[test]
fn deployer_scales_but_cannot_change_a_service_with_the_rights_of_an_admin() {
    let mut lab = Lab::new();
    lab.as_root(Command::CreateService { spec: spec(r#","Privileged":true"#, "", "") }).unwrap();
    lab.update("shop_web", |spec| spec.mode = ServiceMode::Replicated { replicas: 2 }).unwrap();
    let changed = lab.update("shop_web", |spec| Arc::make_mut(&mut spec.task_template).container.privileged = false);
    assert!(changed.unwrap_err().contains("it is privileged"));
}

#[test]
fn deployer_cannot_join_the_network_of_an_old_task_with_the_rights_of_an_admin() {
    let mut lab = Lab::new();
    lab.as_root(Command::CreateService { spec: spec("", "", "") }).unwrap();
    let old = skep_model::Task {
        service_id: lab.0.services.by_name("shop_web").unwrap().id,
        service_name: "shop_web".into(),
        spec: spec("", r#","Networks":[{"Target":"host"}]"#, "").task_template,
        ..skep_model::fixtures::task(1, 1, 1)
    };
    let mut transaction = Transaction::new(NOW);
    transaction.create(old);
    lab.0.apply_to_copy(transaction).unwrap();
    let sidecar = spec("", r#","Networks":[{"Target":"service:shop_web"}]"#, "");
    let spec = ServiceSpec { name: "shop_sidecar".into(), ..sidecar };
    assert!(lab.run(Some("ci"), Command::CreateService { spec }).unwrap_err().contains("network host"));
}
