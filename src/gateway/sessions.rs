//! What the gateway keeps between the requests of one token to one stream, group or cache: a client, whose QUIC streams
//! are authenticated with that token alone.
//!
//! A session is only a shortcut. The brokers judge every request, and end the streams of a token that has lapsed.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use felix_uring_client::{Attempt, Client, Dialler, Fault, Layout, Login, Pool};
use felix_uring_protocol::ids::{Name, NameError, Namespace, ShardKind, StreamName, TenantId};
use felix_uring_protocol::wire::client::{ErrorCode, Refusal};
use felix_uring_protocol::wire::routing::Routing;
use http::StatusCode;
use tokio::sync::OnceCell;

use crate::Config;
use crate::problem::Problem;
use crate::publish::Producers;
use crate::ready_shards::ReadyShards;
use crate::request::decode_name;
use crate::routes::Route;

/// A broker that is silent for so long is taken for dead. A cluster replaces it about half a second later.
const SILENCE: Duration = Duration::from_millis(1500);
/// A quota or a full queue may last, so the caller is told soon.
const OVERLOAD_TIMEOUT: Duration = Duration::from_secs(2);
const DISCOVERY_PAUSE: Duration = Duration::from_millis(250);
const SWEEP_PERIOD: Duration = Duration::from_secs(1);
/// After so long without a request, a session gives up its QUIC streams, and after the longer time it ends.
const STREAM_LIFE: Duration = Duration::from_secs(10);
const SESSION_LIFE: Duration = Duration::from_secs(120);
/// How often a session in use asks for the shards and their leaders again.
const REFRESH_PERIOD: Duration = Duration::from_secs(30);
/// Beyond this many in all sessions, the producers that have nothing to send are dropped.
const MAX_PRODUCERS: usize = 100_000;

/// The kind and the names as the path has them, and the token, with slashes between them. Only the token can hold one.
pub(crate) struct SessionKey(String);

impl SessionKey {
    pub(crate) fn new(route: &Route, names: &matchit::Params<'_, '_>, token: &str) -> Self {
        let kind = route.path.split('/').nth(2).unwrap_or_default();
        let name = |name| names.get(name).unwrap_or_default();
        let parts = [
            kind,
            name("tenant"),
            name("namespace"),
            name("name"),
            name("group"),
            token,
        ];
        Self(parts.join("/"))
    }

    /// The stream or cache, the group, and the token.
    fn parse(&self) -> Result<(Name, String, &str), Problem> {
        let mut parts = self.0.splitn(6, '/');
        let mut next = || parts.next().unwrap_or_default();
        let invalid = |error: NameError| Problem::invalid(error);
        let is_cache = next() == ShardKind::Cache.word();
        let name = Name {
            kind: if is_cache {
                ShardKind::Cache
            } else {
                ShardKind::Stream
            },
            tenant: TenantId::new(&decode_name("tenant", next())?).map_err(invalid)?,
            namespace: Namespace::new(&decode_name("namespace", next())?).map_err(invalid)?,
            name: StreamName::new(&decode_name("name", next())?).map_err(invalid)?,
        };
        let group = decode_name("group", next())?.into_owned();
        Ok((name, group, next()))
    }
}

pub(crate) struct Session {
    pub client: Client,
    pub layout: Layout,
    /// Empty unless the session is one of a group.
    pub group: String,
    pub producers: Producers,
    pub ready_shards: ReadyShards,
    used_at: Cell<Instant>,
    refreshed_at: Cell<Instant>,
    is_outdated: Cell<bool>,
}

/// All requests that need a session at the same time share one attempt to open it.
type Opening = Rc<OnceCell<Attempt<Rc<Session>>>>;

pub(crate) struct Sessions {
    seeds: Vec<Rc<str>>,
    /// As a broker last listed them, so that the seeds need not stay alive.
    learned: RefCell<Vec<Rc<str>>>,
    dialler: Dialler,
    timeout: Duration,
    limit: usize,
    max_links: usize,
    open: RefCell<HashMap<String, Rc<Session>>>,
    opening: RefCell<HashMap<String, Opening>>,
    /// Checks the first token of a tenant, so that made-up tenants cause no connections.
    first_pool: Rc<Pool>,
    /// A broker charges a connection's memory to one tenant, so tenants share none.
    pools: RefCell<BTreeMap<TenantId, Weak<Pool>>>,
    links: Cell<usize>,
}

