//! Starting and joining the executor of one core.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use glommio::{ExecutorJoinHandle, LocalExecutorBuilder, Placement};
use parking_lot::Mutex;

use super::error::{CoreError, StartError};
use super::reactor::Reactor;
use super::wake::tracked;
use crate::memlock::{self, EXECUTOR_MINIMUM_BYTES, GLOMMIO_RING_DEPTH, IO_MEMORY_BYTES};
use crate::panic_exit::mark_core;
use crate::small_pages::ExecutorStart;
use crate::stall::Heartbeat;
use crate::topology::PinnedThread;

/// When glommio's preemption timer fires before it has run a task, it parks with tasks ready. So that timer
/// is set to a century, and the reactor keeps the time slices.
const NEVER: Duration = Duration::from_secs(100 * 365 * 86_400);

const START_TIMEOUT: Duration = Duration::from_secs(10);

/// The kernel's bound on submission queue entries.
const LARGEST_RING_DEPTH: usize = 32_768;

/// How one core's executor is to run.
#[derive(Clone, Debug)]
pub struct CoreSpec {
    /// Which core of this process it is; names it in messages.
    pub core_index: usize,
    /// The CPU to pin it to; `None` leaves it to the scheduler.
    pub cpu: Option<usize>,
    /// Submission entries of the core's io_uring (`--queue-depth`).
    pub ring_depth: usize,
    /// Length of a time slice in ms. A busy core looks for the events of its other tasks at least this often.
    pub preempt_ms: u64,
    /// Name of the thread (the kernel shows 15 bytes of it).
    pub name: String,
}

impl CoreSpec {
    /// Core `core_index` unpinned, with the defaults: depth 128, 1 ms slices.
    pub fn new(core_index: usize) -> Self {
        Self {
            core_index,
            cpu: None,
            ring_depth: 128,
            preempt_ms: 1,
            name: format!("core{core_index}"),
        }
    }

    fn validate(&self) -> Result<(), StartError> {
        let cause = if self.ring_depth == 0 || self.ring_depth > LARGEST_RING_DEPTH {
            format!(
                "a queue depth of {} is outside 1..={LARGEST_RING_DEPTH}",
                self.ring_depth
            )
        } else if self.preempt_ms == 0 {
            "a time slice of 0 ms never lets a task run".to_owned()
        } else {
            return Ok(());
        };
        Err(StartError::Invalid {
            core: self.core_index,
            cause,
        })
    }
}

/// A running core.
pub struct CoreHandle<R: Send + 'static> {
    core: usize,
    heartbeat: Arc<Heartbeat>,
    join: ExecutorJoinHandle<()>,
    pinned: Option<PinnedThread>,
    /// Empty only after a core that never reported to be ready.
    result: Arc<Mutex<Option<R>>>,
}

impl<R: Send + 'static> CoreHandle<R> {
    /// Which core this is.
    pub fn core_index(&self) -> usize {
        self.core
    }

    /// The core's heartbeat, for a [`crate::StallMonitor`].
    pub fn heartbeat(&self) -> Arc<Heartbeat> {
        self.heartbeat.clone()
    }

    /// The core's thread and CPU, for [`crate::topology::restore_affinity`]; `None` if it is not pinned.
    pub fn pinned(&self) -> Option<PinnedThread> {
        self.pinned
    }

    /// Waits for the core to end; blocks the calling thread.
    ///
    /// # Errors
    /// When something on the core panicked or the executor failed.
    pub fn join(self) -> Result<R, CoreError> {
        let core = self.core;
        let joined = self.join.join();
        joined.map_err(|error| CoreError::from_glommio(core, error))?;
        let result = self.result.lock().take();
        result.ok_or_else(|| CoreError::Executor {
            core,
            cause: "it ended before it was ready".to_owned(),
        })
    }
}

/// Starts a core and waits until its executor runs. `make` runs on the new thread
/// and makes the core's future there, so neither it nor its parts need to be `Send`; the core ends
/// when the future does. Blocks the calling thread for the start.
///
/// # Errors
/// When the core cannot run; the thread has ended then (except after `TimedOut`).
pub fn spawn_core<R, Fut, F>(spec: CoreSpec, make: F) -> Result<CoreHandle<R>, StartError>
where
    R: Send + 'static,
    Fut: Future<Output = R> + 'static,
    F: FnOnce() -> Fut + Send + 'static,
{
    let (core, heartbeat) = (spec.core_index, Arc::new(Heartbeat::default()));
    let result = Arc::new(Mutex::new(None));
    let slot = Arc::clone(&result);
    let main: CoreMain = Box::new(move || {
        Box::pin(async move {
            let value = make().await;
            *slot.lock() = Some(value);
        })
    });
    let (join, pinned) = start(spec, Arc::clone(&heartbeat), main)?;
    Ok(CoreHandle {
        core,
        join,
        pinned,
        heartbeat,
        result,
    })
}

