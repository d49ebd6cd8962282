//! `status`: what running brokers say about themselves.

mod page;
mod rates;

use std::io::Write;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

use clap::Args;
use felix_uring_protocol::exit::{CommandError, Exit, output_error};
use felix_uring_protocol::units::{parse_duration, time_flag};
use felix_uring_server::admin::health::problems;
use felix_uring_server::admin::{AdminClient, BrokerStatus, HttpError, HttpResponse};
use felix_uring_server::config::EtcdArgs;
use felix_uring_server::logging::one_line;
use felix_uring_server::tls::served::{ClientTrust, ServedCertificate};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::client_trust::{FITS_NONE, RENEWAL_PATIENCE, TrustArgs};
use page::{caught_up_text, lag_text, ready_text, status_text};
pub(super) use page::{fill, items, shard_name, table};

const RETRY_PERIOD: Duration = Duration::from_millis(200);
/// What `--lag` allows the cores beyond `--timeout-ms`: they answer once a second.
const LAG_PATIENCE: Duration = Duration::from_secs(5);
/// A little more than the time between two reports of a core.
const REPORT_AGE: Duration = Duration::from_millis(1100);

/// Sleeps until the brokers' reports are newer than the command. An older one may not show a restart just before it.
pub(super) fn await_fresh_reports(timeout: Duration) {
    std::thread::sleep(REPORT_AGE.min(timeout));
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    # Every broker of the cluster in etcd that FELIX_CATALOG names\n  \
    felix-uring status\n\n  \
    # One broker, for people\n  \
    felix-uring status 127.0.0.1:5002\n\n  \
    # Wait in a script until nothing is wrong\n  \
    felix-uring status 127.0.0.1:5002 --wait --timeout 2m\n\n  \
    # Wait for a restarted broker before the next one is stopped\n  \
    felix-uring status 127.0.0.1:5002 --caught-up --wait\n\n  \
    # Bytes appended by each broker of a cluster\n  \
    felix-uring status 127.0.0.1:5002 10.0.0.2:5002 --json | jq .storage.appended_bytes")]
pub(super) struct StatusArgs {
    /// Admin address of a broker, host:port or a URL; may be repeated [default: every broker of the catalog in etcd]
    #[arg(value_name = "ADDR")]
    addrs: Vec<String>,
    /// Only ask whether the broker takes work: status 0 when every one does, 1 when one does not
    #[arg(long)]
    ready: bool,
    /// Only ask whether the broker is ready and has caught up, since its start, with the leaders that it can reach
    #[arg(long, conflicts_with_all = ["ready", "check", "lag", "allow_lag_after"])]
    caught_up: bool,
    /// Exit with 1 if anything needs attention, such as a failed, leaderless or under-replicated shard, or a
    /// certificate that clients refuse. Only a shard's leader sees its followers lag, so name every broker
    #[arg(long, conflicts_with = "ready")]
    check: bool,
    /// Ask again until --check, or --ready or --caught-up if given, passes
    #[arg(long)]
    wait: bool,
    /// How long --wait waits
    #[arg(long, value_name = "TIME", default_value = "30m", requires = "wait", value_parser = parse_duration)]
    timeout: Duration,
    /// After waiting this long, accept followers that only lag, as they do for good under more load than the links carry
    #[arg(long, value_name = "TIME", requires = "wait", conflicts_with = "ready", value_parser = parse_duration)]
    allow_lag_after: Option<Duration>,
    /// List followers, consumer groups and the slowest subscribers with their lag
    #[arg(long, conflicts_with_all = ["ready", "check", "wait"])]
    lag: bool,
    /// Print one JSON object a broker and line
    #[arg(long)]
    json: bool,
    /// Give up on a request after this many milliseconds
    #[arg(long, default_value_t = 3000, value_name = "MS", value_parser = time_flag(1, 600_000))]
    timeout_ms: u64,
    #[command(flatten)]
    catalog: EtcdArgs,
    #[command(flatten)]
    trust: TrustArgs,
}

/// What one broker has answered.
enum Answer {
    /// Its `/status`, whose `problems` grow when it is compared with the other brokers. The JSON is printed as it
    /// came, with any fields of a later release.
    Status(Box<BrokerStatus>, Map<String, Value>),
    /// The line for `--ready`, `--caught-up` or `--lag`, and whether the broker has passed.
    Line(String, bool),
}

impl Answer {
    fn has_passed(&self) -> bool {
        match self {
            Self::Status(status, _) => status.problems.is_empty(),
            Self::Line(_, has_passed) => *has_passed,
        }
    }

    fn into_text(self, as_json: bool, later: Option<&BrokerStatus>) -> String {
        match self {
            Self::Status(status, mut json) if as_json => {
                json.insert("problems".to_owned(), status.problems.into());
                Value::Object(json).to_string()
            }
            Self::Status(status, _) => status_text(&status, later),
            Self::Line(line, _) => line,
        }
    }
}

/// The admin port of one broker.
struct Port<'a> {
    client: &'a AdminClient,
    host: &'a str,
    addr: SocketAddr,
    /// All addresses of `host`, of which `addr` is the first.
    addrs: Vec<SocketAddr>,
    timeout: Duration,
}

