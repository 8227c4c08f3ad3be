//! Takes the choice of a datacenter out of a request, before the rest is validated.

use roster_api::datacenter::FIELD;

use crate::{
    model::datacenter::Datacenter,
    wire::{
        FieldErrors, Path,
        v1::{self, r#match::Op, selector::Scope},
    },
};

/// Removes and returns the selector's condition on the datacenter.
pub fn take_datacenter(selector: Option<&mut v1::Selector>) -> Result<Option<Datacenter>, FieldErrors> {
    let Some(selector) = selector else { return Ok(None) };
    let invalid = |reason: &str| FieldErrors::single(&Path::Root.field(FIELD), reason);
    let conditions = Vec::from_iter(selector.matches.extract_if(.., |condition| condition.field == FIELD));
    let datacenter = match conditions.as_slice() {
        [] => return Ok(None),
        [only] if only.op() == Op::In && only.values.len() == 1 => {
            Datacenter::parse(&only.values[0]).map_err(|reason| invalid(&reason))?
        }
        _ => return Err(invalid("must occur once, with the operator IN and one value")),
    };
    let has_one_name = matches!(&selector.scope, Some(Scope::Services(services)) if services.names.len() == 1);
    if datacenter == Datacenter::Any && (selector.all_namespaces || !has_one_name) {
        return Err(invalid("any needs exactly one service in one namespace"));
    }
    Ok(Some(datacenter))
}

/// Like [`take_datacenter`]. The remote's own limit on the age replaces the default of watches.
pub fn take_watched_datacenter(request: &mut v1::WatchRequest) -> Result<Option<Datacenter>, FieldErrors> {
    let datacenter = take_datacenter(request.selector.as_mut())?;
    if datacenter.is_some() {
        request.max_age.get_or_insert_default();
    }
    Ok(datacenter)
}
