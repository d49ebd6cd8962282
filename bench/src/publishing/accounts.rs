//! Resource usage as the brokers report it, sampled during the measured time.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::admin;
use crate::load::Edge;
use crate::report::{BrokerAccount, CoreLoad};
use felix_uring_server::admin::{BrokerStatus, CoreReport};

/// How often a running cluster is sampled. A restart resets a broker's counters, and loses their growth since then.
const SAMPLE_PERIOD: Duration = Duration::from_secs(5);
/// The timeout for a broker that has failed to answer before. The measured time cannot end while a sample waits.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The usage of all brokers over the measured rounds.
#[derive(Default)]
pub(super) struct Accounts {
    pub brokers: Vec<Account>,
    /// `None` outside the measured time.
    sampled_at: Option<Instant>,
}

pub(super) struct Account {
    pub node_id: String,
    admin: SocketAddr,
    pub usage: Usage,
    /// The broker's last answer in this round.
    last: Option<Usage>,
    restarts: u32,
    /// Why the broker did not answer, the last time that it did not.
    failure: Option<String>,
}

impl Account {
    fn sample(&mut self) {
        let timeout = match self.failure {
            Some(_) => SHORT_TIMEOUT,
            None => admin::TIMEOUT,
        };
        match admin::status(self.admin, timeout) {
            Ok(status) => self.on_sample(Usage::read(&status)),
            Err(error) => self.failure = Some(error.to_string()),
        }
    }

    fn on_sample(&mut self, sample: Usage) {
        if let Some(mut last) = self.last.take() {
            if sample.seconds < last.seconds || sample.cpu_s < last.cpu_s {
                self.restarts += 1;
                last = Usage::default();
            }
            self.usage.add(&last, &sample);
        }
        self.last = Some(sample);
    }

    fn warning(&self) -> Option<String> {
        let cause = match (self.restarts, &self.failure) {
            (0, None) => return None,
            (0, Some(why)) => format!("did not always answer ({why})"),
            (1, _) => "restarted".into(),
            (restarts, _) => format!("restarted {restarts} times"),
        };
        let node = &self.node_id;
        Some(format!(
            "{node} {cause}, so its figures lack a part of the run"
        ))
    }
}

impl Accounts {
    pub(super) fn new(admins: &[(String, SocketAddr)]) -> Self {
        let account = |(node_id, admin): &(String, SocketAddr)| Account {
            node_id: node_id.clone(),
            admin: *admin,
            usage: Usage::default(),
            last: None,
            restarts: 0,
            failure: None,
        };
        Self {
            brokers: admins.iter().map(account).collect(),
            sampled_at: None,
        }
    }

    pub(super) fn on_edge(&mut self, edge: Edge) {
        self.sample();
        if edge == Edge::End {
            self.sampled_at = None;
            self.brokers
                .iter_mut()
                .for_each(|broker| broker.last = None);
        }
    }

    /// Call this several times a second if brokers may restart.
    pub(super) fn on_tick(&mut self) {
        if self
            .sampled_at
            .is_some_and(|at| at.elapsed() >= SAMPLE_PERIOD)
        {
            self.sample();
        }
    }

    /// Asks all brokers at once, so that a silent one does not delay the others' samples.
    fn sample(&mut self) {
        std::thread::scope(|scope| {
            for broker in &mut self.brokers {
                scope.spawn(|| broker.sample());
            }
        });
        self.sampled_at = Some(Instant::now());
    }

    /// One for each broker whose usage is incomplete.
    pub(super) fn warnings(&self) -> Vec<String> {
        self.brokers.iter().filter_map(Account::warning).collect()
    }

    pub(super) fn usages(&self) -> impl Iterator<Item = &Usage> {
        self.brokers.iter().map(|broker| &broker.usage)
    }
}

/// A broker's resource usage: since its start, or summed over the measured rounds.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Usage {
    cpu_s: f64,
    max_rss_bytes: u64,
    fsyncs: u64,
    appended_bytes: u64,
    /// Records in all commit groups.
    group_records: u64,
    /// Acknowledged publishes of clients: those stored here, and those forwarded.
    pub publishes: [u64; 2],
    seconds: f64,
    /// Empty for a release that does not report how busy its cores are.
    cores: Vec<CoreUsage>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct CoreUsage {
    busy_s: f64,
    disk_busy_s: f64,
    cpu_wait_s: f64,
    congested_s: f64,
    /// Like the next field, `None` for a release that does not count these waits.
    depth_wait_s: Option<f64>,
    device_wait_s: Option<f64>,
    clients: u64,
}

impl CoreUsage {
    fn read(core: &CoreReport) -> Self {
        Self {
            busy_s: core.busy_s,
            disk_busy_s: core.snapshot.storage.busy_s,
            cpu_wait_s: core.cpu_wait_s,
            congested_s: core.congested_s,
            depth_wait_s: core.snapshot.storage.queue_depth_wait_s,
            device_wait_s: core.snapshot.storage.device_queue_wait_s,
            clients: core.snapshot.client_connections,
        }
    }
}

impl Usage {
    fn read(status: &BrokerStatus) -> Self {
        let reports = status.cores.iter().map_while(|core| core.report.as_ref());
        Self {
            cpu_s: status.process.cpu_s,
            max_rss_bytes: status.process.max_rss_bytes,
            fsyncs: status.storage.fsyncs,
            appended_bytes: status.storage.appended_bytes,
            group_records: status.metric("storage_group_records_sum"),
            publishes: ["publishes_acked.local", "publishes_acked.forwarded"]
                .map(|name| status.metric(name)),
            seconds: status.uptime_s,
            cores: reports.map(CoreUsage::read).collect(),
        }
    }

