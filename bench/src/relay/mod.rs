//! The relay probe: a baseline that moves and stores the same bytes on the same host, without a broker.
//!
//! Three processes, as in a forwarded publish: the load generator, an ingress that copies bytes from stream to stream,
//! and an owner that checksums, commits in groups and answers once durable. The QUIC driver, CPU pinning, packet sizes,
//! cipher, certificates, payloads and outstanding batches are those of the broker run it is compared with, so the
//! difference is the cost of the broker's logic.

mod ingress;
mod journal;
mod owner;
mod pair;

pub(crate) use ingress::{IngressArgs, run_ingress};
pub(crate) use owner::{OwnerArgs, run_owner};
pub(crate) use pair::{RelayPair, RelayPlan};
pub(crate) use pair::{Starter, start_server};
