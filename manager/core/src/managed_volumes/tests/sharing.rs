//! Tests that the users of a volume see the same files, unless the user has asked for something else.

use std::collections::BTreeSet;

use skep_model::backup::Location;
use skep_model::managed_volume::VolumeSharing;
use skep_model::service::Dependency;
use skep_model::task::{NetworkAttachmentConfig, StartSign};

use super::super::{CopySelection, RestoreScope};
use super::directories::{deployment, service};
use super::*;
use crate::applications::Deployment;
use crate::applications::choices::{Dialect, Orphans};

fn compose(services: &[ServiceSpec]) -> Deployment {
    Deployment { dialect: Dialect::Compose, ..deployment("shop", None, &[], services) }
}

fn per_replica(is_separate: bool, services: &[ServiceSpec]) -> Deployment {
    Deployment { per_replica: [("data".to_owned(), is_separate)].into(), ..compose(services) }
}

fn writer(name: &str, replicas: u64) -> ServiceSpec {
    ServiceSpec { mode: ServiceMode::Replicated { replicas }, ..service(name, &["data:/data"]) }
}

fn on_node(number: u128, mut spec: ServiceSpec) -> ServiceSpec {
    Arc::make_mut(&mut spec.task_template).placement.constraints.push(format!("node.hostname==n{number}"));
    spec
}

fn one_per_node(mut spec: ServiceSpec) -> ServiceSpec {
    Arc::make_mut(&mut spec.task_template).placement.max_replicas = 1;
    spec
}

fn deployed(deployment: Deployment) -> Lab {
    let mut lab = Lab::new();
    lab.deploy(deployment).unwrap();
    lab
}

impl Lab {
    /// Returns the number of running tasks, and of their nodes.
    fn spread(&self) -> (usize, usize) {
        (self.slots().len(), BTreeSet::from_iter(self.slots()).len())
    }
}

#[test]
fn users_of_a_volume_start_on_a_node_that_suits_all_of_them() {
    let depends_on = vec![Dependency { service: "api".into(), ..Dependency::default() }];
    let later = ServiceSpec { depends_on, ..service("sync", &["data:/a", "other:/b"]) };
    let mut lab = deployed(compose(&[writer("api", 2), service("jobs", &["other:/b"]), on_node(3, later)]));
    lab.check(&[3; 4], "n3:Current", "");

    lab.deploy(compose(&[service("sync", &["data:/a", "other:/b"])])).unwrap();
    lab.move_to(1).unwrap();
    lab.pass(20);
    lab.check(&[1; 4], "n1:Current", "");
}

#[test]
fn provider_of_a_network_starts_next_to_the_volume_of_its_guest() {
    for _ in 0..10 {
        let mut guest = writer("downloads", 1);
        Arc::make_mut(&mut guest.task_template).networks = vec![NetworkAttachmentConfig::of_service("vpn")];
        assert_eq!(deployed(compose(&[service("vpn", &[]), guest, writer("library", 1)])).spread(), (3, 1));
    }
}

#[test]
fn separate_volumes_are_spread_over_the_nodes() {
    let members = ["one", "two", "three"].map(|name| service(name, &[&format!("{name}:/data")]));
    for deployment in [
        compose(&members),
        per_replica(true, &[writer("db", 3)]),
        per_replica(true, &[one_per_node(writer("db", 3))]),
        compose(&[ServiceSpec { mode: ServiceMode::Global, ..writer("db", 1) }]),
        Deployment { dialect: Dialect::Swarm, ..compose(&[writer("db", 3)]) },
    ] {
        let lab = deployed(deployment);
        assert_eq!((lab.spread(), lab.messages().as_str()), ((3, 3), ""));
    }

    let lab = deployed(per_replica(true, &[on_node(2, writer("db", 2))]));
    assert_eq!([lab.copies("data"), lab.copies("data.2")], ["n2:Current"; 2]);
}

#[test]
fn placement_that_contradicts_sharing_is_refused_with_both_ways_out() {
    for (services, way) in [
        (vec![one_per_node(writer("db", 3))], "remove max_replicas_per_node"),
        (vec![on_node(1, writer("api", 1)), on_node(2, writer("jobs", 1))], "change the constraints"),
    ] {
        let error = Lab::new().deploy(compose(&services)).unwrap_err();
        assert!(error.contains(way) && error.contains("x-per-replica"), "{error}");
    }
}

