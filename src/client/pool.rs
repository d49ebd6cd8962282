//! The QUIC connections to brokers.
//!
//! A broker authenticates each QUIC stream by itself, and a stream never passes from one login to another. So clients
//! with different tokens can share a pool without sharing any right.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use felix_uring_protocol::wire::client::{ErrorCode, Refusal};
use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, Shared, join_all};

use crate::link::Link;
use crate::{Attempt, Dialler, Fault};

/// The streams on each connection of a shared pool. A broker allows at least 128, but renews that limit only in steps.
const STREAMS_PER_LINK: usize = 96;

/// A handshake goes on while nobody waits for it, and all who need it share it.
struct Dial {
    began: Instant,
    link: Shared<LocalBoxFuture<'static, Attempt<Rc<Link>>>>,
}

/// Room for one QUIC stream on a connection, which may still be in its handshake.
#[derive(Clone)]
pub(crate) struct Slot(Rc<Dial>);

impl Slot {
    pub(crate) async fn link(&self) -> Attempt<Rc<Link>> {
        self.0.link.clone().await
    }

    /// The outcome of the handshake, once there is one.
    fn outcome(&self) -> Option<Attempt<Rc<Link>>> {
        self.0.link.clone().now_or_never()
    }

    /// How long the handshake has been going on; zero once it has ended.
    pub(crate) fn dialling_for(&self) -> Duration {
        self.outcome()
            .map_or_else(|| self.0.began.elapsed(), |_| Duration::ZERO)
    }

    pub(crate) fn has_ended(&self) -> bool {
        let outcome = self.outcome();
        outcome.is_some_and(|link| !link.is_ok_and(|link| link.is_open()))
    }

    /// The slots of this connection that are held outside the pool.
    fn taken(&self) -> usize {
        Rc::strong_count(&self.0) - 1
    }
}

pub struct Pool {
    dialler: Dialler,
    streams_per_link: usize,
    /// To each broker.
    max_links: usize,
    links: RefCell<BTreeMap<Rc<str>, Vec<Slot>>>,
}

impl Pool {
    /// One connection to each broker, for one client. Only such a pool can carry subscriptions.
    pub fn exclusive(dialler: Dialler) -> Rc<Self> {
        Self::new(dialler, usize::MAX, 1)
    }

    /// As many connections as the streams of many clients need, up to `max_links` to each broker.
    pub fn shared(dialler: Dialler, max_links: usize) -> Rc<Self> {
        Self::new(dialler, STREAMS_PER_LINK, max_links)
    }

    fn new(dialler: Dialler, streams_per_link: usize, max_links: usize) -> Rc<Self> {
        Rc::new(Self {
            dialler,
            streams_per_link,
            max_links,
            links: RefCell::default(),
        })
    }

    /// Dials the broker if none of its connections has room.
    pub(crate) fn slot(&self, addr: &Rc<str>) -> Attempt<Slot> {
        let mut links = self.links.borrow_mut();
        let links = links.entry(Rc::clone(addr)).or_default();
        while let Some(at) = links
            .iter()
            .position(|link| link.taken() < self.streams_per_link)
        {
            if !links[at].has_ended() {
                return Ok(links[at].clone());
            }
            links.remove(at);
        }
        links.retain(|link| !link.has_ended());
        if links.len() >= self.max_links {
            let why = format!(
                "all {} connections to {addr} carry {STREAMS_PER_LINK} QUIC streams; use fewer tokens or groups at once, \
                 or raise the gateway's --max-broker-connections",
                self.max_links
            );
            return Err(Fault::Refused(Refusal::new(ErrorCode::Overloaded, why)));
        }
        let dialler = self.dialler.clone();
        let addr = Rc::clone(addr);
        let dial = async move { dialler.dial(&addr).await.map(Rc::new) };
        let slot = Slot(Rc::new(Dial {
            began: Instant::now(),
            link: dial.boxed_local().shared(),
        }));
        links.push(slot.clone());
        Ok(slot)
    }

    /// Closes the connections without a stream, except one to each broker. Returns how many are left.
    pub fn close_unused(&self) -> usize {
        let mut links = self.links.borrow_mut();
        for links in links.values_mut() {
            links.retain(|link| !link.has_ended());
            links.dedup_by(|later, _| later.taken() == 0);
        }
        links.retain(|_, links| !links.is_empty());
        links.values().map(Vec::len).sum()
    }

    pub(crate) async fn close(&self) {
        let slots = self.links.take().into_values().flatten();
        let links = Vec::from_iter(slots.filter_map(|slot| slot.outcome()?.ok()));
        join_all(links.iter().map(|link| link.close())).await;
    }
}
