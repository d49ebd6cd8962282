//! Reads a broker's `/metrics`.

use std::time::Duration;

use anyhow::{Context, Result};

/// Long enough for a broker to update its metrics, which it does once a second.
pub(crate) const SETTLE: Duration = Duration::from_millis(1100);
/// The histogram of a publish's time at the broker that its client talks to.
pub(crate) const INGRESS: &str = "felix_publish_ack_seconds";

/// One line of the text.
struct Sample<'a> {
    /// What stands between the braces.
    labels: &'a str,
    value: f64,
}

impl Sample<'_> {
    /// The value of a label. Brokers percent-encode names, so a value has no comma.
    fn label(&self, name: &str) -> Option<&str> {
        let mut pairs = self
            .labels
            .split(',')
            .filter_map(|pair| pair.split_once('='));
        let (_, quoted) = pairs.find(|(label, _)| *label == name)?;
        Some(quoted.trim_matches('"'))
    }
}

fn samples<'a>(text: &'a str, name: &'a str) -> impl Iterator<Item = Sample<'a>> {
    text.lines().filter_map(move |line| {
        let (series, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
        let labels = match series {
            "" => "",
            braced => braced.strip_prefix('{')?.strip_suffix('}')?,
        };
        let value = value.parse().ok()?;
        Some(Sample { labels, value })
    })
}

/// Sums a metric over all cores in the `/metrics` output `text`. `name` may select by label: `a_total{why="x"}`.
pub(crate) fn metric(text: &str, name: &str) -> f64 {
    let (name, wanted) = name.split_once('{').unwrap_or((name, ""));
    let wanted = wanted.trim_end_matches('}');
    samples(text, name)
        .filter(|sample| sample.labels.contains(wanted))
        .map(|sample| sample.value)
        .sum()
}

/// A histogram's buckets: upper bound in seconds, and cumulative count.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Buckets(pub Vec<(f64, f64)>);

impl Buckets {
    pub(crate) fn read(text: &str, name: &str) -> Result<Self> {
        let bucket = |sample: Sample<'_>| Some((sample.label("le")?.parse().ok()?, sample.value));
        let buckets = Vec::from_iter(samples(text, &format!("{name}_bucket")).filter_map(bucket));
        let is_there = !buckets.is_empty();
        is_there.then_some(Self(buckets)).context(name.to_string())
    }

    pub(crate) fn since(&self, before: &Self) -> Self {
        let both = self.0.iter().zip(&before.0);
        Self(
            both.map(|((bound, now), (_, then))| (*bound, now - then))
                .collect(),
        )
    }

    pub(crate) fn quantile(&self, share: f64) -> f64 {
        let wanted = share * self.0.last().map_or(0.0, |(_, all)| *all);
        let (mut below, mut counted) = (0.0, 0.0);
        for &(bound, count) in &self.0 {
            if count >= wanted && count > counted && bound.is_finite() {
                return below + (bound - below) * (wanted - counted) / (count - counted);
            }
            (below, counted) = (bound, count);
        }
        0.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "felix_a_seconds_bucket{le=\"0.0001\"} 0\n\
        felix_a_seconds_bucket{le=\"0.0002\"} 10\n\
        felix_a_seconds_bucket{le=\"0.0004\"} 20\n\
        felix_a_seconds_bucket{le=\"+Inf\"} 20\n\
        felix_ab_seconds_bucket{le=\"0.0001\"} 7\n";

    #[test]
    fn metrics_are_summed_over_cores_and_told_apart_by_label() {
        let text = "# HELP a_total x\na_total{core=\"0\",why=\"x\"} 2\na_total{core=\"1\",why=\"x\"} 3\n\
                    a_total{core=\"0\",why=\"y\"} 5\na_total_more 7\nb 1.5\n";
        assert_eq!(metric(text, "a_total"), 10.0);
        assert_eq!(metric(text, "a_total{why=\"x\"}"), 5.0);
        assert_eq!(metric(text, "b"), 1.5);
        assert_eq!(metric(text, "c"), 0.0);
    }

    #[test]
    fn a_quantile_lies_within_its_bucket() {
        let all = Buckets::read(TEXT, "felix_a_seconds").unwrap();
        assert_eq!(all.0.len(), 4);
        assert!((all.quantile(0.25) - 150e-6).abs() < 1e-9);
        assert!((all.quantile(0.5) - 200e-6).abs() < 1e-9);
        assert!((all.quantile(0.75) - 300e-6).abs() < 1e-9);
        assert!(Buckets::read(TEXT, "felix_b_seconds").is_err());
    }

    #[test]
    fn only_samples_between_two_snapshots_count() {
        let before = Buckets::read(TEXT, "felix_a_seconds").unwrap();
        let mut after = before.clone();
        assert_eq!(after.since(&before).quantile(0.5), 0.0);
        for (bound, count) in &mut after.0 {
            *count += if *bound >= 0.0004 { 4.0 } else { 0.0 };
        }
        assert!((after.since(&before).quantile(0.5) - 300e-6).abs() < 1e-9);
    }
}
