//! The library as its users see it: a small tool that needs only `felix_uring`, and every name that a release has documented.
//! A name leaves this file only together with a line in the changelog.

use std::path::Path;
use std::sync::Arc;

use felix_uring::auth::{Action, MintRequest, Resource, SigningKey, Verifier, mint};
use felix_uring::catalog::{RouteTable, parse_catalog};
use felix_uring::ids::NodeId;
use felix_uring::wire::routing::shard_for_key;

#[test]
fn a_tool_finds_the_leader_of_a_key_and_mints_a_token_for_it() {
    let key = SigningKey::from_secret([7; 32]).unwrap();
    let text = format!(
        r#"
        node = [{{ id = "a", client = "127.0.0.1:1", internal = "127.0.0.1:2" }}]
        tenant = [{{ id = "t1", key = [{{ kid = "k1", x = "{}" }}] }}]
        stream = [{{ tenant = "t1", namespace = "default", name = "orders", shards = 4 }}]
        "#,
        key.x()
    );
    let catalog = parse_catalog(Path::new("catalog.toml"), &text, &mut |_| unreachable!()).unwrap();
    let catalog = Arc::new(catalog);
    let routes = RouteTable::build(&catalog, &NodeId::new("a").unwrap(), 1);
    let stream = routes.stream("t1", "default", "orders").unwrap();
    let shard = shard_for_key(Some(b"order-17"), 4, stream.routing);
    let leader = routes.node(stream.shards[shard as usize].leader);
    assert_eq!(&*leader.client_addr, "127.0.0.1:1");

    let request = MintRequest {
        tenant: "t1".into(),
        sub: "tool".into(),
        iat: 100,
        exp: 200,
        nbf: None,
        kid: Some("k1".into()),
        perms: vec!["stream.publish:stream:t1/*".into()],
    };
    let token = mint(&request, &key).unwrap();
    let grant = Verifier::new(&catalog, 1)
        .verify(&token, "t1", 150)
        .unwrap();
    let orders = Resource::stream("t1", "default", "orders");
    assert!(grant.allows(Action::StreamPublish, &orders));
}

