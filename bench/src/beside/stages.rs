//! The latency of forwarded publishes by stage, from the brokers' histograms before and after a load.
//!
//! The figures are estimates. Quantiles are interpolated linearly within coarse buckets, and a stage's time is its
//! median minus that of the stage nested in it, although medians are not additive. If a background load of large
//! batches runs too, the histograms include them, but they are too few to move a median much.

use anyhow::Result;
use felix_uring_server::local_cluster::Cluster;
use serde::{Deserialize, Serialize};

use crate::metrics::{Buckets, INGRESS, SETTLE};

/// The histograms of the two stages that are nested in [`INGRESS`]: a forward's round trip, and its time at the owner.
const LINK: &str = "felix_forward_round_trip_seconds";
const OWNER: &str = "felix_peer_publish_seconds";

/// The median time of a publish in each stage, in microseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Stages {
    /// In the client, and between it and the broker it talks to, both ways.
    pub client_us: f64,
    /// In the broker that forwards.
    pub ingress_us: f64,
    /// Between the brokers, both ways, including the wait until each side reads the message.
    pub link_us: f64,
    /// At the owner, until the records are durable and the forward is answered.
    pub owner_us: f64,
}

/// The histograms of the ingress and the owner at one moment.
pub(super) struct Histograms([Buckets; 3]);

impl Histograms {
    /// Waits for the next update of the metrics, then reads the histograms of the ingress and the owner.
    pub(super) fn take(cluster: &Cluster) -> Result<Self> {
        std::thread::sleep(SETTLE);
        let ingress = cluster.node(0).metrics()?;
        let owner = cluster.node(1).metrics()?;
        Ok(Self([
            Buckets::read(&ingress, INGRESS)?,
            Buckets::read(&ingress, LINK)?,
            Buckets::read(&owner, OWNER)?,
        ]))
    }
}

/// The stage times of the publishes between two snapshots of the histograms; `client_us` is the median latency at the
/// client.
pub(super) fn stages(from: &Histograms, to: &Histograms, client_us: f64) -> Stages {
    let [ingress, link, owner] =
        std::array::from_fn(|i| to.0[i].since(&from.0[i]).quantile(0.5) * 1e6);
    Stages {
        client_us: client_us - ingress,
        ingress_us: ingress - link,
        link_us: link - owner,
        owner_us: owner,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_add_up_to_what_the_client_saw() {
        let at = |bound: f64| Buckets(vec![(bound, 2.0), (f64::INFINITY, 2.0)]);
        let none = |bound: f64| Buckets(vec![(bound, 0.0), (f64::INFINITY, 0.0)]);
        let from = Histograms([none(8e-4), none(6e-4), none(2e-4)]);
        let to = Histograms([at(8e-4), at(6e-4), at(2e-4)]);
        let stages = stages(&from, &to, 1000.0);
        let parts = [
            stages.client_us,
            stages.ingress_us,
            stages.link_us,
            stages.owner_us,
        ];
        let expected = [600.0, 100.0, 200.0, 100.0];
        assert!(
            parts
                .iter()
                .zip(expected)
                .all(|(a, b)| (a - b).abs() < 1e-6),
            "{parts:?}"
        );
    }
}
