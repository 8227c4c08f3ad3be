//! Opens the connection to a node in a task of its own, so that the attempt outlives the call that has started it.
//!
//! A lazy channel of tonic only connects while a call waits. The node would do a handshake for each call that times out.

use std::{
    error::Error as StdError,
    io, iter,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use http::Uri;
use roster_api::{
    address_check::AddressCheck,
    resolver,
    transport::{ByteStream, Connector},
};
use tokio::{
    runtime::Handle,
    sync::watch,
    time::{Instant, timeout},
};
use tokio_util::{io::InspectReader, task::AbortOnDropHandle};
use tonic::transport::{Channel, Endpoint};

use crate::{lock, names::FirstLookup};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);
/// A failover doesn't trust a connection that has been silent for this long. A firewall may have dropped all of them, and
/// finding that out on each would outlast a lease.
const TRUSTED_SILENCE: Duration = Duration::from_secs(10);

/// A channel, or the reason why the attempt has failed.
type Outcome = Result<Channel, String>;

#[derive(Debug)]
struct Input {
    /// The time of the last input, or of the last step towards the connection.
    heard_at: Instant,
    /// True if a wait has timed out since then.
    is_suspect: bool,
}

impl Input {
    fn now() -> Self {
        Self {
            heard_at: Instant::now(),
            is_suspect: false,
        }
    }
}

/// The settings of an attempt to connect.
#[derive(Clone)]
pub(crate) struct Dialer {
    pub(crate) connector: Connector,
    /// Set if the node's address comes from DNS.
    pub(crate) address_check: Option<AddressCheck>,
    pub(crate) first_lookup: FirstLookup,
    /// The timeout for TCP, which the kernel of a busy node still answers at once.
    pub(crate) connect_timeout: Duration,
}

impl Dialer {
    pub(crate) fn start(self, endpoint: Endpoint, runtime: &Handle) -> Connection {
        let (report, outcome) = watch::channel(None);
        let input = Arc::new(Mutex::new(Input::now()));
        let stream_input = Arc::clone(&input);
        let task = runtime.spawn(async move {
            let marker = Arc::new(());
            let open = Arc::downgrade(&marker);
            // tonic keeps the connector, and calls it again if a proxy retires the connection.
            let connector = Connector::new({
                let open = open.clone();
                move |uri| self.clone().open(uri, open.upgrade(), Arc::clone(&stream_input))
            });
            let result = connector.connect(&endpoint).await;
            drop(marker);
            report.send_replace(Some((result.map_err(|error| root_cause(&error)), open)));
        });
        Connection {
            outcome,
            input,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Returns a stream that holds `marker` until it is closed.
    async fn open(self, uri: Uri, marker: Option<Arc<()>>, input: Arc<Mutex<Input>>) -> io::Result<impl ByteStream> {
        if self.address_check.is_some() {
            // The first lookup of a name has no timeout, because there is no address to fall back on.
            let addresses = resolver::resolve(uri.host().unwrap_or_default(), 0).await;
            self.first_lookup.finish();
            addresses?;
        }
        let check = self.address_check.as_ref();
        let stream = self.connector.open_checked(uri, self.connect_timeout, check);
        let stream = timeout(self.connect_timeout.saturating_add(HANDSHAKE_TIMEOUT), stream).await??;
        *lock(&input) = Input::now();
        Ok(InspectReader::new(stream, move |_| {
            let _marker = &marker;
            *lock(&input) = Input::now();
        }))
    }
}

fn root_cause(error: &(dyn StdError + 'static)) -> String {
    let causes = iter::successors(Some(error), |&error| error.source());
    causes.last().unwrap_or(error).to_string()
}

/// An attempt to connect, and then its result.
#[derive(Debug)]
pub(crate) struct Connection {
    /// The weak pointer is live while the connection is open.
    outcome: watch::Receiver<Option<(Outcome, Weak<()>)>>,
    input: Arc<Mutex<Input>>,
    _task: AbortOnDropHandle<()>,
}

impl Connection {
    /// Returns true if the attempt has failed or the connection has closed, so that a call needs a new one.
    pub(crate) fn has_ended(&self) -> bool {
        let is_task_gone = self.outcome.has_changed().is_err();
        match &*self.outcome.borrow() {
            Some((result, open)) => result.is_err() || open.strong_count() == 0,
            None => is_task_gone,
        }
    }

    /// Records that a call has failed. That casts doubt on the connection if it has been silent for `wait`.
    pub(crate) fn on_failure(&self, wait: Duration) {
        let mut input = lock(&self.input);
        input.is_suspect |= input.heard_at.elapsed() >= wait;
    }

    /// Returns false if a failover to this node should open a new connection.
    pub(crate) fn is_trusted(&self) -> bool {
        let input = lock(&self.input);
        !input.is_suspect && input.heard_at.elapsed() < TRUSTED_SILENCE
    }

    /// Returns a future that waits for the attempt. Dropping it doesn't end the attempt.
    pub(crate) fn channel(&self) -> impl Future<Output = Outcome> + use<> {
        let mut outcome = self.outcome.clone();
        async move {
            match outcome.wait_for(Option::is_some).await.as_deref() {
                Ok(Some((result, _))) => result.clone(),
                _ => Err("the runtime has stopped".into()),
            }
        }
    }
}
