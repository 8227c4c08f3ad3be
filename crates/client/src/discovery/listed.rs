//! Reads the list from which a discovery starts.

use roster_api::{
    limits::PAGE_SIZE_MAX,
    v1::{self, read_options::Consistency},
};

use super::list::Origin;
use crate::{
    Client, ClockInstant, Error, View,
    age::current_at,
    first_read::{NotCurrent, Reading, read_first},
};

/// The result of a list.
pub(super) struct Listed {
    pub(super) view: View,
    pub(super) origin: Origin,
}

impl Listed {
    pub(super) async fn read(client: &Client, selector: &v1::Selector) -> Result<Self, Error> {
        Self::request(client, v1::ListRequest::latest(selector.clone())).await
    }

    /// Like [`Listed::read`], but also asks for a stale list if that fails, or takes half of the timeout.
    pub(super) async fn read_first(client: &Client, selector: &v1::Selector) -> Result<Self, NotCurrent<Self>> {
        let read_stale = |node: Client| {
            // The list of a datacenter is stale from the start.
            let request = selector.datacenter().is_none().then(|| v1::ListRequest {
                read: Some(v1::ReadOptions {
                    consistency: Consistency::Stale.into(),
                    ..Default::default()
                }),
                ..v1::ListRequest::latest(selector.clone())
            });
            async move { Self::request(&node, request?).await.ok() }
        };
        read_first(client, Self::read(client, selector), read_stale).await
    }

    async fn request(client: &Client, request: v1::ListRequest) -> Result<Self, Error> {
        let sent_at = client.now();
        let page_size = PAGE_SIZE_MAX.try_into().unwrap_or_default();
        let response = client.list_all(v1::ListRequest { page_size, ..request }).await?;
        let origin = Origin {
            datacenter: response.datacenter.clone(),
            current_at: current_at(response.header.as_ref(), sent_at),
        };
        Ok(Self {
            view: View::from_list(response),
            origin,
        })
    }
}

impl Reading for Listed {
    fn current_at(&self) -> Option<ClockInstant> {
        self.origin.current_at
    }

    fn is_empty(&self) -> bool {
        self.view.is_empty()
    }
}
