//! Tests the questions about values that a release would lose or share.

use skep_model::project::UsedValues;

use super::*;
use crate::applications::choices::{Dialect, Questions};

/// Returns a deployment in which `KEY` has a value, and is in one list of [`UsedValues`].
fn with_key(world: &World, (list, value): (&str, &str)) -> Deployment {
    let mut spec = service("api", "1");
    Arc::make_mut(&mut spec.task_template).container.env.push(format!("KEY={value}"));
    let key_if = |wanted| (list == wanted).then(|| "KEY".to_owned()).into_iter().collect();
    let values = UsedValues {
        given: key_if("given"),
        missing: key_if("missing"),
        from_env_files: key_if("file"),
        shared: key_if("shared"),
        ..UsedValues::default()
    };
    let values = (list != "unreported").then_some(values);
    Deployment { values, dialect: Dialect::Compose, questions: Questions::Ask, ..deployment(world, vec![spec]) }
}

#[test]
fn release_waits_for_a_confirmation_if_it_loses_or_newly_shares_a_value() {
    for (first, second, asks) in [
        (("given", "real"), ("missing", "dev"), true),
        (("given", "dev"), ("missing", "dev"), false),
        (("given", "real"), ("given", "other"), false),
        (("given", "real"), ("unused", ""), false),
        (("missing", "dev"), ("missing", "other"), false),
        (("file", "real"), ("unused", ""), true),
        (("file", "real"), ("given", "other"), false),
        (("unreported", "real"), ("missing", "dev"), true),
        (("given", "staging"), ("shared", "real"), true),
        (("shared", "real"), ("shared", "other"), false),
    ] {
        let mut world = cluster();
        world.deploy(accepting(&world, with_key(&world, first)));
        let risks = dry_run(&world.tables, Principal::Root, &with_key(&world, second), world.now).unwrap().notes.risks;
        assert_eq!(risks.iter().any(|risk| risk.subject == "KEY"), asks, "{first:?}, then {second:?}: {risks:?}");
        assert!(!format!("{risks:?}").contains("real"), "{risks:?}");
    }
}

#[test]
fn release_asks_before_it_gets_the_values_of_another_environment() {
    let of = |world: &World, name: &str| {
        let mut deployment = with_key(world, ("given", name));
        deployment.values.as_mut().unwrap().environment = Some(name.into());
        deployment
    };
    let mut world = cluster();
    world.deploy(of(&world, "default"));
    let risks = dry_run(&world.tables, Principal::Root, &of(&world, "staging"), world.now).unwrap().notes.risks;
    assert_eq!(risks[0].id().to_string(), "other-environment:staging");
}
