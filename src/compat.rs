//! The paths under which releases up to 0.6.0 exported the broker's internals.
//!
//! These lists are closed. They name each item, and no glob or module of an internal package, so that what becomes `pub`
//! there is not exported with them. An item that moves keeps its line here, with its new path.

#![allow(deprecated)]

#[doc(hidden)]
pub mod proto;
#[doc(hidden)]
pub mod sim;

#[doc(hidden)]
pub mod admin {
    pub use felix_uring_server::admin::{
        AcceptedPeersSnapshot, AdminClient, AdminServer, BehindSnapshot, CatalogSnapshot,
        CertificateConnections, CoreSnapshot, HaltedSnapshot, HeldSnapshot, HttpError,
        HttpResponse, LIVE_SILENCE, MAX_HEAD_BYTES, NodeInfo, PathSnapshot, PeerSnapshot,
        ProcessUsage, REQUEST_DEADLINE, Readiness, ReplicationSnapshot, ShardFailure,
        ShardSnapshot, SharedState, StorageSnapshot, get,
    };

    pub mod health {
        pub use felix_uring_server::admin::health::{items, own_problems, problems};
    }
}

#[doc(hidden)]
pub mod cli {
    pub use felix_uring_cli::{
        Cli, CommandError, EXIT_HELP, Exit, GenerateArgs, LogArgs, LogFormat, read_token, run,
    };

    pub mod signals {
        pub use felix_uring_cli::signals::{die_of, end_first_process, on_first};
    }
}

#[doc(hidden)]
pub mod cluster {
    pub use felix_uring_server::cluster::{
        Authority, BrokerNode, BrokerProgram, CACHE, ChildProcess, ChildSpec, Cluster,
        ClusterError, ClusterPlan, ClusterSpec, EtcdMember, EtcdSpec, KEY_ID, LocalEtcd, NAMESPACE,
        NodeCertificates, NodeExit, NodePlan, NodeSite, PkiError, STREAM, ShardedSpec, TENANT,
        data_permissions, describe_exit, free_ports, open_or_create_signing_key, tail,
    };
}

#[doc(hidden)]
pub mod config {
    pub use felix_uring_server::config::{
        AdminArgs, CatalogSource, ClientSettings, Config, ConfigError, ConfigErrors, CoreSelection,
        CoreSelectionError, EtcdArgs, ExecutorSettings, FAULTS_VARIABLE, ForwardSettings, HostArgs,
        Kind, Loaded, Origin, PeerArgs, PeerSettings, SETTINGS, ServeArgs, Setting,
        StorageSettings, SyncMethod, load, overridden_catalog, reference,
    };
}

#[doc(hidden)]
pub mod driver {
    pub use felix_uring_server::lifecycle::{ServeError, ServeSummary, serve};

    pub mod core {
        pub use felix_uring_engine::event_loop::{
            Control, LaneMsg, RebuildBudget, bulk_queued_bytes, log_kind, shard_of,
        };
        pub use felix_uring_server::host::{
            Core, CoreEnd, CoreParts, Launch, Settings, read_clock, wall_us,
        };
    }

    pub mod quic {
        pub use felix_uring_server::quic::{
            CID_BYTES, CloseReason, ConnId, ConnStats, DatagramIo, ETHERNET_UDP_PAYLOAD_BYTES,
            EndpointId, EndpointSpec, LARGEST_PROBED_UDP_PAYLOAD_BYTES, MAX_HELLO_BYTES,
            MAX_UDP_PAYLOAD_BYTES, Pump, PumpConfig, PumpCounters, PumpEvent, Read, ReadEnd,
            Refuser, SPIN_BUDGET, SendCounters, ServerSetup, ServerTls, SetupError, SharedKeys,
            Side, StrayDatagram, StreamError, StreamId, StreamMap, TransportSettings, UdpIo,
            bind_reuseport, bind_udp, client_config,
        };

        pub mod probe {
            pub use felix_uring_server::quic::probe::{
                BULK_PART_BYTES, Client, Latencies, ProbeError, ProbeIdentity, ProbeReport, Span,
                client_tls, process_cpu_seconds, serve,
            };
        }
    }
}

#[doc(hidden)]
pub mod metrics {
    pub use felix_uring_engine::metrics::{
        AckOutcome, BUCKET_BOUNDS_US, ClientCode, CloseReason, ConnectionRole, ControlMetrics,
        CoreMetrics, Counter, Family, FrameFault, Gauge, HaltLabel, HandshakeFault, Histogram,
        HistogramTotals, InternalKind, Kind, Label, MetricsHub, PeerCode, Sample, SampleValue,
        ShipOutcome, SubscriberEnd, UnackedDrop, UnknownCause, reference,
    };
}

#[doc(hidden)]
pub mod preflight {
    pub use felix_uring_server::preflight::{
        Check, DirectIoFailure, DirectoryFacts, EXIT_CODE_HOST_UNFIT, HostFacts, KernelVersion,
        Limit, MINIMUM_KERNEL, Owner, PreflightInput, PreflightReport, RECOMMENDED_KERNEL, Remedy,
        Resource, RingFailure, Status, SystemFacts, cpu_quota, raise_soft_limits, run, run_with,
    };
}
