//! Changes the leader of one stream in a catalog file, as the manual tells an operator to.

use serde_json::Value;
use storage_uring::LogKind;

use crate::etcd::harness::STREAMS;
use crate::support::brokers::Brokers;
use crate::support::eventually;
use crate::support::replica_set::{History, Log, assign, status_of};

pub const LOG: Log = Log::of(LogKind::Stream, STREAMS[0]);

pub struct Operator {
    /// The leader first.
    pub replicas: Vec<usize>,
    pub generation: u64,
}

impl Operator {
    /// Replaces a dead or frozen leader with the follower whose log is the longest and has the newest generation.
    pub fn replace_leader(&mut self, brokers: &Brokers) {
        let mut replicas = self.replicas[1..].to_vec();
        // Until the batches in flight have arrived, the newest log may not be the longest.
        eventually("a follower that qualifies", || {
            replicas.swap(0, 1);
            let (history, tail) = History::of(brokers, replicas[0], LOG);
            let (other_history, other_tail) = History::of(brokers, replicas[1], LOG);
            history.newest() >= other_history.newest() && tail >= other_tail
        });
        replicas.push(self.replicas[0]);
        self.assign(brokers, &replicas);
    }

    /// Narrows the replicas to the leader and a follower, lets those two change places, and adds the third again.
    pub fn move_leader(&mut self, brokers: &Brokers) {
        let [old, next, third] = self.replicas[..] else {
            panic!("not three replicas");
        };
        let tail = self.assign(brokers, &[old, next])["next_offset"].as_u64();
        eventually("the commit offset", || {
            status_of(brokers, old, LOG)["mark"].as_u64() >= tail
        });
        self.assign(brokers, &[next, old]);
        self.assign(brokers, &[next, third, old]);
    }

    /// Returns the leader's status of the shard, once that is open.
    fn assign(&mut self, brokers: &Brokers, replicas: &[usize]) -> Value {
        self.generation += 1;
        self.replicas = replicas.to_vec();
        assign(brokers, "stream", LOG.name, self.generation, replicas);
        let mut shard = Value::Null;
        eventually("an open shard", || {
            shard = status_of(brokers, replicas[0], LOG);
            shard["opening"] == "open" && shard["generation"] == self.generation
        });
        shard
    }
}
