//! Tests the backup and the rehearsal before a release, and patches.

use skep_model::application::ReleaseState;
use skep_model::backup::Location;
use skep_model::container::{MountKind, VolumeOptions};
use skep_model::image_check::OutdatedImage;
use skep_model::owner::NAMESPACE_LABEL;
use skep_model::preparation::{PatchPolicy, RehearsalResult};
use skep_model::risk::{Risk, RiskKind};
use skep_model::service::{Dependency, DependencyCondition};
use skep_model::units::{ByteSize, Nanos};
use skep_model::{Application, Release, SecretBytes, Task, Timestamp};

use super::*;
use crate::applications::choices::Dialect;
use crate::applications::{
    self, Deployment, Rehearse, RolloutOptions, ServiceRequest, image_check, preparation, rollout,
};

const HOUR: Duration = Duration::from_hours(1);

/// Returns the deployment of a database, a migration, and a web server that waits for it, with these images.
fn shop([db, migrate, web]: [&str; 3], rehearse: Rehearse) -> Deployment {
    let service = |name: &str, image: &str| {
        let mut spec = spec(&format!("shop_{name}"), 1, None);
        let container = &mut Arc::make_mut(&mut spec.task_template).container;
        container.image = image.into();
        let labels = [(NAMESPACE_LABEL.to_owned(), "shop".to_owned())].into();
        container.mounts[0].volume_options = Some(VolumeOptions { labels, ..VolumeOptions::default() });
        container.mounts.retain(|_| name == "db");
        ServiceRequest { spec, ..ServiceRequest::default() }
    };
    let mut services = vec![service("db", db), service("migrate", migrate), service("web", web)];
    services[1].spec.mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
    let condition = DependencyCondition::ServiceCompletedSuccessfully;
    let dependency = Dependency { service: "shop_migrate".into(), condition, optional: false, restart: false };
    services[2].spec.depends_on.push(dependency);
    let patches = PatchPolicy { window: "0 4 * * *".into(), time_zone: String::new(), min_age: (72 * HOUR).into() };
    Deployment {
        application: "shop".into(),
        services,
        dialect: Dialect::Compose,
        based_on: u64::MAX,
        rehearse,
        patches: Some(patches),
        options: RolloutOptions { timeout: Some(Nanos::from_secs(60)), ..RolloutOptions::default() },
        ..Deployment::default()
    }
}

const FIRST: [&str; 3] = ["db:1@sha256:1", "migrate:1", "web:1"];

fn outcome(task: &Task) -> TaskState {
    match task.job_iteration {
        _ if task.spec.container.image.ends_with("bad") => TaskState::Failed,
        Some(_) => TaskState::Complete,
        None => TaskState::Running,
    }
}

impl Lab {
    fn release(&mut self, deployment: Deployment) {
        self.execute(Command::Deploy { deployment: Box::new(deployment) }).unwrap();
        self.run_releases(400);
    }

    /// Runs the leader for at most this time, until it has neither a release nor a copy to care for.
    fn run_releases(&mut self, seconds: u32) {
        for _ in 0..seconds {
            step_releases(self);
            self.pass(1);
            let application = self.application();
            if application.pending.is_none()
                && application.rollout.is_none()
                && self.world.tables.applications.len() == 1
            {
                return;
            }
        }
    }

    fn application(&self) -> &Application {
        self.world.tables.applications.by_name("shop").unwrap()
    }

    /// Returns the images that run. Panics if a copy is left.
    fn images(&self) -> Vec<&str> {
        assert_eq!(self.world.tables.applications.len(), 1);
        let image = |name| &self.world.tables.services.by_name(name).unwrap().spec.task_template.container.image;
        ["shop_db", "shop_migrate", "shop_web"].map(|name| image(name).as_str()).into()
    }
}

fn with_shop() -> Lab {
    let mut lab = Lab::new();
    lab.world.outcome = outcome;
    lab.release(shop(FIRST, Rehearse::First));
    let location = Location::Directory { node: node(1), path: "/backups".into() };
    lab.run(VolumeCommand::SetTarget { location, key: SecretBytes::default() }).unwrap();
    lab
}

