//! Waking executors that went to sleep with work queued.
//!
//! glommio 0.9 arms its time-slice timer before it runs tasks, and when the timer has fired by the time
//! it looks (the thread lost its CPU for a slice in between), it runs none and goes to sleep as if there
//! were none. If every timer of the core has fired too, because the tasks they belong to are among those
//! not run, nothing wakes it: the heartbeat timer does not help against losing the heartbeat itself. On a
//! contended CPU this happens within minutes.
//!
//! Duty: one thread a process looks at the heartbeat of every core and wakes a core whose heartbeat has
//! not moved since the last look. A wake from another thread goes through the executor's eventfd, so it
//! ends the sleep; to a core that is merely busy it costs one task poll.
//!
//! Invariant: a waker is dropped on its own core's thread, never here.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::Waker;
use std::time::Duration;

use super::core::HEARTBEAT_PERIOD;
use crate::stall::Heartbeat;

/// A heartbeat that did not move for this long is pushed; several beats, so that an idle core never is.
const LOOK_PERIOD: Duration = Duration::from_millis(4 * HEARTBEAT_PERIOD.as_millis() as u64);

struct Guarded {
    heartbeat: Arc<Heartbeat>,
    /// Taken out by the core before it ends.
    waker: Mutex<Option<Waker>>,
    stall: Mutex<Stall>,
}

/// How long a heartbeat has stood still, in looks.
#[derive(Default)]
struct Stall {
    beats: u64,
    looks: u64,
    next_wake: u64,
}

impl Stall {
    /// Whether to wake the core now. A blocked core takes no wakes, each of which holds a reference to its
    /// task, and glommio panics at 32,767 of them: so they get rarer the longer the stall lasts.
    fn look(&mut self, beats: u64) -> bool {
        if beats != self.beats {
            *self = Self {
                beats,
                ..Self::default()
            };
            return false;
        }
        self.looks += 1;
        let is_due = self.looks > self.next_wake;
        if is_due {
            self.next_wake = self.looks + self.looks / 64;
        }
        is_due
    }
}

/// Keeps a core guarded; dropped on the core's thread when it ends.
pub(super) struct WakeGuard(Arc<Guarded>);

static GUARDED: Mutex<Vec<Arc<Guarded>>> = Mutex::new(Vec::new());
static WOKEN: AtomicU64 = AtomicU64::new(0);

/// How often a core of this process had to be woken because its heartbeat stood still. Busy cores count
/// as well.
pub fn guard_wakes() -> u64 {
    WOKEN.load(Ordering::Relaxed)
}

/// Guards the calling core; `waker` is that of a task of it which may be polled at any time.
pub(super) fn guard(heartbeat: Arc<Heartbeat>, waker: Waker) -> WakeGuard {
    let guarded = Arc::new(Guarded {
        heartbeat,
        waker: Mutex::new(Some(waker)),
        stall: Mutex::default(),
    });
    lock(&GUARDED).push(Arc::clone(&guarded));
    WakeGuard(guarded)
}

impl Drop for WakeGuard {
    fn drop(&mut self) {
        lock(&GUARDED).retain(|guarded| !Arc::ptr_eq(guarded, &self.0));
        let waker = lock(&self.0.waker).take();
        drop(waker);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts the thread, once a process. Called from a control thread: it inherits the CPUs it may use.
pub(super) fn start_thread() {
    static THREAD: OnceLock<bool> = OnceLock::new();
    THREAD.get_or_init(|| {
        let started = std::thread::Builder::new()
            .name("wake-guard".into())
            .spawn(|| loop {
                std::thread::sleep(LOOK_PERIOD);
                look();
            });
        if let Err(error) = &started {
            tracing::error!(%error, "no thread to guard executors: a lost wake may last");
        }
        started.is_ok()
    });
}

fn look() {
    let guarded = lock(&GUARDED).clone();
    for core in guarded {
        if lock(&core.stall).look(core.heartbeat.beats()) {
            if let Some(waker) = lock(&core.waker).as_ref() {
                WOKEN.fetch_add(1, Ordering::Relaxed);
                waker.wake_by_ref();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_core_that_is_blocked_for_a_day_is_woken_ever_more_rarely() {
        let mut stall = Stall::default();
        let mut wakes = |beats, looks| (0..looks).filter(|_| stall.look(beats)).count();
        let day = 86_400_000 / LOOK_PERIOD.as_millis();
        assert_eq!(wakes(1, 51), 50);
        assert!((100..1_000).contains(&wakes(1, day)));
        assert!(wakes(1, day / 32) > 0, "it is never given up");
        assert_eq!(wakes(2, 51), 50, "a beat ends the stall");
    }
}
