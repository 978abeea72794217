//! Tests `skep backup test`, and the temporary copy of an application that it needs.

use skep_model::backup::Location;
use skep_model::backup_test::TestSpec;
use skep_model::container::{FileTarget, MountKind, SecretReference, VolumeOptions};
use skep_model::owner::NAMESPACE_LABEL;
use skep_model::port::{PortConfig, PublishMode};
use skep_model::schedule::Schedule;
use skep_model::service::{Dependency, DependencyCondition};
use skep_model::units::Nanos;
use skep_model::{ObjectKey, SecretBytes, SecretSpec, Service};

use super::*;
use crate::applications::backup_tests::{self, TestCommand};
use crate::applications::choices::Destination;
use crate::applications::previews::{self, PreviewCommand, PreviewRequest, SettingsChange};

fn after(service: &str, condition: DependencyCondition) -> Vec<Dependency> {
    vec![Dependency { service: service.into(), condition, optional: false, restart: false }]
}

/// Returns a cluster with a backup of the application `shop`: a database, a migration and a web server.
fn shop() -> Lab {
    let mut lab = Lab::new();
    lab.world.outcome = |task| if task.job_iteration.is_some() { TaskState::Complete } else { TaskState::Running };
    let application = Some("shop".to_owned());
    let secret = SecretSpec { name: "word".into(), data: SecretBytes::new("honey".into()), ..SecretSpec::default() };
    lab.execute(Command::CreateSecret { application: application.clone(), spec: secret }).unwrap();
    let secret_id = lab.world.tables.secrets.by_name("word").unwrap().id;

    let mut db = spec("shop_db", 1, Some(2));
    let container = &mut Arc::make_mut(&mut db.task_template).container;
    let labels = [(NAMESPACE_LABEL.to_owned(), "shop".to_owned())].into();
    container.mounts[0].volume_options = Some(VolumeOptions { labels, ..VolumeOptions::default() });
    container.mounts.push(Mount {
        kind: MountKind::Bind,
        source: "/etc".into(),
        target: "/host".into(),
        ..Mount::default()
    });
    container.privileged = true;
    container.extra.runtime = "runsc".into();
    container.extra.options.umask = Some(0o077);
    let file = FileTarget { name: "word".into(), ..FileTarget::default() };
    container.secrets.push(SecretReference { file, secret_id, secret_name: "word".into() });

    let stateless = |name, depends_on| {
        let mut spec = ServiceSpec { depends_on, ..spec(name, 2, None) };
        Arc::make_mut(&mut spec.task_template).container.mounts.clear();
        spec
    };
    let mut migration = stateless("shop_migrate", after("shop_db", DependencyCondition::ServiceHealthy));
    migration.mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
    let mut web = stateless("shop_web", after("shop_migrate", DependencyCondition::ServiceCompletedSuccessfully));
    let port =
        PortConfig { target_port: 80, published_port: 80, publish_mode: PublishMode::Host, ..PortConfig::default() };
    web.endpoint_spec.get_or_insert_default().ports.push(port);
    for spec in [db, migration, web] {
        lab.execute(Command::CreateService { application: application.clone(), spec }).unwrap();
    }

    let location = Location::Directory { node: node(1), path: "/backups".into() };
    lab.run(VolumeCommand::SetTarget { location, key: SecretBytes::default() }).unwrap();
    assert!(lab.test(TestCommand::Start(TestSpec::default())).unwrap_err().contains("data has no backup"));
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();
    lab
}

impl Lab {
    fn test(&mut self, command: TestCommand) -> Result<(), String> {
        self.execute(Command::BackupTest { application: "shop".into(), command })
    }

    fn run_tests(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.world.write(backup_tests::plan(&self.world.tables, self.world.now).0.actions);
            self.world.write(previews::plan(&self.world.tables, self.world.now).0.actions);
            self.pass(1);
        }
    }

    /// Returns the objects that belong to any application, and the copies on the nodes.
    fn inventory(&self) -> (Vec<ObjectKey>, Vec<Vec<NodeVolume>>) {
        let tables = &self.world.tables;
        let owned = tables.objects().filter(|object| object.owner().is_some()).map(|object| object.key());
        (owned.collect(), tables.nodes.iter().map(|node| node.description.volumes.clone()).collect())
    }
}

fn with_command() -> TestSpec {
    TestSpec { command: vec!["check".into()], timeout: Some(Nanos::from_secs(30)), service: None }
}

