//! Checks between settings whose values are valid alone but not together.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use felix_uring_protocol::limits::MAX_INTERNAL_BODY_BYTES;
use storage_uring::datadir::Layout;

use super::dirs::DEFAULT_DATA_DIR;
use super::error::ConfigError;
use super::gather::{Values, about};
use super::model::Config;

/// Bytes of a frame's header, in both the client and the internal protocol.
const FRAME_HEADER_BYTES: u64 = 12;
/// Writes and segments are aligned to this.
const BLOCK_BYTES: u64 = 4096;

/// Collects configuration errors. Each quotes the setting's value and says where it was set.
struct Rules<'a> {
    values: &'a Values,
    errors: Vec<ConfigError>,
}

impl Rules<'_> {
    fn require(&mut self, holds: bool, key: &str, rule: String, remedy: impl Into<String>) {
        if !holds {
            self.errors
                .push(about(self.values, key, &rule, &remedy.into()));
        }
    }
}

/// Checks the values of a configuration against each other.
pub(super) fn check(config: &Config) -> Vec<ConfigError> {
    let mut rules = Rules {
        values: &config.values,
        errors: Vec::new(),
    };
    check_addresses(config, &mut rules);
    check_storage(config, &mut rules);
    check_peer(config, &mut rules);
    check_client(config, &mut rules);
    rules.errors
}

/// Whether two listeners conflict: the same port, on the same address or a wildcard. Port 0 is
/// chosen by the system and never conflicts.
fn clash(a: SocketAddr, b: SocketAddr) -> bool {
    let same_ip = a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() != 0 && a.port() == b.port() && same_ip
}

fn check_addresses(config: &Config, rules: &mut Rules) {
    let listeners = [
        ("client-listen", config.client_listen),
        ("internal-listen", config.internal_listen),
        ("admin-listen", config.admin_listen),
    ];
    for (at, (key, address)) in listeners.iter().enumerate() {
        for (other_key, other) in &listeners[..at] {
            let rule = format!("must differ from {other_key} = {other}");
            rules.require(
                !clash(*address, *other),
                key,
                rule,
                "give each listener a port of its own",
            );
        }
    }
}

fn check_storage(config: &Config, rules: &mut Rules) {
    let storage = &config.storage;
    let commit = storage.commit_max_bytes as u64;
    let blocks = [
        ("segment-bytes", storage.segment_bytes),
        ("commit-max-bytes", commit),
    ];
    for (key, bytes) in blocks {
        let rule = format!("must be a multiple of {BLOCK_BYTES}");
        let remedy = format!("use {}", bytes.next_multiple_of(BLOCK_BYTES));
        rules.require(bytes % BLOCK_BYTES == 0, key, rule, remedy);
    }
    rules.require(
        commit <= storage.segment_bytes / 2,
        "commit-max-bytes",
        format!(
            "must be at most half of segment-bytes = {}",
            storage.segment_bytes
        ),
        format!("lower it, or raise segment-bytes to {} or more", commit * 2),
    );
    let least = commit * (storage.commits_in_flight as u64 + 1);
    rules.require(
        storage.max_queued_bytes as u64 >= least,
        "max-queued-bytes",
        format!(
            "must hold the group being filled and all in flight: {least} with commit-max-bytes = {commit} and commits-in-flight = {}",
            storage.commits_in_flight
        ),
        format!("raise it to {least} or more"),
    );
    // A broker that starts on a full disk frees space by trimming logs. To write those trim events, it needs a new
    // segment from the reserve.
    rules.require(
        storage.reserve_bytes >= storage.segment_bytes,
        "reserve-bytes",
        format!(
            "must hold one segment, segment-bytes = {}: a full disk could not give space back",
            storage.segment_bytes
        ),
        format!("raise it to {} or more", storage.segment_bytes),
    );
    for blocker in config
        .data_dirs()
        .iter()
        .filter_map(|dir| existing_file_in(dir))
    {
        rules.require(
            false,
            "data-dir",
            format!("must be a directory, and {} is a file", blocker.display()),
            "name a directory, or a path at which one can be made",
        );
    }
    check_default_dir(rules, config);
}

/// The units of releases up to 0.4.0 overrode `data-dir`, so a file may name a directory that its broker never used.
fn check_default_dir(rules: &mut Rules<'_>, config: &Config) {
    let default = config.text(DEFAULT_DATA_DIR);
    let Some(default) = default.and_then(|text| super::home::expand(text.as_ref())) else {
        return;
    };
    let identity = |dir: &Path| dir.metadata().ok().map(|it| (it.dev(), it.ino()));
    let is_default = |dir: &Path| identity(dir) == identity(&default);
    let is_used = config.data_dirs().iter().any(|dir| is_default(dir));
    let cores = Layout::new(&default).cores().unwrap_or_default();
    let default = default.display();
    rules.require(
        is_used || cores.is_empty(),
        "data-dir",
        format!("leaves out {default}, which has the logs of a broker"),
        format!(
            "to go on with those logs, set data-dir = \"{default}\"; to use the other directory, move them there, or \
             away if they are obsolete"
        ),
    );
}