#[test]
fn second_replica_of_a_writer_needs_an_answer() {
    let mut lab = deployed(compose(&[writer("db", 1)]));
    let second = [writer("db", 2)];
    assert_eq!(lab.notes(&compose(&[writer("db", 2), writer("sidecar", 1)])).risks.len(), 1);
    assert!(lab.notes(&compose(&second)).risks[0].description.contains("destroys a database"));
    for answered in [per_replica(true, &second), per_replica(false, &second)] {
        assert_eq!(lab.notes(&answered).risks, []);
    }

    let running = lab.world.tables.services.by_name("db").unwrap().clone();
    let change = ServiceChange::Spec(Box::new(ServiceSpec { mode: second[0].mode, ..running.spec.clone() }));
    let scaled = lab.execute(Command::UpdateService { id: running.id, version: running.meta.version, change });
    assert!(scaled.unwrap_err().contains("destroys a database"));

    lab.remove_application("shop");
    let mut accepted = compose(&second);
    accepted.options.accepted.insert("second-writer:data".parse().unwrap());
    lab.deploy(accepted).unwrap_err();
    lab.deploy(per_replica(false, &second)).unwrap();
    lab.scale("db", 3);
    assert_eq!(lab.spread(), (3, 1));
}

#[test]
fn dropped_mount_needs_an_answer() {
    let mut lab = deployed(compose(&[service("db", &["data:/var/data", "other:/other"])]));
    for _ in ["running", "removed"] {
        for (mounts, asks) in [
            (&[][..], true),
            (&["data:/var/dta"], true),
            (&["/srv:/var/data"], true),
            (&["data:/var/dta", "new:/var/data", "other:/other"], true),
            (&["other:/var/data"], true),
            (&["other:/var"], true),
            (&["data:/var"], true),
            (&["data:/var/data", "other:/other"], false),
        ] {
            let risks = format!("{:?}", lab.notes(&compose(&[service("db", mounts)])).risks);
            assert_eq!(risks.contains("no longer mount volume data at /var/data"), asks, "{mounts:?}");
        }
        lab.remove_application("shop");
    }
}

#[test]
fn rename_keeps_the_volumes_of_all_replicas() {
    let mut lab = deployed(per_replica(true, &[writer("db", 2)]));
    let second = lab.volume("data.2").copies[0].id;
    let db = ServiceSpec { mode: ServiceMode::Replicated { replicas: 2 }, ..service("db", &["new:/data"]) };
    let answers = [("new".to_owned(), Some("data".to_owned()))].into();
    lab.deploy(Deployment { per_replica: [("new".to_owned(), true)].into(), answers, ..compose(&[db]) }).unwrap();
    assert_eq!(lab.volume("new.2").copies[0].id, second);
}

#[test]
fn scaling_does_not_split_a_volume_whose_sharing_is_undecided() {
    let mut lab = deployed(compose(&[writer("api", 1), writer("jobs", 1)]));
    let old = ManagedVolume { sharing: VolumeSharing::Undecided, ..lab.volume("data").clone() };
    lab.world.write(vec![Action::Update(old.into())]);
    let running = lab.world.tables.services.by_name("api").unwrap().clone();
    let change = ServiceChange::Spec(Box::new(ServiceSpec { mode: writer("api", 2).mode, ..running.spec.clone() }));
    let scaled = lab.execute(Command::UpdateService { id: running.id, version: running.meta.version, change });
    assert!(scaled.unwrap_err().contains("Deploy the application once more"));
}

