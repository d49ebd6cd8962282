//! Cores that go wrong: a panic without the exit hook, a loop that does not turn.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use shard_executor::rt::{self, spawn_core, CoreError, CoreSpec};
use shard_executor::stall::StallEvent;
use shard_executor::StallMonitor;

#[test]
fn a_panic_reaches_the_one_who_joins() {
    for in_task in [false, true] {
        let core = spawn_core(CoreSpec::new(5), move || async move {
            if in_task {
                rt::spawn_local(async { panic!("broken on purpose") }).detach();
                rt::sleep(Duration::from_secs(30)).await;
            }
            panic!("broken on purpose");
        });
        let start = Instant::now();
        let ended: Result<(), CoreError> = core.expect("starts").join();
        match ended {
            Err(CoreError::Panicked { core: 5, message }) => {
                assert_eq!(message, "broken on purpose");
            }
            other => unreachable!("{other:?}"),
        }
        assert!(start.elapsed() < Duration::from_secs(20));
    }
}

#[test]
fn a_blocked_core_is_seen_to_stall_and_to_recover() {
    let core = spawn_core(CoreSpec::new(3), || async {
        rt::sleep(Duration::from_millis(200)).await;
        // Block the core's thread, which the monitor must report as a stall.
        std::thread::sleep(Duration::from_millis(1_000));
        rt::sleep(Duration::from_millis(500)).await;
    })
    .expect("starts");
    let (events, seen) = mpsc::channel();
    let watched = vec![(3, core.heartbeat())];
    let monitor = StallMonitor::start(Duration::from_millis(300), watched, move |event| {
        events.send(event).expect("the test listens");
    })
    .expect("starts");
    core.join().expect("ends well");
    let next = || {
        seen.recv_timeout(Duration::from_secs(10))
            .expect("an event")
    };
    assert!(matches!(next(), StallEvent::Stalled { core: 3, .. }));
    assert!(matches!(next(), StallEvent::Recovered { core: 3, .. }));
    assert_eq!(monitor.stalls(), 1);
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
        std::future::poll_fn(|cx| ready.poll_ready(cx))
            .await
            .expect("readable");
        ready.ready_count()
    })
    .expect("starts");
    assert_eq!(core.join().expect("no panic"), 1);
}
