//! The calls of the `Registry` service, except for watches.

use roster_api::{
    error::Reason,
    v1::{self, registry_client::RegistryClient},
};

use crate::{call::TimedResponse, error::Error, handle::Client, retry::CallKind};

/// The maximum number of attempts to read a list whose pages expire.
const LIST_ATTEMPTS_MAX: u32 = 5;
/// The maximum number of pages of one list. No cluster has enough instances to reach it.
const PAGES_MAX: usize = 100_000;

impl Client {
    /// Registers an instance. Like all writes, it gets a `request_id` unless it has one, so retries are safe.
    ///
    /// If several attempts were needed, the response is that of the first one that was applied. If that took longer
    /// than the TTL, the instance may already have expired. [`Registration`](super::Registration) keeps track of that.
    ///
    /// # Errors
    /// See the error reasons in `proto/roster/v1/roster.proto`. [`Error::outcome`] returns whether the write may have
    /// been applied.
    pub async fn register(&self, request: v1::RegisterRequest) -> Result<v1::RegisterResponse, Error> {
        self.register_timed(request).await.map(|timed| timed.response)
    }

    pub(crate) async fn register_timed(
        &self,
        request: v1::RegisterRequest,
    ) -> Result<TimedResponse<v1::RegisterResponse>, Error> {
        self.write(request, |channel, request| async move {
            RegistryClient::new(channel).register(request).await
        })
        .await
    }

    /// Registers up to 1,000 instances in one revision, all or none. They share one lease or are permanent.
    ///
    /// # Errors
    /// See [`Client::register`].
    pub async fn batch_register(&self, request: v1::BatchRegisterRequest) -> Result<v1::BatchRegisterResponse, Error> {
        let timed = self.write(request, |channel, request| async move {
            RegistryClient::new(channel).batch_register(request).await
        });
        timed.await.map(|timed| timed.response)
    }

    /// Changes some fields of an instance.
    ///
    /// # Errors
    /// See [`Client::register`]. Returns `INSTANCE_NOT_FOUND` if there is no such instance.
    pub async fn update(&self, request: v1::UpdateRequest) -> Result<v1::UpdateResponse, Error> {
        let timed = self.write(request, |channel, request| async move {
            RegistryClient::new(channel).update(request).await
        });
        timed.await.map(|timed| timed.response)
    }

    /// Removes an instance. If there is no such instance, the response says so.
    ///
    /// # Errors
    /// See [`Client::register`].
    pub async fn deregister(&self, request: v1::DeregisterRequest) -> Result<v1::DeregisterResponse, Error> {
        let timed = self.write(request, |channel, request| async move {
            RegistryClient::new(channel).deregister(request).await
        });
        timed.await.map(|timed| timed.response)
    }

    /// Reads one instance.
    ///
    /// # Errors
    /// See [`Client::list`]. Returns `INSTANCE_NOT_FOUND` if there is no such instance.
    pub async fn get(&self, request: v1::GetRequest) -> Result<v1::GetResponse, Error> {
        self.call(CallKind::Read, request, |channel, request| async move {
            RegistryClient::new(channel).get(request).await
        })
        .await
    }

    /// Reads one page of a list.
    ///
    /// # Errors
    /// See the error reasons in `proto/roster/v1/roster.proto`. Returns `PAGE_EXPIRED` if the page token is too old.
    pub async fn list(&self, request: v1::ListRequest) -> Result<v1::ListResponse, Error> {
        self.call(CallKind::Read, request, |channel, request| async move {
            RegistryClient::new(channel).list(request).await
        })
        .await
    }

    /// Reads all pages of a list at one revision, and returns them as one response. Starts again if the pages expire.
    ///
    /// # Errors
    /// See [`Client::list`]. Returns [`Error::PagesExpired`] if the pages expire in every attempt.
    pub async fn list_all(&self, request: v1::ListRequest) -> Result<v1::ListResponse, Error> {
        self.all_pages(request, Self::list).await
    }

