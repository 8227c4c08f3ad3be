//! The entry point of the fuzz target. It can't call the parsers directly, because the results are private types.

use super::{
    input::parse_registration,
    output::{self, Format},
    record::to_record,
};
use crate::{agent::policy, model::Namespace, wire::instance::instance_from_proto};

const FORMATS: [Format; 2] = [Format::Json, Format::Xml];

/// Returns true if the bytes are a valid registration.
///
/// # Panics
/// Panics unless a valid registration reads back unchanged in both formats.
pub fn fuzz_parsers(body: &[u8]) -> bool {
    let Some(info) = FORMATS
        .into_iter()
        .find_map(|format| parse_registration(body, format, 0).ok())
    else {
        return false;
    };
    let Ok(record) = to_record(&Namespace::default(), &info) else {
        return false;
    };
    let record = instance_from_proto(record).expect("the record has been validated");
    for format in FORMATS {
        let response = output::instance(format, &policy::OPEN, &record);
        assert_eq!(parse_registration(response.as_bytes(), format, 0).as_ref(), Ok(&info));
    }
    true
}
