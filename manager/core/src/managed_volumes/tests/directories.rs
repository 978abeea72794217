//! Tests the directories of projects, bind mounts, and the renaming of volumes.

use skep_model::container::MountKind;
use skep_model::node_path::NodePath;
use skep_model::owner::{NAMESPACE_LABEL, Trust};
use skep_model::project::{Project, ProjectDirectory};
use skep_model::user::Principal;
use skep_model::work::CopyOrigin;

use super::super::catalog::stored;
use super::*;
use crate::applications::choices::{OnConflict, Orphans, Questions};
use crate::applications::{Deployment, Notes, ServiceRequest, dry_run};

const DATA: &str = "shop_dir.data";
const SEED: &str = "skep.invalid/files@sha256:1";

/// Returns a service with mounts such as `/p/data:/data` or `shop_data:/data`.
pub(super) fn service(name: &str, mounts: &[&str]) -> ServiceSpec {
    let mut spec = spec(name, 1, None);
    let parse = |text: &&str| {
        let (source, target) = text.split_once(':').unwrap();
        let mut mount = Mount { source: source.into(), target: target.into(), ..Mount::default() };
        if source.starts_with('/') {
            mount.kind = MountKind::Bind;
        } else {
            mount.volume_options.get_or_insert_default().labels.insert(NAMESPACE_LABEL.into(), String::new());
        }
        mount
    };
    Arc::make_mut(&mut spec.task_template).container.mounts = mounts.iter().map(parse).collect();
    spec
}

/// Returns a deployment from the project `/p`, on a node or from a laptop.
pub(super) fn deployment(
    application: &str,
    host: Option<u128>,
    directories: &[&str],
    services: &[ServiceSpec],
) -> Deployment {
    let directory = |path: &&str| ProjectDirectory {
        digest: None,
        path: (*path).to_owned(),
        has_files: true,
        seed: Some(SEED.into()),
        has_lost_place: false,
        on_node: host.map(|it| NodePath {
            node: node(it),
            path: format!("/p/{path}"),
            inode: Some((path.len() as u64, 1)),
        }),
    };
    let request = |spec: &ServiceSpec| ServiceRequest { spec: spec.clone(), ..ServiceRequest::default() };
    Deployment {
        application: application.into(),
        services: services.iter().map(request).collect(),
        host_node: host.map(node),
        project: Project {
            repository: [].into(),
            path: "/p".into(),
            id: String::new(),
            directories: directories.iter().map(directory).collect(),
        },
        questions: Questions::Ask,
        on_conflict: OnConflict::Replace,
        ..Deployment::default()
    }
}

/// Returns the deployment of a database that writes to `./data`.
fn with_data(application: &str, host: Option<u128>) -> Deployment {
    deployment(application, host, &["data"], &[service(&format!("{application}_db"), &["/p/data:/data"])])
}

impl Lab {
    pub(super) fn notes(&self, deployment: &Deployment) -> Notes {
        dry_run(&self.world.tables, Principal::Root, deployment, self.world.now).unwrap().notes
    }

    /// Returns the sources of the predecessors that a deployment would ask about.
    fn predecessors(&self, deployment: &Deployment) -> Vec<String> {
        self.notes(deployment).questions.into_iter().flat_map(|it| it.predecessors).map(|it| it.source).collect()
    }

    /// Deploys an application, and returns the origins in the first orders for its new copies.
    pub(super) fn deploy(&mut self, deployment: Deployment) -> Result<Vec<CopyOrigin>, String> {
        let command = Command::Deploy { deployment: Box::new(deployment) };
        let tables = &self.world.tables;
        let changed =
            change(tables, &Default::default(), RequestId::random(), Principal::Root, command, self.world.now);
        self.world.write(changed.map_err(|error| error.message)?.0.actions);
        let orders = (1..=3).flat_map(|number| orders::of_node(&self.world.tables, node(number)).copies);
        let origins = orders.filter(|order| order.is_unconfirmed).map(|order| order.origin).collect();
        for _ in 0..20 {
            self.world.write(crate::applications::preparation::plan(&self.world.tables, self.world.now).0.actions);
            self.pass(1);
        }
        Ok(origins)
    }

    fn mounts(&self, service: &str) -> Vec<String> {
        let describe = |mount: &Mount| {
            let subpath = mount.volume_options.as_ref().map_or("", |options| &options.subpath);
            format!("{}/{subpath}:{}", mount.source, mount.target)
        };
        let service = self.world.tables.services.by_name(service).unwrap();
        service.spec.task_template.container.mounts.iter().map(describe).collect()
    }

