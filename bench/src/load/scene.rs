//! The *scene* of a run with retention: its streams, and what happens beside the publishers.

use felix_uring_protocol::exit::CommandError;
use felix_uring_server::local_cluster::ShardedSpec;

use super::args::LoadArgs;
use crate::client::StreamShard;
use crate::units::parse_bytes;

/// The name of the stream or cache in a cluster that this tool starts.
pub(crate) const OWN_STREAM: &str = "bench";

pub(super) fn parse_limit(text: &str) -> Result<u64, String> {
    let bytes = parse_bytes(text)?;
    (bytes > 0).then_some(bytes).ok_or("must be above 0".into())
}

/// The value of a flag among the brokers' flags.
fn serve_flag<'a>(args: &'a LoadArgs, name: &str) -> Option<&'a str> {
    let flags = args.serve.serve_flags.iter();
    let mut words = flags.flat_map(|flag| flag.splitn(2, '='));
    words.find(|word| *word == name)?;
    words.next()
}

impl LoadArgs {
    pub(crate) fn has_retention(&self) -> bool {
        let mut flags = self.serve.serve_flags.iter();
        !self.retention.is_empty() || flags.any(|flag| flag.starts_with("--retention"))
    }

    /// Rejects a scene that the other flags contradict.
    pub(crate) fn check_scene(&self) -> Result<(), CommandError> {
        let longest = self.subscriber_behind.max(self.follower_away);
        let has_events = longest.is_some() || self.cache_rate.is_some();
        let is_everywhere = self.replicas >= 3 && self.replicas == self.brokers;
        let fault = if self.retention.len() > self.shards as usize {
            "--shards must be at least the number of limits in --retention"
        } else if has_events && !(self.has_retention() && self.rounds == 1) {
            "--cache-rate, --subscriber-behind and --follower-away need --retention and --rounds 1"
        } else if longest.is_some_and(|it| it > self.duration / 3) {
            "--duration must be at least three times --subscriber-behind and --follower-away"
        } else if self.follower_away.is_some() && !is_everywhere {
            "--follower-away needs at least 3 --replicas, and as many --brokers"
        } else {
            return Ok(());
        };
        Err(CommandError::usage(fault))
    }

    /// The broker that is stopped: one that neither leads nor forwards.
    pub(crate) fn absentee(&self) -> Option<usize> {
        let last = usize::from(self.brokers) - 1;
        self.follower_away
            .map(|_| if self.direct { 0 } else { last })
    }

    /// The streams under load, without their placement.
    pub(crate) fn stream_specs(&self) -> Vec<ShardedSpec> {
        let count = self.retention.len().max(1) as u32;
        let stream = |nth: u32| {
            let name = match nth {
                0 => OWN_STREAM.into(),
                _ => format!("{OWN_STREAM}-{}", nth + 1),
            };
            ShardedSpec {
                replicas: self.replicas,
                consistency: Some(self.ack.name().into()),
                retention_bytes: self.retention.get(nth as usize).copied(),
                ..ShardedSpec::new(&name, (self.shards + count - 1 - nth) / count)
            }
        };
        (0..count).map(stream).collect()
    }

    /// The shards of all streams, in the order in which the load numbers them.
    pub(crate) fn stream_shards(&self) -> Vec<StreamShard> {
        let streams = self.stream_specs().into_iter();
        streams
            .flat_map(|it| StreamShard::all(&it.name, it.shards))
            .collect()
    }

    /// The byte limit of each shard. `None` unless byte limits alone decide what is kept.
    pub(crate) fn retention_limits(&self) -> Option<Vec<u64>> {
        if serve_flag(self, "--retention-age-s").is_some() {
            return None;
        }
        let default = serve_flag(self, "--retention-bytes").and_then(|it| parse_limit(it).ok());
        let streams = self.stream_specs().into_iter();
        streams
            .flat_map(|it| vec![it.retention_bytes.or(default); it.shards as usize])
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shards_are_divided_among_the_limits() {
        let args = LoadArgs::of(&["--shards=5", "--", "--retention-bytes=1K"]).unwrap();
        let scene = LoadArgs {
            retention: vec![1, 2, 3],
            ..args.clone()
        };
        assert_eq!(scene.retention_limits(), Some(vec![1, 1, 2, 2, 3]));
        let last = scene.stream_shards().pop().unwrap();
        assert_eq!((last.stream.as_str(), last.index), ("bench-3", 0));
        assert_eq!(args.retention_limits(), Some(vec![1024; 5]));
    }

    #[test]
    fn contradictions_are_refused() {
        let fits = |line: &str| {
            let scene = ["--retention=1,2", "--follower-away=3s"];
            let flags: Vec<_> = line.split(' ').chain(scene).collect();
            LoadArgs::of(&flags).unwrap().check_scene().is_ok()
        };
        let three = "--brokers=3 --replicas=3";
        assert!(fits(&format!("{three} --shards=2 --rounds=1")));
        assert!(!fits(&format!("{three} --rounds=1")));
        assert!(!fits(&format!("{three} --shards=2")));
        assert!(!fits(&format!(
            "{three} --shards=2 --rounds=1 --duration=8s"
        )));
        assert!(!fits("--shards=2 --rounds=1"));
    }
}
