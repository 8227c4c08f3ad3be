//! Validates requests to change the members or the leader.

use super::{FieldErrors, Path, Validator, v1};
use crate::model::{NodeId, limits::VOTERS_MAX};

pub fn promote_members(request: &v1::PromoteMembersRequest) -> Result<Vec<NodeId>, FieldErrors> {
    Validator::run(|validator| {
        let (path, ids) = (Path::Root.field("member_ids"), &request.member_ids);
        if ids.is_empty() {
            return validator.reject(&path, "must not be empty");
        }
        validator.list(&path, ids.clone(), VOTERS_MAX, Validator::member_id)
    })
}

pub fn remove_member(request: &v1::RemoveMemberRequest) -> Result<NodeId, FieldErrors> {
    Validator::run(|validator| validator.member_id(&Path::Root.field("member_id"), request.member_id))
}

pub fn transfer_leadership(request: &v1::TransferLeadershipRequest) -> Result<Option<NodeId>, FieldErrors> {
    let id =
        Validator::run(|validator| validator.non_negative(&Path::Root.field("to_member_id"), request.to_member_id))?;
    Ok((id > 0).then_some(NodeId(id)))
}

impl Validator {
    fn member_id(&mut self, path: &Path<'_>, id: i64) -> Option<NodeId> {
        let id = u64::try_from(id).ok().filter(|id| *id > 0);
        self.ok_or_reject(path, id.map(NodeId).ok_or("must be greater than 0"))
    }
}