fn step_releases(lab: &mut Lab) {
    lab.world.write(preparation::plan(&lab.world.tables, lab.world.now).0.actions);
    lab.world.write(rollout::plan(&lab.world.tables, u64::MAX, lab.world.now).0.actions);
}

fn last_release(lab: &Lab) -> &Release {
    applications::releases(&lab.world.tables, lab.application()).pop().unwrap()
}

fn rehearsal_result(lab: &Lab) -> RehearsalResult {
    lab.application().rehearsal.clone().unwrap().result.unwrap()
}

/// Lets the check find a new digest for the database.
fn publish(lab: &mut Lab, digest: &str) {
    let service = lab.world.tables.services.by_name("shop_db").unwrap();
    let found = OutdatedImage {
        service: service.id,
        deployed: service.spec.task_template.container.image.clone(),
        tag: "db:1".into(),
        is_base: false,
        since: Timestamp::NEVER,
        digest: digest.into(),
        digest_since: Timestamp::NEVER,
    };
    let result = image_check::CheckResult { is_complete: true, outdated: vec![found], ..Default::default() };
    lab.execute(Command::ReportImageCheck { result }).unwrap();
}

fn pass_days(lab: &mut Lab, days: u32) {
    for _ in 0..24 * days {
        lab.pass_in(HOUR, HOUR);
        step_releases(lab);
        if lab.application().pending.is_some() {
            lab.run_releases(400);
        }
    }
}

fn accepting(kind: RiskKind, mut deployment: Deployment) -> Deployment {
    deployment.options.accepted.insert(Risk::new(kind, "", String::new()).id());
    deployment
}

#[test]
fn only_a_release_that_can_migrate_waits_for_a_backup() {
    let mut lab = with_shop();
    lab.error = |_, _| Some(WorkError { message: "the bucket is gone".into(), is_temporary: false });
    let next = ["db:2", "migrate:1", "web:1"];
    lab.release(shop(next, Rehearse::No));
    assert_eq!(lab.images(), FIRST);
    assert!(last_release(&lab).preparation.is_held && last_release(&lab).risks[0].kind == RiskKind::NoBackup);

    lab.release(accepting(RiskKind::NoBackup, shop(next, Rehearse::No)));
    assert_eq!(lab.images(), next);
    let options = RolloutOptions::default();
    lab.execute(Command::RollBackApplication { name: "shop".into(), to: None, options }).unwrap();
    assert_eq!(lab.images(), FIRST);

    lab.error = |_, _| None;
    lab.run_releases(60);
    lab.release(shop(next, Rehearse::No));
    assert_eq!(Vec::from_iter(last_release(&lab).preparation.backups.values()), ["data"]);
    assert_eq!(last_release(&lab).state, ReleaseState::Succeeded);
}

#[test]
fn release_only_runs_after_a_pass() {
    let mut lab = with_shop();
    for bad in
        [["db:bad", "migrate:1", "web:1"], [FIRST[0], "migrate:bad", "web:2"], [FIRST[0], "migrate:2", "web:bad"]]
    {
        lab.release(shop(bad, Rehearse::First));
        assert!(matches!(rehearsal_result(&lab), RehearsalResult::Failed(_)), "{:?}", lab.application().rehearsal);
        assert_eq!(lab.images(), FIRST);
    }

    let good = ["db:2", "migrate:2", "web:2"];
    lab.release(shop(good, Rehearse::Only));
    assert_eq!((rehearsal_result(&lab), lab.images()), (RehearsalResult::Passed, FIRST.into()));
    lab.release(shop(good, Rehearse::First));
    assert_eq!(lab.images(), good);
    let steps = &last_release(&lab).preparation.rehearsal.as_ref().unwrap().steps;
    assert_eq!(Vec::from_iter(steps.iter().flat_map(|step| &step.job)), ["shop_migrate"]);
}

