//! Fuzz targets for requests to the Docker API: JSON bodies and query strings.

use std::fmt::Debug;

use axum::extract::Query;
use axum::http::{HeaderMap, Uri};
use serde::de::DeserializeOwned;
use skep_api_types::swarm::SwarmSpec;
use skep_http::filters::Filters;
use skep_http::json;
use skep_images::Platform;
use skep_model::csi_volume::ClusterVolumeSpec;
use skep_model::{ClusterSpec, ConfigSpec, NodeSpec, SecretSpec, encoding};

use super::{build, networks};
use crate::logs::LogParams;

/// Asserts that a valid request body stays the same when it is stored and loaded.
fn check_stored<T>(body: &[u8])
where
    T: DeserializeOwned + encoding::Encode + encoding::Decode<()> + PartialEq + Debug,
{
    let Ok(spec) = json::parse::<T>(body) else { return };
    assert_eq!(encoding::decode::<T>(&encoding::encode(&spec)).unwrap(), spec);
}

#[test]
fn fuzz_bodies() {
    bolero::check!().with_iterations(1_000).for_each(|body: &[u8]| {
        if let Ok(spec) = json::parse::<SwarmSpec>(body) {
            let spec = spec.applied_to(ClusterSpec::default());
            assert_eq!(SwarmSpec::from(&spec).applied_to(ClusterSpec::default()), spec);
        }
        check_stored::<NodeSpec>(body);
        check_stored::<SecretSpec>(body);
        check_stored::<ConfigSpec>(body);
        check_stored::<ClusterVolumeSpec>(body);
        if let Ok(spec) = json::parse_service(body)
            && spec.validate().is_ok()
        {
            // Clients send back the spec that they received when they update a service.
            let returned = serde_json::to_vec(&spec).unwrap();
            assert_eq!(json::parse_service(&returned).unwrap(), spec);
        }
        networks::create::check_body(body);
    });
}

#[test]
fn fuzz_queries() {
    const FILTERS: [&str; 5] = ["dangling", "label", "name", "type", "until"];
    bolero::check!().with_iterations(2_000).for_each(|query: &[u8]| {
        let Ok(uri) = Uri::try_from([b"/?", query].concat()) else { return };
        if let Ok(Query(params)) = Query::<LogParams>::try_from_uri(&uri) {
            // Errors are fine: this only checks that parsing does not panic.
            let _ = params.options();
        }
        let build_query = skep_http::query::Query::<build::BuildQuery>::from_uri(&uri);
        let _ = build_query.and_then(|query| query.0.options(&HeaderMap::new()));
        let _ = build::lists(&uri);
        let Ok(Query(pairs)) = Query::<Vec<(String, String)>>::try_from_uri(&uri) else { return };
        for (name, value) in pairs {
            let _ = skep_http::query::time(&name, Some(&value));
            if let Ok(platforms) = Platform::parse_list(&value) {
                let names: Vec<String> = platforms.iter().map(ToString::to_string).collect();
                assert_eq!(Platform::parse_list(&names.join(",")).unwrap(), platforms);
            }
            let Ok(filters) = Filters::parse(Some(&value), &FILTERS) else { continue };
            let _ = (filters.until(), filters.flag("dangling"));
        }
    });
}
