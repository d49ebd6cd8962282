//! What would raise the rate of a run, beyond what its limit says.

use super::RunReport;
use super::tuning::Tuning;

/// The largest UDP payload at an MTU of 1500.
const ETHERNET_PACKET_BYTES: u64 = 1472;
/// A batch of this size about fills a jumbo frame. With small ones, most CPU time goes to requests and not to packets.
const JUMBO_BATCH_BYTES: u64 = 8 << 10;
const JUMBO_ADVICE: &str = "batches were bound by CPU at an MTU of 1500 or less; jumbo frames (an MTU of 9000) make them cheaper";

impl RunReport {
    /// Adds the advice on the brokers' flags. Suggests jumbo frames if a core was the limit while it handled large
    /// batches in small packets.
    pub(crate) fn with_advice(mut self) -> Self {
        let workload = &self.workload;
        let has_batches = workload.payload_bytes * u64::from(workload.batch) >= JUMBO_BATCH_BYTES;
        let is_bound = self
            .bottleneck
            .as_ref()
            .is_some_and(|it| it.is_bound_by_cores());
        let from_load = self.packet_bytes.map(u64::from);
        // Only the largest packet of a hop tells its MTU, since an idle link may not have discovered it yet.
        let between_brokers = self
            .cluster
            .iter()
            .filter_map(|broker| broker.packet_bytes)
            .max();
        let mut hops = from_load.into_iter().chain(between_brokers);
        let has_small_packets = hops.any(|bytes| bytes <= ETHERNET_PACKET_BYTES);
        self.advice = (has_batches && is_bound && has_small_packets).then_some(JUMBO_ADVICE);
        self.tuning = Tuning::of(&self);
        self
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A run of batches that a core limited, with these packets from the load and between the brokers.
    fn run(from_load: u16, between_brokers: Option<u64>) -> RunReport {
        let mut report = RunReport::default();
        report.workload.payload_bytes = 1024;
        report.workload.batch = 64;
        let broker = json!({
            "node_id": "n", "cores": 1, "packet_bytes": between_brokers, "version": "", "commit": "", "config": {},
        });
        let run = RunReport {
            packet_bytes: Some(from_load),
            cluster: vec![serde_json::from_value(broker).unwrap()],
            ..report
        };
        limited(run, "core", 0.0)
    }

    fn limited(mut run: RunReport, limit: &str, cpu_wait: f64) -> RunReport {
        let core = json!({"node_id": "n", "core": 0, "busy": 0.6, "disk_busy": 0.1, "cpu_wait": cpu_wait, "clients": 1});
        let bottleneck = json!({"limit": limit, "load_busy": 0.3, "cores": [core]});
        run.bottleneck = serde_json::from_value(bottleneck).unwrap();
        run
    }

    fn suggests_jumbo_frames(run: RunReport) -> bool {
        let text = run.with_advice().render();
        text.contains("jumbo frames")
    }

    #[test]
    fn jumbo_frames_are_suggested_if_any_hop_has_small_packets() {
        assert!(suggests_jumbo_frames(run(1472, None)));
        assert!(suggests_jumbo_frames(run(1452, Some(8952))));
        assert!(suggests_jumbo_frames(run(8952, Some(1452))));
        assert!(!suggests_jumbo_frames(run(8952, Some(8952))));
        assert!(!suggests_jumbo_frames(run(8952, None)));
    }

    #[test]
    fn jumbo_frames_are_suggested_only_for_batches_that_a_core_held_back() {
        for (limit, cpu_wait, is_suggested) in [
            ("none", 0.3, true),
            ("none", 0.1, false),
            ("disk", 0.3, false),
            ("load_generator", 0.0, false),
            ("in_flight", 0.0, false),
        ] {
            let run = limited(run(1452, None), limit, cpu_wait);
            assert_eq!(
                suggests_jumbo_frames(run),
                is_suggested,
                "{limit} {cpu_wait}"
            );
        }
        let mut singles = run(1452, None);
        singles.workload.batch = 1;
        assert!(!suggests_jumbo_frames(singles));
    }
}