impl Sessions {
    pub(crate) fn new(config: &Config) -> Self {
        let dialler = Dialler {
            idle_timeout: SILENCE,
            ..config.dialler.clone()
        };
        Self {
            seeds: config
                .brokers
                .iter()
                .map(|addr| addr.as_str().into())
                .collect(),
            learned: RefCell::default(),
            first_pool: Pool::shared(dialler.clone(), config.limits.broker_connections),
            dialler,
            timeout: config.timeout,
            limit: config.limits.sessions,
            max_links: config.limits.broker_connections,
            open: RefCell::default(),
            opening: RefCell::default(),
            pools: RefCell::default(),
            links: Cell::new(0),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.open.borrow().len()
    }

    pub(crate) fn brokers(&self) -> Vec<Rc<str>> {
        let learned = self.learned.borrow();
        let all = BTreeSet::from_iter(self.seeds.iter().chain(&*learned));
        all.into_iter().cloned().collect()
    }

    /// The QUIC connections at the last sweep.
    pub(crate) fn links(&self) -> usize {
        self.links.get()
    }

    pub(crate) async fn open(&self, key: &SessionKey) -> Result<Rc<Session>, Problem> {
        if let Some(session) = self.open.borrow().get(&key.0)
            && !session.is_outdated.get()
        {
            session.used_at.set(Instant::now());
            return Ok(Rc::clone(session));
        }
        Box::pin(self.open_new(key)).await
    }

    /// Only a valid token takes a place, so bad ones cannot push out the sessions of others.
    async fn open_new(&self, key: &SessionKey) -> Result<Rc<Session>, Problem> {
        let (name, group, token) = key.parse()?;
        self.open.borrow_mut().remove(&key.0);
        let opening = Rc::clone(self.opening.borrow_mut().entry(key.0.clone()).or_default());
        let opened = opening
            .get_or_init(|| self.connect(name, group, token))
            .await;
        self.opening.borrow_mut().remove(&key.0);
        let session = opened.clone()?;
        let mut open = self.open.borrow_mut();
        if open.len() >= self.limit && !open.contains_key(&key.0) && !evict_some(&mut open) {
            return Err(Problem::at_limit("max-sessions", self.limit));
        }
        Ok(Rc::clone(open.entry(key.0.clone()).or_insert(session)))
    }

    fn pool_of(&self, tenant: &TenantId) -> Option<Rc<Pool>> {
        self.pools.borrow().get(tenant)?.upgrade()
    }

    async fn connect(&self, name: Name, group: String, token: &str) -> Attempt<Rc<Session>> {
        let tenant = name.tenant.clone();
        let login = Login::with_token(&tenant, token)?;
        let known_pool = self.pool_of(&tenant);
        let pool = Rc::clone(known_pool.as_ref().unwrap_or(&self.first_pool));
        let mut client = Client::new(name, pool, login, &self.brokers(), self.timeout);
        client.overload_timeout = OVERLOAD_TIMEOUT;
        self.learned.replace(self.discover(&client).await?);
        let layout = layout_of(&client).await?;
        if known_pool.is_none() {
            let pool = self
                .pool_of(&tenant)
                .unwrap_or_else(|| Pool::shared(self.dialler.clone(), self.max_links));
            self.pools.borrow_mut().insert(tenant, Rc::downgrade(&pool));
            client = client.through(pool);
        }
        Ok(Rc::new(Session {
            client,
            layout,
            group,
            producers: Producers::default(),
            ready_shards: ReadyShards::default(),
            used_at: Cell::new(Instant::now()),
            refreshed_at: Cell::new(Instant::now()),
            is_outdated: Cell::new(false),
        }))
    }

    /// A caller that is new waits out a restart of the brokers as others do.
    async fn discover(&self, client: &Client) -> Attempt<Vec<Rc<str>>> {
        let deadline = Instant::now() + self.timeout;
        loop {
            match client.discover().await {
                Err(fault)
                    if fault.is_transient()
                        && !fault.has_code(ErrorCode::Overloaded)
                        && Instant::now() < deadline =>
                {
                    tokio::time::sleep(DISCOVERY_PAUSE).await;
                }
                discovered => return discovered,
            }
        }
    }

    /// Frees what is no longer used, once in each period.
    pub(crate) async fn sweep(&self) -> ! {
        loop {
            tokio::time::sleep(SWEEP_PERIOD).await;
            // Nobody waits for these any more.
            self.opening
                .borrow_mut()
                .retain(|_, opening| Rc::strong_count(opening) > 1);
            let mut open = self.open.borrow_mut();
            open.retain(|_, session| session.sweep());
            let producers = open.values().map(|session| session.producers.len());
            if producers.sum::<usize>() > MAX_PRODUCERS {
                open.values()
                    .for_each(|session| session.producers.drop_idle());
            }
            let mut pools = self.pools.borrow_mut();
            pools.retain(|_, pool| pool.strong_count() > 0);
            let of_tenants = pools
                .values()
                .filter_map(Weak::upgrade)
                .map(|pool| pool.close_unused());
            self.links
                .set(of_tenants.sum::<usize>() + self.first_pool.close_unused());
        }
    }
}

/// Ends an eighth of the unused sessions, those that were used longest ago. False if all are in use.
fn evict_some(open: &mut HashMap<String, Rc<Session>>) -> bool {
    let unused = open.values().filter(|session| !session.is_in_use());
    let mut times = Vec::from_iter(unused.map(|session| session.used_at.get()));
    if times.is_empty() {
        return false;
    }
    let eighth = times.len() / 8;
    let newest = *times.select_nth_unstable(eighth).1;
    open.retain(|_, session| session.is_in_use() || session.used_at.get() > newest);
    true
}

async fn layout_of(client: &Client) -> Attempt<Layout> {
    match client.name.kind {
        ShardKind::Stream => Layout::of(client).await,
        ShardKind::Cache => Ok(Layout {
            shards: client.shards(None)?.end,
            routing: Routing::Modulo,
        }),
    }
}

impl Session {
    fn is_in_use(self: &Rc<Self>) -> bool {
        Rc::strong_count(self) > 1
    }

