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
        get, AcceptedPeersSnapshot, AdminClient, AdminServer, BehindSnapshot, CatalogSnapshot,
        CertificateConnections, CoreSnapshot, HaltedSnapshot, HeldSnapshot, HttpError,
        HttpResponse, NodeInfo, PathSnapshot, PeerSnapshot, ProcessUsage, Readiness,
        ReplicationSnapshot, ShardFailure, ShardSnapshot, SharedState, StorageSnapshot,
        LIVE_SILENCE, MAX_HEAD_BYTES, REQUEST_DEADLINE,
    };

    pub mod health {
        pub use felix_uring_server::admin::health::{items, own_problems, problems};
    }
}

#[doc(hidden)]
pub mod cli {
    pub use felix_uring_cli::{
        read_token, run, Cli, CommandError, Exit, GenerateArgs, LogArgs, LogFormat, EXIT_HELP,
    };

    pub mod signals {
        pub use felix_uring_cli::signals::{die_of, end_first_process, on_first};
    }
}

#[doc(hidden)]
pub mod cluster {
    pub use felix_uring_server::cluster::{
        data_permissions, describe_exit, free_ports, open_or_create_signing_key, tail, Authority,
        BrokerNode, BrokerProgram, ChildProcess, ChildSpec, Cluster, ClusterError, ClusterPlan,
        ClusterSpec, EtcdMember, EtcdSpec, LocalEtcd, NodeCertificates, NodeExit, NodePlan,
        NodeSite, PkiError, ShardedSpec, CACHE, KEY_ID, NAMESPACE, STREAM, TENANT,
    };
}

#[doc(hidden)]
pub mod config {
    pub use felix_uring_server::config::{
        load, overridden_catalog, reference, AdminArgs, CatalogSource, ClientSettings, Config,
        ConfigError, ConfigErrors, CoreSelection, CoreSelectionError, EtcdArgs, ExecutorSettings,
        ForwardSettings, HostArgs, Kind, Loaded, Origin, PeerArgs, PeerSettings, ServeArgs,
        Setting, StorageSettings, SyncMethod, FAULTS_VARIABLE, SETTINGS,
    };
}

#[doc(hidden)]
pub mod driver {
    pub use felix_uring_server::lifecycle::{serve, ServeError, ServeSummary};

    pub mod core {
        pub use felix_uring_engine::event_loop::{
            bulk_queued_bytes, log_kind, shard_of, Control, LaneMsg, RebuildBudget,
        };
        pub use felix_uring_server::host::{
            read_clock, wall_us, Core, CoreEnd, CoreParts, Launch, Settings,
        };
    }

    pub mod quic {
        pub use felix_uring_server::quic::{
            bind_reuseport, bind_udp, client_config, CloseReason, ConnId, ConnStats, DatagramIo,
            EndpointId, EndpointSpec, Pump, PumpConfig, PumpCounters, PumpEvent, Read, ReadEnd,
            Refuser, SendCounters, ServerSetup, ServerTls, SetupError, SharedKeys, Side,
            StrayDatagram, StreamError, StreamId, StreamMap, TransportSettings, UdpIo, CID_BYTES,
            ETHERNET_UDP_PAYLOAD_BYTES, LARGEST_PROBED_UDP_PAYLOAD_BYTES, MAX_HELLO_BYTES,
            MAX_UDP_PAYLOAD_BYTES, SPIN_BUDGET,
        };

        pub mod probe {
            pub use felix_uring_server::quic::probe::{
                client_tls, process_cpu_seconds, serve, Client, Latencies, ProbeError,
                ProbeIdentity, ProbeReport, Span, BULK_PART_BYTES,
            };
        }
    }
}

#[doc(hidden)]
pub mod metrics {
    pub use felix_uring_engine::metrics::{
        reference, AckOutcome, ClientCode, CloseReason, ConnectionRole, ControlMetrics,
        CoreMetrics, Counter, Family, FrameFault, Gauge, HaltLabel, HandshakeFault, Histogram,
        HistogramTotals, InternalKind, Kind, Label, MetricsHub, PeerCode, Sample, SampleValue,
        ShipOutcome, SubscriberEnd, UnackedDrop, UnknownCause, BUCKET_BOUNDS_US,
    };
}

#[doc(hidden)]
pub mod preflight {
    pub use felix_uring_server::preflight::{
        cpu_quota, raise_soft_limits, run, run_with, Check, DirectIoFailure, DirectoryFacts,
        HostFacts, KernelVersion, Limit, Owner, PreflightInput, PreflightReport, Remedy, Resource,
        RingFailure, Status, SystemFacts, EXIT_CODE_HOST_UNFIT, MINIMUM_KERNEL, RECOMMENDED_KERNEL,
    };
}
