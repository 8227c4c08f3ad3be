//! The body of an HTTP response, which several responses can share.

use std::{
    io,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use parking_lot::Mutex;

use super::memory::{Reservation, reserve_response};

/// A body whose clones share their bytes. Those count once towards the limit on unread responses.
#[derive(Clone, Default)]
pub(in crate::agent) struct SharedBody(Arc<Contents>);

/// A reference to a [`SharedBody`] that doesn't keep its bytes in memory.
pub(in crate::agent) struct WeakBody(Weak<Contents>);

#[derive(Default)]
struct Contents {
    bytes: Vec<u8>,
    /// The responses that are being sent own the reservation, so a body that is only cached has none.
    reservation: Mutex<Weak<Reservation>>,
}

struct ReservedBody {
    body: SharedBody,
    _reservation: Arc<Reservation>,
}

impl SharedBody {
    pub(in crate::agent) fn size_bytes(&self) -> usize {
        self.0.bytes.capacity()
    }

    pub(in crate::agent) fn downgrade(&self) -> WeakBody {
        WeakBody(Arc::downgrade(&self.0))
    }

    /// Returns the bytes to send. Their memory stays reserved until hyper has dropped the last response that has them.
    pub(in crate::agent) fn reserve(self) -> io::Result<Bytes> {
        let _reservation = self.reservation()?;
        Ok(Bytes::from_owner(ReservedBody {
            body: self,
            _reservation,
        }))
    }

    fn reservation(&self) -> io::Result<Arc<Reservation>> {
        let mut shared = self.0.reservation.lock();
        if let Some(reservation) = shared.upgrade() {
            return Ok(reservation);
        }
        let reservation = Arc::new(reserve_response(self.size_bytes())?);
        *shared = Arc::downgrade(&reservation);
        Ok(reservation)
    }
}

impl WeakBody {
    pub(in crate::agent) fn upgrade(&self) -> Option<SharedBody> {
        self.0.upgrade().map(SharedBody)
    }
}

impl From<Vec<u8>> for SharedBody {
    fn from(bytes: Vec<u8>) -> Self {
        Self(Arc::new(Contents {
            bytes,
            reservation: Mutex::default(),
        }))
    }
}

impl AsRef<[u8]> for SharedBody {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl AsRef<[u8]> for ReservedBody {
    fn as_ref(&self) -> &[u8] {
        self.body.as_ref()
    }
}