    /// Returns whether the session goes on.
    fn sweep(self: &Rc<Self>) -> bool {
        let unused_for = if self.is_in_use() {
            Duration::ZERO
        } else {
            self.used_at.get().elapsed()
        };
        if unused_for >= STREAM_LIFE {
            self.client.end_idle_streams();
            self.ready_shards.reset();
        } else if self.refreshed_at.get().elapsed() >= REFRESH_PERIOD {
            self.refreshed_at.set(Instant::now());
            // Brokers forward a cache's requests without naming the leader, and nothing tells a group of new shards.
            let session = Rc::clone(self);
            tokio::task::spawn_local(async move { session.check_layout().await });
        }
        unused_for < SESSION_LIFE && !self.is_outdated.get()
    }

    /// Learns the leaders again. Fails, and ends the session, if its token has lapsed or its shards have changed.
    pub(crate) async fn check_layout(&self) -> Attempt<()> {
        let check = async {
            self.client.discover().await?;
            if layout_of(&self.client).await? != self.layout {
                let why = format!(
                    "{} was created again with other shards; send the request again",
                    self.client.name
                );
                return Err(Fault::Refused(Refusal::new(ErrorCode::StaleWidth, why)));
            }
            Ok(())
        };
        let checked = check.await;
        if checked.as_ref().is_err_and(|fault| !fault.is_transient()) {
            self.is_outdated.set(true);
        }
        checked
    }

    /// The problem to answer for a request that has failed, perhaps because the cached shards or token are outdated.
    pub(crate) async fn explain(&self, problem: Problem) -> Problem {
        if problem.status == StatusCode::UNAUTHORIZED || problem.has_code(ErrorCode::StaleWidth) {
            self.is_outdated.set(true);
        } else if (problem.has_code(ErrorCode::NotFound)
            || problem.has_code(ErrorCode::InvalidRequest))
            && problem.status != StatusCode::FAILED_DEPENDENCY
            && let Err(fault) = self.check_layout().await
            && fault.has_code(ErrorCode::StaleWidth)
        {
            return fault.into();
        }
        problem
    }
}
