use std::assert_matches;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use base64::Engine as _;
use serde_json::{Value, json};
use skep_ip::AddressRules;

use super::*;
use crate::credentials::Credentials;

static ANYBODY: RegistryAccess = RegistryAccess::anonymous(AddressRules::Any);

/// Starts a registry that serves `files` by path. Returns its address.
fn serve(files: BTreeMap<String, Vec<u8>>) -> SocketAddr {
    crate::registry::tests::serve(move |request| match request.split(' ').nth(1).and_then(|path| files.get(path)) {
        Some(body) => ("200".into(), body.clone()),
        None => ("404".into(), Vec::new()),
    })
}

/// Returns the files of an image with one layer, by path. `change` can modify its configuration and
/// manifest.
fn image_files(change: impl Fn(&str, &mut Value)) -> BTreeMap<String, Vec<u8>> {
    let mut files = BTreeMap::new();
    let mut add = |kind: &str, bytes: Vec<u8>| {
        let digest = Digest::of(&bytes);
        let descriptor = json!({"mediaType": "application/octet-stream", "digest": digest, "size": bytes.len()});
        files.insert(format!("/v2/library/app/{kind}/{digest}"), bytes);
        descriptor
    };
    let layer = tar::Builder::new(Vec::new()).into_inner().unwrap();
    let mut config = json!({"os": "linux", "architecture": crate::architecture(),
        "rootfs": {"type": "layers", "diff_ids": [Digest::of(&layer)]}});
    change("config", &mut config);
    let mut manifest = json!({"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": add("blobs", config.to_string().into_bytes()), "layers": [add("blobs", layer)]});
    change("manifest", &mut manifest);
    files.insert("/v2/library/app/manifests/latest".into(), manifest.to_string().into_bytes());
    files
}

/// Pulls the image of [`image_files`] from a test registry.
async fn pull(store: &Arc<ImageStore>, change: impl Fn(&str, &mut Value)) -> Result<Image, PullError> {
    let files = image_files(change);
    let transfer = ImageTransfer::new(RegistryConfig::default(), store.clone());
    let (progress, _) = mpsc::channel(1);
    transfer.pull(Recipient::Host, &format!("{}/library/app:latest", serve(files)), None, &ANYBODY, &progress).await
}

#[tokio::test]
async fn invalid_digests_from_a_registry_are_refused() {
    let top = tempfile::tempdir().unwrap();
    let outside = top.path().join("outside");
    std::fs::create_dir(&outside).unwrap();
    // With this descriptor file, the directory outside the store looks like a stored layer.
    let description = json!({"digest": Digest::of(b""), "media_type": "", "size_bytes": 0});
    std::fs::write(top.path().join("outside.json"), description.to_string()).unwrap();
    let store = Arc::new(ImageStore::open(&top.path().join("data/image")));
    for (file, pointer) in [
        ("config", "/rootfs/diff_ids/0"),
        ("manifest", "/config/digest"),
        ("manifest", "/layers/0/digest"),
        ("config", "/skep.build-cache/step"),
    ] {
        let pulled = pull(&store, |name, value| {
            if name == file {
                value["skep.build-cache"] = json!({"step": ""});
                *value.pointer_mut(pointer).unwrap() = "sha256:../../../outside".into();
            }
        });
        let error = pulled.await.unwrap_err();
        assert!(error.to_string().contains("invalid digest"), "{error:?}");
        assert!(store.list().is_empty() && outside.exists());
    }
    let image = pull(&store, |_, _| ()).await.unwrap();
    assert!(store.has_layer(&image.layers[0]));
}