#[test]
fn copy_that_omits_a_change_or_has_no_room_is_no_pass() {
    let mut lab = with_shop();
    let reason = |lab: &Lab, deployment: &Deployment| {
        let principal = skep_model::user::Principal::Root;
        applications::dry_run(&lab.world.tables, principal, deployment, lab.world.now).err().unwrap().message
    };
    let mut unawaited = shop([FIRST[0], "migrate:2", "web:1"], Rehearse::Only);
    unawaited.services[2].spec.depends_on.clear();
    assert!(reason(&lab, &unawaited).contains("shop_migrate has changed, but the copy omits it"));

    let mut bound = shop(FIRST, Rehearse::Only);
    let mount = Mount { kind: MountKind::Bind, source: "/srv".into(), target: "/srv".into(), ..Mount::default() };
    Arc::make_mut(&mut bound.services[2].spec.task_template).container.mounts.push(mount);
    assert!(reason(&lab, &bound).contains("the copy of shop_web would lack /srv"));
    lab.release(Deployment { rehearse: Rehearse::First, ..bound });
    assert!(matches!(rehearsal_result(&lab), RehearsalResult::Impossible(_)) && last_release(&lab).preparation.is_held);

    for number in 1..=3 {
        lab.world.node(number, |node| node.description.disk.used = ByteSize(1 << 30));
    }
    assert!(
        reason(&lab, &shop(["db:2", "migrate:1", "web:1"], Rehearse::Only)).contains("its disk would be nearly full")
    );
}

#[test]
fn release_without_a_way_back_needs_consent_and_is_never_rolled_back() {
    let mut lab = with_shop();
    let next = [FIRST[0], "migrate:2", "web:2"];
    lab.execute(Command::Deploy { deployment: Box::new(shop(next, Rehearse::First)) }).unwrap();
    while !lab.world.tables.tasks.iter().any(|task| task.spec.container.image == "migrate:2") {
        lab.run_releases(1);
    }
    lab.world.outcome = |task| {
        let is_old_copy = task.spec.container.image == "web:1" && task.service_name != "shop_web";
        if is_old_copy { TaskState::Failed } else { outcome(task) }
    };
    lab.run_releases(400);
    assert!(matches!(rehearsal_result(&lab), RehearsalResult::NoWayBack(_)), "{:?}", lab.application().rehearsal);
    assert_eq!(lab.images(), FIRST);

    lab.world.outcome = |task| if task.spec.container.image == "web:2" { TaskState::Failed } else { outcome(task) };
    lab.release(accepting(RiskKind::NoWayBack, shop(next, Rehearse::First)));
    let ReleaseState::Failed(failure) = &last_release(&lab).state else { panic!("{:?}", last_release(&lab)) };
    assert!(failure.restore.to_string().contains("skep restore -p shop --from"), "{failure:?}");
    assert_eq!(lab.images(), next);
}

#[test]
fn patch_waits_for_its_age_and_a_failed_digest_is_not_tried_again() {
    let mut lab = with_shop();
    publish(&mut lab, "sha256:bad");
    pass_days(&mut lab, 2);
    assert!(lab.application().rehearsal.is_none());
    pass_days(&mut lab, 5);
    assert!(matches!(rehearsal_result(&lab), RehearsalResult::Failed(_)));
    assert_eq!((lab.images(), last_release(&lab).number), (FIRST.into(), 2));

    publish(&mut lab, "sha256:2");
    pass_days(&mut lab, 7);
    assert_eq!((lab.images()[0], last_release(&lab).number), ("db:1@sha256:2", 3));
}