    pub(super) fn remove_application(&mut self, name: &str) {
        self.execute(Command::RemoveApplication { name: name.into(), volumes: Default::default() }).unwrap();
        self.pass(20);
    }
}

#[test]
fn directory_on_a_node_is_the_first_copy_and_moves_like_any_volume() {
    let mut lab = Lab::new();
    assert_eq!(lab.deploy(with_data("shop", Some(2))), Ok(vec![CopyOrigin::Directory("/p/data".into(), Some((4, 1)))]));
    assert_eq!((lab.slots(), lab.notes(&with_data("shop", Some(2))).files), (vec![2], Vec::new()));
    assert_eq!(lab.world.tables.applications.by_name("shop").unwrap().trust, Trust::Confined);
    assert!(lab.drain(2, "").unwrap_err().contains("shop_dir.data (of shop_db)"));

    lab.drain(2, "--move-volumes").unwrap();
    lab.pass(20);
    let tables = &lab.world.tables;
    let left: Vec<_> = tables
        .volume_operations
        .iter()
        .flat_map(|it| super::super::directories::left_directories(tables, it))
        .collect();
    assert!(left.concat().starts_with("The directory /p/data is no longer used"), "{left:?}");
    assert!(lab.notes(&with_data("shop", Some(2))).files.concat().contains("whose files are on node n1."));
    assert_eq!(lab.deploy(with_data("shop", Some(2))), Ok(Vec::new()));
    assert_eq!(lab.slots(), [1]);
}

#[test]
fn new_checkout_only_replaces_a_lost_directory_at_the_users_word() {
    let mut lab = Lab::new();
    lab.deploy(with_data("shop", Some(2))).unwrap();
    let mut moved = with_data("shop", Some(2));
    let directory = &mut moved.project.directories[0];
    directory.on_node = Some(NodePath { node: node(2), path: "/new/data".into(), inode: Some((9, 9)) });
    let place = |lab: &Lab| lab.volume(DATA).adopted.clone().unwrap().place.path;
    lab.deploy(moved.clone()).unwrap();
    assert_eq!(place(&lab), "/p/data", "the first directory still exists");

    moved.project.directories[0].has_lost_place = true;
    assert!(lab.deploy(moved.clone()).unwrap_err().contains("'skep up --new-volumes'"));
    moved.answers.insert(DATA.into(), None);
    lab.deploy(moved).unwrap();
    assert_eq!((place(&lab), lab.slots()), ("/new/data".into(), vec![2]));
}

#[test]
fn other_application_neither_shares_nor_copies_a_directory() {
    let mut lab = Lab::new();
    lab.deploy(with_data("shop", Some(2))).unwrap();
    assert!(lab.notes(&with_data("staging", Some(2))).warnings.concat().contains("belongs to volume shop_dir.data"));
    assert_eq!(lab.deploy(with_data("staging", Some(2))), Ok(vec![CopyOrigin::Empty]));
}

#[test]
fn directory_of_a_laptop_fills_one_copy_once() {
    let mut lab = Lab::new();
    let replicas =
        ServiceSpec { mode: ServiceMode::Replicated { replicas: 2 }, ..service("shop_web", &["/p/data/www:/www"]) };
    let mut db = service("shop_db", &["/p/data:/data"]);
    Arc::make_mut(&mut db.task_template).placement.constraints.push("node.hostname==n3".into());
    let shop = deployment("shop", None, &["data"], &[replicas, db]);
    let mut without_seed = shop.clone();
    without_seed.project.directories[0].seed = None;
    assert_eq!(lab.notes(&without_seed).missing_seeds, ["data".to_owned()].into());
    lab.deploy(without_seed.clone()).unwrap_err();

    assert_eq!(lab.deploy(shop), Ok(vec![CopyOrigin::Image(SEED.into())]));
    assert_eq!((lab.slots(), lab.mounts("shop_web")), (vec![3, 3, 3], vec!["shop_dir.data/www:/www".to_owned()]));
    assert_eq!(stored(&lab.world.tables, DATA).unwrap().seed, None);
    assert_eq!(lab.deploy(without_seed), Ok(Vec::new()));
}

#[test]
fn mount_of_a_parent_shows_the_volume_in_it() {
    let mut lab = Lab::new();
    lab.deploy(deployment("shop", Some(2), &["data/sub"], &[service("shop_db", &["/p/data/sub:/data/sub"])])).unwrap();
    lab.deploy(deployment("shop", Some(2), &["data", "data/sub"], &[service("shop_db", &["/p/data:/data"])])).unwrap();
    assert_eq!(lab.mounts("shop_db"), ["shop_dir.data/:/data", "shop_dir.data.sub/:/data/sub"]);
    assert_eq!(lab.slots(), [2]);
}