#[tokio::test]
async fn content_with_a_wrong_digest_is_refused() {
    let top = tempfile::tempdir().unwrap();
    let store = Arc::new(ImageStore::open(top.path()));
    let other = Digest::of(b"other");
    for (file, pointer, want) in [
        ("config", "/rootfs/diff_ids/0", "digest mismatch"),
        ("manifest", "/config/digest", "404"),
        ("manifest", "/layers/0/digest", "404"),
        ("manifest", "/layers", "0 layers but 1 diff ids"),
    ] {
        let pulled = pull(&store, |name, value| {
            if name == file {
                let hostile = if pointer == "/layers" { json!([]) } else { json!(other) };
                *value.pointer_mut(pointer).unwrap() = hostile;
            }
        });
        let error = skep_errors::with_causes(&pulled.await.unwrap_err());
        assert!(error.contains(want), "{pointer}: {error}");
        assert!(store.list().is_empty());
    }
    assert_eq!(std::fs::read_dir(top.path().join("incoming")).unwrap().count(), 0);
}

#[test]
fn insecure_registries_match_by_name_and_by_subnet() {
    let config = RegistryConfig {
        insecure: ["named:5000".to_owned()].into(),
        insecure_subnets: vec!["10.9.0.0/16".parse().unwrap(), "fd00::/64".parse().unwrap()],
        ..RegistryConfig::default()
    };
    for plain in ["named:5000", "10.9.8.7:5000", "10.9.8.7", "[fd00::1]:5000", "localhost:5000", "127.0.0.1:5000"] {
        assert!(config.is_insecure(plain), "{plain}");
    }
    for other in ["named", "10.8.0.1:5000", "[fd01::1]:5000", "docker.io"] {
        assert!(!config.is_insecure(other), "{other}");
    }
}