#[expect(unused_imports, reason = "only their existence is checked")]
mod names {
    mod auth {
        use felix_uring::auth::{
            AUDIENCE, Action, AuthError, Credential, Grant, ISSUER, LEEWAY_S, MintError,
            MintRequest, Pattern, Permission, PermissionError, Resource, SigningKey, Verifier,
            VerifierStats, claim, is_unverified, mint,
        };
    }
    mod catalog {
        use felix_uring::catalog::{
            Assignment, Catalog, CatalogDraft, CatalogError, CatalogErrors, CatalogFile,
            CatalogWatch, Consistency, DraftAssignment, DraftKey, DraftNode, DraftSharded,
            DraftTenant, Faults, HostPort, HostPortError, JwksError, Located, NameMap, NodeIdx,
            NodeInfo, RouteTable, Section, ShardRoute, ShardedSpec, StreamRetention, StreamRoute,
            Tenant, TenantKey, check_accepted, check_transition, core_of, nearest, parse_catalog,
            parse_jwks, rank_nodes,
        };
    }
    mod ids {
        use felix_uring::ids::{
            CoreId, CorrelationId, Generation, Name, NameError, Namespace, NodeId, Offset, ShardId,
            ShardKind, StreamName, TenantId,
        };
    }
    mod limits {
        use felix_uring::limits::{
            CACHE_INDEX_BYTES_PER_CORE, CACHE_VALUE_BYTES_PER_CORE, FIRST_BATCH_SEARCH_BYTES,
            FOLLOWER_COMPARE_READ_BYTES, FOLLOWER_OWED_ANSWERS, FOLLOWER_WAITING_BYTES,
            FOLLOWER_WAITING_REQUESTS, MAX_ACKS_PER_REQUEST, MAX_CACHE_KEY_BYTES,
            MAX_CLIENT_FRAME_BYTES, MAX_CREDENTIAL_BYTES, MAX_GROUP_HELD_PER_CORE,
            MAX_GROUP_MEMBER_BYTES, MAX_GROUP_NAME_BYTES, MAX_GROUPS_PER_CORE,
            MAX_INTERNAL_BODY_BYTES, MAX_NAME_BYTES, MAX_PAYLOADS, MAX_PRODUCERS_PER_CORE,
            MAX_RECORD_BYTES, MAX_RETENTION_AGE_S, MAX_RETENTION_BYTES, MAX_SNAPSHOT_KEYS,
            MAX_STR_BYTES, MAX_STREAM_SHARDS, MAX_UNAUTHENTICATED_FRAME_BYTES,
            PEER_REPLICATION_BYTES, SHIP_BATCH_BYTES, SHIP_BATCH_RECORDS, SHIP_LANE_BYTES,
            SHIP_LANE_DISK_READS, SHIP_LANE_REQUESTS, SHIP_WINDOW_BATCHES, SHIP_WINDOW_BYTES,
            SNAPSHOT_KEYS_PER_CORE, STATE_INDEX_BYTES_PER_CORE,
        };
    }
    mod tls {
        use felix_uring::tls::{
            CLIENT_ALPN, CertEvent, CertWatch, ClientCertSource, ClientTls, DevCa, INTERNAL_ALPN,
            IssueRequest, IssuedCert, PeerTls, PeerTlsPaths, RefusedBy, TlsFault, TlsFaultKind,
            TlsRefusal, certificate_names_node, crypto_provider, peer_names,
        };
    }
    mod units {
        use felix_uring::units::{UnitError, parse_duration, parse_size};
    }
    mod version {
        use felix_uring::version::{commit, set_commit, text};
    }
    mod wire_client {
        use felix_uring::wire::client::{
            AckGranularity, AckRequest, Answer, Blob, BodyError, ClientOffer, EncodeError,
            EndError, ErrorCode, ErrorDetail, EventBatch, FatalReason, Features, Flags, FlagsError,
            Frame, FrameError, FrameHeader, FrameReader, HEADER_BYTES, HeaderError, Layout,
            Malformed, Message, Oversize, Payloads, ProducerSequence, PublishAck, PublishBatch,
            PublishError, PublishOutcome, ReadEvent, ReadLimits, Refusal, Request, RetryClass,
            ServerOffer, ShardOwner, Text, ToBroker, ToClient, WireCode, encode_message,
        };
    }
    mod wire_client_ack {
        use felix_uring::wire::client::ack::{PublishAck, PublishOutcome, ShardOwner};
    }
    mod wire_client_answers {
        use felix_uring::wire::client::answers::{
            Answer, AuthOk, BrokerAddress, CacheConditionResult, CacheEvent, CacheOk,
            CacheShardsView, CacheValue, CacheWatchLagged, CacheWatchStarted, CommitOk,
            CounterValue, CursorErrorReason, ErrorAnswer, Event, EventJsonBatch, EventStreamHello,
            GroupDeadLetterList, GroupDeleted, GroupExtended, GroupInfo, GroupPosition,
            GroupRecord, GroupRecords, NotLeader, OffsetValue, PlainOk, ProducerInitOk,
            PublishErrorAnswer, PublishOk, PublishRefused, RefusedReason, ShardMoved,
            ShardOwnerView, ShardOwnersView, StateValue, StreamDeleted, StreamRecord,
            StreamRecords, StreamShardsView, SubscribeCursorError, Subscribed, SubscriptionEnded,
            SubscriptionLagged, TopologyView, TrimOk, Unsupported,
        };
    }
    mod wire_client_blob {
        use felix_uring::wire::client::blob::Blob;
    }
    mod wire_client_body {
        use felix_uring::wire::client::body::{BodyError, Text};
    }
    mod wire_client_event {
        use felix_uring::wire::client::event::EventBatch;
    }
    mod wire_client_features {
        use felix_uring::wire::client::features::{ClientOffer, Features, ServerOffer};
    }
    mod wire_client_flags {
        use felix_uring::wire::client::flags::{
            AckShape, EventShape, Flags, FlagsError, Layout, PublishShape,
        };
    }
    mod wire_client_frame {
        use felix_uring::wire::client::frame::{
            EncodeError, Frame, FrameHeader, HEADER_BYTES, HeaderError, MAGIC, VERSION,
        };
    }
    mod wire_client_json {
        use felix_uring::wire::client::json::{decode_line, encode_line};
    }
    mod wire_client_messages {
        use felix_uring::wire::client::messages::{
            AckMode, Answer, Auth, AuthOk, BrokerAddress, CacheCondition, CacheConditionResult,
            CacheDelete, CacheDeleteIf, CacheEvent, CacheGet, CacheOk, CachePut, CachePutIf,
            CacheShards, CacheShardsView, CacheValue, CacheWatch, CacheWatchLagged,
            CacheWatchStarted, ClockReading, ClockRequest, Commit, CommitOk, CounterAdd,
            CounterGet, CounterValue, CursorErrorReason, DiskHolder, ErrorAnswer, Event,
            EventJsonBatch, EventStreamHello, Extension, GroupAck, GroupAckAll, GroupAcked,
            GroupDeadLetter, GroupDeadLetterList, GroupDeadLetters, GroupDefaults,
            GroupDefaultsView, GroupDelete, GroupDeleted, GroupDescribe, GroupDiscard, GroupExtend,
            GroupExtended, GroupInfo, GroupList, GroupNack, GroupPage, GroupPoll, GroupPosition,
            GroupProbe, GroupRecord, GroupRecords, GroupRedrive, GroupRelease, GroupSeek,
            GroupSkip, InspectedAssignment, InspectedReplica, InspectedSubscription, ListedGroup,
            LogStart, LogStartView, Malformed, Message, MissingRequestId, NotLeader, OffsetForTime,
            OffsetValue, OwnedKind, PlainOk, ProducerInit, ProducerInitOk, Publish,
            PublishErrorAnswer, PublishIdempotent, PublishIf, PublishJsonBatch, PublishOk,
            PublishRefused, PublishWidth, RefusedReason, Request, RoutingMode, ShardInspect,
            ShardInspectInfo, ShardInspection, ShardMoved, ShardOwnerView, ShardOwners,
            ShardOwnersView, StartAt, StateChange, StateGet, StateValue, StreamDeleted, StreamRead,
            StreamRecord, StreamRecords, StreamShards, StreamShardsView, Subscribe,
            SubscribeCursorError, Subscribed, SubscriptionCursor, SubscriptionEnded,
            SubscriptionFilter, SubscriptionLagged, SubscriptionsList, SubscriptionsListInfo,
            Topology, TopologyView, Trim, TrimBefore, TrimOk, Unsupported, WatchTarget,
            encode_message,
        };
    }
    mod wire_client_publish {
        use felix_uring::wire::client::publish::{
            AckGranularity, AckRequest, ProducerSequence, PublishBatch, PublishError,
        };
    }
    mod wire_client_reader {
        use felix_uring::wire::client::reader::{
            EndError, FatalReason, FrameReader, MAX_DISCARDED_FRAME_BYTES, OVERSIZE_PREFIX_BYTES,
            Oversize, ReadEvent, ReadLimits,
        };
    }
    mod wire_client_refusal {
        use felix_uring::wire::client::refusal::{
            ErrorCode, ErrorDetail, Refusal, RetryClass, WireCode,
        };
    }
    mod wire_client_requests {
        use felix_uring::wire::client::requests::{
            AckMode, Auth, CacheCondition, CacheDelete, CacheDeleteIf, CacheGet, CachePut,
            CachePutIf, CacheShards, CacheWatch, Commit, CounterAdd, CounterGet, Extension,
            GroupAck, GroupDeadLetter, GroupDeadLetters, GroupDelete, GroupDescribe, GroupDiscard,
            GroupExtend, GroupNack, GroupPoll, GroupRedrive, GroupSeek, MissingRequestId,
            OffsetForTime, OwnedKind, ProducerInit, Publish, PublishIdempotent, PublishIf,
            PublishJsonBatch, PublishWidth, Request, RoutingMode, ShardOwners, StartAt,
            StateChange, StateGet, StreamRead, StreamShards, Subscribe, Topology, TrimBefore,
            WatchTarget,
        };
    }
    mod wire_internal {
        use felix_uring::wire::internal::{
            AckMode, AnswerFault, BackupAnswer, BackupOp, BackupRequest, BatchAnswer, BatchEncoder,
            BatchHead, BatchInFrame, BodyError, Bootstrap, BrokenStream, CORRELATION_BYTES,
            CacheOk, CacheOp, CacheOpKind, ConditionalOk, Credential, CredentialHandles,
            CredentialTable, DecodeError, EncodeError, EncodedBatch, EntryAnswer, EntryOutcome,
            ErrorCode, Family, FatalReason, FetchAnswer, FetchForm, FetchRequest, ForwardPublish,
            FrameReader, HEADER_BYTES, HandleFault, Handling, Header, Hello, Inbound, Kind,
            LogBatch, MAGIC, MAX_RUN_ENTRIES, MAX_SHARED_BATCHES, MarkedRecords, Message,
            MultiRecordsWriter, NotLeader, OutgoingSection, Payloads, PayloadsIter, ReadEvent,
            Rebuild, RecordRole, Records, Refusal, ReplicaLog, ReplicaStatus, ReplicateRefusal,
            Retry, Role, RunAnswer, RunEntry, RunSection, RunSender, ShardRef, SharedRun,
            SharedRunHead, Text, VERSION, batch_checksum, correlation_of, decode_body,
            decode_frame, encode, encode_into, forward_publish_parts, forward_publish_parts_in,
            on_answer_event, on_request_event, publish_ok_frame, put_varint, records_parts,
            refusal, replicate_ok_frame, unsupported_kind_refusal,
        };
    }
    mod wire_internal_hex {
        use felix_uring::wire::internal::hex::{HexError, from_hex, to_hex};
    }
    mod wire_internal_json {
        use felix_uring::wire::internal::json::{LineError, decode_line, encode_line};
    }
    mod wire_routing {
        use felix_uring::wire::routing::{Routing, key_hash, shard_for_key};
    }
    mod cli {
        use felix_uring::cli::{Cli, run};
    }
}