#[test]
fn earlier_bind_mount_becomes_the_first_copy() {
    for host in [Some(1), Some(2), None] {
        let mut lab = Lab::new();
        let mut earlier = deployment("shop", Some(2), &[], &[service("shop_db", &["/p/data:/data"])]);
        earlier.services[0].needs_host_files = true;
        lab.deploy(earlier).unwrap();
        let mut shop = with_data("shop", host);
        assert_eq!(lab.predecessors(&shop).is_empty(), host == Some(2));
        shop.answers.insert(DATA.into(), Some("/p/data".into()));
        let inode = (host == Some(2)).then_some((4, 1));
        assert_eq!(lab.deploy(shop), Ok(vec![CopyOrigin::Directory("/p/data".into(), inode)]));
        assert_eq!(lab.slots(), [2]);
    }
}

#[test]
fn other_bind_mount_stays_on_its_node() {
    for host in [Some(3), None] {
        let mut lab = Lab::new();
        let mut shop = deployment("shop", host, &[], &[service("shop_db", &["/srv/db:/data"])]);
        shop.services[0].needs_host_files = host.is_some();
        lab.deploy(shop.clone()).unwrap();
        let home = lab.slots();
        lab.deploy(Deployment { host_node: Some(node(2)), ..shop }).unwrap();
        for mode in ["", "--move-volumes"] {
            assert!(lab.drain(home[0], mode).unwrap_err().contains("/srv/db (of shop_db)"));
        }
        lab.drain(home[0], "--force").unwrap();
        lab.pass(60);
        assert!(
            lab.slots().is_empty() && lab.messages().contains("the bind mount /srv/db is on"),
            "{}",
            lab.messages()
        );
        assert!(lab.remove_node(home[0], false).unwrap_err().contains("/srv/db (of shop_db)") || home == [1]);
    }
}

#[test]
fn new_volume_asks_for_what_looks_like_its_predecessor() {
    let shop =
        |services: &[ServiceSpec]| Deployment { orphans: Orphans::Remove, ..deployment("shop", None, &[], services) };
    let mut lab = Lab::new();
    let mut first = shop(&[service("shop_db", &["shop_old:/data", "shop_logs:/logs"])]);
    first.project.id = "directory".into();
    lab.deploy(first).unwrap();
    let moved = |id: &str| {
        let mut other = deployment("store", None, &[], &[service("store_db", &["store_old:/data"])]);
        other.project.id = id.into();
        other
    };
    let cases = [
        (shop(&[service("shop_db", &["shop_new:/data", "shop_logs:/logs"])]), vec!["shop_old"]),
        (shop(&[service("shop_db", &["shop_new:/new", "shop_logs:/logs"])]), vec!["shop_old"]),
        (shop(&[service("shop_pg", &["shop_new:/data"])]), vec!["shop_old"]),
        (shop(&[service("shop_db", &["shop_a:/data", "shop_b:/logs"])]), vec!["shop_old", "shop_logs"]),
        (shop(&[service("shop_db", &["shop_old:/data"]), service("shop_cache", &["shop_new:/data"])]), vec![]),
        (with_data("shop", Some(1)), vec!["shop_old"]),
        (moved("directory"), vec!["shop_old"]),
        (moved("another"), vec![]),
        (moved(""), vec![]),
    ];
    let renamed = shop(&[service("shop_pg", &["shop_new:/new", "shop_logs:/logs"])]);
    assert_eq!(lab.predecessors(&renamed), ["shop_old"], "only the image is the same");
    for _ in ["running", "removed"] {
        for (deployment, expected) in &cases {
            assert_eq!(lab.predecessors(deployment), *expected, "{deployment:?}");
        }
        lab.remove_application("shop");
    }
}

#[test]
fn outdated_files_only_go_back_to_an_old_volume_at_the_users_word() {
    let with = |volume: &str| deployment("shop", None, &[], &[service("shop_db", &[&format!("{volume}:/data")])]);
    let accepted = |volume: &str| Deployment { answers: [(volume.to_owned(), None)].into(), ..with(volume) };
    let mut lab = Lab::new();
    lab.deploy(with("shop_old")).unwrap();
    lab.deploy(accepted("shop_new")).unwrap();
    assert!(lab.deploy(with("shop_old")).unwrap_err().contains("without the data in shop_new"));
    lab.deploy(accepted("shop_old")).unwrap();
    assert_eq!(lab.mounts("shop_db"), ["shop_old/:/data"]);
}

