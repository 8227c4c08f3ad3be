//! The datacenters that the agent knows at one time.

use std::{iter, sync::Arc, time::Duration};

use roster_api::datacenter::ANY;
use tokio::time::Instant;

use super::candidates::{Candidates, Fallback, Source};
use crate::{
    agent::{
        copy::{snapshot::Snapshot, topics::Feeds, view::View},
        error::{Error, Result},
        import::Import,
    },
    model::{
        Text,
        datacenter::{DatacenterName, Usability},
    },
};

pub(in crate::agent) struct Topology {
    pub(in crate::agent) local: Text,
    /// The value of `--datacenter`, if the nodes contradict it.
    pub(super) disputed_name: Option<Text>,
    /// False until a node has responded.
    pub(super) is_confirmed: bool,
    pub(super) import: Import,
    pub(super) follows_remotes: bool,
    pub(super) remotes: Vec<Remote>,
}

pub(in crate::agent) struct Remote {
    pub(super) name: Text,
    pub(super) rank: u64,
    /// The services that the nodes mirror.
    pub(super) import: Import,
    pub(super) max_age: Duration,
    /// `None` if the agent needs none of those services.
    pub(super) view: Option<Arc<View>>,
    pub(super) known_since: Instant,
}

/// The meaning of a datacenter's name in a request.
pub(in crate::agent) enum Place<'a> {
    Local,
    Remote(&'a Remote),
    Any,
}

impl Topology {
    /// Returns a topology without remotes.
    pub(in crate::agent) fn standalone(name: Option<Text>) -> Self {
        Self {
            local: name.unwrap_or_else(|| DatacenterName::default().as_str().into()),
            disputed_name: None,
            is_confirmed: true,
            import: Import::ALL,
            follows_remotes: true,
            remotes: Vec::new(),
        }
    }

    /// Returns the datacenters that the agent serves, in failover order.
    pub(in crate::agent) fn names(&self) -> Result<Vec<&str>> {
        self.ensure_confirmed()?;
        let served = self.remotes.iter().filter(|remote| remote.view.is_some());
        Ok(iter::once(&*self.local)
            .chain(served.map(|remote| &*remote.name))
            .collect())
    }

    pub(in crate::agent) fn has_remotes(&self) -> bool {
        !self.remotes.is_empty()
    }

    fn ensure_confirmed(&self) -> Result<()> {
        if self.is_confirmed {
            Ok(())
        } else {
            Err(Error::NotLoaded)
        }
    }

    /// Fails unless the nodes agree with the agent about the name of their datacenter.
    pub(in crate::agent) fn ensure_agreed(&self) -> Result<()> {
        let Some(name) = &self.disputed_name else {
            return self.ensure_confirmed();
        };
        Err(Error::Failed(format!(
            "--datacenter is {name}, but the nodes are in {}: remove the flag, or correct --endpoints",
            self.local
        )))
    }

    /// Fails with [`Error::Invalid`] if no datacenter has this name.
    pub(in crate::agent) fn find(&self, name: Option<&str>) -> Result<Place<'_>> {
        let Some(name) = name.filter(|name| !name.eq_ignore_ascii_case(&self.local)) else {
            return Ok(Place::Local);
        };
        self.ensure_confirmed()?;
        let place = match self
            .remotes
            .iter()
            .find(|remote| name.eq_ignore_ascii_case(&remote.name))
        {
            Some(remote) => Place::Remote(remote),
            None if name.eq_ignore_ascii_case(ANY) => Place::Any,
            None if self
                .disputed_name
                .as_ref()
                .is_some_and(|own| name.eq_ignore_ascii_case(own)) =>
            {
                return Ok(Place::Local);
            }
            None => {
                // Consul's clients recognize the start of this message.
                let names = self.names()?.join(", ");
                return Err(Error::Invalid(format!(
                    "No path to datacenter: the agent serves {names}"
                )));
            }
        };
        if !self.follows_remotes && !self.remotes.is_empty() {
            return Err(Error::NotImported("the agent runs with --no-remotes".into()));
        }
        Ok(place)
    }

    pub(in crate::agent) fn is_local(&self, name: Option<&str>) -> bool {
        matches!(self.find(name), Ok(Place::Local))
    }

    pub(in crate::agent) fn require_local(&self, name: Option<&str>) -> Result<()> {
        match self.find(name)? {
            Place::Local => Ok(()),
            Place::Remote(_) | Place::Any => Err(Error::Invalid(format!(
                "this request only works in the datacenter {}: the others only serve reads of health and catalog",
                self.local
            ))),
        }
    }

    pub(in crate::agent) fn local_source(&self, snapshot: Arc<Snapshot>) -> Source {
        Source {
            datacenter: self.local.clone(),
            rank: 0,
            snapshot,
        }
    }

    /// Returns what the choice of a datacenter depends on, apart from the instances.
    pub(super) fn condition(&self) -> (Text, Vec<(Text, Import, Usability)>) {
        let describe = |remote: &Remote| (remote.name.clone(), remote.import.clone(), remote.assess(None).0);
        (self.local.clone(), self.remotes.iter().map(describe).collect())
    }

    pub(in crate::agent) fn remote_feeds(&self) -> impl Iterator<Item = &Feeds> {
        self.remotes
            .iter()
            .filter_map(|remote| Some(&remote.view.as_ref()?.feeds))
    }

    /// Returns the states that can answer a read. `covers` returns true if an import has what the read asks for.
    /// `max_age` applies to the remotes.
    pub(in crate::agent) fn candidates(
        &self,
        place: &Place<'_>,
        local: Option<Arc<Snapshot>>,
        max_age: Option<Duration>,
        covers: impl Fn(&Import) -> bool,
    ) -> Result<Candidates> {
        self.import.require(covers(&self.import))?;
        let is_importing = |remote: &&Remote| remote.view.is_some() && covers(&remote.import);
        let mut preferred = local.map(|snapshot| self.local_source(snapshot));
        let mut fallbacks = Vec::new();
        match place {
            Place::Local => {}
            Place::Any => fallbacks.extend(self.remotes.iter().filter(is_importing).map(|it| it.assess(max_age))),
            Place::Remote(remote) if is_importing(remote) => {
                preferred = Some(remote.assess(max_age).1.map_err(Error::Failed)?);
            }
            Place::Remote(Remote { name, import, .. }) => {
                return Err(Error::NotImported(format!(
                    "the nodes only mirror {} from {name}",
                    import.0
                )));
            }
        }
        Ok(Candidates { preferred, fallbacks })
    }
}

impl Remote {
    fn assess(&self, max_age: Option<Duration>) -> Fallback {
        let snapshot = self.view.as_ref().and_then(|view| view.snapshot().ok());
        let age = snapshot.as_ref().and_then(|snapshot| snapshot.age());
        // A reader's limit says nothing about how long a first copy may take.
        let max_age = age.and(max_age).unwrap_or(Duration::MAX).min(self.max_age);
        let usability = Usability::of(age, max_age, self.known_since.elapsed());
        let name = &self.name;
        let source = match snapshot.zip(age) {
            Some((snapshot, _)) if usability.is_served() => Ok(Source {
                datacenter: name.clone(),
                rank: self.rank,
                snapshot,
            }),
            Some((_, age)) => Err(format!(
                "the copy of the datacenter {name} is up to {age:.1?} old, but the maximum age is {max_age:?}"
            )),
            None => Err(format!(
                "the agent has not read the datacenter {name} yet; see `roster datacenters`"
            )),
        };
        (usability, source)
    }
}
