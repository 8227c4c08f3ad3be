//! Delta encoding of sorted lease ids: the first id, followed by the difference between each id and the previous one.
//! Lease ids are usually close together, so most differences take one or two bytes.

use super::{DecodeError, decode::invalid_field};
use crate::model::LeaseId;

/// Encodes ids, which must be ascending and unique.
pub fn ids_to_deltas(ids: &[LeaseId]) -> Vec<u64> {
    assert!(ids.is_sorted_by(|a, b| a < b), "lease ids must be ascending and unique");
    let mut previous = 0;
    let delta = |id: &LeaseId| id.0 - std::mem::replace(&mut previous, id.0);
    ids.iter().map(delta).collect()
}

/// Decodes delta-encoded lease ids. The returned ids are nonzero and strictly ascending.
pub fn ids_from_deltas(deltas: &[u64]) -> Result<Vec<LeaseId>, DecodeError> {
    let mut last = 0_u64;
    let mut ids = Vec::with_capacity(deltas.len());
    for (index, &delta) in deltas.iter().enumerate() {
        last = last.saturating_add(delta);
        if delta == 0 || i64::try_from(last).is_err() {
            let description = format!("decodes to an invalid lease id (delta {delta})");
            return Err(invalid_field(&format!("renewals[{index}]"), description));
        }
        ids.push(LeaseId(last));
    }
    Ok(ids)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_ids_round_trip() {
        let ids = [1, 2, 700, (1 << 62) + 5].map(LeaseId);
        assert_eq!(ids_to_deltas(&ids), [1, 1, 698, (1 << 62) + 5 - 700]);
        assert_eq!(ids_from_deltas(&ids_to_deltas(&ids)).unwrap(), ids);
        assert_eq!(ids_from_deltas(&[]).unwrap(), []);
    }

    #[test]
    fn invalid_deltas_are_rejected() {
        for deltas in [&[0][..], &[5, 0], &[u64::MAX], &[1 << 62, 1 << 62], &[1, u64::MAX]] {
            assert!(ids_from_deltas(deltas).is_err(), "{deltas:?}");
        }
    }
}
