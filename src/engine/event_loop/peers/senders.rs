//! The credentials of a peer's runs, each with what it was last found to permit.
//!
//! With many clients nearly every entry has another credential than the one before. Looking each up in the verifier and
//! matching its permissions would cost about as much as the append.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use felix_uring_catalog::StreamRoute;
use felix_uring_catalog::auth::Grant;
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::wire::internal::{Credential, CredentialTable, HandleFault, RunSender};

use crate::event_loop::context::Context;
use crate::event_loop::host::Host;

/// The verifier's verdict on a token changes only with one of these.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct VerdictTime {
    verifier_version: u64,
    civil_s: u64,
}

impl VerdictTime {
    pub(super) fn now(cx: &Context<impl Host>) -> Self {
        Self {
            verifier_version: cx.verifier.version(),
            civil_s: cx.agreed.civil_s(),
        }
    }
}

/// A credential was valid at that time, and may publish to the stream.
struct Permit {
    time: VerdictTime,
    /// The stream's first shard, which is compared by its address.
    stream: Arc<ShardId>,
    grant: Arc<Grant>,
}

pub(super) struct KnownSender {
    pub credential: Credential,
    permit: RefCell<Option<Permit>>,
}

impl KnownSender {
    /// The credential's grant, if it is known to permit publishes to the stream now.
    #[inline]
    pub(super) fn grant_for(&self, stream: &StreamRoute, time: VerdictTime) -> Option<Arc<Grant>> {
        let permit = self.permit.borrow();
        let permit = permit.as_ref()?;
        let holds = permit.time == time && Arc::ptr_eq(&permit.stream, &stream.shards[0].shard_id);
        holds.then(|| Arc::clone(&permit.grant))
    }

    pub(super) fn note_permit(&self, stream: &StreamRoute, time: VerdictTime, grant: &Arc<Grant>) {
        self.permit.replace(Some(Permit {
            time,
            stream: Arc::clone(&stream.shards[0].shard_id),
            grant: Arc::clone(grant),
        }));
    }
}

/// The senders of one QUIC stream, by their handles in its table of credentials.
#[derive(Default)]
pub(super) struct KnownSenders(Vec<Option<Rc<KnownSender>>>);

impl KnownSenders {
    /// Call it for each sender of a run, in order.
    pub(super) fn look_up(
        &mut self,
        table: &mut CredentialTable,
        sender: RunSender,
    ) -> Result<Rc<KnownSender>, HandleFault> {
        let handle = sender.handle as usize;
        if sender.credential.is_some() {
            self.0.truncate(handle);
        }
        let credential = table.look_up(sender.handle, sender.credential)?;
        if self.0.len() <= handle {
            self.0.resize(handle + 1, None);
        }
        let known = self.0[handle].get_or_insert_with(|| {
            Rc::new(KnownSender {
                credential: credential.clone(),
                permit: RefCell::default(),
            })
        });
        Ok(Rc::clone(known))
    }
}