#[test]
fn application_that_a_user_has_touched_is_not_patched() {
    let touches: [fn(&mut Lab); 3] = [
        |lab| {
            let id = lab.world.tables.services.by_name("shop_web").unwrap().id;
            lab.execute(Command::StopService { id }).unwrap();
        },
        |lab| drop(lab.scale("shop_web", 2)),
        |lab| {
            lab.release(shop([FIRST[0], "migrate:1", "web:2"], Rehearse::No));
            let options = RolloutOptions::default();
            lab.execute(Command::RollBackApplication { name: "shop".into(), to: None, options }).unwrap();
            lab.run_releases(400);
        },
    ];
    for touch in touches {
        let mut lab = with_shop();
        touch(&mut lab);
        publish(&mut lab, "sha256:2");
        pass_days(&mut lab, 5);
        assert!(lab.application().rehearsal.is_none() && lab.images()[0] == FIRST[0]);
        assert!(image_check::notes(&lab.world.tables)[0].contains("Skep does not patch it, because"));
    }
}

#[test]
fn stop_ends_a_rehearsal_without_a_verdict() {
    for rehearse in [Rehearse::First, Rehearse::Only] {
        let mut lab = with_shop();
        lab.execute(Command::Deploy { deployment: Box::new(shop(["db:2", "migrate:2", "web:2"], rehearse)) }).unwrap();
        while !lab.world.tables.tasks.iter().any(|task| task.spec.container.image == "migrate:2") {
            lab.run_releases(1);
        }
        let id = lab.world.tables.services.by_name("shop_web").unwrap().id;
        lab.execute(Command::StopService { id }).unwrap();
        step_releases(&mut lab);
        assert_eq!(lab.application().pending, None);
        lab.run_releases(400);
        assert_eq!((lab.application().rehearsal.clone().unwrap().result, lab.images()), (None, FIRST.into()));
    }
}

#[test]
fn deployment_of_the_same_files_resumes_patches_after_a_rollback() {
    let mut lab = with_shop();
    publish(&mut lab, "sha256:2");
    pass_days(&mut lab, 5);
    let options = RolloutOptions::default();
    lab.execute(Command::RollBackApplication { name: "shop".into(), to: None, options }).unwrap();
    lab.run_releases(400);
    lab.release(shop(FIRST, Rehearse::No));

    for (digest, expected) in [("sha256:2", FIRST[0]), ("sha256:3", "db:1@sha256:3")] {
        publish(&mut lab, digest);
        pass_days(&mut lab, 5);
        assert_eq!(lab.images()[0], expected);
    }
}

#[test]
fn copy_is_removed_as_soon_as_production_needs_its_disk() {
    let mut lab = with_shop();
    let deployment = Box::new(shop(["db:2", "migrate:2", "web:2"], Rehearse::First));
    lab.execute(Command::Deploy { deployment }).unwrap();
    let mut task = loop {
        lab.run_releases(1);
        if let Some(task) = lab.world.tables.tasks.iter().find(|task| task.spec.container.image == "db:2") {
            break Task::clone(task);
        }
    };
    task.status.state = TaskState::Failed;
    task.status.eviction = Some(skep_model::task::Eviction::DiskBudget);
    lab.world.write(vec![Action::Update(task.into())]);
    step_releases(&mut lab);
    assert!(matches!(rehearsal_result(&lab), RehearsalResult::Impossible(cause) if cause.contains("gave way")));
    lab.run_releases(400);
    assert_eq!(lab.images(), FIRST);
}

#[test]
fn rehearsal_ends_when_a_node_of_its_copy_is_lost() {
    let mut lab = with_shop();
    lab.world.outcome =
        |task| if task.spec.container.image == "migrate:2" { TaskState::Running } else { outcome(task) };
    let deployment = Box::new(shop(["db:2", "migrate:2", "web:2"], Rehearse::First));
    lab.execute(Command::Deploy { deployment }).unwrap();
    lab.run_releases(30);
    let job = lab.world.tables.tasks.iter().find(|task| task.spec.container.image == "migrate:2").unwrap();
    let number = (1..=3).find(|&number| job.node_id == Some(node(number))).unwrap();
    lab.world.node(number, |node| node.status.state = NodeState::Down);
    step_releases(&mut lab);
    assert!(matches!(rehearsal_result(&lab), RehearsalResult::Impossible(cause) if cause.contains("is down")));
}