fn unreachable(error: HttpError) -> CommandError {
    CommandError::new(Exit::Unreachable, error)
}

impl Port<'_> {
    fn get(&self, path: &str) -> Result<HttpResponse, CommandError> {
        let answer = self
            .client
            .get_from_any(self.host, &self.addrs, path, self.timeout)
            .map_err(unreachable)?;
        match answer.refusal() {
            Some(why) => Err(CommandError::new(
                Exit::Refused,
                format!("{} refuses: {}", self.addr, one_line(why)),
            )),
            None => Ok(answer),
        }
    }
}

/// Asks each broker in turn; the first that cannot be asked decides the exit status, after all
/// have been tried.
pub(super) fn run(args: &StatusArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let (addrs, admin) = if args.addrs.is_empty() {
        crate::manage::admin_ports(&args.catalog)?
    } else {
        (args.addrs.clone(), args.catalog.admin.clone())
    };
    let client = AdminClient::new(&admin).map_err(CommandError::usage)?;
    let timeout = Duration::from_millis(args.timeout_ms);
    let ports = addrs
        .iter()
        .map(|text| resolve(&client, text, timeout))
        .collect::<Result<Vec<_>, _>>()?;
    let started = Instant::now();
    let is_probe = args.ready || args.caught_up;
    let is_judged = is_probe || args.check || args.wait;
    let trust = (is_judged && !is_probe).then(|| args.trust.load());
    let trust = trust.transpose()?;
    if args.wait && !is_probe {
        await_fresh_reports(args.timeout);
    }
    let answers = loop {
        let allows_lag = (args.allow_lag_after).is_some_and(|after| started.elapsed() >= after);
        let answers = ports.iter().map(|port| one(args, port, allows_lag));
        let mut answers: Vec<_> = answers.collect();
        if let Some(trust) = &trust {
            let served = add_refused_certificates(&mut answers, trust);
            if args.wait
                && started.elapsed() >= RENEWAL_PATIENCE
                && trust.fits_none(&served, super::now_s())
            {
                tracing::warn!("{FITS_NONE}");
                break answers;
            }
        }
        let has_passed = answers
            .iter()
            .all(|answer| answer.as_ref().is_ok_and(Answer::has_passed));
        let is_refused = answers
            .iter()
            .any(|it| matches!(it, Err(error) if error.exit == Exit::Refused));
        if !args.wait || has_passed || is_refused || started.elapsed() >= args.timeout {
            break answers;
        }
        std::thread::sleep(RETRY_PERIOD);
    };
    let mut exit = Exit::Done;
    let mut problems = Vec::new();
    // Scripts and checks are not kept waiting for rates.
    let has_rates =
        |answer: &_| !args.json && !is_judged && matches!(answer, Ok(Answer::Status(..)));
    if answers.iter().any(has_rates) {
        std::thread::sleep(REPORT_AGE);
    }
    for (answer, port) in answers.into_iter().zip(&ports) {
        let later = match has_rates(&answer).then(|| one(args, port, false)) {
            Some(Ok(Answer::Status(status, _))) => Some(status),
            _ => None,
        };
        match answer {
            Ok(answer) => {
                if is_judged && !answer.has_passed() && exit == Exit::Done {
                    exit = Exit::Failed;
                }
                let text = answer.into_text(args.json, later.as_deref());
                writeln!(out, "{text}").map_err(output_error)?;
            }
            Err(error) => {
                exit = error.exit;
                problems.push(error.message);
            }
        }
    }
    if problems.is_empty() {
        Ok(exit)
    } else {
        Err(CommandError::new(exit, problems.join("\n")))
    }
}

