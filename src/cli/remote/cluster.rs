//! The cluster that a command reads or writes: its catalog in one form, whether it is a file or etcd.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_catalog::etcd::import;
use felix_uring_catalog::etcd::store::{Change, Entry};
use felix_uring_catalog::etcd::values::ClusterState;
use felix_uring_catalog::etcd::view::View;
use felix_uring_catalog::{Catalog, CatalogFile};
use felix_uring_server::config::{CatalogSource, PeerArgs};
use parking_lot::Mutex;

use super::link::Dialler;
use super::{CommandError, Result, now_s};
use crate::manage::restore::EtcdCatalog;

/// Jobs that fail together share one read of the catalog.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) enum Source {
    File(PathBuf),
    Etcd(Box<Mutex<EtcdCatalog>>),
}

pub(crate) struct Cluster {
    pub source: Source,
    pub dialler: Dialler,
    /// The catalog's path or URL.
    address: String,
    latest: Mutex<(Instant, Arc<View>)>,
}

/// The catalog as it would be after an import into etcd.
pub(crate) fn view_of(catalog: &Catalog) -> View {
    let mut view = View::default();
    for change in import::steps(catalog).into_iter().flat_map(|it| it.changes) {
        if let Change::Put { key, value, .. } = change {
            view.apply(&Entry {
                key,
                value: Some(value),
                revision: 1,
            });
        }
    }
    view
}

impl Source {
    fn load(&self) -> Result<Arc<View>> {
        match self {
            Self::Etcd(etcd) => etcd.lock().view().and_then(|view| {
                match view.cluster.as_ref().map(|it| it.state) {
                    // A name that has not been written back yet would pass for a removed one.
                    Some(state @ ClusterState::Recovering) => {
                        Err(CommandError::failed(state.objection()))
                    }
                    _ => Ok(view),
                }
            }),
            Self::File(path) => CatalogFile::load(path)
                .map(|it| view_of(&it.catalog))
                .map_err(CommandError::usage),
        }
        .map(Arc::new)
    }
}

impl Cluster {
    pub(crate) fn open(args: &PeerArgs) -> Result<Self> {
        let access = args.load(now_s()).map_err(CommandError::usage)?;
        let address = match &access.catalog {
            CatalogSource::File(path) => path.display().to_string(),
            CatalogSource::Etcd(settings) => settings.url.to_string(),
        };
        let source = match access.catalog {
            CatalogSource::File(path) => Source::File(path),
            CatalogSource::Etcd(settings) => {
                Source::Etcd(Box::new(Mutex::new(EtcdCatalog::connect(settings)?)))
            }
        };
        Ok(Self {
            dialler: Dialler::start(access.node, &access.tls).map_err(CommandError::failed)?,
            latest: Mutex::new((Instant::now(), source.load()?)),
            source,
            address,
        })
    }

    /// The cluster as a confirmation names it.
    pub(crate) fn place(&self) -> String {
        crate::manage::name_cluster(&self.view(), &self.address)
    }

    /// The catalog as it was last read.
    pub(crate) fn view(&self) -> Arc<View> {
        Arc::clone(&self.latest.lock().1)
    }

    /// Reads the catalog again. If that fails the last one stays, as it does for the brokers.
    pub(crate) fn refresh(&self) {
        let mut latest = self.latest.lock();
        if latest.0.elapsed() >= REFRESH_INTERVAL {
            let view = self.source.load().unwrap_or_else(|_| Arc::clone(&latest.1));
            *latest = (Instant::now(), view);
        }
    }

    /// Reads the catalog again, and fails if it cannot.
    pub(crate) fn reload(&self) -> Result<Arc<View>> {
        let view = self.source.load()?;
        *self.latest.lock() = (Instant::now(), Arc::clone(&view));
        Ok(view)
    }
}
