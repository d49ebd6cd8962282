//! Names what limited a run: a broker's core, its disk, or the load generator.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A part that was busy for this share of the time is a limit. A closed loop never keeps one busy all the time.
const SATURATED: f64 = 0.85;

/// One core of a broker during the measured time.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CoreLoad {
    pub node_id: String,
    pub core: usize,
    /// The share of the time in which the core neither slept nor polled in vain.
    pub busy: f64,
    /// The share of the time in which it had a commit in flight.
    pub disk_busy: f64,
    pub clients: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Limit {
    Core,
    Disk,
    LoadGenerator,
    None,
    Unknown,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Bottleneck {
    limit: Limit,
    /// The share of the time in which the load generator's busiest thread did not wait.
    pub load_busy: f64,
    pub cores: Vec<CoreLoad>,
}

impl Bottleneck {
    pub(crate) fn new(load_busy: f64, cores: Vec<CoreLoad>) -> Self {
        let most = |of: fn(&CoreLoad) -> f64| cores.iter().map(of).fold(0.0, f64::max);
        let (core, disk) = (most(|it| it.busy), most(|it| it.disk_busy));
        let limit = if load_busy >= core.max(SATURATED) {
            Limit::LoadGenerator
        } else if core >= SATURATED {
            Limit::Core
        } else if disk >= SATURATED {
            // Group commit keeps a write in flight under most loads, so the disk counts only if no CPU is the limit.
            Limit::Disk
        } else if cores.is_empty() {
            Limit::Unknown
        } else {
            Limit::None
        };
        Self {
            limit,
            load_busy,
            cores,
        }
    }

    fn busiest(&self, of: fn(&CoreLoad) -> f64) -> String {
        let most = self.cores.iter().max_by(|a, b| of(a).total_cmp(&of(b)));
        most.map_or(String::new(), |it| {
            format!(
                "core {} of {} ({:.0} %)",
                it.core,
                it.node_id,
                100.0 * of(it)
            )
        })
    }

    /// The limit in a few words.
    pub(crate) fn verdict(&self) -> String {
        match self.limit {
            Limit::Core => self.busiest(|it| it.busy),
            Limit::Disk => format!("the disk of {}", self.busiest(|it| it.disk_busy)),
            Limit::LoadGenerator => "the load generator; raise --load-cores, or add a host".into(),
            Limit::None => {
                "no core, disk or load generator; offer more, or check the network".into()
            }
            Limit::Unknown => {
                "not the load generator; no admin port told how busy the brokers are".into()
            }
        }
    }
}

impl fmt::Display for Bottleneck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "limit         {}", self.verdict())?;
        write!(
            f,
            "busiest       load generator ({:.0} %)",
            100.0 * self.load_busy
        )?;
        if !self.cores.is_empty() {
            write!(
                f,
                ", {}, disk of {}",
                self.busiest(|it| it.busy),
                self.busiest(|it| it.disk_busy)
            )?;
        }
        for cores in self.cores.chunk_by(|a, b| a.node_id == b.node_id) {
            let (reached, all) = (
                cores.iter().filter(|it| it.clients > 0).count(),
                cores.len(),
            );
            if (1..all).contains(&reached) {
                let node = &cores[0].node_id;
                write!(
                    f,
                    "\n              connections reached {reached} of the {all} cores of {node}"
                )?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_cpu_is_the_limit_and_otherwise_a_busy_disk() {
        let core = |core, busy, disk_busy| CoreLoad {
            node_id: "n".into(),
            core,
            busy,
            disk_busy,
            clients: core as u64,
        };
        for (load, busy, disk, verdict) in [
            (0.9, 0.95, 1.0, "core 1 of n (95 %)"),
            (0.99, 0.95, 1.0, "the load generator"),
            (0.3, 0.5, 0.97, "the disk of core 0 of n (97 %)"),
            (0.3, 0.5, 0.6, "no core"),
        ] {
            let found = Bottleneck::new(load, vec![core(0, 0.1, disk), core(1, busy, 0.1)]);
            assert!(found.verdict().starts_with(verdict), "{found}");
            assert!(found.to_string().contains("reached 1 of the 2 cores"));
        }
        assert_eq!(Bottleneck::new(0.5, Vec::new()).limit, Limit::Unknown);
    }
}
