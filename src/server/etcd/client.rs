//! Executes reads, writes and watches of the catalog as etcd calls, on one endpoint until that endpoint fails.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_catalog::HostPort;
use felix_uring_catalog::etcd::store::{Request, Response, Revision, StoreError, WatchEvent};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

use super::Settings;
use super::connection::{Connection, Login};
use crate::etcd::grpc::{Call, Keyspace, progress_request};

/// How long an endpoint is avoided after it hung, that is, stopped answering liveness probes.
const AVOID_FOR: Duration = Duration::from_secs(5);
const HUNG: &str = "the member does not answer";

pub(crate) struct Client {
    pub(super) settings: Arc<Settings>,
    login: Arc<Login>,
    rotation: Mutex<Rotation>,
}

struct Rotation {
    index: usize,
    connection: Option<Arc<Connection>>,
    /// For each endpoint, until when it is avoided because it hung.
    avoided_until: Vec<Instant>,
}

impl Rotation {
    /// Switches to the next endpoint that is not avoided, or else to the one that hung longest ago.
    fn advance(&mut self, now: Instant) {
        let count = self.avoided_until.len();
        let others = (1..count).map(|step| (self.index + step) % count);
        let next = others.min_by_key(|index| self.avoided_until[*index].max(now));
        (self.index, self.connection) = (next.unwrap_or(self.index), None);
    }

    /// Whether a call may fail early on an unanswered liveness probe. An avoided endpoint is used only as the last
    /// resort, and gets the request's whole timeout, so that etcd is still reached when all its servers are slow.
    fn may_probe(&self, now: Instant) -> bool {
        self.avoided_until.len() > 1 && self.avoided_until[self.index] <= now
    }
}

impl Client {
    pub(crate) fn new(settings: Settings) -> Self {
        let rotation = Rotation {
            index: 0,
            connection: None,
            avoided_until: vec![Instant::now(); settings.url.endpoints.len()],
        };
        Self {
            settings: Arc::new(settings),
            login: Arc::default(),
            rotation: Mutex::new(rotation),
        }
    }

    /// A client for the keys under `prefix` in the same etcd. It shares this client's authentication token.
    pub(super) fn with_prefix(&self, prefix: String) -> Self {
        let mut settings = Settings::clone(&self.settings);
        settings.url.prefix = prefix;
        Self {
            login: Arc::clone(&self.login),
            ..Self::new(settings)
        }
    }

    pub(super) fn connect(&self, endpoint: &HostPort) -> Result<Connection, StoreError> {
        Connection::new(&self.settings, &self.login, endpoint)
    }

    pub(super) fn is_connected(&self) -> bool {
        self.rotation.lock().connection.is_some()
    }

    fn connection(&self) -> Result<Arc<Connection>, StoreError> {
        let mut rotation = self.rotation.lock();
        if let Some(connection) = &rotation.connection {
            return Ok(Arc::clone(connection));
        }
        let connection = self.connect(&self.settings.url.endpoints[rotation.index])?;
        Ok(Arc::clone(rotation.connection.insert(Arc::new(connection))))
    }

    /// Switches to the next endpoint, but only once for all calls that failed on the same connection.
    fn on_error(&self, used: &Arc<Connection>, error: &StoreError) {
        let mut rotation = self.rotation.lock();
        let is_current = rotation
            .connection
            .as_ref()
            .is_some_and(|now| Arc::ptr_eq(now, used));
        if is_current && matches!(error, StoreError::Unavailable(_) | StoreError::Denied(_)) {
            let (index, now) = (rotation.index, Instant::now());
            if used.liveness.is_hung() {
                rotation.avoided_until[index] = now + AVOID_FOR;
            }
            rotation.advance(now);
        }
    }

    /// Sends a request. Fails before the request's timeout if the etcd server hangs and there is another endpoint to
    /// try.
    pub(crate) async fn call(&self, request: &Request) -> Result<Response, StoreError> {
        let may_probe = self.rotation.lock().may_probe(Instant::now());
        self.call_current(request, may_probe).await
    }

