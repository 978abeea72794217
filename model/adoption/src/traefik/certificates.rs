//! Reads Traefik's `acme.json`.

use std::collections::BTreeMap;

use serde::Deserialize;
use skep_model::SecretBytes;

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Resolver {
    certificates: Vec<StoredCertificate>,
}

/// A chain and its key in PEM format, each in Base64.
#[derive(Default, Deserialize)]
#[serde(default)]
struct StoredCertificate {
    domain: Domain,
    certificate: SecretBytes,
    key: SecretBytes,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Domain {
    main: String,
    sans: Vec<String>,
}

/// Returns each name's chain with its key, for all names in the file. `hosts` also get a wildcard that covers them.
pub fn certificates(file: &[u8], hosts: &[&str]) -> anyhow::Result<BTreeMap<String, SecretBytes>> {
    if file.trim_ascii().is_empty() {
        return Ok(BTreeMap::new());
    }
    // The parser's error could quote a key.
    let resolvers: BTreeMap<String, Resolver> =
        skep_api_types::json::read(file).map_err(|_| anyhow::anyhow!("it has an unknown format"))?;
    let mut all = BTreeMap::new();
    for stored in resolvers.into_values().flat_map(|resolver| resolver.certificates) {
        let pem = SecretBytes::new([stored.certificate.expose(), b"\n", stored.key.expose()].concat());
        for name in stored.domain.sans.iter().chain([&stored.domain.main]).map(|name| name.to_lowercase()) {
            let Some(domain) = name.strip_prefix("*.") else {
                all.insert(name, pem.clone());
                continue;
            };
            for host in hosts.iter().filter(|host| host.split_once('.').is_some_and(|(_, rest)| rest == domain)) {
                all.entry((*host).to_owned()).or_insert_with(|| pem.clone());
            }
        }
    }
    Ok(all)
}
