//! Starting the thread of a core.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Instant;

use shard_executor::rt::{CoreHandle, CoreSpec, StartError, spawn_core};
use storage_uring::{RecoveredSet, Storage, StorageConfig};

use super::busy::DiskBusy;
use super::{Core, CoreEnd, CoreParts};

/// What the thread of a core needs besides its [`CoreParts`].
pub(crate) struct CoreThread {
    pub storage: StorageConfig,
    pub recovered: Arc<RecoveredSet>,
    /// Told once whether the core has opened its storage and sockets.
    pub ready: Sender<Result<(), String>>,
    /// Told the core's index when it ends.
    pub ended: Sender<usize>,
}

impl CoreThread {
    /// Runs the core on an executor of its own.
    pub(crate) fn spawn(
        self,
        spec: CoreSpec,
        parts: CoreParts,
    ) -> Result<CoreHandle<Result<CoreEnd, String>>, StartError> {
        let (index, ended) = (usize::from(parts.index), self.ended.clone());
        spawn_core(spec, move || async move {
            let result = self.boxed_run(parts).await;
            let _ = ended.send(index);
            result
        })
    }

    /// The future is large. Built inside another one, it would give that a stack frame of two dozen pages, all of which are
    /// probed whenever the core is polled.
    #[inline(never)]
    fn boxed_run(
        self,
        parts: CoreParts,
    ) -> Pin<Box<impl Future<Output = Result<CoreEnd, String>>>> {
        Box::pin(self.run(parts))
    }

    async fn run(self, parts: CoreParts) -> Result<CoreEnd, String> {
        let index = parts.index;
        let opened = match Storage::open(self.storage, self.recovered).await {
            Ok(storage) => {
                storage.regroup_after(parts.settings.regroup_after);
                let metrics = parts.state.metrics().clone();
                let (opened, disk) = (Instant::now(), DiskBusy::default());
                storage.observe_commits(Box::new(move |us| {
                    let health = metrics.health(index.into());
                    health.storage_commit_us.record_us(us);
                    let now_us = opened.elapsed().as_micros() as u64;
                    health.storage_busy_us.add(disk.on_commit(now_us, us));
                }));
                Core::open(parts, storage).map_err(|error| format!("core {index}: {error}"))
            }
            Err(error) => Err(format!("core {index}: {error}")),
        };
        let _ = self
            .ready
            .send(opened.as_ref().map(drop).map_err(String::clone));
        Ok(opened?.run().await)
    }
}
