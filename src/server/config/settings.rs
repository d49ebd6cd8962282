//! Every setting of the broker, declared once.

use std::time::Duration;

use storage_uring::format::segment::smallest_segment_for;

use felix_uring_protocol::{limits, units};

/// What a setting's value looks like.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Any text.
    Text,
    /// A file or directory.
    Path,
    /// `address:port` to listen on.
    Address,
    /// A whole number between a minimum and a maximum, both inclusive.
    Whole(u64, u64),
    /// `true` or `false`; a flag without a value means `true`.
    Switch,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// A number of cores or a list of CPUs.
    Cores,
}

/// What happens when a setting is not given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Absent {
    /// The broker does not start. The text is an example value for the help and the error message.
    Required(&'static str),
    /// The setting stays unset.
    Unset,
    /// The setting takes this default.
    Default(&'static str),
}

/// One setting.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    /// The setting's name as a flag (`--name`) and as a key of the configuration file.
    pub name: &'static str,
    /// The type of the setting's value.
    pub kind: Kind,
    /// What happens when the setting is not given.
    pub absent: Absent,
    /// The heading under which the help lists the setting.
    pub heading: &'static str,
    /// The help text: what the setting does, and its unit.
    pub help: &'static str,
}

/// The unit of a numeric setting, given by the suffix of its name, such as `-bytes` or `-ms`.
#[derive(PartialEq)]
pub(super) enum Unit {
    Count,
    Bytes,
    Time(Duration),
}

impl Setting {
    /// The environment variable: `FELIX_` and the name in capitals.
    pub fn variable(&self) -> String {
        let upper = self.name.to_ascii_uppercase().replace('-', "_");
        format!("FELIX_{upper}")
    }

    /// The setting of that name.
    pub fn find(name: &str) -> Option<&'static Setting> {
        Self::all().find(|setting| setting.name == name)
    }

    pub(super) fn all() -> impl Iterator<Item = &'static Setting> {
        SETTINGS.iter().chain(LOGGING)
    }

    pub(super) fn unit(&self) -> Unit {
        match self.name.rsplit('-').next() {
            Some("bytes") => Unit::Bytes,
            Some("s") => Unit::Time(Duration::from_secs(1)),
            Some("ms") => Unit::Time(Duration::from_millis(1)),
            Some("us") => Unit::Time(Duration::from_micros(1)),
            _ => Unit::Count,
        }
    }

    /// The number that `text` stands for, in the unit of the setting.
    pub(super) fn number(&self, text: &str) -> Option<u64> {
        let plain = text.trim().replace('_', "").parse().ok();
        plain.or_else(|| match self.unit() {
            Unit::Count => None,
            Unit::Bytes => units::parse_size(text).ok(),
            Unit::Time(unit) => units::count_of(unit, text),
        })
    }
}

const fn setting(
    heading: &'static str,
    name: &'static str,
    kind: Kind,
    absent: Absent,
    help: &'static str,
) -> Setting {
    Setting {
        name,
        kind,
        absent,
        heading,
        help,
    }
}

use Absent::{Default, Required, Unset};
use Kind::{Address, Choice, Cores, Path, Switch, Text, Whole};

const BROKER: &str = "Broker";
const LISTEN: &str = "Listeners";
const TLS: &str = "Certificates";
const ETCD: &str = "Cluster on etcd";
const EXECUTOR: &str = "Cores";
const STORAGE: &str = "Storage";
const PEERS: &str = "Links between brokers";
const CLIENTS: &str = "Clients";

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const MINUTE_MS: u64 = 60_000;
/// A segment must hold the largest record, because a record is never split.
const LEAST_SEGMENT_BYTES: u64 = smallest_segment_for(limits::MAX_RECORD_BYTES as u64);

/// Kept apart from `SETTINGS` because their flags and environment variables belong to every command, not only `serve`.
const LOGGING: &[Setting] = &[
    setting("Logging", "log", Text, Unset, "What to log"),
    setting(
        "Logging",
        "log-format",
        Choice(&["text", "json"]),
        Unset,
        "How to write log lines",
    ),
];