    /// Adds the usage between two samples.
    fn add(&mut self, from: &Usage, to: &Usage) {
        self.cpu_s += (to.cpu_s - from.cpu_s).max(0.0);
        self.max_rss_bytes = self.max_rss_bytes.max(to.max_rss_bytes);
        self.fsyncs += to.fsyncs.saturating_sub(from.fsyncs);
        self.appended_bytes += to.appended_bytes.saturating_sub(from.appended_bytes);
        self.group_records += to.group_records.saturating_sub(from.group_records);
        for (at, sum) in self.publishes.iter_mut().enumerate() {
            *sum += to.publishes[at].saturating_sub(from.publishes[at]);
        }
        self.seconds += (to.seconds - from.seconds).max(0.0);
        self.cores.resize(to.cores.len(), CoreUsage::default());
        for (core, (sum, to)) in self.cores.iter_mut().zip(&to.cores).enumerate() {
            let from = from.cores.get(core).copied().unwrap_or_default();
            sum.busy_s += (to.busy_s - from.busy_s).max(0.0);
            sum.disk_busy_s += (to.disk_busy_s - from.disk_busy_s).max(0.0);
            sum.cpu_wait_s += (to.cpu_wait_s - from.cpu_wait_s).max(0.0);
            sum.congested_s += (to.congested_s - from.congested_s).max(0.0);
            let grown = |sum: Option<f64>, from: Option<f64>, to: Option<f64>| {
                Some(sum.unwrap_or(0.0) + (to? - from.unwrap_or(0.0)).max(0.0))
            };
            sum.depth_wait_s = grown(sum.depth_wait_s, from.depth_wait_s, to.depth_wait_s);
            sum.device_wait_s = grown(sum.device_wait_s, from.device_wait_s, to.device_wait_s);
            sum.clients = sum.clients.max(from.clients).max(to.clients);
        }
    }

    /// How busy each core was. `loaded_s` replaces the broker's own time if the load paused in between.
    pub(super) fn cores(&self, node_id: &str, loaded_s: Option<f64>) -> Vec<CoreLoad> {
        let per_second = |total_s: f64| total_s / loaded_s.unwrap_or(self.seconds).max(1e-9);
        let share = |busy_s: f64| per_second(busy_s).min(1.0);
        let load = |(core, it): (usize, &CoreUsage)| CoreLoad {
            node_id: node_id.to_owned(),
            core,
            busy: share(it.busy_s),
            disk_busy: share(it.disk_busy_s),
            cpu_wait: share(it.cpu_wait_s),
            congested: share(it.congested_s),
            depth_waiting: it.depth_wait_s.map(per_second),
            device_waiting: it.device_wait_s.map(per_second),
            commit_bytes: self.group_bytes().unwrap_or(0),
            clients: it.clients,
        };
        self.cores.iter().enumerate().map(load).collect()
    }

    /// Mean bytes per commit group; `None` if none was written.
    pub(super) fn group_bytes(&self) -> Option<u64> {
        self.appended_bytes.checked_div(self.fsyncs)
    }

    /// The broker's entry in the benchmark report. `records` and `bytes` count the whole cluster's measured publishes.
    pub(super) fn report(
        &self,
        node_id: &str,
        role: &str,
        records: u64,
        bytes: u64,
    ) -> BrokerAccount {
        let ratio = |total: f64, count: f64| if count > 0.0 { total / count } else { 0.0 };
        BrokerAccount {
            node_id: node_id.to_string(),
            role: role.to_string(),
            cpu_s: self.cpu_s,
            max_rss_bytes: self.max_rss_bytes,
            fsyncs: self.fsyncs,
            appended_bytes: self.appended_bytes,
            commit_group_records_mean: ratio(self.group_records as f64, self.fsyncs as f64),
            cpu_s_per_million_records: ratio(self.cpu_s, records as f64 / 1e6),
            cpu_s_per_gb: ratio(self.cpu_s, bytes as f64 / 1e9),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use felix_uring_engine::metrics::MetricsHub;
    use felix_uring_server::admin::{NodeInfo, SharedState};

    #[test]
    fn usage_is_summed_over_a_restart() {
        let mut accounts = Accounts::new(&[("n1".into(), ([127, 0, 0, 1], 0).into())]);
        for (seconds, fsyncs) in [(100.0, 70), (105.0, 80), (2.0, 3), (7.0, 9)] {
            accounts.brokers[0].on_sample(Usage {
                seconds,
                fsyncs,
                ..Usage::default()
            });
        }
        assert_eq!(accounts.brokers[0].usage.fsyncs, 10 + 9);
        assert!(accounts.warnings()[0].starts_with("n1 restarted"));
    }

    #[test]
    fn the_status_of_a_broker_is_read() {
        let state = SharedState::new(NodeInfo::default(), MetricsHub::with_cores(1));
        let core = state.metrics().core(0).unwrap();
        let before = Usage::read(&state.status());
        core.storage_commits.add(4);
        core.storage_appended_bytes.add(64 << 10);
        core.storage_group_records_sum.add(400);
        let after = Usage::read(&state.status());
        assert!(after.max_rss_bytes > 0 && after.cpu_s > 0.0);
        let mut account = Usage::default();
        account.add(&before, &after);
        account.add(&before, &after);
        let report = account.report("n1", "owner", 2_000_000, 1_000_000_000);
        assert_eq!((report.fsyncs, report.appended_bytes), (8, 128 << 10));
        assert_eq!(report.commit_group_records_mean, 100.0);
        assert_eq!(account.group_bytes(), Some(16 << 10));
        assert_eq!(report.cpu_s_per_million_records * 2.0, report.cpu_s);
    }
}