#[test]
fn copy_is_isolated_and_leaves_nothing_behind() {
    let mut lab = shop();
    let before = (lab.inventory(), super::super::catalog::stored(&lab.world.tables, "data").cloned());
    lab.test(TestCommand::Start(with_command())).unwrap();
    // The same command joins the first one.
    lab.test(TestCommand::Start(with_command())).unwrap();
    assert!(lab.test(TestCommand::Start(TestSpec::default())).unwrap_err().contains("cannot start during the test of"));

    let tables = lab.world.tables.clone();
    let mut services: Vec<&Service> = tables.services.iter().map(AsRef::as_ref).collect();
    services.retain(|service| tables.is_temporary(service.owner));
    services.sort_by_key(|service| &service.spec.name);
    let [db, web] = services[..] else { panic!("{services:#?}") };
    assert_eq!(web.spec.depends_on, after(&db.spec.name, DependencyCondition::ServiceHealthy));
    assert!(tables.is_confined(db.owner) && web.endpoint.ports.is_empty());
    let extra = &db.spec.task_template.container.extra;
    assert!(extra.runtime.is_empty() && extra.options.umask == Some(0o077), "{extra:?}");
    let network = &db.spec.task_template.networks[0];
    assert!(
        network.aliases == ["shop_db"] && tables.networks.get(network.target.parse().unwrap()).unwrap().spec.internal
    );
    let [mount] = &db.spec.task_template.container.mounts[..] else { panic!("{db:#?}") };
    assert_eq!(lab.copies(&mount.source), "n2:Current");

    let backups = lab.repository.len();
    lab.run(VolumeCommand::BackUp { volumes: vec![] }).unwrap();
    assert!(lab.repository[backups..].iter().all(|backup| backup.volume != mount.source));
    lab.run_tests(20);
    assert!(lab.status().contains("the backups of shop last passed a test"), "{}", lab.status());
    assert_eq!(lab.inventory(), before.0);
    assert_eq!(super::super::catalog::stored(&lab.world.tables, "data").unwrap().copies, before.1.unwrap().copies);
}

#[test]
fn volume_that_a_slow_node_creates_after_the_end_of_its_task_is_deleted_too() {
    let mut lab = shop();
    let before = lab.inventory();
    lab.test(TestCommand::Start(with_command())).unwrap();

    // The order for a task's new copy is still on its way when the leader finds that task gone.
    let tables = lab.world.tables.clone();
    let mut volume = ManagedVolume::clone(tables.managed_volumes.iter().find(|volume| volume.name != "data").unwrap());
    let mut copy =
        super::super::new_copy(&tables, &volume.name, tables.nodes.get(node(3)).unwrap(), CopyState::Current);
    copy.is_unconfirmed = true;
    volume.copies.push(copy);
    let mut transaction = skep_tables::Transaction::new(lab.world.now);
    transaction.update(volume);
    lab.world.write(transaction.actions);
    let late = orders::of_node(&lab.world.tables, node(3));
    lab.world.settle();
    lab.world.node(3, |node| apply(&mut node.description, &late.copies[0]));

    lab.run_tests(20);
    assert_eq!(lab.inventory(), before);
}

#[test]
fn each_replica_waits_for_the_restore_of_its_own_copy() {
    let mut lab = Lab::new();
    let mut db = spec("shop_db", 3, None);
    Arc::make_mut(&mut db.task_template).placement.max_replicas = 1;
    lab.execute(Command::CreateService { application: Some("shop".into()), spec: db }).unwrap();
    let location = Location::Directory { node: node(1), path: "/backups".into() };
    lab.run(VolumeCommand::SetTarget { location, key: SecretBytes::default() }).unwrap();
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();
    lab.test(TestCommand::Start(with_command())).unwrap();
    lab.run_tests(20);
    assert!(lab.status().contains("the backups of shop last passed a test"), "{}", lab.status());
}

#[test]
fn each_kind_of_failure_is_a_problem_and_removes_the_copy() {
    type Fault = fn(&mut Lab);
    fn refusal() -> WorkError {
        WorkError { message: "no".into(), is_temporary: false }
    }
    let cases: [(Fault, &str); 4] = [
        (|lab| lab.error = |_, _| Some(refusal()), "the restore has failed: node n2: no"),
        (
            |lab| lab.error = |work, _| matches!(work.action, WorkAction::TestCommand(_)).then(refusal),
            "the command has failed: node n2: no",
        ),
        (
            |lab| {
                lab.world.outcome =
                    |task| if task.service_name.contains("-test-") { TaskState::Failed } else { TaskState::Running };
            },
            "_db ",
        ),
        (|lab| lab.is_slow = true, "timed out"),
    ];
    for (index, (fault, expected)) in cases.into_iter().enumerate() {
        let mut lab = shop();
        let before = lab.inventory();
        // The slow nodes must get as far as the command.
        if index < 3 {
            fault(&mut lab);
        }
        lab.test(TestCommand::Start(with_command())).unwrap();
        fault(&mut lab);
        lab.run_tests(60);
        let status = lab.status();
        assert!(
            status.contains("the last test of the backups of shop has failed") && status.contains(expected),
            "{status}"
        );
        assert_eq!(lab.inventory(), before);
    }
}