/// Adds a problem to the status of each broker whose certificate clients would refuse. Returns all certificates.
fn add_refused_certificates(
    answers: &mut [Result<Answer, CommandError>],
    trust: &ClientTrust,
) -> Vec<ServedCertificate> {
    let mut statuses = Vec::from_iter(answers.iter_mut().filter_map(|answer| match answer {
        Ok(Answer::Status(status, _)) => Some(status),
        _ => None,
    }));
    let served = statuses
        .iter()
        .filter_map(|status| ServedCertificate::from_status(status));
    let served = Vec::from_iter(served);
    for (node, message) in trust.refusals(&served, super::now_s()) {
        let status = statuses.iter_mut().find(|status| status.node_id == node);
        if let Some(status) = status {
            status.problems.push(message);
        }
    }
    served
}

fn resolve<'a>(
    client: &'a AdminClient,
    text: &'a str,
    timeout: Duration,
) -> Result<Port<'a>, CommandError> {
    let host = client.host_of(text).map_err(CommandError::usage)?;
    host.to_socket_addrs()
        .ok()
        .and_then(|found| {
            let addrs = Vec::from_iter(found);
            Some(Port {
                client,
                host,
                addr: *addrs.first()?,
                addrs,
                timeout,
            })
        })
        .ok_or_else(|| {
            CommandError::usage(format!(
                "{text:?} is not an address; write host:port, for example 127.0.0.1:5002"
            ))
        })
}

fn one(args: &StatusArgs, port: &Port, allows_lag: bool) -> Result<Answer, CommandError> {
    let addr = port.addr;
    if args.ready {
        let answer = port.get("/ready")?;
        let ready = answer.status == 200;
        let value: Value = serde_json::from_str(&answer.body)
            .unwrap_or_else(|_| json!({ "ready": ready, "reasons": [answer.body.trim()] }));
        let line = if args.json {
            value.to_string()
        } else {
            ready_text(addr, ready, &value)
        };
        return Ok(Answer::Line(line, ready));
    }
    if args.caught_up {
        return ask_caught_up(port, args.json);
    }
    if args.lag {
        let lag = fetch_lag(port)?;
        return Ok(Answer::Line(
            if args.json {
                lag.to_string()
            } else {
                lag_text(&lag)
            },
            true,
        ));
    }
    let answer = port.get("/status")?;
    let no_status = |_| {
        unreachable(HttpError::NotHttp {
            addr,
            why: "/status is not JSON: is this a broker's admin address?",
        })
    };
    let json: Map<String, Value> = serde_json::from_str(&answer.body).map_err(no_status)?;
    let mut status = BrokerStatus::deserialize(&json).map_err(no_status)?;
    status.problems = if allows_lag {
        problems(&without_lag(&status))
    } else {
        problems(&status)
    };
    Ok(Answer::Status(Box::new(status), json))
}

fn ask_caught_up(port: &Port, as_json: bool) -> Result<Answer, CommandError> {
    let addr = port.addr;
    let answer = port.get("/caught-up")?;
    let value: Value = serde_json::from_str(&answer.body).map_err(|_| {
        unreachable(HttpError::NotHttp {
            addr,
            why: "/caught-up is not JSON: is this a broker's admin address?",
        })
    })?;
    let line = if as_json {
        value.to_string()
    } else {
        caught_up_text(addr, &value)
    };
    Ok(Answer::Line(line, value["caught_up"] == true))
}

/// The status that the broker would have if the followers that only lag had caught up.
fn without_lag(status: &BrokerStatus) -> BrokerStatus {
    let mut status = status.clone();
    let lagging = status.metric("shards_lagging");
    if let Some(gauge) = status.metrics.get_mut("shards_under_replicated") {
        *gauge = gauge.saturating_sub(lagging);
    }
    status
}

