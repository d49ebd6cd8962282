//! The state machines of a client connection and its streams.
//!
//! [`ConnectionSession`] knows when a connection must close: no stream has authenticated in time, or the broker is
//! stopping and has sent all answers. [`StreamSession`] tracks one QUIC stream: who the client is, which answers are
//! outstanding, how a refusal is sent, when to finish the stream. [`classify()`] reduces a decoded frame to an
//! `Incoming`, the input of `StreamSession`. Tokens are verified, shards looked up and bytes written elsewhere.

mod cache_routes;
mod classify;
mod connection;
mod isolation;
mod large_answer;
mod reclaim;
mod stream;
mod subscribe_frames;
#[cfg(test)]
mod tests;
mod watch_resumes;
mod widths;

pub use cache_routes::CacheRoutes;
pub use classify::{
    Incoming, PublishReply, Requested, classify, classify_error, classify_oversize_beyond,
    classify_publish,
};
pub use connection::{ConnectionClose, ConnectionSession};
pub use isolation::{Isolation, IsolationDetector};
pub use large_answer::LargeAnswer;
pub use reclaim::{ClientHabits, ROOM_PATIENCE, ReclaimPause, Shortage, resume_allowance};
pub use stream::{
    OwedId, RefusedFrame, Reply, StreamAction, StreamDirection, StreamLimits, StreamSession,
    Verdict, Written, session_with_frame_limit,
};
pub use subscribe_frames::{EventStreamEnd, cursor_error, event_stream_end, subscribed, watch_end};
pub use watch_resumes::WatchResumes;
pub use widths::{DeclaredWidths, TooManyWidths, Width};
