//! Noticing a core whose loop has stopped turning.
//!
//! Duty: every core beats a counter on each turn of its loop; a control thread looks at the counters and
//! reports cores that fell silent and cores that came back. A sleeping core counts as silent only from its
//! next timer on. The monitor neither interrupts nor restarts anything. The log line says what the kernel
//! knows the core to be doing.
//!
//! Invariants: `StallWatch` has no clock (time is an argument); each stall gives exactly one
//! `Stalled` and, if it ends, one `Recovered` event.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// A counter that a core raises on every turn of its loop.
#[repr(align(128))]
#[derive(Debug, Default)]
pub struct Heartbeat {
    beats: AtomicU64,
    finished: AtomicBool,
    /// When the core's sleep is due to end, in microseconds after `epoch`; 0 while it is awake.
    asleep_until_us: AtomicU64,
    epoch: OnceLock<Instant>,
    /// The directory in /proc of the thread that beats.
    thread: OnceLock<Option<PathBuf>>,
}

impl Heartbeat {
    /// The loop turned once more.
    pub(crate) fn beat(&self) {
        self.thread
            .get_or_init(|| std::fs::canonicalize("/proc/thread-self").ok());
        self.beats.fetch_add(1, Ordering::Relaxed);
    }

    /// The core has no work before `deadline`, or (with `None`) before something wakes it.
    pub(crate) fn sleep_until(&self, deadline: Option<Instant>) {
        let until = deadline.map_or(u64::MAX, |deadline| self.micros(deadline));
        self.asleep_until_us.store(until, Ordering::Relaxed);
    }

    pub(crate) fn wake_up(&self) {
        self.asleep_until_us.store(0, Ordering::Relaxed);
    }

    fn is_asleep_at(&self, now: Instant) -> bool {
        self.micros(now) < self.asleep_until_us.load(Ordering::Relaxed)
    }

    fn micros(&self, at: Instant) -> u64 {
        let epoch = *self.epoch.get_or_init(Instant::now);
        at.saturating_duration_since(epoch).as_micros() as u64
    }

    /// The core ended in an orderly way; its silence is not a stall.
    pub fn finish(&self) {
        self.finished.store(true, Ordering::Relaxed);
    }

    /// Turns so far.
    pub fn beats(&self) -> u64 {
        self.beats.load(Ordering::Relaxed)
    }

    /// The system call that the core is blocked in, or that it is running.
    fn operation(&self) -> Option<String> {
        let text = std::fs::read_to_string(self.thread.get()?.as_ref()?.join("syscall")).ok()?;
        let name = match text.split_whitespace().next()?.parse() {
            Err(_) => "computing, or waiting for a CPU",
            Ok(-1) => "stopped, or in a page fault",
            Ok(libc::SYS_openat) => "openat",
            Ok(libc::SYS_close) => "close",
            Ok(libc::SYS_read) => "read",
            Ok(libc::SYS_write) => "write",
            Ok(libc::SYS_futex) => "futex",
            Ok(libc::SYS_mmap) => "mmap",
            Ok(libc::SYS_munmap) => "munmap",
            Ok(libc::SYS_sendmsg) => "sendmsg",
            Ok(libc::SYS_sendmmsg) => "sendmmsg",
            Ok(libc::SYS_recvmmsg) => "recvmmsg",
            Ok(libc::SYS_ppoll) => "ppoll",
            Ok(libc::SYS_io_uring_enter) => "io_uring_enter",
            Ok(number) => return Some(format!("system call {number}")),
        };
        Some(name.to_owned())
    }

    fn is_finished(&self) -> bool {
        self.finished.load(Ordering::Relaxed)
    }
}

/// What the watch saw.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StallEvent {
    /// The core has not turned for longer than the threshold.
    Stalled {
        /// The silent core.
        core: usize,
        /// How long it has been silent, as far as seen.
        silent_for: Duration,
    },
    /// A stalled core turns again.
    Recovered {
        /// The core.
        core: usize,
        /// How long it was silent, as far as seen.
        silent_for: Duration,
    },
}

struct Watched {
    core: usize,
    heartbeat: Arc<Heartbeat>,
    last_beats: u64,
    last_change: Instant,
    stalled: bool,
}

/// The decision part of stall detection.
pub(crate) struct StallWatch {
    threshold: Duration,
    watched: Vec<Watched>,
}

impl StallWatch {
    /// Watches the given cores; they are taken to be alive at `now`.
    pub(crate) fn new(
        threshold: Duration,
        now: Instant,
        cores: impl IntoIterator<Item = (usize, Arc<Heartbeat>)>,
    ) -> Self {
        let watched = cores
            .into_iter()
            .map(|(core, heartbeat)| Watched {
                core,
                last_beats: heartbeat.beats(),
                heartbeat,
                last_change: now,
                stalled: false,
            })
            .collect();
        Self { threshold, watched }
    }

    /// Looks at every core once and reports what changed.
    pub(crate) fn on_tick(&mut self, now: Instant, mut on_event: impl FnMut(StallEvent)) {
        for watched in &mut self.watched {
            if let Some(event) = watched.on_tick(now, self.threshold) {
                on_event(event);
            }
        }
    }

    /// The cores that were stalled at the last tick.
    #[cfg(test)]
    pub(crate) fn stalled(&self) -> impl Iterator<Item = usize> + '_ {
        self.watched.iter().filter(|w| w.stalled).map(|w| w.core)
    }
}

