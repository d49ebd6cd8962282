//! The flags of the `felix-bench cache` command.

use std::time::Duration;

use clap::Args;
use felix_uring_protocol::exit::CommandError;
use serde::{Deserialize, Serialize};

use super::check::VALUE_HEAD_BYTES;
use crate::run_args::{OutputArgs, ServeArgs};
use crate::units::{parse_bytes, parse_duration};

/// Flags of `cache`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  \
    # Two brokers, everything forwarded, every answer checked\n  \
    felix-bench cache\n\n  \
    # A cluster that runs already: its own keys are deleted afterwards, counters (add) stay\n  \
    felix-bench cache --addr a:5000,b:5000 --ca ca.pem --token \"$TOKEN\" --cache load\n\n  \
    # At the owner itself, reads only, all keys alike\n  \
    felix-bench cache --direct --mix get=100 --theta 0\n\n  \
    # What a key costs in memory, and how long a million of them take to recover\n  \
    felix-bench cache --direct --brokers 1 --keys 1000000 --no-probe --reopen\n\n  \
    # Forwarded puts compared with forwarded publishes of the same size\n  \
    felix-bench cache --beside-publishes --connections 4 --in-flight 256\n\n  \
    # How soon 10,000 watchers of 100 keys see a put\n  \
    felix-bench cache --watchers 10000 --keys 100 --changes-per-s 100\n\n  \
    # The effect of compaction on requests: latencies while it copies, and while it does not\n  \
    felix-bench cache --compaction --mix get=50,put=50 --keys 2000 --value-bytes 1KiB --duration 20s\n\n  \
    # Ten million keys on two cores, and their recovery after a kill\n  \
    felix-bench cache --direct --brokers 1 --cores-per-broker 2 --shards 2 --keys 10000000 --value-bytes 20 \\\n    \
    --in-flight 512 --connections 8 --duration 1s --no-probe --read-back 100000 --reopen\n\n\
    Each worker has one request in flight. A key is written by one worker, so what a read may see\n\
    is known. The ratio compares a single get with QUIC echoes over the same hops in the same run.")]
pub(crate) struct CacheArgs {
    /// Brokers; the keys live on all but the first
    #[arg(long, default_value_t = 2, value_name = "N")]
    pub brokers: u16,
    /// Data cores of each broker
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub cores_per_broker: u16,
    /// Shards of the cache
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub shards: u32,
    /// Send requests to the broker that owns the keys
    #[arg(long)]
    pub direct: bool,
    /// Shares of the operations: get, put, delete, add
    #[arg(long, default_value = "get=80,put=15,delete=2,add=3", value_name = "SHARES", value_parser = Mix::parse)]
    pub mix: Mix,
    /// Keys, written once before the run
    #[arg(long, default_value_t = 10_000, value_name = "N")]
    pub keys: usize,
    /// Bytes of a value
    #[arg(long, default_value = "100", value_name = "BYTES", value_parser = parse_bytes)]
    pub value_bytes: u64,
    /// How unevenly keys are chosen (zipf); 0 is evenly
    #[arg(long, default_value_t = 0.99, value_name = "THETA")]
    pub theta: f64,
    /// Workers, each with a QUIC stream and one request in flight
    #[arg(long, default_value_t = 64, value_name = "N")]
    pub in_flight: usize,
    /// Connections the workers share
    #[arg(long, default_value_t = 2, value_name = "N")]
    pub connections: usize,
    /// Length of the measured load
    #[arg(long, default_value = "5s", value_parser = parse_duration)]
    pub duration: Duration,
    /// Unmeasured time before each measurement
    #[arg(long, default_value = "1s", value_parser = parse_duration)]
    pub warmup: Duration,
    /// Length of each echo probe and of each run of gets without other load
    #[arg(long, default_value = "1s", value_parser = parse_duration)]
    pub probe_duration: Duration,
    /// Skip the echo probes and the gets without other load
    #[arg(long)]
    pub no_probe: bool,
    /// Report latency during compaction separately; the run must write enough to trigger compaction
    #[arg(long)]
    pub compaction: bool,
    /// Keys read back at the end, evenly spread; by default all
    #[arg(long, value_name = "N")]
    pub read_back: Option<usize>,
    /// Kill and restart the owner at the end, and measure the time to its first answer
    #[arg(long)]
    pub reopen: bool,
    /// Instead of the mixed load: compare forwarded publishes, puts and conditional puts of one size
    #[arg(long, conflicts_with_all = ["direct", "reopen"])]
    pub beside_publishes: bool,
    /// Instead of the mixed load: run this many watchers at the owner, spread over the keys, and measure how soon they
    /// see changes
    #[arg(long, value_name = "N", conflicts_with_all = ["beside_publishes", "reopen", "compaction"],
        value_parser = clap::value_parser!(u32).range(1..))]
    pub watchers: Option<u32>,
    /// Puts a second with --watchers
    #[arg(long, default_value_t = 1000, value_name = "N", requires = "watchers",
        value_parser = clap::value_parser!(u32).range(1..))]
    pub changes_per_s: u32,
    /// Rounds of each kind of request, with --beside-publishes
    #[arg(long, default_value_t = 3, value_name = "N")]
    pub rounds: usize,
    /// Where the brokers' data and the run's report are written.
    #[command(flatten)]
    pub output: OutputArgs,
    /// Extra flags for the brokers.
    #[command(flatten)]
    pub serve: ServeArgs,
}

