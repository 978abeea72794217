//! Tests the stored results of operations. No test runs the loop for operations, so only their last steps can store them.

use skep_model::operation::OperationKind;

use super::*;
use crate::operations;

/// Returns the stored states of the operations of one kind, oldest first.
fn stored(world: &World, kind: OperationKind) -> Vec<String> {
    let mut headers = Vec::from_iter(world.tables.operations.iter().filter(|header| header.kind == kind));
    headers.sort_by_key(|header| header.meta.version);
    headers.iter().map(|header| format!("{:?}", header.state)).collect()
}

fn change_api(world: &mut World, change: ServiceChange) {
    let api = world.tables.services.by_name("api").unwrap();
    let (id, version) = (api.id, api.meta.version);
    execute(world, Command::UpdateService { id, version, change }).unwrap();
    world.pass(Duration::from_secs(60));
}

#[test]
fn failed_release_ends_when_its_rollback_has_ended() {
    let mut world = cluster();
    up(&mut world, vec![service("api", "1")]);
    up(&mut world, vec![service("api", "bad")]);

    let results = stored(&world, OperationKind::Release);
    assert_eq!(results[0], "Ended(Succeeded)");
    assert!(results[1].starts_with("Ended(Failed(\"service api failed"), "{results:?}");
    assert_eq!(stored(&world, OperationKind::Update), [""; 0], "the releases stand for their updates");
}

#[test]
fn rollback_that_a_user_has_asked_for_is_a_success() {
    let mut world = cluster();
    up(&mut world, vec![service("api", "1")]);
    let mut spec = world.tables.services.by_name("api").unwrap().spec.clone();
    Arc::make_mut(&mut spec.task_template).container.image = "2".into();

    change_api(&mut world, ServiceChange::Spec(Box::new(spec)));
    change_api(&mut world, ServiceChange::RollBack);
    assert_eq!(stored(&world, OperationKind::Update), ["Ended(Succeeded)"; 2]);
}

#[test]
fn each_removal_keeps_its_own_result() {
    let mut world = cluster();
    let remove = || Command::RemoveApplication { name: "shop".into(), volumes: [].into() };
    up(&mut world, vec![service("api", "1")]);

    // The second deployment comes before the leader has finished the removal.
    execute(&mut world, remove()).unwrap();
    world.settle();
    up(&mut world, vec![service("api", "2")]);
    execute(&mut world, remove()).unwrap();
    finish(&mut world);
    assert_eq!(stored(&world, OperationKind::Down), ["Ended(Cancelled)", "Ended(Succeeded)"]);
}

#[test]
fn cleanup_of_unused_applications_leaves_a_removal_its_last_step() {
    let mut world = cluster();
    let mut api = service("api", "1");
    // Without a network, the application has no object left when its task has stopped.
    Arc::make_mut(&mut api.task_template).networks.clear();
    let first = Deployment { networks: Vec::new(), ..deployment(&world, vec![api]) };
    world.deploy(first);

    execute(&mut world, Command::RemoveApplication { name: "shop".into(), volumes: [].into() }).unwrap();
    world.settle();
    world.write(crate::access::ownership::delete_unused_applications(&world.tables, world.now).actions);
    finish(&mut world);
    assert_eq!(stored(&world, OperationKind::Down), ["Ended(Succeeded)"]);
}

#[test]
fn result_of_the_current_release_outlasts_many_later_ones() {
    let mut world = cluster();
    up(&mut world, vec![service("api", "1")]);
    let ended = skep_model::Operation::clone(world.tables.operations.iter().next().unwrap());
    for number in 1..=210 {
        let id = skep_model::OperationId::from_u128(number);
        world.write(vec![Action::Create(
            skep_model::Operation { id, kind: OperationKind::Update, ..ended.clone() }.into(),
        )]);
    }

    world.write(operations::record_all(&world.tables, world.now).actions);
    assert_eq!(stored(&world, OperationKind::Update).len(), 200);
    assert_eq!(stored(&world, OperationKind::Release), ["Ended(Succeeded)"]);
}

#[test]
fn deployment_during_a_removal_says_that_the_volumes_stay() {
    let mut world = cluster();
    up(&mut world, vec![service("api", "1")]);
    let mut shop = skep_model::Application::clone(world.tables.applications.by_name("shop").unwrap());
    let operation = skep_model::OperationId::from_u128(1);
    shop.removal = Some(skep_model::application::Removal { operation, volumes: ["shop_data".into()].into() });
    world.write(vec![Action::Update(shop.into())]);

    let next = deployment(&world, vec![service("api", "2")]);
    let plan = dry_run(&world.tables, Principal::Root, &next, world.now).unwrap();
    assert!(plan.notes.warnings.concat().contains("keep their data: shop_data"), "{:?}", plan.notes.warnings);
}

#[test]
fn stuck_removal_does_not_recommend_a_cancellation() {
    let mut world = cluster();
    up(&mut world, vec![service("api", "1")]);
    execute(&mut world, Command::RemoveApplication { name: "shop".into(), volumes: [].into() }).unwrap();

    let problems = operations::problems(&world.tables, world.now.plus(Duration::from_secs(3 * 3600)));
    assert!(problems[0].cause.starts_with("the removal of shop"), "{problems:?}");
    assert!(!problems[0].remedy.to_string().contains("cancel"), "{problems:?}");
}
