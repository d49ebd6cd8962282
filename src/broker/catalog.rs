//! The items of the catalog that 0.6.0 exported from this package.

pub use felix_uring::catalog::core_of;
pub use felix_uring_protocol::catalog::{
    Assignment, Catalog, CatalogDraft, CatalogError, CatalogErrors, CatalogFile, CatalogWatch,
    Consistency, CorePins, DraftAssignment, DraftKey, DraftNode, DraftSharded, DraftTenant, Faults,
    HostPort, HostPortError, JwksError, Located, MAX_ERRORS, MAX_KEYS_PER_TENANT, MAX_REPLICAS,
    MAX_SHARDS, MORE_ERRORS, NameHasher, NameMap, NameSet, NodeIdx, NodeInfo, Quotas, RouteBuilder,
    RouteTable, Section, ShardRoute, ShardedSpec, StreamRetention, StreamRoute, Tenant, TenantKey,
    TenantPolicy, check_accepted, check_transition, describe_changes, is_plain, nearest,
    padding_warning, parse_catalog, parse_jwks, rank_nodes,
};

pub mod etcd {
    pub mod disks {
        pub use felix_uring_protocol::catalog::etcd::disks::{CoreDisk, Disks, MAX_DAMAGED};
    }

    pub mod dormant {
        pub use felix_uring_protocol::catalog::etcd::dormant::{
            Kept, REMOVAL_GRACE, RESTORES, Restore, RestoreTarget,
        };
    }

    pub mod export {
        pub use felix_uring_protocol::catalog::etcd::export::{
            declarations_to_toml, format_age, to_toml,
        };
    }

    pub mod health {
        pub use felix_uring_protocol::catalog::etcd::health::{Attention, CAUSES, names};
    }

    pub mod import {
        pub use felix_uring_protocol::catalog::etcd::import::{
            Declarations, spec_of, steps, steps_with_slots, tenant_keys, tenant_of,
        };
    }

    pub mod key {
        pub use felix_uring_protocol::catalog::etcd::key::{Key, Name};
    }

    pub mod later_fields {
        pub use felix_uring_protocol::catalog::etcd::later_fields::{CORES, Field, REMOVED_KEYS};
    }

    pub mod member {
        pub use felix_uring_protocol::catalog::etcd::member::{
            Member, MemberConfig, Output, Task, Trouble,
        };
    }

    pub mod nesting {
        pub use felix_uring_protocol::catalog::etcd::nesting::inner_prefix;
    }

    pub mod notice {
        pub use felix_uring_protocol::catalog::etcd::notice::{
            Fenced, Notice, Proposal, ProposalId, Proposed,
        };
    }

    pub mod placement {
        pub use felix_uring_protocol::catalog::etcd::placement::Placer;
    }

    pub mod planned {
        pub use felix_uring_protocol::catalog::etcd::planned::PlannedChange;
    }

    pub mod planner {
        pub use felix_uring_protocol::catalog::etcd::planner::{HeldBack, Planner, Presence};
    }

    pub mod rebalance {
        pub use felix_uring_protocol::catalog::etcd::rebalance::{Rebalance, Sizes};
    }

    pub mod remembered {
        pub use felix_uring_protocol::catalog::etcd::remembered::{Listeners, Remembered};
    }

    pub mod removal {
        pub use felix_uring_protocol::catalog::etcd::removal::{Fence, LEASES_END_AFTER};
    }

    pub mod shard {
        pub use felix_uring_protocol::catalog::etcd::shard::{
            Goal, Phase, Replica, ShardState, Writer, min_in_sync,
        };
    }

    pub mod slots {
        pub use felix_uring_protocol::catalog::etcd::slots::CORE_SLOTS;
    }

    pub mod store {
        pub use felix_uring_protocol::catalog::etcd::store::{
            Body, Change, Entry, Health, LeaseId, MAX_STEPS, PAGE_KEYS, Request, Response,
            Revision, Step, StoreError, WatchEvent,
        };
    }

    pub mod values {
        pub use felix_uring_protocol::catalog::etcd::values::{
            Cluster, ClusterState, Gone, Holder, IDENTITY_PROVIDERS, ISSUER_OPTIONS, Id, Intent,
            Live, MAX_SHARDS, Node, PlannerLimits, PublicKey, SHORT_LEASES, Spec,
            TENANT_RESTRICTIONS, TenantKeys, Unknown, decode, encode,
        };
    }

    pub mod view {
        pub use felix_uring_protocol::catalog::etcd::view::{Snapshot, Versioned, View};
    }
}

pub mod guard {
    pub use felix_uring_protocol::catalog::guard::{
        Grace, Guard, Identity, Limits, Lowered, Stored, fingerprint,
    };
}

pub mod issuer_options {
    pub use felix_uring_protocol::catalog::issuer_options::{
        IssuerOptions, ListedKey, TrustOptions,
    };
}

pub mod layout {
    pub use felix_uring_protocol::catalog::layout::{
        Layout, Pinned, Placement, Shape, ShardChange,
    };
}

pub mod pin {
    pub use felix_uring_protocol::catalog::pin::pin;
}

pub mod policy {
    pub use felix_uring_protocol::catalog::policy::{
        MAX_QUOTA, MAX_REVOKED_SUBJECTS, Quotas, TenantPolicy, format_time, parse_time,
        subject_warning,
    };
}

pub mod transition {
    pub use felix_uring_protocol::catalog::transition::{check_transition, faults, shard_fault};
}

pub mod trust {
    pub use felix_uring_protocol::catalog::trust::{Issuer, KeySource, KeyUrl, Rule, Trust};
}

pub mod engine {
    pub use super::etcd::*;

    pub mod etcd {
        pub use felix_uring_server::etcd::grpc::{
            AnswerError, Call, Keyspace, progress_request, token,
        };
    }

    pub mod stall {
        pub use felix_uring_protocol::stall::{DiskPace, StallDetector};
    }
}
