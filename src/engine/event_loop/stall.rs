//! Answers the writes that wait for a stalled disk once their shard has another leader.

use super::EventLoop;
use super::context::{Failure, Writer};
use super::host::Host;

impl<H: Host> EventLoop<H> {
    /// Call it after each catalog. The completions would give the same answers, but may never come, and clients turn to
    /// the new leader only once they have an answer.
    pub(super) fn abandon_stalled_writes(&mut self) {
        let cx = &mut self.leader.with(&mut self.cx);
        let view = cx.routes.catalog().view();
        let live = view.and_then(|view| view.live.get(&cx.me));
        let is_stalled = live.is_some_and(|live| live.disks.stalled_cores.contains(&cx.index));
        cx.set_disk_stalled(is_stalled);
        if !is_stalled {
            return;
        }
        for (token, log) in cx.writes_in_flight() {
            let is_lost = cx.check_settled(log).is_err();
            if !is_lost {
                continue;
            }
            let Some(writer) = cx.writer_mut(token) else {
                continue;
            };
            let ticket = match writer {
                Writer::Publish(ticket, _) => *ticket,
                Writer::Stream(write) if write.reply.is_write() => write.ticket,
                &mut Writer::Cache { write } => {
                    self.caches.abandon_write(cx, write);
                    continue;
                }
                _ => continue,
            };
            *writer = Writer::Abandoned;
            cx.reply(ticket, Err(Failure::LeadershipLost));
        }
    }

    /// The writes that this core has begun and ended, for the simulator's stall detector.
    pub fn write_counts(&self) -> (u64, u64) {
        self.cx.write_counts.get()
    }
}
