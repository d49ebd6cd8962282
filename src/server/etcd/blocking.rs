//! A blocking etcd client, for the `cluster` commands.

use std::time::{Duration, Instant};

use felix_uring_catalog::HostPort;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::nesting::inner_prefix;
use felix_uring_catalog::etcd::store::{
    Body, Entry, Health, Request, Response, Revision, StoreError,
};
use felix_uring_catalog::etcd::view::View;
use tokio::runtime::{Builder, Runtime};

use super::{Client, OpenEtcd, Settings};

/// How long a request is retried: longer than an election in etcd.
const PATIENCE: Duration = Duration::from_secs(4);
const RETRY: Duration = Duration::from_millis(100);

pub struct BlockingClient {
    client: Client,
    runtime: Runtime,
}

impl BlockingClient {
    /// Creates the client without connecting; the first request connects.
    pub fn new(settings: Settings) -> std::io::Result<Self> {
        Self::around(Client::new(settings))
    }

    fn around(client: Client) -> std::io::Result<Self> {
        Ok(Self {
            client,
            runtime: Builder::new_current_thread().enable_all().build()?,
        })
    }

    /// Sends a write once. Other requests are retried on every endpoint, for a few seconds.
    pub fn call(&self, request: Request) -> Result<Response, StoreError> {
        if matches!(request, Request::Write { .. }) {
            if !self.client.is_connected() {
                self.call(Request::Get(Key::Cluster.to_string()))?;
            }
            return self
                .runtime
                .block_on(self.client.call_without_probe(&request));
        }
        let deadline = Instant::now() + PATIENCE;
        let mut untried = self.client.settings.url.endpoints.len() - 1;
        let mut denied = None;
        loop {
            match self.runtime.block_on(self.client.call(&request)) {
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

    /// Whether this etcd is beyond loopback and needs no credentials.
    pub fn find_open(&self) -> Result<Option<OpenEtcd>, StoreError> {
        let settings = &self.client.settings;
        if let Some(open) = OpenEtcd::by_settings(settings) {
            return Ok(Some(open));
        }
        // An etcd that is still starting would pass the probe.
        self.call(Request::Get(Key::Cluster.to_string()))?;
        Ok(self.runtime.block_on(OpenEtcd::by_probe(settings)))
    }

    /// Reads all keys under the cluster's prefix, at one revision, into a view.
    pub fn load(&self) -> Result<View, StoreError> {
        let (mut view, revision) = self.fold(|view: &mut View, entry| _ = view.apply(entry))?;
        view.revision = revision;
        Ok(view)
    }

    /// The key prefixes of other clusters in this etcd that extend this cluster's prefix, or that it extends.
    pub fn nested_clusters(&self) -> Result<Vec<String>, StoreError> {
        let prefix = &self.client.settings.url.prefix;
        let (mut found, _) = self.fold(|found: &mut Vec<String>, entry| {
            found.extend(inner_prefix(entry).map(|rest| format!("{prefix}{rest}")));
        })?;
        let path = prefix.trim_end_matches('/');
        for outer in path.match_indices('/').skip(1).map(|(at, _)| &path[..at]) {
            let client = Self::around(self.client.with_prefix(format!("{outer}/")))
                .map_err(|error| StoreError::Unavailable(error.to_string()))?;
            match client.call(Request::Get(Key::Cluster.to_string())) {
                Ok(Response {
                    body: Body::Entries { entries, .. },
                    ..
                }) if !entries.is_empty() => found.push(outer.to_owned()),
                // Treat `Denied` as no cluster found: the etcd user may lack permission to read outside its own prefix.
                Ok(_) | Err(StoreError::Denied(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    fn fold<T: Default>(&self, add: impl Fn(&mut T, &Entry)) -> Result<(T, Revision), StoreError> {
        match self.read_pages(&add) {
            Err(StoreError::Compacted) => self.read_pages(&add),
            result => result,
        }
    }

    fn read_pages<T: Default>(
        &self,
        add: impl Fn(&mut T, &Entry),
    ) -> Result<(T, Revision), StoreError> {
        let (mut all, mut revision, mut next) = (T::default(), 0, Some(String::new()));
        while let Some(from) = next {
            let response = self.call(Request::Page { from, revision })?;
            let Body::Entries { entries, has_more } = response.body else {
                unreachable!("a page is answered with entries");
            };
            if revision == 0 {
                revision = response.revision;
            }
            entries.iter().for_each(|entry| add(&mut all, entry));
            next = entries
                .last()
                .filter(|_| has_more)
                .map(|last| format!("{}\0", last.key));
        }
        Ok((all, revision))
    }

    /// Requests the health of each etcd endpoint, without retries.
    pub fn health(&self) -> Vec<(HostPort, Result<Health, StoreError>)> {
        let settings = &self.client.settings;
        let ask = |endpoint| async move {
            let connection = self.client.connect(endpoint)?;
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
