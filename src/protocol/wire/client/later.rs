//! Messages that came after [`Request`] and [`super::Answer`] were published. Callers match on those enums, so they cannot
//! grow: the broker reads frames as [`Inbound`], and encodes these answers by themselves.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::blob::Blob;
use super::group_status::GroupStatus;
use super::messages::{
    CursorErrorReason, Envelope, Extension, GroupNack, GroupPoll, Malformed, Message, Request,
    RoutingMode, StreamShardsView, Subscribe, message, read_object, short,
};
use super::{Flags, Frame, FrameError, ToBroker, cache_get};

message! {
    /// Raises a shard's floor, if `expected_offset` is its tail.
    scoped "trim_before" TrimBefore {
        stream: String,
        shard: u32,
        before: u64,
        expected_offset?: u64,
        headers?: Blob,
        request_id: u64,
    }
}

/// The name of an extension whose body is a [`TrimBefore`] that needs no `expected_offset`. An operator could never
/// name the tail of a busy shard.
pub const TRIM: &str = "felix-uring.trim";

message! {
    /// The trim is committed. There is no `offset` if the floor was that high already.
    "trim_ok" TrimOk {
        request_id: u64,
        offset?: u64,
        oldest: u64,
    }
}

message! {
    /// A [`TrimOk`] with all its fields. `full_disk_held_by` is empty unless the leader can create no segment.
    #[non_exhaustive]
    "trim_ok" FullDiskTrimOk {
        request_id: u64,
        offset?: u64,
        oldest: u64,
        full_disk_held_by~: Vec<DiskHolder>,
    }
}

impl FullDiskTrimOk {
    pub fn new(
        request_id: u64,
        offset: Option<u64>,
        oldest: u64,
        held_by: Vec<DiskHolder>,
    ) -> Self {
        Self {
            request_id,
            offset,
            oldest,
            full_disk_held_by: held_by,
        }
    }
}

/// A stream or cache that shares segments with a trimmed shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DiskHolder {
    /// `None` for the sum of those that are not listed, or that the token may not read.
    pub name: Option<String>,
    pub bytes: u64,
}

impl DiskHolder {
    pub fn new(name: Option<String>, bytes: u64) -> Self {
        Self { name, bytes }
    }
}

message! {
    /// The position was trimmed, with this note.
    "subscribe_cursor_error" NotedCursorError {
        reason: CursorErrorReason,
        requested: u64,
        available: u64,
        trim_headers: Blob,
    }
}

message! {
    /// The body of the extension of this name: asks for a shard's consumer groups whose names sort after `after`.
    scoped "felix-uring.group_list" GroupList {
        stream: String,
        shard: u32,
        after~: String,
        request_id: u64,
    }
}