/// Warns of settings that are valid but may fail on a full disk.
pub(super) fn warnings(config: &Config) -> Option<String> {
    let storage = &config.storage;
    let cores = config.executor.cores.count() as u64;
    let wanted = storage.segment_bytes.saturating_mul(cores);
    let is_short = (storage.segment_bytes..wanted).contains(&storage.reserve_bytes);
    // Less than a segment per core is no error: one core can use the reserve to trim, which frees space for the other
    // cores.
    is_short
        .then(|| {
            format!(
                "reserve-bytes = {} holds fewer segments than there are data cores: on a full disk a core may find \
                 no room to trim records; raise it to {wanted}",
                storage.reserve_bytes
            )
        })
}

/// A follower answers after its commit. This is no error, because a broker without peers works.
pub(super) fn commit_delay_warning(config: &Config) -> Option<String> {
    let timeout = config.core.link_limits.request_timeout;
    (u128::from(config.storage.commit_max_delay_us) >= timeout.as_micros()).then(|| {
        format!(
            "commit-max-delay-us is not below peer-request-timeout-ms = {}: replication and forwards to this broker \
             will time out; lower the delay, or raise the timeout",
            ms(timeout)
        )
    })
}

/// The path itself or a parent of it that exists and is no directory.
fn existing_file_in(path: &Path) -> Option<&Path> {
    let nearest = path
        .ancestors()
        .find(|part| part.symlink_metadata().is_ok())?;
    (!nearest.is_dir()).then_some(nearest)
}

fn ms(duration: Duration) -> u128 {
    duration.as_millis()
}

fn check_peer(config: &Config, rules: &mut Rules) {
    let peer = &config.core.peer_transport;
    let keep_alive = peer.keep_alive.unwrap_or_default();
    let backoff = &config.core.link_limits.backoff;
    rules.require(
        keep_alive * 2 < peer.idle_timeout,
        "peer-keep-alive-ms",
        format!(
            "must be below half of peer-idle-timeout-ms = {}",
            ms(peer.idle_timeout)
        ),
        format!(
            "lower it to {} or less, or raise peer-idle-timeout-ms above {}",
            (ms(peer.idle_timeout).max(2) - 1) / 2,
            ms(keep_alive) * 2
        ),
    );
    rules.require(
        backoff.base <= backoff.max,
        "peer-backoff-min-ms",
        format!("must not exceed peer-backoff-max-ms = {}", ms(backoff.max)),
        "lower it, or raise peer-backoff-max-ms",
    );
    let largest = u64::from(MAX_INTERNAL_BODY_BYTES) + FRAME_HEADER_BYTES;
    window(
        rules,
        "peer",
        peer.stream_receive_window_bytes,
        largest,
        "between brokers",
    );
    let (stream, connection) = (
        peer.stream_receive_window_bytes,
        peer.connection_receive_window_bytes,
    );
    nested(rules, "peer", stream, connection);
}

fn window(rules: &mut Rules, side: &str, bytes: u32, largest: u64, whose: &str) {
    rules.require(
        u64::from(bytes) >= largest,
        &format!("{side}-receive-window-bytes"),
        format!("must hold the largest frame {whose}, {largest} bytes"),
        format!("raise it to {largest} or more"),
    );
}

fn nested(rules: &mut Rules, side: &str, stream: u32, connection: u32) {
    rules.require(
        connection >= stream,
        &format!("{side}-connection-window-bytes"),
        format!("must be at least {side}-receive-window-bytes = {stream}"),
        format!("raise it to {stream} or more"),
    );
}

fn check_client(config: &Config, rules: &mut Rules) {
    let client = &config.core.client_transport;
    let answer_timeout = config.core.stream_limits.answer_timeout;
    let largest = u64::from(config.core.max_client_frame_bytes) + FRAME_HEADER_BYTES;
    let (stream, connection) = (
        client.stream_receive_window_bytes,
        client.connection_receive_window_bytes,
    );
    window(rules, "client", stream, largest, "of a client");
    nested(rules, "client", stream, connection);
    let least = config.core.link_limits.request_timeout + config.core.forward_limits.span;
    rules.require(
        answer_timeout >= least,
        "publish-answer-timeout-ms",
        format!(
            "must be long enough for a forwarded publish: peer-request-timeout-ms = {} and forward-budget-ms = {}",
            ms(config.core.link_limits.request_timeout),
            ms(config.core.forward_limits.span)
        ),
        format!("raise it to {} or more", ms(least)),
    );
    rules.require(
        answer_timeout >= config.core.quorum_timeout,
        "publish-answer-timeout-ms",
        format!(
            "must not be below quorum-timeout-ms = {}",
            ms(config.core.quorum_timeout)
        ),
        format!("raise it to {} or more", ms(config.core.quorum_timeout)),
    );
}
