//! Converts cluster members and watch positions to and from protobuf.

use std::collections::BTreeSet;

use super::{
    FieldErrors,
    field::{Path, Validator},
    internal, v1,
};
use crate::model::{ClusterId, Member, NodeId, NodeName, Position, Revision, limits::VOTERS_MAX};

/// The maximum length of `host:port`: a host name, a colon and five digits.
const HOST_PORT_MAX_BYTES: usize = 253 + 1 + 5;

pub fn member_to_proto(member: &Member) -> v1::Member {
    let role = if member.voter {
        v1::member::Role::Voter
    } else {
        v1::member::Role::Learner
    };
    v1::Member {
        member_id: member.node_id.as_i64(),
        name: member.name.as_str().into(),
        peer_address: member.peer_address.clone(),
        client_address: member.client_address.clone(),
        role: role.into(),
        ..Default::default()
    }
}

/// Converts a member to its peer protocol message, which omits whether the member is a voter.
pub fn member_to_node_info(member: &Member) -> internal::NodeInfo {
    internal::NodeInfo {
        node_id: member.node_id.0,
        name: member.name.as_str().into(),
        peer_address: member.peer_address.clone(),
        client_address: member.client_address.clone(),
    }
}

/// Decodes the members of a new cluster, which are all voters and are numbered from 1.
pub fn initial_members_from_proto(infos: Vec<internal::NodeInfo>) -> Result<Vec<Member>, FieldErrors> {
    Validator::run(|validator| {
        let path = Path::Root.field("members");
        if infos.len() > VOTERS_MAX {
            let description = format!(
                "has {} members; a new cluster can have at most {VOTERS_MAX}",
                infos.len()
            );
            return validator.reject(&path, description);
        }
        let mut names = BTreeSet::new();
        let mut members = Vec::with_capacity(infos.len());
        for (index, info) in infos.into_iter().enumerate() {
            let path = path.item(index);
            let position = index as u64 + 1;
            if info.node_id != position {
                validator.reject::<()>(
                    &path.field("node_id"),
                    format_args!("must be {position}: ids follow the order of the list"),
                );
            }
            if !names.insert(info.name.clone()) {
                validator.reject::<()>(&path.field("name"), "duplicates another member's name");
            }
            members.extend(validator.member(&path, info));
        }
        Some(members)
    })
}

/// Decodes the member that sent a Join request. The node id is 0 if the node is joining for the first time.
pub fn joining_member_from_proto(info: Option<internal::NodeInfo>) -> Result<Member, FieldErrors> {
    Validator::run(|validator| {
        let path = Path::Root.field("node");
        let info = validator.required(&path, info)?;
        validator.member(&path, info)
    })
}

pub fn position_to_proto(position: Position) -> v1::Position {
    v1::Position {
        cluster_id: position.cluster_id.to_string(),
        revision: position.revision.as_i64(),
    }
}

impl Validator {
    fn member(&mut self, path: &Path<'_>, info: internal::NodeInfo) -> Option<Member> {
        let name = self.ok_or_reject(&path.field("name"), NodeName::parse(&info.name));
        let peer_address = self.non_empty_text(&path.field("peer_address"), info.peer_address, HOST_PORT_MAX_BYTES);
        let client_address = self.text(&path.field("client_address"), info.client_address, HOST_PORT_MAX_BYTES);
        Some(Member {
            node_id: NodeId(info.node_id),
            name: name?,
            peer_address: peer_address?,
            client_address: client_address?,
            voter: true,
        })
    }

    pub(super) fn position(&mut self, path: &Path<'_>, position: &v1::Position) -> Option<Position> {
        let cluster_id = ClusterId::parse(&position.cluster_id).ok_or("must be a cluster id of 16 hex digits");
        let cluster_id = self.ok_or_reject(&path.field("cluster_id"), cluster_id);
        let revision = self.non_negative(&path.field("revision"), position.revision);
        Some(Position {
            cluster_id: cluster_id?,
            revision: Revision(revision?),
        })
    }
}