fn fetch_lag(port: &Port) -> Result<Value, CommandError> {
    let (addr, timeout) = (port.addr, port.timeout);
    let (started, patience) = (Instant::now(), timeout + LAG_PATIENCE);
    let mut last = Err(HttpError::Timeout {
        addr,
        timeout_ms: patience.as_millis() as u64,
    });
    while started.elapsed() < patience {
        let answer = port.get("/lag")?;
        match serde_json::from_str::<Value>(&answer.body) {
            Ok(lag) if lag["shards_loading"] == 0 => return Ok(lag),
            Ok(partial) => last = Ok(partial),
            Err(_) if answer.status == 202 => {}
            Err(_) => {
                return Err(unreachable(HttpError::NotHttp {
                    addr,
                    why: "/lag is not JSON: is this a broker's admin address?",
                }));
            }
        }
        std::thread::sleep(RETRY_PERIOD);
    }
    last.map_err(unreachable)
}

#[cfg(test)]
mod tests {
    use felix_uring_engine::metrics::MetricsHub;
    use felix_uring_server::admin::{AdminServer, NodeInfo, ShardFailure, SharedState};

    use super::*;

    fn ask(addr: &str, ready: bool, json: bool) -> (Result<Exit, CommandError>, String) {
        let args = StatusArgs {
            addrs: vec![addr.to_string()],
            ready,
            json,
            timeout_ms: 3000,
            caught_up: false,
            check: false,
            wait: false,
            timeout: Duration::ZERO,
            allow_lag_after: None,
            lag: false,
            catalog: EtcdArgs::default(),
            trust: TrustArgs::default(),
        };
        let mut out = Vec::new();
        let result = run(&args, &mut out);
        (result, String::from_utf8(out).unwrap())
    }

    #[test]
    fn allowing_lag_excuses_no_follower_that_is_down() {
        let count = |lagging: u64| {
            let metrics = json!({
                "shards_without_quorum": 0, "shards_under_replicated": 5, "shards_lagging": lagging,
            });
            let status =
                BrokerStatus::deserialize(json!({ "state": "ready", "metrics": metrics })).unwrap();
            [
                problems(&status).len(),
                problems(&without_lag(&status)).len(),
            ]
        };
        assert_eq!([count(5), count(4)], [[1, 0], [1, 1]]);
    }

    #[test]
    fn a_broker_is_asked_and_its_failures_shown() {
        let info = NodeInfo {
            node_id: "n1".into(),
            cores: 1,
            ..NodeInfo::default()
        };
        let state = SharedState::new(info, MetricsHub::with_cores(1));
        let server = AdminServer::start(([127, 0, 0, 1], 0).into(), state.clone()).unwrap();
        let addr = server.local_addr().to_string();

        let (result, text) = ask(&addr, true, false);
        assert_eq!(result.unwrap(), Exit::Failed);
        assert!(text.contains("not ready: the broker is starting"), "{text}");

        state.release_start();
        state.publish_core(
            0,
            felix_uring_server::admin::CoreSnapshot {
                phase: "serving".into(),
                failures: vec![ShardFailure {
                    shard: "stream:t/n/s#0".into(),
                    error: "a flush failed".into(),
                    remedy: "replace the disk".into(),
                }],
                ..Default::default()
            },
        );
        assert_eq!(ask(&addr, true, true).0.unwrap(), Exit::Done);
        let (_, text) = ask(&addr, false, false);
        assert!(
            text.contains("n1  DEGRADED") && !text.contains("ready"),
            "{text}"
        );
        assert!(text.contains("core 0      serving"), "{text}");
        assert!(text.contains("stream/t/n/s/0: a flush failed; replace the disk"));
        let (_, json) = ask(&addr, false, true);
        assert!(serde_json::from_str::<Value>(&json).is_ok(), "{json}");

        let mut failed = felix_uring_server::admin::CoreSnapshot::default();
        failed.storage.failure = Some("a flush failed".into());
        state.publish_core(0, failed);
        let (result, text) = ask(&addr, true, false);
        assert_eq!(result.unwrap(), Exit::Failed);
        let why = "not ready: the log of core 0 has failed and takes no writes until a restart";
        assert!(text.contains(why), "{text}");
    }

    #[test]
    fn nobody_there_is_status_3_and_nonsense_status_2() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        drop(listener);
        assert_eq!(
            ask(&addr, false, false).0.unwrap_err().exit,
            Exit::Unreachable
        );
        assert_eq!(
            ask("nonsense", false, false).0.unwrap_err().exit,
            Exit::Usage
        );
    }
}
