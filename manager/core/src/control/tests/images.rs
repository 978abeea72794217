//! Tests which images a deployment keeps, and which logins it gets.

use skep_model::application::RELEASES_MAX;
use skep_model::registry_login::RegistryLogin;

use super::previews::{allow_previews, preview, up};
use super::*;

/// Deploys `image` with a build digest. A name without a digest asks for the image of a release.
fn deploy_built(lab: &mut CommandLab, user: &str, image: &str, digest: &str) {
    let mut built = deployment("shop", vec![spec("shop_web", image, "", "", "")]);
    built.services[0].build_digest = Some(digest.into());
    lab.deploy(user, built).unwrap();
    lab.pass(10);
}

#[test]
fn admin_does_not_believe_the_build_digest_of_a_deployer() {
    let mut lab = CommandLab::new();
    deploy_built(&mut lab, ROOT, "web:1@clean", "source");
    deploy_built(&mut lab, "ci", "web:1@planted", "source");
    deploy_built(&mut lab, "ci", "web:1", "source");
    assert_eq!(lab.image_of("shop_web"), "web:1@planted");
    deploy_built(&mut lab, ROOT, "web:1", "source");
    assert_eq!(lab.image_of("shop_web"), "web:1@clean");

    // Nor can the deployer hold back the next commit, by claiming that the running image is its result.
    deploy_built(&mut lab, "ci", "web:1@clean", "fix");
    deploy_built(&mut lab, ROOT, "web:1", "fix");
    assert_eq!(lab.image_of("shop_web"), "web:1");
}

#[test]
fn admin_keeps_the_image_of_a_deployer_only_if_its_registry_has_sent_it() {
    for (origin, expected) in [(ImageOrigin::Registry, "web:1@private"), (ImageOrigin::User(None), "web:1")] {
        let mut lab = CommandLab::new();
        record(&mut lab, "ci", vec![entry(Some("web:1"), "web@private", origin)]);
        assert_eq!(lab.up("ci", "shop", vec![spec("shop_web", "web:1@private", "", "", "")]), "");
        assert_eq!(lab.up(ROOT, "shop", vec![web("", "", "")]), "");
        assert_eq!(lab.image_of("shop_web"), expected);
    }
}

#[test]
fn images_end_with_their_releases_and_with_their_user() {
    let mut lab = CommandLab::new();
    let id = lab.0.tables.users.by_name("ci").unwrap().id;
    record(&mut lab, "ci", vec![entry(Some("node:22"), "node@planted", ImageOrigin::User(Some(id)))]);
    for number in 0..=RELEASES_MAX {
        deploy_built(&mut lab, "ci", &format!("web:{number}@{number}"), "source");
    }
    let is_kept = |lab: &CommandLab, end: &str| {
        crate::nodes::images::kept_images(&lab.0.tables, lab.0.now).iter().any(|image| image.ends_with(end))
    };
    assert_eq!(["@0", "@1", "@planted"].map(|end| is_kept(&lab, end)), [false, true, true]);
    lab.run(ROOT, Command::Access { command: AccessCommand::RemoveUser { id } }).unwrap();
    assert!(!is_kept(&lab, "@planted"));
}

#[test]
fn login_serves_its_application_and_only_on_request_its_previews() {
    let mut lab = CommandLab::new();
    allow_previews(&mut lab, ROOT, 1);
    preview(&mut lab, "ci", up("a"));
    let login = |username: &str, is_for_previews| RegistryLogin {
        registry: "r.test".into(),
        username: username.into(),
        is_for_previews,
        ..RegistryLogin::default()
    };
    let command = |application: Option<&str>, command| Command::RegistryLogin {
        application: application.map(str::to_owned),
        command,
    };
    let users = |lab: &CommandLab, image| {
        ["shop", "shop_eu", "shop-preview-a"].map(|name| {
            let owner = lab.0.tables.applications.by_name(name).unwrap().owner();
            registry_logins::for_image(&lab.0.tables, owner, image).unwrap_or_default().username
        })
    };
    assert!(lab.run("ci", command(Some("shop"), LoginCommand::Set(login("own", false)))).is_err());
    lab.run(ROOT, command(Some("shop"), LoginCommand::Set(login("own", false)))).unwrap();
    assert_eq!(users(&lab, "r.test/app"), ["own", "", ""]);
    lab.run(ROOT, command(None, LoginCommand::Set(login("all", true)))).unwrap();
    assert_eq!(users(&lab, "r.test/app"), ["own", "all", "all"]);
    assert_eq!(users(&lab, "r.test.other.test/r.test/app"), ["", "", ""]);

    // A renewal that was under way does not undo a logout.
    lab.run(ROOT, command(None, LoginCommand::Remove("r.test".into()))).unwrap();
    assert!(
        lab.run(ROOT, command(None, LoginCommand::Renew { previous: Timestamp::NEVER, login: login("all", true) }))
            .is_err()
    );
}

#[test]
fn task_without_a_node_holds_no_address() {
    let mut lab = CommandLab::new();
    let mut waiting =
        spec("blog_web", "web:1", "", r#","Placement":{"Constraints":["node.hostname==none"]}"#, &port(8080));
    waiting.mode = ServiceMode::ReplicatedJob { max_concurrent: 260, total_completions: 260 };
    lab.run(ROOT, Command::CreateService { application: None, spec: waiting }).unwrap();
    lab.pass(1);
    lab.run(ROOT, Command::CreateService { application: None, spec: web("", "", &port(8081)) }).unwrap();
    lab.pass(1);
    assert_eq!(lab.0.running(), "n1:1");
}
