//! The thread that fetches the keys of identity providers when the [`KeyRing`] says so, and stores them for the next start.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::task::Wake;
use std::time::{Duration, Instant};

use felix_uring_catalog::Catalog;
use felix_uring_catalog::auth::key_ring::{Fetched, KeyRing};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::identity::files;
use crate::admin::SharedState;
use crate::host::wall_s;
use crate::key_fetch::fetch;

const FILE: &str = "fetched-keys.json";
const TICK: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Doorbell(Notify);

impl Wake for Doorbell {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Call it before the cores start. The thread ends with the broker's state.
pub(super) fn start(
    state: &Arc<SharedState>,
    catalog: &Catalog,
    data_dir: &Path,
) -> io::Result<()> {
    let (ring, path) = (Arc::clone(&state.agreement.keys), data_dir.join(FILE));
    ring.on_catalog(catalog);
    if let Err(error) = restore(&ring, &path) {
        tracing::warn!(%error, "{} cannot be used; the keys are fetched again", path.display());
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let work = run(Arc::downgrade(state), ring, path);
    std::thread::Builder::new()
        .name("key-fetcher".into())
        .spawn(move || runtime.block_on(work))
        .map(drop)
}

fn restore(ring: &KeyRing, path: &Path) -> Result<(), Box<dyn std::error::Error>> {
    if let Some(bytes) = files::read_if_present(path)? {
        for stored in serde_json::from_slice::<Vec<Fetched>>(&bytes)? {
            ring.restore(stored, wall_s())?;
        }
    }
    Ok(())
}

fn store(ring: &KeyRing, path: &Path) -> io::Result<()> {
    storage_uring::atomic_file::replace(path, &serde_json::to_vec(&ring.to_store())?)
}

async fn run(state: Weak<SharedState>, ring: Arc<KeyRing>, path: PathBuf) {
    let (started, doorbell) = (Instant::now(), Arc::new(Doorbell::default()));
    ring.set_waker(Arc::clone(&doorbell).into());
    let mut fetches = FuturesUnordered::new();
    let (mut storing, mut is_unstored) = (None, false);
    while let Some(state) = state.upgrade() {
        state
            .metrics()
            .control()
            .key_sources_failing
            .set(ring.failing() as u64);
        // On another thread, so that a disk that hangs stops no rotation.
        if storing.as_ref().is_none_or(JoinHandle::is_finished) && std::mem::take(&mut is_unstored)
        {
            let (ring, path) = (Arc::clone(&ring), path.clone());
            storing = Some(tokio::task::spawn_blocking(move || {
                store(&ring, &path).inspect_err(|error| tracing::warn!(%error, "fetched keys cannot be stored for the next start"))
            }));
        }
        let due = ring.poll_due(started.elapsed()).into_iter();
        fetches.extend(due.map(|source| async move { (fetch(&source).await, source) }));
        let (result, source) = tokio::select! {
            Some(ended) = fetches.next() => ended,
            _ = tokio::time::timeout(TICK, doorbell.0.notified()) => continue,
        };
        let result = result.and_then(|it| ring.on_fetched(it, started.elapsed()));
        is_unstored |= result.is_ok();
        match result {
            Ok(_) if ring.lacks_keys(&source) => tracing::warn!(
                url = source.url(),
                "the fetched key set has no key for the accepted algorithms, so its tokens are refused"
            ),
            Ok(true) => tracing::info!(url = source.url(), "new token keys were fetched"),
            Ok(false) => {}
            Err(error) => {
                let old_keys_last_s = ring.on_failed(&source, started.elapsed(), wall_s());
                tracing::warn!(
                    url = source.url(),
                    error,
                    old_keys_last_s,
                    "token keys cannot be fetched"
                );
            }
        }
    }
}
