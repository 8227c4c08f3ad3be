//! The names of release 9021821. See `docs/compatibility.md`.

use roster_api::renamed;

use super::{PeerError, PeerHandlers, PeerService, Peers};
use crate::model::{ClusterId, Member, NodeId};

renamed! {
    type Seat = PeerHandlers;
}

renamed! {
    const MESSAGE_MAX_BYTES: usize = super::PEER_MESSAGE_MAX_BYTES;
}

impl PeerService {
    renamed! {
        fn take_seat(self: &Self, handlers: PeerHandlers) = Self::set_handlers;
    }
}

impl Peers {
    renamed! {
        fn belong_to(self: &Self, cluster_id: ClusterId, node_id: NodeId) = Self::set_identity;
        fn set(self: &Self, members: &[Member]) = Self::set_members;
    }
    renamed! {
        async fn greet(self: &Self, node_id: NodeId) -> Result<(), PeerError> = Self::announce_start;
    }
}

impl PeerError {
    renamed! {
        const Full: Self = Self::QueueFull;
    }
}
