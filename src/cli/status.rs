//! `status`: what running brokers say about themselves.

mod page;

use std::io::Write;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{json, Value};

use super::exit::{output_error, CommandError, Exit};
use crate::admin::health::problems;
use crate::admin::{get, HttpError};
use crate::units::{parse_duration, time_flag};
pub(super) use page::{fill, table};
use page::{lag_text, ready_text, status_text};

const RETRY_PERIOD: Duration = Duration::from_millis(200);
/// What `--lag` allows the cores beyond `--timeout-ms`: they answer once a second.
const LAG_PATIENCE: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    # One broker, for people\n  \
    felix-uring status 127.0.0.1:5002\n\n  \
    # Wait in a script until nothing is wrong\n  \
    felix-uring status 127.0.0.1:5002 --wait --timeout 2m\n\n  \
    # Bytes appended by each broker of a cluster\n  \
    felix-uring status 127.0.0.1:5002 10.0.0.2:5002 --json | jq .storage.appended_bytes")]
pub struct StatusArgs {
    /// Admin address of a broker, host:port or http://host:port; may be repeated
    #[arg(required = true, value_name = "ADDR")]
    addrs: Vec<String>,
    /// Only ask whether the broker takes work: status 0 when every one does, 1 when one does not
    #[arg(long)]
    ready: bool,
    /// Exit with 1 if anything needs attention, such as a failed, leaderless or under-replicated shard. Only a
    /// shard's leader sees its followers lag, so name every broker
    #[arg(long, conflicts_with = "ready")]
    check: bool,
    /// Ask again until --check, or --ready if given, passes
    #[arg(long)]
    wait: bool,
    /// How long --wait waits
    #[arg(long, value_name = "TIME", default_value = "30m", requires = "wait", value_parser = parse_duration)]
    timeout: Duration,
    /// List followers, consumer groups and the slowest subscribers with their lag
    #[arg(long, conflicts_with_all = ["ready", "check", "wait"])]
    lag: bool,
    /// Print one JSON object a broker and line
    #[arg(long)]
    json: bool,
    /// Give up on a request after this many milliseconds
    #[arg(long, default_value_t = 3000, value_name = "MS", value_parser = time_flag(1, 600_000))]
    timeout_ms: u64,
}

/// Asks each broker in turn; the first that cannot be asked decides the exit status, after all
/// have been tried.
pub fn run(args: &StatusArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let addrs = args
        .addrs
        .iter()
        .map(|text| resolve(text))
        .collect::<Result<Vec<_>, _>>()?;
    let timeout = Duration::from_millis(args.timeout_ms);
    let (started, is_judged) = (Instant::now(), args.ready || args.check || args.wait);
    let answers = loop {
        let answers: Vec<_> = addrs.iter().map(|addr| one(args, *addr, timeout)).collect();
        let has_passed = answers.iter().all(|it| matches!(it, Ok((_, true))));
        if !args.wait || has_passed || started.elapsed() >= args.timeout {
            break answers;
        }
        std::thread::sleep(RETRY_PERIOD);
    };
    let mut exit = Exit::Done;
    let mut problems = Vec::new();
    for answer in answers {
        match answer {
            Ok((line, has_passed)) => {
                writeln!(out, "{line}").map_err(output_error)?;
                if is_judged && !has_passed && exit == Exit::Done {
                    exit = Exit::Failed;
                }
            }
            Err(error) => {
                exit = Exit::Unreachable;
                problems.push(error.to_string());
            }
        }
    }
    if problems.is_empty() {
        Ok(exit)
    } else {
        Err(CommandError::new(exit, problems.join("\n")))
    }
}

fn resolve(text: &str) -> Result<SocketAddr, CommandError> {
    let url = text.trim().trim_start_matches("http://");
    let host = url.split_once('/').map_or(url, |(host, _)| host);
    host.to_socket_addrs()
        .ok()
        .and_then(|mut found| found.next())
        .ok_or_else(|| {
            CommandError::usage(format!(
                "{text:?} is not an address; write host:port, for example 127.0.0.1:5002"
            ))
        })
}

fn one(
    args: &StatusArgs,
    addr: SocketAddr,
    timeout: Duration,
) -> Result<(String, bool), HttpError> {
    if args.ready {
        let answer = get(addr, "/ready", timeout)?;
        let ready = answer.status == 200;
        let value: Value = serde_json::from_str(&answer.body)
            .unwrap_or_else(|_| json!({ "ready": ready, "reasons": [answer.body.trim()] }));
        let line = if args.json {
            value.to_string()
        } else {
            ready_text(addr, ready, &value)
        };
        return Ok((line, ready));
    }
    if args.lag {
        let lag = fetch_lag(addr, timeout)?;
        return Ok((
            if args.json {
                lag.to_string()
            } else {
                lag_text(&lag)
            },
            true,
        ));
    }
    let answer = get(addr, "/status", timeout)?;
    let mut value = serde_json::from_str(&answer.body)
        .map(Value::Object)
        .map_err(|_| HttpError::NotHttp {
            addr,
            why: "/status is not JSON: is this a broker's admin address?",
        })?;
    let problems = problems(&value);
    value["problems"] = json!(problems);
    let line = if args.json {
        value.to_string()
    } else {
        status_text(&value)
    };
    Ok((line, problems.is_empty()))
}

fn fetch_lag(addr: SocketAddr, timeout: Duration) -> Result<Value, HttpError> {
    let (started, patience) = (Instant::now(), timeout + LAG_PATIENCE);
    let mut last = Err(HttpError::Timeout {
        addr,
        timeout_ms: patience.as_millis() as u64,
    });
    while started.elapsed() < patience {
        let answer = get(addr, "/lag", timeout)?;
        match serde_json::from_str::<Value>(&answer.body) {
            Ok(lag) if lag["shards_loading"] == 0 => return Ok(lag),
            Ok(partial) => last = Ok(partial),
            Err(_) if answer.status == 202 => {}
            Err(_) => {
                return Err(HttpError::NotHttp {
                    addr,
                    why: "/lag is not JSON: is this an older release?",
                })
            }
        }
        std::thread::sleep(RETRY_PERIOD);
    }
    last
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::{AdminServer, NodeInfo, ShardFailure, SharedState};
    use crate::metrics::MetricsHub;

    fn ask(addr: &str, ready: bool, json: bool) -> (Result<Exit, CommandError>, String) {
        let args = StatusArgs {
            addrs: vec![addr.to_string()],
            ready,
            json,
            timeout_ms: 3000,
            check: false,
            wait: false,
            timeout: Duration::ZERO,
            lag: false,
        };
        let mut out = Vec::new();
        let result = run(&args, &mut out);
        (result, String::from_utf8(out).unwrap())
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
            crate::admin::CoreSnapshot {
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

        let mut failed = crate::admin::CoreSnapshot::default();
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