#[test]
fn split_volume_keeps_and_backs_up_all_copies_until_the_user_joins_them() {
    let services = [writer("api", 1), writer("jobs", 1)];
    let mut lab = deployed(Deployment { dialect: Dialect::Swarm, ..compose(&services) });
    assert!(lab.notes(&compose(&services)).warnings.concat().contains("skep volume rm --on NODE data"));
    lab.deploy(compose(&services)).unwrap();
    assert_eq!(lab.spread(), (2, 2));
    assert!(lab.messages().contains("is split"), "{}", lab.messages());

    let location = Location::Directory { node: node(1), path: "/backups".into() };
    lab.run(VolumeCommand::SetTarget { location, key: Default::default() }).unwrap();
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();
    let volume = lab.volume("data").clone();
    let snapshot_of = |index: usize| {
        volume.backups.iter().find(|backup| backup.replica == volume.copies[index].replica()).unwrap().snapshot.clone()
    };
    assert_ne!(snapshot_of(0), snapshot_of(1));

    lab.remove_application("shop");
    lab.remove_volume(CopySelection::On(volume.copies[0].node_name.clone())).unwrap();
    lab.deploy(compose(&services)).unwrap();
    assert_eq!((lab.spread(), lab.current(), lab.messages().as_str()), ((2, 1), volume.copies[1].id, ""));
    assert_eq!(lab.volume("data").sharing, VolumeSharing::Shared);
    let restored = super::super::restored_backups(&lab.world.tables, &RestoreScope::All, false).unwrap();
    // The deployment has backed up the remaining copy once more.
    let saved = lab.world.tables.releases.iter().flat_map(|release| release.preparation.backups.keys());
    assert_eq!(Vec::from_iter(restored.iter().map(|backup| &backup.snapshot)), Vec::from_iter(saved));
    assert_eq!(restored.len(), 1);
}

#[test]
fn replicas_with_separate_copies_keep_them_when_the_file_asks_for_that() {
    let mut lab = deployed(Deployment { dialect: Dialect::Swarm, ..compose(&[writer("db", 3)]) });
    let before = lab.volume("data").copies.clone();
    lab.deploy(per_replica(true, &[writer("db", 3)])).unwrap();
    assert_eq!(
        (&lab.volume("data").copies, lab.copies("data.2"), lab.messages()),
        (&before, String::new(), String::new())
    );
}

#[test]
fn removed_host_that_returns_keeps_its_copy_and_is_reported() {
    let mut lab = deployed(compose(&[on_node(3, writer("api", 1)), writer("jobs", 1)]));
    lab.deploy(compose(&[writer("api", 1)])).unwrap();
    let description = lab.world.tables.nodes.get(node(3)).unwrap().description.clone();
    lab.remove_node(3, true).unwrap();
    lab.pass(60);
    assert_eq!(lab.spread(), (2, 1));

    let current = lab.current();
    lab.world
        .write(vec![Action::Create(skep_model::Node { description, ..skep_model::node::testing::node(4) }.into())]);
    lab.pass(20);
    assert_eq!((lab.current(), lab.volume("data").copies.len()), (current, 1));
    assert!(lab.messages().contains("node n3 has returned with an earlier copy"), "{}", lab.messages());
}

#[test]
fn move_keeps_the_old_copy_until_the_service_listens_again() {
    let mut lab = Lab::new();
    lab.world.on_start = |task| {
        task.status.start_sign = Some(StartSign::Process);
        task.status.listening_ports.extend((task.node_id == Some(node(2))).then_some(5432));
    };
    lab.create_by_hand(2);
    lab.up("db", 1, None).unwrap();
    lab.move_to(3).unwrap();
    lab.pass_in(590 * SECOND, 10 * SECOND);
    lab.check(&[3], "n2:Outdated n3:Current", "");
    lab.pass(30);
    assert!(lab.slots() == [2] && lab.messages().contains("port 5432"), "{}", lab.messages());
}

#[test]
fn renamed_service_keeps_the_host_name_of_its_data() {
    let name =
        |lab: &Lab| lab.world.tables.tasks.iter().find(|task| task.is_runnable()).unwrap().host_name.clone().unwrap();
    let mut lab = deployed(compose(&[writer("rabbit", 1)]));
    let first = name(&lab);
    lab.deploy(Deployment { orphans: Orphans::Remove, ..compose(&[writer("queue", 1)]) }).unwrap();
    assert_eq!(name(&lab), first);
}

#[test]
fn restore_of_several_copies_is_undone_by_one_command() {
    for services in [vec![writer("api", 1), writer("jobs", 1)], vec![writer("db", 2)]] {
        let mut lab = deployed(Deployment { dialect: Dialect::Swarm, ..compose(&services) });
        let current = |lab: &Lab| BTreeSet::from_iter(lab.volume("data").copies_of_replicas().map(|copy| copy.id));
        lab.pass(30);
        lab.world.write(crate::applications::rollout::plan(&lab.world.tables, u64::MAX, lab.world.now).0.actions);
        let before = current(&lab);
        lab.set_target();
        lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();
        lab.restore("").unwrap();
        lab.pass(30);
        assert!(current(&lab).is_disjoint(&before));
        lab.recover("").unwrap();
        lab.pass(30);
        assert_eq!(current(&lab), before);
    }
}
