//! What a broker does in a second, from the counters of two of its answers.

use felix_uring_server::admin::BrokerStatus;

use super::page::mebibytes;

/// Two reports of a core that seem closer than this are the same one.
const SAME_REPORT_S: f64 = 0.25;

/// The names and texts of the page's lines. There are none if the broker has restarted in between.
pub(super) fn rate_lines(
    earlier: &BrokerStatus,
    later: &BrokerStatus,
) -> Vec<(&'static str, String)> {
    let seconds = later.uptime_s - earlier.uptime_s;
    if seconds <= 0.0 || later.pid != earlier.pid {
        return Vec::new();
    }
    let rate = |name| later.metric(name).saturating_sub(earlier.metric(name)) as f64 / seconds;
    let served = format!(
        "{:.0} records/s  {}/s published  {:.0} forwards/s  {:.0} records/s delivered  {:.0} cache requests/s",
        rate("published_records"),
        mebibytes(rate("published_bytes") as u64),
        rate("forwards_sent"),
        rate("delivered_records") + rate("group_delivered"),
        rate("cache_requests"),
    );
    let mut lines = vec![("clients", served)];
    lines.extend(disk_rates(earlier, later).map(|text| ("writing", text)));
    lines
}

/// A core reports its storage's counters only about once a second, so they are divided by the time between its reports.
fn disk_rates(earlier: &BrokerStatus, later: &BrokerStatus) -> Option<String> {
    let (mut records, mut bytes, mut commits) = (0.0, 0.0, 0.0);
    for (before, after) in earlier.cores.iter().zip(&later.cores) {
        let (before, after) = before.report.as_ref().zip(after.report.as_ref())?;
        let aged_s = (after.age_ms as f64 - before.age_ms as f64) / 1e3;
        let seconds = later.uptime_s - earlier.uptime_s - aged_s;
        if seconds < SAME_REPORT_S {
            return None;
        }
        let rate = |before: u64, after: u64| after.saturating_sub(before) as f64 / seconds;
        let (before, after) = (&before.snapshot.storage, &after.snapshot.storage);
        records += rate(before.records, after.records);
        bytes += rate(before.appended_bytes, after.appended_bytes);
        commits += rate(before.commits, after.commits);
    }
    let bytes = mebibytes(bytes as u64);
    Some(format!(
        "{records:.0} records/s  {bytes}/s in {commits:.0} commits/s"
    ))
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::json;

    use super::*;

    fn status(uptime_s: f64, age_ms: u64, records: u64) -> BrokerStatus {
        let storage =
            json!({ "records": records, "appended_bytes": records << 20, "commits": records / 2 });
        let core = json!({
            "core": 0, "phase": "serving", "age_ms": age_ms, "shard_count": 1, "busy_percent": 0,
            "busy_s": 0.0, "cpu_wait_s": 0.0, "congested_s": 0.0, "storage": storage,
        });
        let metrics = json!({ "published_records": records, "delivered_records": records, "group_delivered": records });
        let status = json!({ "uptime_s": uptime_s, "metrics": metrics, "cores": [core] });
        BrokerStatus::deserialize(status).unwrap()
    }

    #[test]
    fn each_counter_is_divided_by_the_time_between_its_readings() {
        let earlier = status(10.0, 900, 100);
        let lines = rate_lines(&earlier, &status(11.25, 150, 600));
        assert!(lines[0].1.starts_with("400 records/s"), "{lines:?}");
        assert!(lines[0].1.contains("800 records/s delivered"), "{lines:?}");
        assert_eq!(lines[1].1, "250 records/s  250.0 MiB/s in 125 commits/s");

        let unreported = rate_lines(&earlier, &status(11.25, 2150, 100));
        assert_eq!(unreported.len(), 1);
        assert!(rate_lines(&earlier, &status(0.5, 0, 0)).is_empty());
    }
}