/// Boxed, so that glommio's executor is compiled once and not for every caller.
type CoreMain = Box<dyn FnOnce() -> Pin<Box<dyn Future<Output = ()>>> + Send>;

fn start(
    spec: CoreSpec,
    pulse: Arc<Heartbeat>,
    main: CoreMain,
) -> Result<(ExecutorJoinHandle<()>, Option<PinnedThread>), StartError> {
    spec.validate()?;
    let core = spec.core_index;
    require_locked_memory(core)?;
    let _starting = ExecutorStart::begin();
    let (ready, readied) = sync_channel(1);
    let join = builder(&spec)
        .spawn(move || run_core(spec, pulse, ready, main))
        .map_err(|error| StartError::from_glommio(core, error))?;
    match readied.recv_timeout(START_TIMEOUT) {
        Ok(Ok(pinned)) => Ok((join, pinned)),
        Ok(Err(error)) => {
            // The executor ends by itself right after this message.
            drop(join.join());
            Err(error)
        }
        Err(RecvTimeoutError::Timeout) => Err(StartError::TimedOut {
            core,
            seconds: START_TIMEOUT.as_secs(),
        }),
        // `spawn` succeeds even when the executor cannot be made; only joining tells why.
        Err(RecvTimeoutError::Disconnected) => Err(match join.join() {
            Err(error) => StartError::from_glommio(core, error),
            Ok(_) => StartError::Executor {
                core,
                cause: "it ended at once".to_owned(),
            },
        }),
    }
}

/// glommio checks this limit too, but its error cannot be distinguished from other failures.
fn require_locked_memory(core: usize) -> Result<(), StartError> {
    match memlock::limit_bytes() {
        Some(current_bytes) if current_bytes < EXECUTOR_MINIMUM_BYTES => {
            Err(StartError::LockedMemory {
                core,
                current_bytes,
                needed_bytes: EXECUTOR_MINIMUM_BYTES,
            })
        }
        _ => Ok(()),
    }
}

/// The core pins itself, because glommio reads the topology of the whole host for every CPU that a placement names.
/// glommio's thread for blocking calls keeps the CPUs of the thread that starts the core.
fn builder(spec: &CoreSpec) -> LocalExecutorBuilder {
    LocalExecutorBuilder::new(Placement::Unbound)
        .name(&spec.name)
        .io_memory(IO_MEMORY_BYTES)
        .ring_depth(GLOMMIO_RING_DEPTH)
        .preempt_timer(NEVER)
}

/// Pins the calling thread and then makes its reactor, whose memory so lies on the CPU's NUMA node.
fn prepare(spec: &CoreSpec) -> Result<(Option<PinnedThread>, Rc<Reactor>), StartError> {
    let core = spec.core_index;
    let failed = |cause| StartError::Executor { core, cause };
    let pin = |cpu| {
        PinnedThread::pin_current(cpu).map_err(|error| match error.raw_os_error() {
            Some(libc::EINVAL) => StartError::NoSuchCpu { core, cpu },
            _ => failed(format!("it cannot be pinned to CPU {cpu}: {error}")),
        })
    };
    let pinned = spec.cpu.map(pin).transpose()?;
    let reactor = Reactor::install(spec.ring_depth).map_err(|error| failed(error.to_string()))?;
    Ok((pinned, reactor))
}

async fn run_core(
    spec: CoreSpec,
    pulse: Arc<Heartbeat>,
    ready: SyncSender<Result<Option<PinnedThread>, StartError>>,
    main: CoreMain,
) {
    mark_core(spec.core_index);
    pulse.beat();
    let (pinned, reactor) = match prepare(&spec) {
        Ok(prepared) => prepared,
        Err(error) => {
            // The send fails only if `spawn_core` has timed out.
            let _ = ready.send(Err(error));
            return;
        }
    };
    if ready.send(Ok(pinned)).is_err() {
        return;
    }
    let slice = Duration::from_millis(spec.preempt_ms);
    let running = glommio::spawn_local(reactor.clone().run(slice, pulse.clone()));
    tracked(main()).await;
    drop(running);
    reactor.tasks.finish();
    pulse.finish();
}
