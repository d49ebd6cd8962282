//! Tests of the follower's state machine on an in-memory log.

mod generations;
mod invariants;
mod scenarios;
mod sequences;
mod streaming;
mod support;
mod table;
mod worked;
