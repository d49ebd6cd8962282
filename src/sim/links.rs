//! The delay and the bandwidth of the links between brokers. Unlike faults, they last for the whole run.

use super::env::Env;
use super::random::Choices;

/// Senders keep their backlogs to themselves, so a single packet of another connection waits only for the link's buffer.
const PACKET_BYTES: usize = 1_400;
const BUFFER_US: u64 = 50_000;

/// One direction of the link between two brokers.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Link {
    pub delay_us: u64,
    /// `None` if the size of a frame costs no time.
    pub bytes_per_s: Option<u64>,
    /// When all that has been sent so far will have left.
    free_at_us: u64,
}

impl Link {
    pub(crate) fn with_delay(delay_us: u64) -> Self {
        Self {
            delay_us,
            ..Self::default()
        }
    }

    /// Queues bytes behind those of all connections on this link. Returns when the last of them leaves.
    pub(crate) fn transmit(&mut self, bytes: usize, now_us: u64) -> u64 {
        let Some(rate) = self.bytes_per_s else {
            return now_us;
        };
        self.free_at_us = self.free_at_us.max(now_us) + bytes as u64 * 1_000_000 / rate;
        if bytes <= PACKET_BYTES {
            self.free_at_us.min(now_us + BUFFER_US)
        } else {
            self.free_at_us
        }
    }

    /// The sender has died, and its queue with it.
    pub(crate) fn clear(&mut self) {
        self.free_at_us = 0;
    }
}

impl Env {
    /// Changes both directions of all links of a broker.
    pub(crate) fn edit_links_of(&mut self, node: usize, edit: impl Fn(&mut Link)) {
        for other in (0..self.plan.nodes).filter(|other| *other != node) {
            edit(&mut self.network.links[node][other]);
            edit(&mut self.network.links[other][node]);
        }
    }

    pub(crate) fn all_links(&mut self) -> impl Iterator<Item = &mut Link> {
        self.network.links.iter_mut().flatten()
    }

    /// Puts a broker far away, and gives some links a rate at which a burst of short records has to queue.
    pub(crate) fn draw_links(&mut self, mut choices: Choices) {
        self.judge.count("runs_with_unequal_links", 1);
        let far = choices.index(self.plan.nodes);
        let delay_us = *choices.pick(&[3_000, 10_000, 30_000]);
        self.edit_links_of(far, |link| link.delay_us += delay_us);
        for link in self.all_links() {
            link.bytes_per_s = *choices.pick(&[None, Some(30_000), Some(300_000)]);
        }
    }
}
