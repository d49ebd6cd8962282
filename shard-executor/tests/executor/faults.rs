//! Cores that go wrong: a panic without the exit hook, a loop that does not turn.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::PATIENCE;
use shard_executor::StallMonitor;
use shard_executor::rt::{self, CoreError, CoreSpec, spawn_core};
use shard_executor::stall::StallEvent;

#[test]
fn a_panic_reaches_the_one_who_joins() {
    for in_task in [false, true] {
        let core = spawn_core(CoreSpec::new(5), move || async move {
            if in_task {
                rt::spawn_local(async { panic!("broken on purpose") }).detach();
                rt::sleep(PATIENCE).await;
                panic!("the core has outlived the panic of its task");
            }
            panic!("broken on purpose");
        });
        let ended: Result<(), CoreError> = core.expect("starts").join();
        match ended {
            Err(CoreError::Panicked { core: 5, message }) => {
                assert_eq!(message, "broken on purpose");
            }
            other => unreachable!("{other:?}"),
        }
    }
}

#[test]
fn a_blocked_core_is_seen_to_stall_and_to_recover() {
    let (events, seen) = mpsc::channel();
    let core = spawn_core(CoreSpec::new(3), || async move {
        rt::sleep(Duration::from_millis(1)).await;
        // This blocks the core's thread until the monitor reports it.
        let stalled = seen.recv_timeout(PATIENCE).expect("an event");
        assert!(matches!(stalled, StallEvent::Stalled { core: 3, .. }));
        let began = Instant::now();
        while !matches!(seen.try_recv(), Ok(StallEvent::Recovered { core: 3, .. })) {
            assert!(began.elapsed() < PATIENCE, "no recovery is reported");
            rt::sleep(Duration::from_millis(5)).await;
        }
    })
    .expect("starts");
    let watched = vec![(3, core.heartbeat())];
    let _monitor = StallMonitor::start(Duration::from_millis(300), watched, move |event| {
        // The core may have ended.
        let _ = events.send(event);
    })
    .expect("starts");
    core.join().expect("ends well");
}

/// A busy loop polls an idle socket on every turn. These polls must not accumulate any state.
#[test]
fn a_quiet_socket_may_be_asked_any_number_of_times() {
    const POLLS: usize = 70_000;
    let core = spawn_core(CoreSpec::new(6), || async {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("binds");
        let addr = socket.local_addr().expect("has an address");
        let mut ready = rt::ReadReady::new(&socket).expect("a datagram socket");
        let mut polls = 0;
        std::future::poll_fn(|cx| {
            assert!(ready.poll_ready(cx).is_pending(), "nothing was sent yet");
            polls += 1;
            if polls == POLLS {
                return std::task::Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            std::task::Poll::Pending
        })
        .await;
        let sender = std::net::UdpSocket::bind("127.0.0.1:0").expect("binds");
        sender.send_to(b"now", addr).expect("sends");
        std::future::poll_fn(|cx| ready.poll_ready(cx)).await;
    })
    .expect("starts");
    core.join().expect("no panic");
}