    /// Reads one page of the services.
    ///
    /// # Errors
    /// See [`Client::list`].
    pub async fn list_services(&self, request: v1::ListServicesRequest) -> Result<v1::ListServicesResponse, Error> {
        self.call(CallKind::Read, request, |channel, request| async move {
            RegistryClient::new(channel).list_services(request).await
        })
        .await
    }

    /// Reads all services. See [`Client::list_all`].
    ///
    /// # Errors
    /// See [`Client::list_all`].
    pub async fn list_all_services(&self, request: v1::ListServicesRequest) -> Result<v1::ListServicesResponse, Error> {
        self.all_pages(request, Self::list_services).await
    }

    /// Reads one page of the namespaces.
    ///
    /// # Errors
    /// See [`Client::list`].
    pub async fn list_namespaces(
        &self,
        request: v1::ListNamespacesRequest,
    ) -> Result<v1::ListNamespacesResponse, Error> {
        self.call(CallKind::Read, request, |channel, request| async move {
            RegistryClient::new(channel).list_namespaces(request).await
        })
        .await
    }

    /// Reads all namespaces. See [`Client::list_all`].
    ///
    /// # Errors
    /// See [`Client::list_all`].
    pub async fn list_all_namespaces(
        &self,
        request: v1::ListNamespacesRequest,
    ) -> Result<v1::ListNamespacesResponse, Error> {
        self.all_pages(request, Self::list_namespaces).await
    }

    /// Reads all pages and joins them.
    pub(crate) async fn all_pages<Q, R>(
        &self,
        request: Q,
        read: impl AsyncFn(&Self, Q) -> Result<R, Error>,
    ) -> Result<R, Error>
    where
        Q: PageRequest,
        R: Page,
    {
        'again: for _ in 0..LIST_ATTEMPTS_MAX {
            let mut whole = read(self, request.clone()).await?;
            for _ in 0..PAGES_MAX {
                let token = whole.take_token();
                if token.is_empty() {
                    return Ok(whole);
                }
                match read(self, request.clone().after(token)).await {
                    Ok(page) => whole.append(page),
                    Err(error) if error.reason() == Some(Reason::PageExpired) => continue 'again,
                    Err(error) => return Err(error),
                }
            }
        }
        Err(Error::PagesExpired {
            attempts: LIST_ATTEMPTS_MAX,
        })
    }
}

/// A request for one page of a list.
pub(crate) trait PageRequest: Clone {
    /// Returns the same request for the page that `token` identifies.
    fn after(self, token: String) -> Self;
}

/// A response with one page of a list.
pub(crate) trait Page {
    /// Takes the token of the next page out of this one. It is empty if this is the last page.
    fn take_token(&mut self) -> String;
    /// Appends the next page to this one.
    fn append(&mut self, next: Self);
}

macro_rules! paged {
    ($request:ident, $response:ident, $items:ident) => {
        impl PageRequest for v1::$request {
            fn after(self, page_token: String) -> Self {
                Self { page_token, ..self }
            }
        }

        impl Page for v1::$response {
            fn take_token(&mut self) -> String {
                std::mem::take(&mut self.next_page_token)
            }

            fn append(&mut self, next: Self) {
                self.$items.extend(next.$items);
                self.next_page_token = next.next_page_token;
            }
        }
    };
}

paged!(ListRequest, ListResponse, instances);
paged!(ListServicesRequest, ListServicesResponse, services);
paged!(ListNamespacesRequest, ListNamespacesResponse, namespaces);
paged!(GetLeaseRequest, GetLeaseResponse, instances);
paged!(ListLeasesRequest, ListLeasesResponse, leases);

#[cfg(test)]
mod tests {
    use super::*;

    fn named(id: &str) -> v1::Instance {
        v1::Instance {
            key: Some(v1::InstanceKey {
                id: id.into(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn pages_join_in_order_and_keep_the_last_token() {
        let page = |id: &str, token: &str| v1::ListResponse {
            instances: vec![named(id)],
            next_page_token: token.into(),
            ..Default::default()
        };
        let mut whole = page("1", "a");
        assert_eq!(whole.take_token(), "a");
        whole.append(page("2", ""));
        assert_eq!(whole.instances, vec![named("1"), named("2")]);
        assert_eq!(whole.take_token(), "");
    }
}
