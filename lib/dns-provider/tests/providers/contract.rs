//! The behaviour that all providers share.

use std::collections::BTreeSet;
use std::fmt::Debug;

use skep_dns_provider::RecordType::{A, Aaaa, Cname, Txt};
use skep_dns_provider::{Error, Provider, Zone};
use skep_secret_bytes::SecretBytes;
use tokio::net::TcpListener;

pub(crate) fn secret(text: &str) -> SecretBytes {
    SecretBytes::new(text.into())
}

pub(crate) fn values(values: &[&str]) -> BTreeSet<String> {
    values.iter().map(|&value| value.to_owned()).collect()
}

pub(crate) async fn example_zone(provider: &Provider) -> Zone {
    provider.zone_of("example.com").await.unwrap().unwrap()
}

#[track_caller]
pub(crate) fn assert_fails(result: Result<impl Debug, Error>, message: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(message), "{error}");
}

/// Serves an API until the test ends, and returns its URL.
pub(crate) async fn serve(router: axum::Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, router).into_future());
    url
}

/// Checks a provider that has the zones example.com and sub.example.com.
pub(crate) async fn check(provider: &Provider) {
    for (name, expected) in [
        ("example.com", Some("example.com")),
        ("*.a.b.example.com", Some("example.com")),
        ("_acme-challenge.sub.example.com", Some("sub.example.com")),
        ("notsub.example.com", Some("example.com")),
        ("example.net", None),
    ] {
        assert_eq!(provider.zone_of(name).await.unwrap().map(|zone| zone.name).as_deref(), expected, "{name}");
    }

    let zone = example_zone(provider).await;
    for (name, kind, new) in [
        ("example.com", A, &["192.0.2.1", "192.0.2.2"][..]),
        ("example.com", A, &["192.0.2.1", "192.0.2.2"]),
        ("example.com", A, &["192.0.2.2", "192.0.2.3", "192.0.2.4"]),
        ("example.com", A, &["192.0.2.5"]),
        ("example.com", Aaaa, &["2001:db8::1"]),
        ("*.example.com", A, &["192.0.2.6"]),
        ("same.example.com", A, &["192.0.2.6"]),
        ("same.example.com", A, &[]),
        ("same.example.com", A, &[]),
        ("alias.example.com", Cname, &["x.sub.example.com"]),
        ("alias.example.com", Cname, &["example.com"]),
        ("_acme-challenge.example.com", Txt, &["-token_1", r#"a "b";  \c"#]),
    ] {
        provider.set(&zone, name, kind, &values(new), 30).await.unwrap();
        assert_eq!(provider.get(&zone, name, kind).await.unwrap(), values(new), "{name} {kind}");
    }
    for (name, expected) in [("example.com", &["192.0.2.5"][..]), ("any.example.com", &[]), ("alias.example.com", &[])]
    {
        assert_eq!(provider.get(&zone, name, A).await.unwrap(), values(expected), "{name}");
    }

    assert_fails(provider.get(&zone, "example.net", A).await, "is not in the zone");
    assert_fails(provider.get(&zone, "../x.example.com", A).await, "invalid domain name");
    assert_fails(provider.set(&zone, "example.com", A, &values(&["::1"]), 30).await, "invalid value");
    assert_fails(provider.set(&zone, "example.com", Txt, &values(&["a\nb"]), 30).await, "invalid value");
}