impl Watched {
    fn on_tick(&mut self, now: Instant, threshold: Duration) -> Option<StallEvent> {
        let silent_for = now.saturating_duration_since(self.last_change);
        let beats = self.heartbeat.beats();
        let is_idle = self.heartbeat.is_asleep_at(now) || self.heartbeat.is_finished();
        if beats != self.last_beats || is_idle {
            self.last_beats = beats;
            self.last_change = now;
            return std::mem::take(&mut self.stalled).then_some(StallEvent::Recovered {
                core: self.core,
                silent_for,
            });
        }
        if silent_for > threshold && !self.stalled {
            self.stalled = true;
            return Some(StallEvent::Stalled {
                core: self.core,
                silent_for,
            });
        }
        None
    }
}

/// A control thread that runs a `StallWatch`.
pub struct StallMonitor {
    stop: SyncSender<()>,
    thread: Option<JoinHandle<()>>,
}

impl StallMonitor {
    /// Starts the thread. It checks the cores four times per `threshold`, logs every event and passes it to `on_event`.
    pub fn start(
        threshold: Duration,
        cores: Vec<(usize, Arc<Heartbeat>)>,
        mut on_event: impl FnMut(StallEvent) + Send + 'static,
    ) -> std::io::Result<Self> {
        let (stop, stopped) = sync_channel::<()>(1);
        let period = (threshold / 4).max(Duration::from_millis(1));
        let thread = std::thread::Builder::new()
            .name("stall-monitor".into())
            .spawn(move || {
                let mut watch = StallWatch::new(threshold, Instant::now(), cores.clone());
                while stopped.recv_timeout(period) == Err(RecvTimeoutError::Timeout) {
                    watch.on_tick(Instant::now(), |event| {
                        log(event, &cores);
                        on_event(event);
                    });
                }
            })?;
        Ok(Self {
            stop,
            thread: Some(thread),
        })
    }
}

fn log(event: StallEvent, cores: &[(usize, Arc<Heartbeat>)]) {
    match event {
        StallEvent::Stalled { core, silent_for } => {
            let stalled = cores.iter().find(|(index, _)| *index == core);
            let operation = stalled.and_then(|(_, heartbeat)| heartbeat.operation());
            tracing::warn!(
                core,
                operation,
                silent_ms = silent_for.as_millis() as u64,
                "core stalled"
            );
        }
        StallEvent::Recovered { core, silent_for } => {
            tracing::info!(
                core,
                silent_ms = silent_for.as_millis() as u64,
                "core turns again"
            );
        }
    }
}

impl Drop for StallMonitor {
    fn drop(&mut self) {
        // Fails only when the thread has ended already.
        let _ = self.stop.try_send(());
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the stall monitor panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_call_of_a_blocked_core_is_named() {
        let heartbeat = &Heartbeat::default();
        std::thread::scope(|scope| {
            let (_unblock, blocked) = sync_channel::<()>(1);
            scope.spawn(move || {
                heartbeat.beat();
                blocked.recv()
            });
            let deadline = Instant::now() + Duration::from_secs(120);
            while heartbeat.operation().as_deref() != Some("futex") {
                assert!(Instant::now() < deadline, "{:?}", heartbeat.operation());
                std::thread::sleep(Duration::from_millis(1));
            }
        });
    }

    const THRESHOLD: Duration = Duration::from_millis(100);

    fn tick(watch: &mut StallWatch, now: Instant) -> Vec<StallEvent> {
        let mut events = Vec::new();
        watch.on_tick(now, |event| events.push(event));
        events
    }

    #[test]
    fn one_event_a_stall_and_one_a_recovery() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let (a, b) = (
            Arc::new(Heartbeat::default()),
            Arc::new(Heartbeat::default()),
        );
        let mut watch = StallWatch::new(THRESHOLD, start, [(0, a.clone()), (7, b.clone())]);
        a.beat();
        assert_eq!(tick(&mut watch, at(90)), []);
        let silent_for = Duration::from_millis(110);
        assert_eq!(
            tick(&mut watch, at(110)),
            [StallEvent::Stalled {
                core: 7,
                silent_for
            }]
        );
        a.beat();
        assert_eq!(tick(&mut watch, at(180)), [], "reported once");
        assert_eq!(watch.stalled().collect::<Vec<_>>(), [7]);
        b.beat();
        a.beat();
        let silent_for = Duration::from_millis(250);
        assert_eq!(
            tick(&mut watch, at(250)),
            [StallEvent::Recovered {
                core: 7,
                silent_for
            }]
        );
        assert_eq!(watch.stalled().count(), 0);
    }

    #[test]
    fn a_sleeping_core_is_stalled_only_when_it_oversleeps() {
        let start = Instant::now();
        let at = |s| start + Duration::from_secs(s);
        let heart = Arc::new(Heartbeat::default());
        let mut watch = StallWatch::new(THRESHOLD, start, [(0, heart.clone())]);
        heart.sleep_until(None);
        assert_eq!(tick(&mut watch, at(10)), []);
        heart.sleep_until(Some(at(30)));
        assert_eq!(tick(&mut watch, at(20)), []);
        assert_eq!(tick(&mut watch, at(31)).len(), 1);
    }

    #[test]
    fn a_finished_core_is_not_stalled() {
        let start = Instant::now();
        let heart = Arc::new(Heartbeat::default());
        let mut watch = StallWatch::new(THRESHOLD, start, [(0, heart.clone())]);
        heart.finish();
        assert_eq!(tick(&mut watch, start + Duration::from_secs(10)), []);
    }

    #[test]
    fn the_monitor_thread_sees_a_silent_core() {
        let heart = Arc::new(Heartbeat::default());
        let (tx, rx) = sync_channel(8);
        let _monitor = StallMonitor::start(Duration::from_millis(20), vec![(3, heart)], move |e| {
            let _ = tx.try_send(e);
        })
        .expect("thread starts");
        let event = rx.recv_timeout(Duration::from_secs(120)).expect("an event");
        assert!(matches!(event, StallEvent::Stalled { core: 3, .. }));
    }
}