#[test]
fn schedule_starts_tests_and_a_cancelled_one_has_no_result() {
    let mut lab = shop();
    let before = lab.inventory();
    lab.test(TestCommand::Start(TestSpec::default())).unwrap();
    let id = crate::operations::running(&lab.world.tables)[0].id;
    lab.execute(Command::CancelOperation { id }).unwrap();
    lab.run_tests(10);
    assert!(lab.inventory() == before && !lab.status().contains("test"), "{}", lab.status());

    let schedule = Schedule { cron: "* * * * *".into(), ..Schedule::default() };
    let unknown = TestSpec { service: Some("migrate".into()), ..with_command() };
    lab.test(TestCommand::Schedule(schedule.clone(), unknown)).unwrap_err();
    lab.test(TestCommand::Schedule(schedule, TestSpec { service: Some("web".into()), ..with_command() })).unwrap();
    lab.run_tests(75);
    assert!(lab.status().contains("last passed a test"), "{}", lab.status());
}

#[test]
fn preview_keeps_only_the_cleaned_volumes_of_its_copy() {
    let mut lab = shop();
    let run = |lab: &mut Lab, command| lab.execute(Command::Preview { application: "shop".into(), command });
    let configure =
        |data| PreviewCommand::Configure(SettingsChange { domain: Some("p.test".into()), data, ..Default::default() });
    let up = || {
        PreviewCommand::Up(PreviewRequest { name: "a".into(), data_from: Some("shop".into()), ..Default::default() })
    };
    let before = lab.inventory();

    run(&mut lab, configure(None)).unwrap();
    assert!(run(&mut lab, up()).unwrap_err().contains("may not get the data of shop"));
    run(
        &mut lab,
        configure(Some(skep_model::preview::NamedDataGrant { source: "shop".into(), cleaning: with_command() })),
    )
    .unwrap();
    run(&mut lab, up()).unwrap();

    // Nothing of the branch may be there before the data is cleaned.
    let mut spec = ServiceSpec { name: "shop-preview-a_web".into(), ..Default::default() };
    Arc::make_mut(&mut spec.task_template).container.image = skep_image_spec::name::WHOAMI.into();
    let services = vec![crate::applications::ServiceRequest { spec, ..Default::default() }];
    let deployment = crate::applications::Deployment {
        application: "shop-preview-a".into(),
        destination: Destination::Preview,
        services,
        ..Default::default()
    };
    let deploy = Command::Deploy { deployment: Box::new(deployment) };
    let spec = SecretSpec { name: "shop-preview-a_key".into(), data: SecretBytes::new(vec![1]), ..Default::default() };
    let id = skep_model::SecretId::random();
    let owner = lab.world.tables.applications.by_name("shop-preview-a").unwrap().owner();
    lab.world.write(vec![Action::Create(
        skep_model::Secret::new(id, owner, skep_model::owner::Author::Deployer, spec).into(),
    )]);
    assert!(lab.execute(deploy.clone()).unwrap_err().contains("is not empty"));

    lab.execute(Command::RemoveSecret { id, force: true }).unwrap();
    lab.execute(deploy).unwrap();
    assert!(lab.world.tables.releases.iter().all(|release| release.spec.service("shop-preview-a_web").is_none()));

    // While the copy has personal data and the secrets of production, no deployer gets in.
    let has_access = |lab: &Lab| {
        let tables = &lab.world.tables;
        let spec = skep_model::user::UserSpec { role: skep_model::user::Role::Deployer, ..Default::default() };
        let applications = [tables.applications.by_name("shop").unwrap().id].into();
        let id = skep_model::UserId::random();
        let user = skep_model::User { id, meta: Default::default(), spec, applications, token: Default::default() };
        crate::access::may_see_details(tables, &user, tables.applications.by_name("shop-preview-a").unwrap().owner())
    };
    assert!(!has_access(&lab));
    lab.run_tests(30);
    assert!(has_access(&lab));
    let left = lab.world.tables.objects().filter(|object| object.owner() == Some(owner));
    let mut kinds = Vec::from_iter(left.map(|object| object.key().kind()));
    kinds.sort_unstable();
    assert_eq!(kinds, ["application", "release", "service", "task", "volume"]);
    assert_eq!(lab.copies("shop-preview-a_data"), "n2:Current");
    // A volume that the preview creates itself has no plan.
    let restored = crate::managed_volumes::stored(&lab.world.tables, "shop-preview-a_data").unwrap();
    let own = ManagedVolume { backup_plan: None, ..(**restored).clone() };
    lab.world.write(vec![Action::Update(own.into())]);
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();
    assert_eq!(crate::managed_volumes::stored(&lab.world.tables, "shop-preview-a_data").unwrap().backups.len(), 0);

    // A deployer could leave secrets there for the next attempt to clean the data.
    let mut failed = skep_model::Application::clone(lab.world.tables.application(owner).unwrap());
    failed.preview_mut().unwrap().data = skep_model::preview::PreviewData::Failed("no".into());
    lab.world.write(vec![Action::Update(failed.into())]);
    assert!(!has_access(&lab));

    run(&mut lab, PreviewCommand::Down("a".into())).unwrap();
    lab.run_tests(10);
    assert_eq!(lab.inventory(), before);
}
