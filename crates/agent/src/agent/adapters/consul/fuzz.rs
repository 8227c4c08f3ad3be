//! The entry point of the fuzz targets. They can't call the parsers directly, because the results are private types.

use serde_json::json;

use super::{
    catalog_write::instance_from_consul,
    filter::{Filter, Shape},
    input::{CatalogDeregistration, CatalogRegistration, parse_check, parse_check_update, parse_service},
    kv,
};

/// Runs all parsers on the bytes, and returns true if any succeeds.
pub fn fuzz_parsers(body: &[u8]) -> bool {
    kv::fuzz_parsers(body);
    let entry = json!({ "Service": { "Tags": ["a"], "Meta": { "k": "v" }, "Port": 80 }, "Checks": [{ "Name": "a" }] });
    let filter = Filter::parse(Some(&String::from_utf8_lossy(body)), Shape::HEALTH_ENTRY);
    filter.map(|filter| filter.accepts(&entry)).is_ok()
        | parse_service(body, "a").is_ok()
        | parse_check(body, "a").is_ok()
        | parse_check_update(body).is_ok()
        | CatalogRegistration::parse(body).is_ok()
        | CatalogDeregistration::parse(body).is_ok()
        | serde_json::from_slice(body).is_ok_and(|entry| instance_from_consul("", &entry).is_ok())
}