/// All settings except those for logging, in the order in which the help shows them.
pub const SETTINGS: &[Setting] = &[
    setting(
        BROKER,
        "node-id",
        Text,
        Required("broker-1"),
        "Name of this broker: a DNS name, as in the catalog and in its certificate",
    ),
    setting(
        BROKER,
        "data-dir",
        Path,
        Required("/var/lib/felix-uring"),
        "Directory of the logs, on a local file system; repeat it for several disks",
    ),
    setting(
        BROKER,
        "default-data-dir",
        Path,
        Unset,
        "Directory that is used if data-dir is not set; the service unit passes it. The broker refuses to start if this directory contains logs but is not listed in data-dir",
    ),
    setting(
        BROKER,
        "catalog",
        Path,
        Required("/etc/felix-uring/catalog.toml"),
        "File that names nodes, tenants, streams and caches; or etcd://HOST:PORT,HOST:PORT/PREFIX (etcds:// with TLS)",
    ),
    setting(
        BROKER,
        "if-copied",
        Choice(&["refuse", "detach", "rejoin"]),
        Default("refuse"),
        "If the data directory is a copy at a new address: refuse to start, detach it from its cluster for a drill, or rejoin in place of the original",
    ),
    setting(
        BROKER,
        "shutdown-deadline-ms",
        Whole(100, 10 * MINUTE_MS),
        Default("10000"),
        "Time limit of an orderly stop, in ms; work that is unfinished then is aborted and reported",
    ),
    setting(
        LISTEN,
        "client-listen",
        Address,
        Default("127.0.0.1:5000"),
        "Address (UDP) for clients",
    ),
    setting(
        LISTEN,
        "internal-listen",
        Address,
        Default("127.0.0.1:5001"),
        "Address (UDP) for other brokers",
    ),
    setting(
        LISTEN,
        "admin-listen",
        Address,
        Default("127.0.0.1:5002"),
        "Address (TCP) for health, status and metrics; beyond loopback it needs admin-token-file",
    ),
    setting(
        LISTEN,
        "trusted-network",
        Switch,
        Default("false"),
        "Allow an etcd or an admin port beyond loopback that needs no credentials; whoever reaches such an etcd can give themselves access to all records",
    ),
    setting(
        TLS,
        "internal-tls-cert",
        Path,
        Unset,
        "Certificate shown to other brokers; set it together with internal-tls-key and internal-tls-ca. Required for replicas and with etcd",
    ),
    setting(
        TLS,
        "internal-tls-key",
        Path,
        Unset,
        "Private key of internal-tls-cert",
    ),
    setting(
        TLS,
        "internal-tls-ca",
        Path,
        Unset,
        "Authorities that issue brokers' certificates; read only at startup",
    ),
    setting(
        TLS,
        "client-cert",
        Path,
        Unset,
        "Certificate shown to clients; without it one is made at start, for localhost and this broker's names",
    ),
    setting(TLS, "client-key", Path, Unset, "Private key of client-cert"),
    setting(
        TLS,
        "tls-cert-export",
        Path,
        Unset,
        "Without client-cert: file that each start writes its certificate to, for clients to use as their CA file",
    ),
    setting(
        TLS,
        "require-alpn",
        Switch,
        Default("false"),
        "Refuse clients that do not offer the protocol felix/1",
    ),
    setting(
        TLS,
        "admin-cert",
        Path,
        Unset,
        "Certificate of the admin port; with it only /live, /ready and /caught-up are served without TLS",
    ),
    setting(TLS, "admin-key", Path, Unset, "Private key of admin-cert"),
    setting(
        TLS,
        "admin-ca",
        Path,
        Unset,
        "Authorities that issue admin-cert, used by cluster commands that read this configuration",
    ),
    setting(
        TLS,
        "admin-token-file",
        Path,
        Unset,
        "File with bearer tokens, one a line; the admin port demands one for all but /live, /ready and /caught-up",
    ),
    setting(
        ETCD,
        "catalog-ca",
        Path,
        Unset,
        "Authorities that issue etcd's certificates; required for etcds://",
    ),
    setting(
        ETCD,
        "catalog-cert",
        Path,
        Unset,
        "Certificate shown to etcd; read again for each connection, like the other catalog-* files",
    ),
    setting(
        ETCD,
        "catalog-key",
        Path,
        Unset,
        "Private key of catalog-cert",
    ),
    setting(
        ETCD,
        "catalog-user",
        Text,
        Unset,
        "User in etcd, who must be allowed to read and write the prefix",
    ),
    setting(
        ETCD,
        "catalog-password-file",
        Path,
        Unset,
        "File with the password of catalog-user",
    ),
    setting(
        ETCD,
        "client-advertise",
        Text,
        Unset,
        "HOST:PORT at which clients reach this broker; without it, the catalog's address or client-listen",
    ),
    setting(
        ETCD,
        "internal-advertise",
        Text,
        Unset,
        "HOST:PORT at which other brokers reach it; without it, the catalog's address or internal-listen",
    ),
    setting(
        ETCD,
        "admin-advertise",
        Text,
        Unset,
        "HOST:PORT at which the cluster commands reach it; without it, admin-listen",
    ),
    setting(
        ETCD,
        "zone",
        Text,
        Unset,
        "Zone of this broker; the replicas of a shard are spread over zones, then over racks",
    ),
    setting(ETCD, "rack", Text, Unset, "Rack of this broker"),
    setting(
        ETCD,
        "weight",
        Whole(1, 16),
        Default("1"),
        "This broker's share of the shards, relative to the others",
    ),
    setting(
        ETCD,
        "catalog-lease-s",
        Whole(3, 60),
        Default("10"),
        "A broker that has not renewed its lease in etcd for this long loses its leaderships, in s; below 5 an election in etcd may cause that",
    ),
    setting(
        ETCD,
        "suspect-after-ms",
        Whole(200, MINUTE_MS),
        Default("1000"),
        "A peer that is silent for this long is suspected, in ms; it then has half of this time to show through etcd that it is alive",
    ),
    setting(
        ETCD,
        "in-sync-patience-ms",
        Whole(10, MINUTE_MS),
        Default("100"),
        "How long commits wait for an in-sync replica before a caught-up follower takes its place, in ms",
    ),
    setting(
        ETCD,
        "replica-linger-ms",
        Whole(0, 100),
        Default("20"),
        "How long records may wait to go in one batch to a follower that commits do not wait for, in ms; at most in-sync-patience-ms applies; 0: they are sent at once",
    ),
    setting(
        EXECUTOR,
        "cores",
        Cores,
        Default("1"),
        "Number of data cores, or the list of CPUs to pin them to (0-3,6; one CPU: 6-6)",
    ),
    setting(
        EXECUTOR,
        "oversubscribe",
        Switch,
        Default("false"),
        "Allow a number of cores above the usable CPUs, which they then share; for tests",
    ),
    setting(
        EXECUTOR,
        "queue-depth",
        Whole(32, 32_768),
        Default("128"),
        "Submission entries of a core's storage ring",
    ),
    setting(
        EXECUTOR,
        "io-memory-bytes",
        Whole(64 * KIB, GIB),
        Default("1048576"),
        "Accepted for older configurations; has no effect",
    ),
    setting(
        EXECUTOR,
        "preempt-ms",
        Whole(1, 100),
        Default("1"),
        "Time slice of a busy core in ms",
    ),
    setting(
        EXECUTOR,
        "spin-us",
        Whole(0, 100_000),
        Default("50"),
        "How long a core polls for work before it sleeps, in us, as long as polling finds some; 0: it sleeps at once",
    ),
    setting(
        EXECUTOR,
        "lane-capacity",
        Whole(64, 1 << 20),
        Default("4096"),
        "Messages one core may have waiting for another",
    ),
    setting(
        EXECUTOR,
        "stall-ms",
        Whole(10, MINUTE_MS),
        Default("1000"),
        "A core whose event loop makes no progress for this long is reported as stalled, in ms",
    ),
    setting(
        STORAGE,
        "segment-bytes",
        Whole(LEAST_SEGMENT_BYTES, 2 * GIB),
        Default("67108864"),
        "Size of a log segment; a multiple of 4096 that holds the largest record",
    ),
    setting(
        STORAGE,
        "commit-max-bytes",
        Whole(64 * KIB, 64 * MIB),
        Default("1048576"),
        "A commit group takes no further record after this many bytes; a multiple of 4096",
    ),
    setting(
        STORAGE,
        "commit-max-delay-us",
        Whole(0, 1_000_000),
        Unset,
        "How long every commit group waits for more records, even those of a lone client, in us; if it is set, also to 0, commit-interval-us has no effect",
    ),
    setting(
        STORAGE,
        "commit-interval-us",
        Whole(0, 10_000),
        Default("250"),
        "While many clients write, a core keeps its small commits this far apart, so that more records share one, in us; 0: no record waits",
    ),
    setting(
        STORAGE,
        "commits-in-flight",
        Whole(1, 4),
        Default("2"),
        "Commit groups in flight to the disk at once",
    ),
    setting(
        STORAGE,
        "sync-method",
        Choice(&["odsync", "fdatasync"]),
        Default("odsync"),
        "How a commit reaches stable storage: O_DSYNC writes, or a write and fdatasync",
    ),
    setting(
        STORAGE,
        "disk-stall-ms",
        Whole(500, 60 * MINUTE_MS),
        Default("5000"),
        "A disk is stalled once it has completed no pending write for this long, in ms; with etcd, other replicas then take over its shards",
    ),
    setting(
        STORAGE,
        "max-queued-bytes",
        Whole(MIB, 16 * GIB),
        Default("67108864"),
        "Bytes a core may hold that are not on disk yet; beyond it publishes are refused as overloaded",
    ),
    setting(
        STORAGE,
        "prewritten-segments",
        Whole(1, 64),
        Default("4"),
        "Segments a core keeps ready in advance: files of freed segments, or new ones that it zeroes",
    ),
    setting(
        STORAGE,
        "recent-bytes",
        Whole(0, 64 * GIB),
        Default("67108864"),
        "Bytes of recent records a core keeps in memory for readers",
    ),
    setting(
        STORAGE,
        "reserve-bytes",
        Whole(0, 1 << 40),
        Default("268435456"),
        "Free space kept on the data file system; below it, writes are refused once the prewritten segments are used up. At least segment-bytes. The default grows to segment-bytes times the cores if that is more",
    ),
    setting(
        STORAGE,
        "regroup-after-s",
        Whole(0, 30 * 86_400),
        Default("60"),
        "Age in s at which a segment with small records of many shards is written once more, grouped by shard, so that one shard is cheap to read. A replay brings that forward; 0: never",
    ),
    setting(
        STORAGE,
        "retention-bytes",
        Whole(0, limits::MAX_RETENTION_BYTES),
        Default("0"),
        "Bytes that every shard of a stream keeps at least; older records are trimmed in blocks; 0: no limit. The catalog can override it for a stream",
    ),
    setting(
        STORAGE,
        "retention-age-s",
        Whole(0, limits::MAX_RETENTION_AGE_S),
        Default("0"),
        "How long every shard of a stream keeps its records at least, in s; older records are trimmed in blocks; 0: forever. The catalog can override it for a stream",
    ),
    setting(
        STORAGE,
        "retention-grace-s",
        Whole(0, 86_400),
        Default("300"),
        "How long retention lowered in the catalog waits before it deletes anything, in s",
    ),
    setting(
        STORAGE,
        "delete-unassigned-after-s",
        Whole(0, 365 * 86_400),
        Default("0"),
        "With a catalog file: how long a replica is kept after the catalog has assigned its shard to other brokers only, in s; 0: forever",
    ),
    setting(
        PEERS,
        "peer-in-flight",
        Whole(1, 65_536),
        Default("1024"),
        "Unanswered requests per peer and core; further ones are not sent, but retried or refused",
    ),
    setting(
        PEERS,
        "peer-in-flight-bytes",
        Whole(MIB, 16 * GIB),
        Default("67108864"),
        "Bytes of unanswered requests per peer and core",
    ),
    setting(
        PEERS,
        "peer-streams",
        Whole(1, 8),
        Default("4"),
        "QUIC streams a link spreads its requests over",
    ),
    setting(
        PEERS,
        "peer-inbound-in-flight",
        Whole(1, 65_536),
        Default("512"),
        "Requests of all peers a core works on at once",
    ),
    setting(
        PEERS,
        "peer-connections",
        Whole(1, 65_536),
        Default("1024"),
        "Connections of other brokers a core accepts; beyond it new connections are refused",
    ),
    setting(
        PEERS,
        "peer-connections-per-node",
        Whole(1, 65_536),
        Default("512"),
        "Connections that a core accepts with the same peer certificate; each core of a peer makes one",
    ),
    setting(
        PEERS,
        "peer-request-timeout-ms",
        Whole(50, 10 * MINUTE_MS),
        Default("5000"),
        "How long a peer may take to answer, in ms; then the outcome is unknown. For replication and repairs, time on the network does not count",
    ),
    setting(
        PEERS,
        "peer-connect-timeout-ms",
        Whole(50, MINUTE_MS),
        Default("2000"),
        "How long connecting and the Hello exchange may take, in ms; the QUIC handshake also ends after 10 s, or peer-idle-timeout-ms of silence",
    ),
    setting(
        PEERS,
        "peer-keep-alive-ms",
        Whole(50, MINUTE_MS),
        Default("1000"),
        "A link is pinged after this long without traffic, in ms; below half of peer-idle-timeout-ms",
    ),
    setting(
        PEERS,
        "peer-idle-timeout-ms",
        Whole(200, 10 * MINUTE_MS),
        Default("4000"),
        "A link is closed after this long without a packet from the peer, in ms",
    ),
    setting(
        PEERS,
        "peer-unused-close-ms",
        Whole(1_000, 60 * MINUTE_MS),
        Default("60000"),
        "A link without requests for this long is closed, in ms; with etcd, links stay open",
    ),
    setting(
        PEERS,
        "peer-backoff-min-ms",
        Whole(1, MINUTE_MS),
        Default("50"),
        "First wait before dialling again, in ms; doubles, with jitter",
    ),
    setting(
        PEERS,
        "peer-backoff-max-ms",
        Whole(10, 10 * MINUTE_MS),
        Default("5000"),
        "Longest wait before dialling again, in ms",
    ),
    setting(
        PEERS,
        "peer-refused-backoff-ms",
        Whole(1_000, 60 * MINUTE_MS),
        Default("15000"),
        "First wait after a certificate or name was refused, in ms; doubles up to 30 s, with jitter",
    ),
    setting(
        PEERS,
        "peer-receive-window-bytes",
        Whole(64 * KIB, GIB),
        Default("71303168"),
        "QUIC receive window of a peer's stream; at least the largest frame",
    ),
    setting(
        PEERS,
        "peer-connection-window-bytes",
        Whole(64 * KIB, 2 * GIB),
        Default("142606336"),
        "QUIC receive window of a peer's connection; at least peer-receive-window-bytes",
    ),
    setting(
        PEERS,
        "peer-send-window-bytes",
        Whole(64 * KIB, GIB),
        Default("4194304"),
        "Bytes in flight to a peer on one link; small requests queue behind them, and a distant peer needs the bandwidth-delay product",
    ),
    setting(
        PEERS,
        "rebuilds-at-once",
        Whole(0, 1024),
        Default("1"),
        "Followers this broker, as their leader, rebuilds at once; 0: never automatically",
    ),
    setting(
        PEERS,
        "forward-attempts",
        Whole(1, 20),
        Default("5"),
        "Times a forwarded request is sent at most, redirects included",
    ),
    setting(
        PEERS,
        "forward-budget-ms",
        Whole(1, MINUTE_MS),
        Default("250"),
        "How long a forwarded request may be retried, in ms; at most half of publish-answer-timeout-ms applies",
    ),
    setting(
        CLIENTS,
        "max-connections",
        Whole(1, 1_000_000),
        Default("16384"),
        "Client connections of the broker, divided evenly among the cores; beyond it new connections are refused",
    ),
    setting(
        CLIENTS,
        "client-streams",
        Whole(128, 65_536),
        Default("256"),
        "Streams a client may have open at once on one connection; each takes about 50 bytes even while unused",
    ),
    setting(
        CLIENTS,
        "max-subscriptions",
        Whole(1, 10_000_000),
        Default("200000"),
        "Subscriptions of the broker, divided among the cores with a floor for each; beyond it further ones are refused",
    ),
    setting(
        CLIENTS,
        "client-queued-bytes",
        Whole(MIB, 1024 * GIB),
        Default("1073741824"),
        "Bytes queued for slow clients, divided among the cores with a floor for each; past it no further events are read for them",
    ),
    setting(
        CLIENTS,
        "client-buffered-bytes",
        Whole(16 * MIB, 1024 * GIB),
        Default("1073741824"),
        "Bytes of incomplete client frames, divided among the cores with a floor for each; past it a stream that sends a large frame is refused",
    ),
    setting(
        CLIENTS,
        "client-idle-timeout-ms",
        Whole(6_000, 60 * MINUTE_MS),
        Default("30000"),
        "A connection is closed after this long without a packet from the client, in ms; not below the clients' own 6 s",
    ),
    setting(
        CLIENTS,
        "auth-timeout-ms",
        Whole(100, 5 * MINUTE_MS),
        Default("10000"),
        "How long a connection may stay without a verified token, in ms",
    ),
    setting(
        CLIENTS,
        "max-client-frame-bytes",
        Whole(64 * KIB, 16 * MIB),
        Default("16777216"),
        "Largest frame accepted from a client",
    ),
    setting(
        CLIENTS,
        "client-receive-window-bytes",
        Whole(64 * KIB, GIB),
        Default("17825792"),
        "QUIC receive window of a client's stream; at least the largest frame",
    ),
    setting(
        CLIENTS,
        "client-connection-window-bytes",
        Whole(64 * KIB, 2 * GIB),
        Default("33554432"),
        "QUIC receive window of a client's connection; at least client-receive-window-bytes",
    ),
    setting(
        CLIENTS,
        "publish-answer-timeout-ms",
        Whole(100, 10 * MINUTE_MS),
        Default("10000"),
        "A publish that asks for an ack is answered within this time, in ms, as outcome unknown if need be; clients give up after 30 s",
    ),
    setting(
        CLIENTS,
        "quorum-timeout-ms",
        Whole(100, 10 * MINUTE_MS),
        Default("5000"),
        "How long a quorum publish waits for a majority, in ms",
    ),
    setting(
        CLIENTS,
        "group-visibility-timeout-ms",
        Whole(100, 720 * MINUTE_MS),
        Default("30000"),
        "How long a consumer's claim lasts unless its poll says otherwise, in ms",
    ),
    setting(
        CLIENTS,
        "group-max-attempts",
        Whole(1, 1_000_000),
        Default("5"),
        "Failed deliveries that make a record a dead letter",
    ),
    setting(
        CLIENTS,
        "group-deferred-acks",
        Switch,
        Default("false"),
        "Answer every ack of a consumer group at once and store it within a second; after a crash, records acknowledged in that second are delivered again",
    ),
    setting(
        CLIENTS,
        "busy-tenant-percent",
        Whole(0, 100),
        Default("0"),
        "Percent of a core's time that a busy tenant gets while a light tenant is using the core; 0 or 100: no limit",
    ),
    setting(
        CLIENTS,
        "streams-outlive-tokens",
        Switch,
        Default("false"),
        "Keep open streams after their token has expired; set it on every broker. Revocation, suspension and a removed key still end them",
    ),
    setting(
        CLIENTS,
        "token-cache-entries",
        Whole(16, 1 << 20),
        Default("4096"),
        "Verified tokens that a core caches",
    ),
];
