//! The client for commands.

use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Runtime};

use super::connection::Connection;
use super::{Client, Settings};
use crate::catalog::engine::key::Key;
use crate::catalog::engine::store::{Body, Health, Request, Response, StoreError};
use crate::catalog::engine::view::View;
use crate::catalog::HostPort;

/// Outlasts an election in etcd.
const PATIENCE: Duration = Duration::from_secs(4);
const RETRY: Duration = Duration::from_millis(100);

pub(crate) struct BlockingClient {
    client: Client,
    runtime: Runtime,
}

impl BlockingClient {
    /// Connects at the first call.
    pub fn new(settings: Settings) -> std::io::Result<Self> {
        Ok(Self {
            client: Client::new(settings),
            runtime: Builder::new_current_thread().enable_all().build()?,
        })
    }

    /// A write is sent once. All else is tried on every endpoint, and for a few seconds.
    pub fn call(&self, request: Request) -> Result<Response, StoreError> {
        let once = || self.runtime.block_on(self.client.call(&request));
        if matches!(request, Request::Write { .. }) {
            if !self.client.is_connected() {
                self.call(Request::Get(Key::Cluster.to_string()))?;
            }
            return once();
        }
        let deadline = Instant::now() + PATIENCE;
        let mut untried = self.client.settings.url.endpoints.len() - 1;
        let mut denied = None;
        loop {
            match once() {
                Err(error @ StoreError::Denied(_)) if untried > 0 => denied = Some(error),
                Err(StoreError::Unavailable(_)) if untried > 0 => {}
                Err(StoreError::Unavailable(_)) if Instant::now() < deadline => {
                    std::thread::sleep(RETRY)
                }
                Err(error @ StoreError::Unavailable(_)) => return Err(denied.unwrap_or(error)),
                result => return result,
            }
            untried = untried.saturating_sub(1);
        }
    }

    /// All keys at one revision.
    pub fn load(&self) -> Result<View, StoreError> {
        match self.read_pages() {
            Err(StoreError::Compacted) => self.read_pages(),
            result => result,
        }
    }

    fn read_pages(&self) -> Result<View, StoreError> {
        let (mut view, mut next) = (View::default(), Some(String::new()));
        while let Some(from) = next {
            let response = self.call(Request::Page {
                from,
                revision: view.revision,
            })?;
            let Body::Entries { entries, has_more } = response.body else {
                unreachable!("a page is answered with entries");
            };
            if view.revision == 0 {
                view.revision = response.revision;
            }
            for entry in &entries {
                view.apply(entry);
            }
            next = entries
                .last()
                .filter(|_| has_more)
                .map(|last| format!("{}\0", last.key));
        }
        Ok(view)
    }

    /// Asks each endpoint once.
    pub fn health(&self) -> Vec<(HostPort, Result<Health, StoreError>)> {
        let settings = &self.client.settings;
        let ask = |endpoint| async move {
            let connection = Connection::new(settings, endpoint)?;
            match self
                .client
                .call_on(&connection, &Request::Health)
                .await?
                .body
            {
                Body::Health(health) => Ok(health),
                _ => unreachable!("health is answered with health"),
            }
        };
        let endpoints = settings.url.endpoints.iter();
        endpoints
            .map(|endpoint| (endpoint.clone(), self.runtime.block_on(ask(endpoint))))
            .collect()
    }
}
