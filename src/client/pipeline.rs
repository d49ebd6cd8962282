//! Requests that wait long for their answers, and share a QUIC stream because a connection has few.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use felix_uring_protocol::wire::client::messages::GroupRecords;
use quinn::SendStream;
use tokio::sync::{Mutex, OnceCell, oneshot};

use crate::pool::Slot;
use crate::{Attempt, Connection, Fault, Frames};

/// The unanswered requests that a broker takes on one QUIC stream.
const REQUESTS: u64 = 64;

/// By the request ids that each carries, divided by [`REQUESTS`].
pub(crate) type Pipelines = RefCell<BTreeMap<u64, Rc<OnceCell<Pipeline>>>>;

pub(crate) struct Pipeline {
    send: Mutex<SendStream>,
    /// Whoever holds it reads the answers of all.
    answers: Mutex<Frames>,
    /// By request id. `None` once the stream has failed.
    waiting: RefCell<Option<BTreeMap<u64, oneshot::Sender<()>>>>,
    token_serial: u64,
    slot: Slot,
}

impl Pipeline {
    async fn call(&self, request_id: u64, request: Bytes) -> Attempt<()> {
        let failed = || Fault::lost("another request on the stream has failed");
        let (answer, answered) = oneshot::channel();
        let entered = (self.waiting.borrow_mut().as_mut()).map(|it| it.insert(request_id, answer));
        entered.ok_or_else(failed)?;
        // If this fails, the read does too, and has the broker's reason.
        let _ = self.send.lock().await.write_chunk(request).await;
        tokio::select! {
            biased;
            answer = answered => answer.map_err(|_| failed()),
            fault = self.read_answers() => Err(fault),
        }
    }

    async fn read_answers(&self) -> Fault {
        let mut answers = self.answers.lock().await;
        loop {
            match answers.expect::<GroupRecords>().await {
                Ok(answer) => {
                    let mut waiting = self.waiting.borrow_mut();
                    let caller = waiting
                        .as_mut()
                        .and_then(|it| it.remove(&answer.request_id));
                    caller.map(|caller| caller.send(()));
                }
                // A refusal does not name its request, so it ends them all.
                Err(fault) => {
                    self.waiting.take();
                    return fault;
                }
            }
        }
    }
}

impl Connection {
    /// Sends a `group_poll` for no records, and returns when it is answered. At most one with each `request_id` may be in
    /// flight, and 64 consecutive ids share a QUIC stream.
    pub(crate) async fn wait_for_group(&self, request_id: u64, request: Bytes) -> Attempt<()> {
        let token_serial = self.login.current().serial;
        let is_spent = |it: &Pipeline| {
            it.token_serial != token_serial || it.waiting.borrow().is_none() || it.slot.has_ended()
        };
        let pipeline = {
            let mut pipelines = self.pipelines.borrow_mut();
            let pipeline = pipelines.entry(request_id / REQUESTS).or_default();
            if pipeline.get().is_some_and(is_spent) {
                *pipeline = Rc::default();
            }
            Rc::clone(pipeline)
        };
        let open = async || {
            let stream = self.open().await?;
            Attempt::Ok(Pipeline {
                send: stream.send.into(),
                answers: stream.answers.into(),
                waiting: Some(BTreeMap::new()).into(),
                token_serial: stream.token_serial,
                slot: stream.slot,
            })
        };
        let pipeline = pipeline.get_or_try_init(open).await?;
        pipeline.call(request_id, request).await
    }
}
