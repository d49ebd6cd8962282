//! Messages that came after [`Request`] and [`super::Answer`] were published. Callers match on those enums, so they cannot
//! grow: these requests reach the broker as an [`Extension`], and the answers are encoded by themselves.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::blob::Blob;
use super::messages::{message, CursorErrorReason, Extension, Message, Request};
use super::{cache_get, Flags, Frame, FrameError, ToBroker};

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

/// Whether the broker serves the extension of this name. Only a shard's leader does.
pub fn is_served(name: &str) -> bool {
    [TrimBefore::TYPE, TRIM, GroupList::TYPE].contains(&name)
}

/// `message` as the body of the extension `name`.
pub fn wrap(name: &str, message: &impl Message) -> Extension {
    Extension {
        name: name.to_owned(),
        request_id: None,
        body: serde_json::to_value(message).ok(),
    }
}

/// The message in the body of an extension.
pub fn unwrap<M: DeserializeOwned>(extension: Extension) -> Result<M, String> {
    let message = serde_json::from_value(extension.body.unwrap_or_default());
    message.map_err(|error| super::messages::short(format!("malformed message: {error}")))
}

/// [`ToBroker::decode`] for a broker that serves these requests.
#[inline]
pub fn decode(frame: Frame) -> Result<ToBroker, FrameError> {
    if frame.flags != Flags::JSON {
        return ToBroker::decode(frame);
    }
    Ok(ToBroker::Request(
        match cache_get::decode_request(&frame.body)? {
            Request::Unknown {
                type_name,
                request_id,
            } if type_name == TrimBefore::TYPE => {
                let body = serde_json::from_slice(&frame.body).ok();
                Extension {
                    name: type_name,
                    request_id,
                    body,
                }
                .into()
            }
            request => request,
        },
    ))
}