#[test]
fn credentials_are_parsed_from_the_header() {
    let read = |json: &str| Credentials::from_header(base64::prelude::BASE64_URL_SAFE_NO_PAD.encode(json).as_bytes());
    assert_matches!(Credentials::from_header(b""), Ok(Credentials::Anonymous));
    assert_matches!(read("{}"), Ok(Credentials::Anonymous));
    let basic = read(r#"{"username":"me","password":"secret","serveraddress":"x"}"#).unwrap();
    assert_matches!(&basic, Credentials::Basic { username, .. } if username == "me");
    assert!(!format!("{basic:?}").contains("secret\""), "a password is never printed");
    assert_matches!(read(r#"{"identitytoken":"t"}"#), Ok(Credentials::Token(_)));
    assert!(Credentials::from_header(b"%%%").is_err() && read("nonsense").is_err());
}

#[test]
fn index_without_media_type_is_reported_as_an_index() {
    let index = serde_json::from_value(json!({"manifests": []})).unwrap();
    assert_eq!(ResolvedImage::new(String::new(), 0, &index, None).media_type, INDEX);
}

#[test]
fn entry_without_platform_is_selected_if_no_entry_has_one() {
    let digest = Digest::of(b"");
    let entries = json!([{"digest": digest}, {"digest": digest, "platform": {"os": "aix", "architecture": "ppc64"}}]);
    let entries: Vec<Descriptor> = serde_json::from_value(entries).unwrap();
    let has_variant = |entries| crate::manifest_fetch::select_variant("app", &Platform::host(), entries).is_ok();
    assert!(has_variant(&entries[..1]));
    assert!(!has_variant(&entries[..]));
}

#[tokio::test]
async fn pull_uses_the_next_source_if_a_mirror_lacks_a_blob() {
    let complete = image_files(|_, _| ());
    for missing in complete.keys() {
        let mut incomplete = complete.clone();
        incomplete.remove(missing);
        let mirrors = [incomplete, complete.clone()].map(|files| format!("http://{}", serve(files))).into();
        let dir = tempfile::tempdir().unwrap();
        let store = Arc::new(ImageStore::open(dir.path()));
        let transfer = ImageTransfer::new(RegistryConfig { mirrors, ..RegistryConfig::default() }, store);
        let (progress, _) = mpsc::channel(1);
        transfer.pull(Recipient::Host, "app", None, &ANYBODY, &progress).await.expect(missing);
    }
}

#[test]
fn other_versions_of_the_built_in_image_are_not_pulled_from_docker_hub() {
    assert!(parse("skep/whoami:2").unwrap_err().to_string().contains("built into Skep"));
    assert!(parse("hive:5000/skep/whoami:2").is_ok());
}

#[tokio::test]
async fn registry_cannot_give_an_application_a_stored_layer_by_listing_its_diff_id() {
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(ImageStore::open(dir.path()));
    let stored = pull(&store, |_, _| ()).await.unwrap();
    let mut files = image_files(|_, _| ());
    files.retain(|path, _| !path.ends_with(stored.layers[0].as_str()));
    let name = format!("{}/library/app:latest", serve(files));
    let transfer = ImageTransfer::new(RegistryConfig::default(), store);
    let (progress, _) = mpsc::channel(1);
    for recipient in [Recipient::Deployer, Recipient::Application, Recipient::Host] {
        let pulled = transfer.pull(recipient, &name, None, &ANYBODY, &progress).await;
        assert_eq!(pulled.is_ok(), recipient == Recipient::Host, "{recipient:?}");
    }
}

#[tokio::test]
async fn stalled_download_does_not_hold_up_a_pull_from_another_repository() {
    let dir = tempfile::tempdir().unwrap();
    let transfer = ImageTransfer::new(RegistryConfig::default(), Arc::new(ImageStore::open(dir.path())));
    let [slow, fast] = [(); 2].map(|()| format!("{}/library/app:latest", serve(image_files(|_, _| ()))));
    let (progress, mut reports) = mpsc::channel(8);
    let mut stalled = Box::pin(transfer.pull(Recipient::Deployer, &slow, None, &ANYBODY, &progress));
    tokio::select! {
        _ = &mut stalled => panic!("the pull has reported no layer"),
        _ = reports.recv() => {}
    }
    let other = transfer.pull(Recipient::Application, &fast, None, &ANYBODY, &progress);
    tokio::time::timeout(std::time::Duration::from_secs(20), other).await.unwrap().unwrap();
}

#[tokio::test]
async fn pull_obeys_the_address_rules_after_each_lookup_and_redirect() {
    let internal = serve(image_files(|_, _| ()));
    let answer = |status: String| {
        crate::registry::tests::serve_on([127, 0, 0, 2], move |request| {
            (status.replace("PATH", request.split(' ').nth(1).unwrap()), Vec::new())
        })
    };
    let by_name = format!("localhost:{}", internal.port());
    let token_server = crate::registry::tests::serve(|_| ("418".into(), Vec::new()));
    let dir = tempfile::tempdir().unwrap();
    let config = RegistryConfig { mirrors: vec![format!("http://{internal}")], ..RegistryConfig::default() };
    let transfer = ImageTransfer::new(config, Arc::new(ImageStore::open(dir.path())));
    let allowed = vec![([127, 0, 0, 2].into(), 32)];
    let preview = RegistryAccess::anonymous(AddressRules::Internet { blocked: BTreeSet::new(), allowed });

    for (registry, result_for_admins) in [
        (internal.to_string(), "Ok"),
        (by_name.clone(), "Ok"),
        (answer(format!("307\r\nLocation: http://{internal}PATH")).to_string(), "Ok"),
        (answer(format!("307\r\nLocation: http://{by_name}PATH")).to_string(), "Ok"),
        (answer(format!("401\r\nWWW-Authenticate: Bearer realm=\"http://{token_server}\"")).to_string(), "418"),
    ] {
        let name = format!("{registry}/library/app:latest");
        let result = format!("{:?}", transfer.try_pull(&name, &ANYBODY).await);
        assert!(result.contains(result_for_admins), "{name}: {result}");
        let error = transfer.try_pull(&name, &preview).await.unwrap_err().to_string();
        assert!(error.contains("is a private address"), "{name}: {error}");
    }
    transfer.try_pull("app", &preview).await.expect("an admin has chosen the mirror");
}
