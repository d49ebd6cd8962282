//! An executor that loses its CPU for a time slice at the wrong moment must not sleep forever.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::PATIENCE;
use shard_executor::rt::{self, CoreSpec};

/// Threads that take the CPU away from the core, so that it is often descheduled between arming its
/// time-slice timer and running its tasks.
fn crowd(cpu: usize, stop: &Arc<AtomicBool>) -> Vec<std::thread::JoinHandle<()>> {
    (0..8)
        .map(|_| {
            let stop = Arc::clone(stop);
            std::thread::spawn(move || {
                shard_executor::topology::pin_current_thread(&[cpu]).unwrap();
                while !stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            })
        })
        .collect()
}

#[test]
fn a_crowded_core_keeps_turning() {
    let cpu = shard_executor::topology::allowed_cpus().unwrap()[0];
    let stop = Arc::new(AtomicBool::new(false));
    let crowd = crowd(cpu, &stop);
    let mut spec = CoreSpec::new(0);
    spec.cpu = Some(cpu);
    let (done, finished) = std::sync::mpsc::channel();
    let core = rt::spawn_core(spec, move || async move {
        for _ in 0..1000 {
            rt::sleep(Duration::from_micros(500)).await;
        }
        done.send(())
    })
    .unwrap();
    let ended = finished.recv_timeout(PATIENCE);
    stop.store(true, Ordering::Relaxed);
    for thread in crowd {
        thread.join().unwrap();
    }
    ended.expect("a wake was lost");
    core.join().unwrap().unwrap();
}
