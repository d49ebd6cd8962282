//! Starts the threads of a broker's cores.

use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, mpsc};

use felix_uring_catalog::Catalog;
use felix_uring_engine::event_loop::Control;
use felix_uring_engine::metrics::CoreMetrics;
use shard_executor::rt::{CoreHandle, CoreSpec};
use shard_executor::stall::StallEvent;
use shard_executor::topology::Placement;
use shard_executor::{Inbox, Mesh, StallMonitor};
use storage_uring::RecoveredSet;
use storage_uring::{FaultPlan, StorageConfig};

use super::serve::{ServeError, start_error};
use crate::admin::SharedState;
use crate::config::Config;
use crate::config::FAULTS_VARIABLE;
use crate::host::{CoreEnd, CoreParts, CoreThread};
use crate::quic::{ServerTls, SharedKeys};
use crate::tls::PeerTls;

pub(super) type CoreResult = Result<CoreEnd, String>;
/// For clients, and for other brokers.
pub(super) type CoreSockets = (UdpSocket, UdpSocket);

/// What the cores start from. Each list has one item for each core.
pub(super) struct CoreInputs {
    pub placement: Placement,
    pub sockets: Vec<CoreSockets>,
    pub inboxes: Vec<Inbox<Control>>,
    pub metrics: Vec<Arc<CoreMetrics>>,
    pub keys: SharedKeys,
    pub recovered: Arc<RecoveredSet>,
    pub catalog: Arc<Catalog>,
    pub client_tls: ServerTls,
    pub peer_tls: Arc<PeerTls>,
}

/// The threads of the cores, and what they tell the control thread.
pub(super) struct RunningCores {
    pub threads: Vec<CoreHandle<CoreResult>>,
    pub ended: mpsc::Receiver<usize>,
    pub cut: mpsc::Receiver<String>,
    pub stalls: StallMonitor,
}

/// Returns once every core has opened its storage and its sockets.
pub(super) fn start_cores(
    config: &Config,
    state: &Arc<SharedState>,
    inputs: CoreInputs,
) -> Result<RunningCores, ServeError> {
    let settings = Arc::new(config.core.clone());
    let (ended_tx, ended) = mpsc::channel();
    let (cut_tx, cut) = mpsc::channel();
    let (ready_tx, ready) = mpsc::channel();
    let ports = Mesh::new(inputs.metrics.len(), config.executor.lane_capacity);
    let ends = ports.into_iter().zip(inputs.inboxes).zip(inputs.sockets);
    let mut threads = Vec::new();
    for (index, ((port, inbox), (client_socket, internal_socket))) in ends.enumerate() {
        let parts = CoreParts {
            index: index as u16,
            settings: Arc::clone(&settings),
            catalog: Arc::clone(&inputs.catalog),
            client_tls: inputs.client_tls.clone(),
            peer_tls: Arc::clone(&inputs.peer_tls),
            keys: inputs.keys.clone(),
            client_socket,
            internal_socket,
            dial_from: SocketAddr::new(config.internal_listen.ip(), 0),
            port,
            inbox,
            metrics: Arc::clone(&inputs.metrics[index]),
            state: Arc::clone(state),
            cut: cut_tx.clone(),
        };
        let spec = CoreSpec {
            cpu: inputs.placement.data.get(index).copied(),
            ring_depth: config.executor.queue_depth as usize,
            preempt_ms: config.executor.preempt.as_millis() as u64,
            ..CoreSpec::new(index)
        };
        let thread = CoreThread {
            storage: StorageConfig {
                dir: config.data_dir.clone(),
                core_index: index as u16,
                faults: injected_faults(),
                ..config.storage.clone()
            },
            recovered: Arc::clone(&inputs.recovered),
            ready: ready_tx.clone(),
            ended: ended_tx.clone(),
        };
        let spawned = thread.spawn(spec, parts);
        threads.push(spawned.map_err(|error| ServeError::Start(error.to_string()))?);
    }
    for _ in &threads {
        let ended = |_| Err("a core ended before it was ready".to_owned());
        let outcome = ready.recv().unwrap_or_else(ended);
        outcome.map_err(ServeError::Start)?;
    }
    Ok(RunningCores {
        stalls: count_stalls(config, &threads, inputs.metrics)?,
        threads,
        ended,
        cut,
    })
}

fn count_stalls(
    config: &Config,
    threads: &[CoreHandle<CoreResult>],
    metrics: Vec<Arc<CoreMetrics>>,
) -> Result<StallMonitor, ServeError> {
    let heartbeats = threads
        .iter()
        .map(|core| (core.core_index(), core.heartbeat()));
    StallMonitor::start(config.executor.stall, heartbeats.collect(), move |event| {
        if let StallEvent::Stalled { core, .. } = event {
            metrics[core].stalls.add_shared(1);
        }
    })
    .map_err(|error| start_error("cannot start the stall monitor", &error))
}

/// Faults of the disk that a test asks a broker of a debug build for, as a TOML document.
fn injected_faults() -> Option<FaultPlan> {
    let variable = FAULTS_VARIABLE?;
    let text = std::env::var(variable).ok()?;
    match toml::from_str(&text) {
        Ok(plan) => Some(plan),
        // Only a test can get here, and one whose faults are not injected proves nothing.
        Err(error) => panic!("{variable}: {error}"),
    }
}
