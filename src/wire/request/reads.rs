//! The requests Get, List, ListServices and ListNamespaces, and the options that all reads share.

use std::time::Duration;

use prost::Message as _;

use crate::{
    model::{
        InstanceKey, Namespace, Revision, Selector,
        limits::{PAGE_DEFAULT, PAGE_MAX},
    },
    wire::{
        FieldErrors,
        field::{Fields, Path},
        page_token::{After, PageToken, request_hash},
        selector::selector_to_proto,
        v1,
    },
};

/// The consistency of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// The response reflects every write that was acknowledged before the read arrived.
    Linearizable,
    /// The response reflects the node's own state.
    Stale {
        /// The maximum age of that state, if there is a limit.
        max_age: Option<Duration>,
    },
}

/// The options of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadOptions {
    /// The consistency of the read.
    pub consistency: Consistency,
    /// The revision that the node must have applied before it responds.
    pub min_revision: Option<Revision>,
}

impl Default for ReadOptions {
    /// Returns the options of a linearizable read.
    fn default() -> Self {
        Self {
            consistency: Consistency::Linearizable,
            min_revision: None,
        }
    }
}

/// A page of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The maximum number of elements.
    pub size: usize,
    /// The token of the page. `None` for the first page.
    pub token: Option<PageToken>,
    /// The request hash that all page tokens of this list contain.
    pub request: u32,
}

/// A request for an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Get {
    /// The key of the instance.
    pub key: InstanceKey,
    /// The consistency of the read.
    pub read: ReadOptions,
}

/// Parses a Get request.
///
/// # Errors
/// Lists all violations.
pub fn get(request: v1::GetRequest) -> Result<Get, FieldErrors> {
    Fields::check(|fields| {
        let key = fields.key(&Path::Root.field("key"), request.key);
        let read = fields.read_options(request.read);
        Some(Get { key: key?, read: read? })
    })
}

/// A request for a page of instances.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct List {
    /// Selects the instances.
    pub selector: Selector,
    /// The consistency of the read.
    pub read: ReadOptions,
    /// The page. The `after` of its token is an [`After::Instance`].
    pub page: Page,
}

/// Parses a List request.
///
/// # Errors
/// Lists all violations.
pub fn list(request: v1::ListRequest) -> Result<List, FieldErrors> {
    Fields::check(|fields| {
        let selector = fields.selector(&Path::Root.field("selector"), request.selector);
        let asked = selector
            .as_ref()
            .map(|selector| selector_to_proto(selector).encode_to_vec())
            .unwrap_or_default();
        let read = fields.read_options(request.read);
        let page = fields.page(
            request.page_size,
            &request.page_token,
            request_hash("instances", &asked),
            |after| matches!(after, After::Instance(_)),
        );
        Some(List {
            selector: selector?,
            read: read?,
            page: page?,
        })
    })
}

/// A request for a page of services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListServices {
    /// The namespace of the services. `None` means all namespaces.
    pub namespace: Option<Namespace>,
    /// The consistency of the read.
    pub read: ReadOptions,
    /// The page. The `after` of its token is an [`After::Service`].
    pub page: Page,
}

/// Parses a ListServices request.
///
/// # Errors
/// Lists all violations.
pub fn list_services(request: &v1::ListServicesRequest) -> Result<ListServices, FieldErrors> {
    Fields::check(|fields| {
        let root = Path::Root;
        let namespace = if !request.all_namespaces {
            fields.namespace(&root.field("namespace"), &request.namespace).map(Some)
        } else if request.namespace.is_empty() {
            Some(None)
        } else {
            fields.reject(
                &root.field("all_namespaces"),
                "must not be set together with a namespace",
            )
        };
        // A namespace can't have an empty name, so the hash for all namespaces is different from the others.
        let asked = namespace.iter().flatten().next().map_or("", Namespace::as_str);
        let request_hash = request_hash("services", asked.as_bytes());
        let read = fields.read_options(request.read);
        let page = fields.page(request.page_size, &request.page_token, request_hash, |after| {
            matches!(after, After::Service(..))
        });
        Some(ListServices {
            namespace: namespace?,
            read: read?,
            page: page?,
        })
    })
}

/// A request for a page of namespaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListNamespaces {
    /// The consistency of the read.
    pub read: ReadOptions,
    /// The page. The `after` of its token is an [`After::Namespace`].
    pub page: Page,
}

/// Parses a ListNamespaces request.
///
/// # Errors
/// Lists all violations.
pub fn list_namespaces(request: &v1::ListNamespacesRequest) -> Result<ListNamespaces, FieldErrors> {
    Fields::check(|fields| {
        let read = fields.read_options(request.read);
        let request_hash = request_hash("namespaces", &[]);
        let page = fields.page(request.page_size, &request.page_token, request_hash, |after| {
            matches!(after, After::Namespace(_))
        });
        Some(ListNamespaces {
            read: read?,
            page: page?,
        })
    })
}

impl Fields {
    pub(super) fn read_options(&mut self, read: Option<v1::ReadOptions>) -> Option<ReadOptions> {
        use v1::read_options::Consistency as Proto;
        let Some(read) = read else {
            return Some(ReadOptions::default());
        };
        let root = Path::Root;
        let path = root.field("read");
        let max_age = self.duration(&path.field("max_age"), read.max_age);
        let consistency = match Proto::try_from(read.consistency) {
            Ok(Proto::Stale) => Some(Consistency::Stale {
                max_age: max_age.flatten(),
            }),
            Ok(Proto::Unspecified | Proto::Linearizable) if read.max_age.is_none() => Some(Consistency::Linearizable),
            Ok(Proto::Unspecified | Proto::Linearizable) => self.reject(
                &path.field("max_age"),
                "is only allowed for STALE reads; a LINEARIZABLE read is never old",
            ),
            Err(_) => self.reject(
                &path.field("consistency"),
                format_args!("has the unknown value {}", read.consistency),
            ),
        };
        let min_revision = self.number(&path.field("min_revision"), read.min_revision);
        max_age?;
        Some(ReadOptions {
            consistency: consistency?,
            min_revision: min_revision.map(|revision| (revision > 0).then_some(Revision(revision)))?,
        })
    }

    pub(super) fn page(
        &mut self,
        size: i32,
        token: &str,
        request: u32,
        fits: impl FnOnce(&After) -> bool,
    ) -> Option<Page> {
        let root = Path::Root;
        let size = match usize::try_from(size) {
            Ok(0) => Some(PAGE_DEFAULT),
            Ok(size) if size <= PAGE_MAX => Some(size),
            _ => self.reject(
                &root.field("page_size"),
                format_args!("must be 0 to {PAGE_MAX}, got {size}"),
            ),
        };
        let path = root.field("page_token");
        let token = match token {
            "" => Some(None),
            text => match self.accept(&path, PageToken::decode(text)) {
                Some(token) if token.request == request && fits(&token.after) => Some(Some(token)),
                Some(_) => self.reject(
                    &path,
                    "belongs to another request: only page_size may change between pages",
                ),
                None => None,
            },
        };
        Some(Page {
            size: size?,
            token: token?,
            request,
        })
    }
}