#[test]
fn kept_data_survives_a_rollback() {
    let mut lab = Lab::new();
    lab.deploy(deployment("shop", None, &[], &[service("shop_db", &["shop_old:/data"])])).unwrap();
    let copy = stored(&lab.world.tables, "shop_old").unwrap().copies[0].id;
    let mut renamed = deployment("shop", None, &[], &[service("shop_db", &["shop_new:/data"])]);
    lab.deploy(renamed.clone()).unwrap_err();
    renamed.answers.insert("shop_new".into(), Some("shop_old".into()));
    lab.deploy(renamed).unwrap();
    lab.execute(Command::RollBackApplication { name: "shop".into(), to: Some(1), options: Default::default() })
        .unwrap();
    lab.pass(20);
    assert_eq!((lab.mounts("shop_db"), lab.slots().len()), (vec!["shop_new/:/data".to_owned()], 1));
    let volumes = lab.world.tables.managed_volumes.iter();
    assert_eq!(volumes.flat_map(|volume| &volume.copies).map(|copy| copy.id).collect::<Vec<_>>(), [copy]);
}

#[test]
fn renamed_volume_keeps_its_backups_when_the_target_is_read_again() {
    let mut lab = backups::with_backups();
    let rename = |new: &str| VolumeCommand::Rename { volume: "data".into(), new_name: new.into() };
    lab.run(rename("data")).unwrap_err();
    lab.run(rename("rows")).unwrap();
    lab.pass(20);
    assert_eq!((lab.slots(), lab.copies("rows"), lab.copies("data")), (vec![2], "n2:Current".into(), String::new()));

    let location = super::super::target(&lab.world.tables).unwrap().location.clone();
    lab.run(VolumeCommand::SetTarget { location, key: Default::default() }).unwrap();
    assert_eq!(stored(&lab.world.tables, "rows").unwrap().backups[0].volume, "rows");
    assert!(stored(&lab.world.tables, "data").is_none());
}

/// Returns three members of a database. They are separate services, each with a volume of its own.
fn members(change: impl Fn(&mut ServiceSpec)) -> Deployment {
    let mut services =
        [1, 2, 3].map(|number| service(&format!("shop_db{number}"), &[&format!("shop_d{number}:/data")]));
    services.iter_mut().for_each(change);
    deployment("shop", None, &[], &services)
}

#[test]
fn members_of_a_database_get_a_node_each_also_in_a_drain() {
    let mut lab = Lab::new();
    let mut busy = ServiceSpec { name: "busy".into(), ..replicated(3) };
    let task = Arc::make_mut(&mut busy.task_template);
    task.container.image = "other".into();
    task.placement.constraints.push("node.hostname!=n2".into());
    task.placement.constraints.push("node.hostname!=n3".into());
    lab.execute(Command::CreateService { application: None, spec: busy.clone() }).unwrap();
    lab.deploy(members(|_| {})).unwrap();
    let homes = |lab: &Lab| {
        let mut homes = [1, 2, 3].map(|number| lab.copies(&format!("shop_d{number}")));
        homes.sort();
        homes.join(" ")
    };
    assert_eq!(homes(&lab), "n1:Current n2:Current n3:Current");

    // The only node without a member has the most tasks.
    lab.world.write(vec![Action::Create(skep_model::node::testing::node(4).into())]);
    lab.world.node(4, |node| node.status.addr = "10.0.0.4".into());
    busy.name = "busy2".into();
    Arc::make_mut(&mut busy.task_template).placement.constraints = vec!["node.hostname==n4".into()];
    lab.execute(Command::CreateService { application: None, spec: busy }).unwrap();
    lab.drain(2, "--move-volumes").unwrap();
    lab.pass(20);
    assert_eq!(homes(&lab), "n1:Current n3:Current n4:Current");
}

#[test]
fn edit_that_restarts_all_members_of_a_database_gets_a_warning() {
    let mut lab = Lab::new();
    assert_eq!(lab.notes(&members(|_| {})).warnings, [""; 0]);
    lab.deploy(members(|_| {})).unwrap();
    let edit = |spec: &mut ServiceSpec| Arc::make_mut(&mut spec.task_template).container.env.push("A=1".into());

    let warning = lab.notes(&members(edit)).warnings.concat();
    assert!(warning.starts_with("shop_db1, shop_db2, shop_db3 restart at the same time"), "{warning}");
    assert!(warning.contains("x-per-replica"), "{warning}");
    let only_first = members(|spec| {
        if spec.name == "shop_db1" {
            edit(spec);
        }
    });
    assert_eq!(lab.notes(&only_first).warnings, [""; 0]);
}
