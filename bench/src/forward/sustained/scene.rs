//! The *scene* of a run with retention: its streams, and what happens beside the publishers.

use std::time::Duration;

use clap::Args;
use felix_uring_cli::CommandError;
use felix_uring_server::local_cluster::ShardedSpec;

use crate::client::StreamShard;
use crate::forward::{ForwardArgs, OWN_STREAM};
use crate::units::{parse_bytes, parse_duration, parse_rate};

/// The flags of a scene. `ForwardArgs` is public and exhaustive, so they cannot be fields of it.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Scene {
    /// Bytes that each shard keeps; several limits, separated by commas, divide --shards among as many streams
    #[arg(long, value_name = "BYTES", value_delimiter = ',', value_parser = parse_limit, conflicts_with_all = ["addr", "replay"])]
    pub retention: Vec<u64>,
    /// With retention: puts a second that overwrite the 4,096 keys of a cache
    #[arg(long, value_name = "R/s", value_parser = parse_rate, conflicts_with = "addr")]
    pub cache_rate: Option<f64>,
    /// With retention: a second subscriber starts this far behind on the stream that keeps most, and must catch up
    #[arg(long, value_name = "TIME", value_parser = parse_duration, conflicts_with = "addr")]
    pub subscriber_behind: Option<Duration>,
    /// With retention: a broker that leads nothing is stopped for this long, and must catch up
    #[arg(long, value_name = "TIME", value_parser = parse_duration, conflicts_with = "addr")]
    pub follower_away: Option<Duration>,
}

fn parse_limit(text: &str) -> Result<u64, String> {
    let bytes = parse_bytes(text)?;
    (bytes > 0).then_some(bytes).ok_or("must be above 0".into())
}

/// The value of a flag among the brokers' flags.
fn serve_flag<'a>(args: &'a ForwardArgs, name: &str) -> Option<&'a str> {
    let flags = args.serve.serve_flags.iter();
    let mut words = flags.flat_map(|flag| flag.splitn(2, '='));
    words.find(|word| *word == name)?;
    words.next()
}

impl Scene {
    pub(crate) fn has_retention(&self, args: &ForwardArgs) -> bool {
        let mut flags = args.serve.serve_flags.iter();
        !self.retention.is_empty() || flags.any(|flag| flag.starts_with("--retention"))
    }

    /// Rejects flags that contradict each other.
    pub(crate) fn check(&self, args: &ForwardArgs) -> Result<(), CommandError> {
        let longest = self.subscriber_behind.max(self.follower_away);
        let has_events = longest.is_some() || self.cache_rate.is_some();
        let is_everywhere = args.replicas >= 3 && args.replicas == args.brokers;
        let fault = if self.retention.len() > args.shards as usize {
            "--shards must be at least the number of limits in --retention"
        } else if has_events && !(self.has_retention(args) && args.rounds == 1) {
            "--cache-rate, --subscriber-behind and --follower-away need --retention and --rounds 1"
        } else if longest.is_some_and(|it| it > args.duration / 3) {
            "--duration must be at least three times --subscriber-behind and --follower-away"
        } else if self.follower_away.is_some() && !is_everywhere {
            "--follower-away needs at least 3 --replicas, and as many --brokers"
        } else {
            return Ok(());
        };
        Err(CommandError::usage(fault))
    }

    /// The broker that is stopped: one that neither leads nor forwards.
    pub(crate) fn absentee(&self, args: &ForwardArgs) -> Option<usize> {
        let last = usize::from(args.brokers) - 1;
        self.follower_away
            .map(|_| if args.direct { 0 } else { last })
    }

    /// The streams under load, without their placement.
    pub(crate) fn streams(&self, args: &ForwardArgs) -> Vec<ShardedSpec> {
        let count = self.retention.len().max(1) as u32;
        let stream = |nth: u32| {
            let name = match nth {
                0 => OWN_STREAM.into(),
                _ => format!("{OWN_STREAM}-{}", nth + 1),
            };
            ShardedSpec {
                replicas: args.replicas,
                consistency: Some(args.ack.name().into()),
                retention_bytes: self.retention.get(nth as usize).copied(),
                ..ShardedSpec::new(&name, (args.shards + count - 1 - nth) / count)
            }
        };
        (0..count).map(stream).collect()
    }

    /// The shards of all streams, in the order in which the load numbers them.
    pub(crate) fn shards(&self, args: &ForwardArgs) -> Vec<StreamShard> {
        let streams = self.streams(args).into_iter();
        streams
            .flat_map(|it| StreamShard::all(&it.name, it.shards))
            .collect()
    }

    /// The byte limit of each shard. `None` unless byte limits alone decide what is kept.
    pub(super) fn limits(&self, args: &ForwardArgs) -> Option<Vec<u64>> {
        if serve_flag(args, "--retention-age-s").is_some() {
            return None;
        }
        let default = serve_flag(args, "--retention-bytes").and_then(|it| parse_limit(it).ok());
        let streams = self.streams(args).into_iter();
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
        let args = ForwardArgs::of(&["--shards=5", "--", "--retention-bytes=1K"]).unwrap();
        let scene = Scene {
            retention: vec![1, 2, 3],
            ..Scene::default()
        };
        assert_eq!(scene.limits(&args), Some(vec![1, 1, 2, 2, 3]));
        let last = scene.shards(&args).pop().unwrap();
        assert_eq!((last.stream.as_str(), last.index), ("bench-3", 0));
        assert_eq!(Scene::default().limits(&args), Some(vec![1024; 5]));
    }

    #[test]
    fn contradictions_are_refused() {
        let scene = Scene {
            retention: vec![1, 2],
            follower_away: Some(Duration::from_secs(3)),
            ..Scene::default()
        };
        let fits = |line: &str| {
            let flags: Vec<_> = line.split(' ').collect();
            scene.check(&ForwardArgs::of(&flags).unwrap()).is_ok()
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