/// Relative weights of the operations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mix {
    pub get: u32,
    pub put: u32,
    pub delete: u32,
    pub add: u32,
}

impl Mix {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut mix = Self::default();
        for part in text.split(',') {
            let (name, share) = part.split_once('=').ok_or("write it like get=80,put=20")?;
            let share: u32 = share
                .parse()
                .map_err(|_| format!("{share:?} is not a share"))?;
            match name {
                "get" => mix.get = share,
                "put" => mix.put = share,
                "delete" => mix.delete = share,
                "add" => mix.add = share,
                other => return Err(format!("{other:?} is none of get, put, delete, add")),
            }
        }
        match mix.total() {
            0 => Err("every share is 0".into()),
            _ => Ok(mix),
        }
    }

    /// The sum of the weights.
    pub(crate) fn total(&self) -> u64 {
        [self.get, self.put, self.delete, self.add]
            .into_iter()
            .map(u64::from)
            .sum()
    }
}

impl CacheArgs {
    /// Rejects flags that contradict each other.
    pub(crate) fn check(&self) -> Result<(), CommandError> {
        let fail = |why: String| Err(CommandError::usage(why));
        if self.brokers == 0 || self.brokers == 1 && !self.direct {
            return fail("one broker owns every key; add --direct or more --brokers".into());
        }
        if self.value_bytes < VALUE_HEAD_BYTES as u64 {
            return fail(format!(
                "--value-bytes must be at least {VALUE_HEAD_BYTES}: a value carries what it is checked by"
            ));
        }
        if self.in_flight == 0 || self.connections == 0 || self.shards == 0 {
            return fail("--in-flight, --connections and --shards must be at least 1".into());
        }
        if self.beside_publishes && (self.shards != 1 || self.rounds == 0) {
            return fail("--beside-publishes takes one shard and at least one round".into());
        }
        if self.watchers.is_some() && (self.keys == 0 || self.brokers > 2) {
            return fail("--watchers takes at least one key and at most two brokers".into());
        }
        if self.keys < self.in_flight && self.watchers.is_none() {
            return fail(
                "--keys must be at least --in-flight: each worker writes keys of its own".into(),
            );
        }
        if !(0.0..=4.0).contains(&self.theta) || self.duration.is_zero() {
            return fail("--theta is 0 to 4, and --duration longer than 0".into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_read_and_nonsense_is_refused() {
        let mix = Mix::parse("get=80,put=20").unwrap();
        assert_eq!((mix.get, mix.put, mix.total()), (80, 20, 100));
        for bad in ["", "get", "get=x", "take=1", "get=0"] {
            assert!(Mix::parse(bad).is_err(), "{bad}");
        }
    }
}