    /// Like `call`, but sends no liveness probes: failing early gains nothing for a request that will not be retried.
    pub(super) async fn call_without_probe(
        &self,
        request: &Request,
    ) -> Result<Response, StoreError> {
        self.call_current(request, false).await
    }

    async fn call_current(
        &self,
        request: &Request,
        may_probe: bool,
    ) -> Result<Response, StoreError> {
        let connection = self.connection()?;
        let result = tokio::select! {
            biased;
            result = self.call_on(&connection, request) => result,
            () = connection.liveness.hung() => Err(connection.unavailable(HUNG)),
            () = connection.monitor(self.keyspace().probe()), if may_probe => {
                Err(connection.unavailable(HUNG))
            }
        };
        match &result {
            // Stay on this endpoint: etcd's `Status` call, which `Request::Health` makes, may need permissions that
            // brokers lack.
            Err(StoreError::Denied(_)) if *request == Request::Health => {}
            Err(error) => self.on_error(&connection, error),
            Ok(_) => {}
        }
        result
    }

    pub(super) async fn call_on(
        &self,
        connection: &Connection,
        request: &Request,
    ) -> Result<Response, StoreError> {
        let call = self.keyspace().call(request);
        let answer = connection.call(call, request.timeout()).await?;
        let response = self.keyspace().response(request, answer);
        response.map_err(|error| connection.answer_error(error))
    }

    fn keyspace(&self) -> Keyspace<'_> {
        let prefix = &self.settings.url.prefix;
        Keyspace { prefix }
    }

    /// Watches the cluster's keys until the watch fails. Each message on `progress` requests a progress event from
    /// etcd.
    pub(crate) async fn watch(
        &self,
        from: Revision,
        progress: mpsc::Receiver<()>,
        events: mpsc::Sender<WatchEvent>,
    ) {
        let error = match self.connection() {
            Ok(connection) => {
                let error = tokio::select! {
                    Err(error) = self.watch_on(&connection, from, progress, &events) => error,
                    () = connection.liveness.hung() => connection.unavailable(HUNG),
                };
                self.on_error(&connection, &error);
                error
            }
            Err(error) => error,
        };
        // Fails only if the receiver of the events has been dropped.
        let _ = events.send(WatchEvent::Ended(error)).await;
    }

    async fn watch_on(
        &self,
        connection: &Connection,
        start_revision: Revision,
        progress: mpsc::Receiver<()>,
        events: &mpsc::Sender<WatchEvent>,
    ) -> Result<Infallible, StoreError> {
        let Call { method, message } = self.keyspace().watch(start_revision);
        let later = ReceiverStream::new(progress).map(|()| progress_request());
        let messages = tokio_stream::once(message).chain(later);
        let mut answers = connection.stream(method, messages).await?;
        let ended = || connection.unavailable("the watch has ended");
        loop {
            let answer = answers.message().await;
            let answer = answer.map_err(|status| connection.error(&status))?;
            let event = self.keyspace().watch_event(answer.ok_or_else(ended)?);
            if let Some(event) = event.map_err(|error| connection.answer_error(error))? {
                events.send(event).await.map_err(|_| ended())?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_that_hung_is_the_last_resort() {
        let now = Instant::now();
        let mut rotation = Rotation {
            index: 2,
            connection: None,
            avoided_until: vec![now + AVOID_FOR, now, now],
        };
        rotation.advance(now);
        assert_eq!((rotation.index, rotation.may_probe(now)), (1, true));
        rotation.avoided_until[2] = now + 2 * AVOID_FOR;
        rotation.advance(now);
        assert_eq!((rotation.index, rotation.may_probe(now)), (0, false));
        assert!(rotation.may_probe(now + AVOID_FOR));
    }
}
