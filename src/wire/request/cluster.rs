//! The requests GetStateHash and GetSettings.

use super::ReadOptions;
use crate::{
    model::LogIndex,
    wire::{
        FieldErrors,
        field::{Fields, Path},
        v1,
    },
};

/// Parses a GetStateHash request. Returns the requested log index, or `None` for the last applied one.
///
/// # Errors
/// The index is negative.
pub fn get_state_hash(request: &v1::GetStateHashRequest) -> Result<Option<LogIndex>, FieldErrors> {
    Fields::check(|fields| {
        let index = fields.number(&Path::Root.field("at_index"), request.at_index)?;
        Some((index > 0).then_some(LogIndex(index)))
    })
}

/// Parses a GetSettings request.
///
/// # Errors
/// Lists all violations.
pub fn get_settings(request: v1::GetSettingsRequest) -> Result<ReadOptions, FieldErrors> {
    let v1::GetSettingsRequest { read } = request;
    Fields::check(|fields| fields.read_options(read))
}