message! {
    /// Some groups in order, and the `after` for the next ones.
    "felix-uring.groups" GroupPage {
        groups: Vec<ListedGroup>,
        next?: String,
        request_id: u64,
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedGroup {
    pub group: String,
    /// The readable offsets from its position on.
    pub lag: u64,
}

message! {
    /// A [`GroupPage`] with all its fields: brokers count dead letters since 0.5.0.
    #[non_exhaustive]
    "felix-uring.groups" CountedGroupPage {
        groups: Vec<CountedGroup>,
        next?: String,
        request_id: u64,
    }
}

impl CountedGroupPage {
    pub fn new(groups: Vec<CountedGroup>, next: Option<String>, request_id: u64) -> Self {
        Self {
            groups,
            next,
            request_id,
        }
    }
}

/// A [`ListedGroup`] with its dead letters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CountedGroup {
    pub group: String,
    /// The readable offsets from its position on, and `redriven`.
    pub lag: u64,
    /// `None` from a broker before 0.5.0.
    pub dead_letters: Option<u64>,
    /// The unfinished redriven records below its position; 0 from a broker before 0.6.0.
    #[serde(default)]
    pub redriven: u64,
    /// The records that were deleted before it had finished them; 0 from a broker before 0.7.0.
    #[serde(default)]
    pub lost: u64,
}

impl CountedGroup {
    pub fn new(group: &str, lag: u64, dead_letters: u64) -> Self {
        Self {
            group: group.to_owned(),
            lag,
            dead_letters: Some(dead_letters),
            redriven: 0,
            lost: 0,
        }
    }
}

message! {
    /// Every event below the subscription's `end` has been delivered.
    #[non_exhaustive]
    "subscription_ended" SubscriptionEnded {
        subscription_id: u64,
        end: u64,
    }
}

impl SubscriptionEnded {
    pub fn new(subscription_id: u64, end: u64) -> Self {
        Self {
            subscription_id,
            end,
        }
    }
}

message! {
    /// The width of a stream, and what its acknowledgements mean.
    #[non_exhaustive]
    "stream_shards_view" DurableShardsView {
        shards: u32,
        request_id: u64,
        routing?: RoutingMode,
        ack_durability: serde_json::Value,
    }
}

impl DurableShardsView {
    /// This broker acknowledges only what is written and synced, so streams differ only in their copies.
    pub fn new(view: StreamShardsView, is_quorum: bool) -> Self {
        let copies = if is_quorum { "quorum" } else { "leader" };
        Self {
            shards: view.shards,
            request_id: view.request_id,
            routing: view.routing,
            ack_durability: json!({"ack_at": "write", "copies": copies, "fsync": "on_commit"}),
        }
    }
}

/// The field of `subscribe` that [`Subscribe`] lacks.
#[derive(Deserialize)]
struct SubscribeEnd {
    end: Option<u64>,
}

message! {
    /// The body of the extension of this name: gives back a claimed record on which the member has not worked. Unlike a
    /// nack, this does not count as a delivery.
    #[non_exhaustive]
    scoped "felix-uring.group_release" GroupRelease {
        stream: String,
        shard: u32,
        group: String,
        offset: u64,
        attempts: u32,
        request_id: u64,
    }
}

impl GroupRelease {
    /// Releases the claim that `nack` names.
    pub fn in_place_of(nack: GroupNack) -> Self {
        Self {
            tenant_id: nack.tenant_id,
            namespace: nack.namespace,
            stream: nack.stream,
            shard: nack.shard,
            group: nack.group,
            offset: nack.offset,
            attempts: nack.attempts,
            request_id: nack.request_id,
        }
    }
}

message! {
    /// The body of the extension of this name: finishes a record without delivering it. `group_discard` does that only
    /// for a dead letter, so that a late one cannot remove a record that was redriven meanwhile.
    scoped "felix-uring.group_skip" GroupSkip {
        stream: String,
        shard: u32,
        group: String,
        offset: u64,
        request_id: u64,
    }
}

message! {
    /// The body of the extension of this name: claims the available record that has failed least often, without waiting.
    /// Unless `may_retry` is set, that must be one which has never failed, and has more than one attempt. The answer is
    /// that of a poll.
    #[non_exhaustive]
    scoped "felix-uring.group_probe" GroupProbe {
        stream: String,
        shard: u32,
        group: String,
        may_retry~: bool,
        visibility_ms~: u64,
        request_id: u64,
    }
}

impl GroupProbe {
    /// Probes the group that `poll` names.
    pub fn in_place_of(poll: GroupPoll, may_retry: bool) -> Self {
        Self {
            tenant_id: poll.tenant_id,
            namespace: poll.namespace,
            stream: poll.stream,
            shard: poll.shard,
            group: poll.group,
            may_retry,
            visibility_ms: poll.visibility_ms,
            request_id: poll.request_id,
        }
    }

    /// Reads the body of the extension, which [`Inbound::decode`] leaves wrapped because [`LaterRequest`] cannot grow.
    #[doc(hidden)]
    pub fn of_extension(extension: Extension) -> Result<Self, Malformed> {
        read_body(extension)
    }
}

message! {
    /// The body of the extension of this name: asks for the settings of a group, which its stream may override. Without
    /// a `stream`, and at brokers before 0.7.0, the answer has only the broker's default duration of a claim.
    #[non_exhaustive]
    #[derive(Default)]
    "felix-uring.group_defaults" GroupDefaults {
        namespace~: String,
        stream~: String,
        group~: String,
        request_id: u64,
    }
}

impl GroupDefaults {
    /// Asks about a group of the token's tenant.
    pub fn of_group(namespace: &str, stream: &str, group: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            stream: stream.to_owned(),
            group: group.to_owned(),
            request_id: 0,
        }
    }
}

message! {
    /// The answer to [`GroupDefaults`].
    #[non_exhaustive]
    "felix-uring.group_defaults_view" GroupDefaultsView {
        visibility_ms: u64,
        max_attempts?: u32,
        retry_delays_ms~: Vec<u64>,
        ordered~: bool,
        kept~: bool,
        request_id: u64,
    }
}

impl GroupDefaultsView {
    pub fn new(visibility_ms: u64, request_id: u64) -> Self {
        Self {
            visibility_ms,
            max_attempts: None,
            retry_delays_ms: Vec::new(),
            ordered: false,
            kept: false,
            request_id,
        }
    }
}

message! {
    /// The body of the extension of this name: asks any broker for the time by which it ages records.
    #[derive(Default)]
    #[non_exhaustive]
    "felix-uring.clock" ClockRequest {
        request_id: u64,
    }
}

message! {
    /// The broker's steady clock, in microseconds since 1970.
    #[non_exhaustive]
    "felix-uring.time" ClockReading {
        now_micros: u64,
        request_id: u64,
    }
}

impl ClockReading {
    pub fn new(request: &ClockRequest, now_micros: u64) -> Self {
        Self {
            now_micros,
            request_id: request.request_id,
        }
    }
}

message! {
    /// The body of the extension of this name: asks where a shard begins.
    scoped "felix-uring.log_start" LogStart {
        stream: String,
        shard: u32,
        request_id: u64,
    }
}

