//! The thread that opens and closes segment files for a core's readers, and pre-faults the pages of new buffers: all
//! three can block.
//!
//! On opening a segment, the thread checks the file's length and header, because any core may have rewritten the
//! segment meanwhile.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};

use super::reading::Key;
use crate::error::StorageError;
use crate::faults::{FaultOp, FaultPlan, FaultState};
use crate::offline::segment_file::SegmentFile;
use crate::recovery::RecoveredSet;
use crate::rewrite::RewrittenMap;
use crate::slab::Unfaulted;

/// Length of the request queue. When it is full, a read fails as overloaded.
const QUEUE: usize = 1024;

pub(super) type Opened = io::Result<(File, Option<Arc<RewrittenMap>>)>;

pub(super) enum OpenerRequest {
    /// Opens a segment. If it was rewritten, the second field is its last known map from original to new positions.
    Open(Key, Option<Arc<RewrittenMap>>),
    Close(File),
    FaultIn(Unfaulted),
}

pub(super) struct Opener {
    requests: Option<Sender<OpenerRequest>>,
    /// One result for each `Open` request, so the number of reads in flight bounds this channel's length.
    pub opened: Receiver<(Key, Opened)>,
    thread: Option<JoinHandle<()>>,
}

impl Opener {
    /// Starts the thread. `wake` is called after each result.
    pub(super) fn start(
        recovered: &Arc<RecoveredSet>,
        faults: Option<FaultPlan>,
        wake: impl Fn() + Send + 'static,
    ) -> Result<Self, StorageError> {
        let (requests, inbox) = bounded(QUEUE);
        let (outbox, opened) = unbounded();
        let recovered = Arc::clone(recovered);
        let mut faults = FaultState::new(faults.unwrap_or_default());
        let run = move || {
            for request in inbox {
                match request {
                    OpenerRequest::Close(file) => drop(file),
                    OpenerRequest::FaultIn(slab) => slab.fault_in(),
                    OpenerRequest::Open(key, map) => {
                        let result = faults
                            .error_of_next(FaultOp::Open)
                            .and_then(|()| open(&recovered, key, map));
                        if outbox.send((key, result)).is_ok() {
                            wake();
                        }
                    }
                }
            }
        };
        Ok(Self {
            requests: Some(requests),
            opened,
            thread: Some(crate::thread::spawn("felix-open", run)?),
        })
    }

    /// Queues a request. Returns false if the queue is full.
    pub(super) fn request(&self, request: OpenerRequest) -> bool {
        self.requests
            .as_ref()
            .is_some_and(|it| it.try_send(request).is_ok())
    }
}

fn open(recovered: &RecoveredSet, key: Key, map: Option<Arc<RewrittenMap>>) -> Opened {
    let (dir, (core, seq)) = (&recovered.data_dir, key);
    let map = map.as_ref().or(recovered.maps.get(&key));
    SegmentFile::open(&dir.layout.segment(core, seq), &dir.meta.uuid, seq, map)?.into_parts()
}

impl Drop for Opener {
    fn drop(&mut self) {
        self.requests = None;
        if self.thread.take().is_some_and(|it| it.join().is_err()) {
            tracing::error!("the thread that opens segments panicked");
        }
    }
}
