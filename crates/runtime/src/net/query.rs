//! Splits the query of a URL into its parameters.

use percent_encoding::percent_decode_str;

/// Returns the decoded name and value of each parameter. They are bytes, because each API has its own rule for invalid
/// UTF-8. A parameter without `=` has an empty value.
pub fn decode_pairs(query: &str) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    query.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let value = value.replace('+', " ");
        (percent_decode_str(name).collect(), percent_decode_str(&value).collect())
    })
}