message! {
    /// The first offset that can be read, and a time from which on no record has been deleted.
    "felix-uring.log_start_view" LogStartView {
        offset: u64,
        complete_from_micros: u64,
        request_id: u64,
    }
}

/// `message` as the body of the extension `name`.
pub fn wrap(name: &str, message: &impl Message) -> Extension {
    Extension {
        name: name.to_owned(),
        request_id: None,
        body: serde_json::to_value(message).ok(),
    }
}

/// A request that [`Request`] lacks. Only a shard's leader serves those that name a shard.
#[derive(Debug, Clone, PartialEq)]
pub enum LaterRequest {
    /// `trim_before`, which must name the shard's tail.
    TrimBefore(TrimBefore),
    Clock(ClockRequest),
    /// The extension [`TRIM`].
    Trim(TrimBefore),
    GroupList(GroupList),
    /// `subscribe` with the first offset that is not wanted.
    SubscribeUntil {
        subscribe: Box<Subscribe>,
        end: u64,
    },
    GroupRelease(GroupRelease),
    GroupSkip(GroupSkip),
    GroupDefaults(GroupDefaults),
    GroupStatus(GroupStatus),
    LogStart(LogStart),
}

/// A client's frame, as the broker reads it.
#[derive(Debug, Clone, PartialEq)]
pub enum Inbound {
    Base(ToBroker),
    Later(LaterRequest),
}

impl Inbound {
    #[inline]
    pub fn decode(frame: Frame) -> Result<Self, FrameError> {
        if frame.flags != Flags::JSON {
            return ToBroker::decode(frame).map(Self::Base);
        }
        let later = match cache_get::decode_request(&frame.body)? {
            Request::Unknown { type_name, .. } if type_name == TrimBefore::TYPE => {
                LaterRequest::TrimBefore(read_message(&frame.body)?)
            }
            Request::Extension(extension) if extension.name == ClockRequest::TYPE => {
                LaterRequest::Clock(read_body(extension)?)
            }
            Request::Extension(extension) if extension.name == TRIM => {
                LaterRequest::Trim(read_body(extension)?)
            }
            Request::Extension(extension) if extension.name == GroupList::TYPE => {
                LaterRequest::GroupList(read_body(extension)?)
            }
            Request::Extension(extension) if extension.name == LogStart::TYPE => {
                LaterRequest::LogStart(read_body(extension)?)
            }
            Request::Subscribe(subscribe) => match read_message::<SubscribeEnd>(&frame.body)?.end {
                Some(end) => LaterRequest::SubscribeUntil {
                    subscribe: Box::new(subscribe),
                    end,
                },
                None => return Ok(Self::Base(ToBroker::Request(subscribe.into()))),
            },
            Request::Extension(extension) if extension.name == GroupRelease::TYPE => {
                LaterRequest::GroupRelease(read_body(extension)?)
            }
            Request::Extension(extension) if extension.name == GroupSkip::TYPE => {
                LaterRequest::GroupSkip(read_body(extension)?)
            }
            Request::Extension(extension) if extension.name == GroupDefaults::TYPE => {
                LaterRequest::GroupDefaults(read_body(extension)?)
            }
            Request::Extension(extension) if extension.name == GroupStatus::TYPE => {
                LaterRequest::GroupStatus(read_body(extension)?)
            }
            request => return Ok(Self::Base(ToBroker::Request(request))),
        };
        Ok(Self::Later(later))
    }
}

fn read_message<M: DeserializeOwned>(body: &[u8]) -> Result<M, Malformed> {
    let (text, envelope) = Envelope::read(body)?;
    read_object(text).map_err(|error| Malformed::typed(&envelope, &error))
}

fn read_body<M: DeserializeOwned>(extension: Extension) -> Result<M, Malformed> {
    serde_json::from_value(extension.body.unwrap_or_default()).map_err(|error| Malformed {
        type_name: Some(extension.name),
        request_id: extension.request_id,
        why: short(error.to_string()),
    })
}

#[deprecated(since = "0.4.0", note = "use `Inbound::decode`")]
pub fn is_served(name: &str) -> bool {
    [TrimBefore::TYPE, TRIM, GroupList::TYPE].contains(&name)
}

#[deprecated(since = "0.4.0", note = "use `Inbound::decode`")]
pub fn unwrap<M: DeserializeOwned>(extension: Extension) -> Result<M, String> {
    read_body(extension).map_err(|error| error.to_string())
}

#[deprecated(since = "0.4.0", note = "use `Inbound::decode`")]
pub fn decode(frame: Frame) -> Result<ToBroker, FrameError> {
    let Ok(Inbound::Later(LaterRequest::TrimBefore(trim))) = Inbound::decode(frame.clone()) else {
        return ToBroker::decode(frame);
    };
    let mut extension = wrap(TrimBefore::TYPE, &trim);
    extension.request_id = Some(trim.request_id);
    Ok(ToBroker::Request(extension.into()))
}
