//! Names the author of a write, and the owner of a watch (docs/design/keys.md).

use http::{HeaderName, HeaderValue};
use roster_api::ON_BEHALF_OF_KEY;

use super::{Caller, Denied};
use crate::{
    model::{Author, TokenName},
    watch::WatchOwner,
    wire::{ApiError, Reason, command::Write},
};

pub(super) static ON_BEHALF_OF: HeaderName = HeaderName::from_static(ON_BEHALF_OF_KEY);

impl Caller {
    pub(super) fn add_author(&self, write: Write) -> Result<Write, Denied> {
        let on_behalf_of = self.0.on_behalf_of.as_ref().map(|it| self.parse_name(it)).transpose()?;
        if !self.is_recorded_as_author(&write) {
            return Ok(write);
        }
        let author = Author {
            token: self.token().map(|token| token.name.clone()),
            on_behalf_of,
        };
        Ok(write.with_author(author))
    }

    pub(in crate::service) fn is_recorded_as_author(&self, write: &Write) -> bool {
        let is_anonymous = self.token().is_none() && self.0.on_behalf_of.is_none();
        !is_anonymous && self.0.node.hub().view().state.may_record(&write.request.command)
    }

    pub(in crate::service) fn watch_owner(&self) -> WatchOwner {
        WatchOwner {
            token: self.token().map(|token| token.name.clone()),
            address: self.0.connection.origin.to_string().into(),
        }
    }

    fn parse_name(&self, value: &HeaderValue) -> Result<TokenName, Denied> {
        TokenName::parse(&String::from_utf8_lossy(value.as_bytes())).map_err(|error| {
            let message = format!("the name in {ON_BEHALF_OF_KEY} {error}");
            self.deny_without_audit(ApiError::new(Reason::InvalidField, message))
        })
    }
}
