//! The engine's requests as calls of etcd, on one endpoint until it fails.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::StreamExt;

use super::connection::Connection;
use super::Settings;
use crate::catalog::engine::etcd::{progress_request, Call, Keyspace};
use crate::catalog::engine::store::{Request, Response, Revision, StoreError, WatchEvent};

pub(crate) struct Client {
    pub(super) settings: Arc<Settings>,
    rotation: Mutex<Rotation>,
}

#[derive(Default)]
struct Rotation {
    index: usize,
    connection: Option<Arc<Connection>>,
}

impl Client {
    pub fn new(settings: Settings) -> Self {
        Self {
            settings: Arc::new(settings),
            rotation: Mutex::default(),
        }
    }

    fn rotation(&self) -> MutexGuard<'_, Rotation> {
        self.rotation.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_connected(&self) -> bool {
        self.rotation().connection.is_some()
    }

    fn connection(&self) -> Result<Arc<Connection>, StoreError> {
        let mut rotation = self.rotation();
        if let Some(connection) = &rotation.connection {
            return Ok(Arc::clone(connection));
        }
        let connection =
            Connection::new(&self.settings, &self.settings.url.endpoints[rotation.index])?;
        Ok(Arc::clone(rotation.connection.insert(Arc::new(connection))))
    }

    /// Calls that fail together move on by one endpoint.
    fn on_error(&self, used: &Arc<Connection>, error: &StoreError) {
        let mut rotation = self.rotation();
        let is_current = rotation
            .connection
            .as_ref()
            .is_some_and(|now| Arc::ptr_eq(now, used));
        if is_current && matches!(error, StoreError::Unavailable(_) | StoreError::Denied(_)) {
            rotation.index = (rotation.index + 1) % self.settings.url.endpoints.len();
            rotation.connection = None;
        }
    }

    pub async fn call(&self, request: &Request) -> Result<Response, StoreError> {
        let connection = self.connection()?;
        let result = self.call_on(&connection, request).await;
        match &result {
            // It may need rights that brokers lack.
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
        let call = connection.call(self.keyspace().call(request));
        let answer = tokio::time::timeout(request.timeout(), call).await;
        let answer = answer.map_err(|_| connection.unavailable("timed out"))??;
        let response = self.keyspace().response(request, answer);
        response.map_err(|error| connection.answer_error(error))
    }

    fn keyspace(&self) -> Keyspace<'_> {
        let prefix = &self.settings.url.prefix;
        Keyspace { prefix }
    }

    /// Watches the prefix until that fails. Each message of `progress` asks for a progress event.
    pub async fn watch(
        &self,
        from: Revision,
        progress: mpsc::Receiver<()>,
        events: mpsc::Sender<WatchEvent>,
    ) {
        let error = match self.connection() {
            Ok(connection) => {
                let Err(error) = self.watch_on(&connection, from, progress, &events).await;
                self.on_error(&connection, &error);
                error
            }
            Err(error) => error,
        };
        // Fails only if nobody watches any more.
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
