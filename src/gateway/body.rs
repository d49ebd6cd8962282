//! The bodies of answers.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderValue, StatusCode, header};
use hyper::body::{Frame, SizeHint};
use serde::Serialize;
use tokio::sync::mpsc;

use crate::limits::{Budget, Share};

pub(crate) const JSON: &str = "application/json";
pub(crate) const BYTES: &str = "application/octet-stream";
pub(crate) const EVENTS: &str = "text/event-stream";
pub(crate) const TEXT: &str = "text/plain; charset=utf-8";

pub(crate) type Answer = http::Response<Body>;

pub(crate) enum Body {
    Whole(Bytes),
    Chunks(mpsc::Receiver<Bytes>),
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let next = match self.get_mut() {
            Self::Whole(bytes) => {
                Poll::Ready(Some(std::mem::take(bytes)).filter(|it| !it.is_empty()))
            }
            Self::Chunks(chunks) => chunks.poll_recv(cx),
        };
        next.map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Whole(bytes) if bytes.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Chunks(_) => SizeHint::new(),
        }
    }
}

/// Bytes that count against a budget until the last of them is written.
struct Counted {
    bytes: Bytes,
    _share: Share,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Body {
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Whole(bytes) => bytes.len(),
            Self::Chunks(_) => 0,
        }
    }

    pub(crate) fn count_against(&mut self, budget: &Budget) {
        if let Self::Whole(bytes) = self {
            *bytes = Bytes::from_owner(Counted {
                _share: budget.take_anyway(bytes.len()),
                bytes: std::mem::take(bytes),
            });
        }
    }
}

pub(crate) fn answer(content_type: &'static str, bytes: Bytes) -> Answer {
    let mut answer = Answer::new(Body::Whole(bytes));
    let content_type = HeaderValue::from_static(content_type);
    answer
        .headers_mut()
        .insert(header::CONTENT_TYPE, content_type);
    answer
}

pub(crate) fn empty_answer(status: StatusCode) -> Answer {
    let mut answer = Answer::new(Body::Whole(Bytes::new()));
    *answer.status_mut() = status;
    answer
}

pub(crate) fn json_of(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the gateway's types have only text as keys")
}

/// The newline keeps a shell's prompt off the answer.
pub(crate) fn json_answer(value: &impl Serialize) -> Answer {
    let mut json = json_of(value);
    json.push(b'\n');
    answer(JSON, json.into())
}
