//! When a core sleeps, and what wakes it.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::net::UdpSocket;
use std::rc::Rc;
use std::sync::mpsc;
use std::time::Duration;

use crate::{PATIENCE, receive};
use shard_executor::inbox;
use shard_executor::rt::{self, CoreHandle, CoreSpec, ReadReady, spawn_core};

/// Joins a core, and fails if it hangs.
fn join<R: Send>(core: CoreHandle<R>) -> R {
    let (done, finished) = mpsc::channel();
    std::thread::spawn(move || done.send(core.join()));
    let ended = finished.recv_timeout(PATIENCE);
    ended.expect("a wake was lost").expect("no panic")
}

#[test]
fn an_idle_core_does_not_turn() {
    let (commands, mut inbox) = inbox::<()>(1);
    let core = spawn_core(
        CoreSpec::new(0),
        || async move { receive(&mut inbox).await },
    )
    .unwrap();
    std::thread::sleep(Duration::from_millis(300));
    assert!(core.heartbeat().beats() < 10);
    commands.try_send(()).unwrap();
    join(core);
}

#[test]
fn no_wake_from_another_thread_is_lost() {
    const WAKES: u32 = 20_000;
    let (requests, mut inbox) = inbox::<u32>(1);
    let (answer, answers) = mpsc::channel();
    let core = spawn_core(CoreSpec::new(0), || async move {
        for _ in 0..WAKES {
            answer.send(receive(&mut inbox).await).unwrap();
        }
    })
    .unwrap();
    for number in 0..WAKES {
        // The pause varies, so that wakes meet every step of going to sleep.
        (0..number % 400).for_each(|_| std::hint::spin_loop());
        requests.try_send(number).unwrap();
        assert_eq!(answers.recv_timeout(PATIENCE), Ok(number));
    }
    join(core);
}

#[test]
fn a_task_that_never_waits_starves_no_timer_socket_or_thread() {
    let (commands, mut inbox) = inbox::<()>(1);
    let core = spawn_core(CoreSpec::new(0), move || async move {
        rt::spawn_local(async {
            loop {
                rt::yield_if_needed().await;
            }
        })
        .detach();
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let mut ready = ReadReady::new(&socket).unwrap();
        socket.send_to(b"x", socket.local_addr().unwrap()).unwrap();
        poll_fn(|cx| ready.poll_ready(cx)).await;
        rt::sleep(Duration::from_millis(5)).await;
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(20));
            commands.try_send(())
        });
        receive(&mut inbox).await
    });
    join(core.unwrap());
}

#[test]
fn cancelled_and_left_over_tasks_are_dropped_on_their_core() {
    struct CountsDrop(Rc<Cell<u32>>, mpsc::Sender<u32>);
    impl Drop for CountsDrop {
        fn drop(&mut self) {
            self.0.set(self.0.get() + 1);
            self.1.send(self.0.get()).unwrap();
        }
    }
    let (dropped, drops) = mpsc::channel();
    let core = spawn_core(CoreSpec::new(0), move || async move {
        let count = Rc::new(Cell::new(0));
        let waiting = || {
            let held = CountsDrop(count.clone(), dropped.clone());
            rt::spawn_local(async move {
                let _held = held;
                pending::<()>().await;
            })
        };
        waiting().detach();
        let cancelled = waiting();
        rt::sleep(Duration::from_millis(1)).await;
        assert_eq!(cancelled.cancel().await, None);
        count.get()
    });
    assert_eq!(join(core.unwrap()), 1);
    assert_eq!(drops.try_iter().collect::<Vec<_>>(), [1, 2]);
}
