//! Admits only as many writes as can be answered before their callers time out.
//!
//! A write's *path* is the brokers that it has to reach. Each tenant has a [`Window`] for each path, which counts writes
//! from their admission to their answer. Shards share a window as tenants share a [`Pool`], so one that is flooded or
//! stuck leaves room for the others.
//!
//! Further writes wait here, in order for each shard. Nothing of them is stored or sent yet, so they can be refused. The
//! caller bounds them, with [`Admission::take_overdue`] and [`Admission::is_full`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::NameMap;
use felix_uring_protocol::ids::{NodeId, ShardId};

use super::MonoTime;
use super::shares::{Cap, Pool, Tenant};
use super::window::{Start, Window};

/// How often to call [`Admission::take_overdue`] while writes wait.
pub const EXPIRY_PERIOD: Duration = Duration::from_millis(50);
/// A window shrinks to this fraction of the first size at most.
pub const MIN_WINDOW_DIVISOR: usize = 8;
/// What a write counts for beyond its payload.
const WRITE_COST_BYTES: usize = 64;
/// While no write waits, small ones are counted together, in steps of this fraction of the first window.
const COUNTING_STEPS: usize = 128;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Path {
    pub tenant: Tenant,
    /// Sorted.
    pub brokers: Vec<NodeId>,
    /// How long an admitted write should take.
    pub goal: Duration,
    /// The path's first window is so many times the usual one.
    pub first_windows: usize,
}

/// What an admitted write takes of its window, until [`Admission::release`].
#[derive(Debug)]
pub struct Permit {
    shard: Arc<ShardId>,
    path: usize,
    bytes: usize,
    /// At most a shard's share of the window, so that one large batch does not shut the other shards out.
    charged_bytes: usize,
    start: Start,
    is_from_reserve: bool,
}

/// `T` is a write that waits.
pub struct Admission<T> {
    first_window_bytes: usize,
    paths: Vec<PathState>,
    path_indexes: NameMap<Path, usize>,
    /// The paths for which writes wait, in the order of their turns.
    turns: VecDeque<usize>,
    shards: NameMap<Arc<ShardId>, ShardState<T>>,
    /// The bytes of the small writes that have passed since the last permit.
    uncounted_bytes: usize,
    waiting_bytes: Pool,
    waiting: usize,
}

struct PathState {
    tenant: Tenant,
    window: Window,
    charged_bytes: usize,
    /// The part of `charged_bytes` that was admitted beyond the window.
    reserve_bytes: usize,
    /// The shards whose writes wait, in the order of their turns.
    turns: VecDeque<Arc<ShardId>>,
}

impl PathState {
    /// Whether the window has room for a shard that holds `shard_bytes` of it.
    fn admits(&self, shard_bytes: usize) -> bool {
        let window = Cap {
            max: self.window.bytes(),
            is_shared: true,
        };
        window.admits(shard_bytes, self.charged_bytes)
    }
}

struct ShardState<T> {
    path: usize,
    is_path_stale: bool,
    charged_bytes: usize,
    waiting: VecDeque<Waiting<T>>,
    /// See [`Admission::pause`].
    is_paused: bool,
}

struct Waiting<T> {
    write: T,
    bytes: usize,
    since: MonoTime,
}

impl<T> Admission<T> {
    pub fn new(first_window_bytes: usize) -> Self {
        Self {
            first_window_bytes,
            paths: Vec::new(),
            path_indexes: NameMap::default(),
            turns: VecDeque::new(),
            shards: NameMap::default(),
            uncounted_bytes: 0,
            waiting_bytes: Pool::default(),
            waiting: 0,
        }
    }

    /// The number of writes that wait.
    pub fn waiting(&self) -> usize {
        self.waiting
    }

    /// Whether writes to the shard wait. Its next write then has to wait too.
    #[inline]
    pub fn holds(&self, shard: &ShardId) -> bool {
        self.waiting > 0 && self.waits_since(shard).is_some()
    }

    /// Whether a write is small enough to go without a permit. The next permit then pays for it.
    #[inline]
    pub fn try_pass(&mut self, bytes: usize) -> bool {
        let uncounted_bytes = self.uncounted_bytes + WRITE_COST_BYTES + bytes;
        let passes =
            self.waiting == 0 && uncounted_bytes < self.first_window_bytes / COUNTING_STEPS;
        if passes {
            self.uncounted_bytes = uncounted_bytes;
        }
        passes
    }

    /// Whether [`Self::set_path`] has to be called before any of the methods that follow it.
    pub fn needs_path(&self, shard: &ShardId) -> bool {
        self.shards
            .get(shard)
            .is_none_or(|state| state.is_path_stale)
    }

    pub fn set_path(&mut self, shard: &Arc<ShardId>, path: Path) {
        let path = *self.path_indexes.entry(path).or_insert_with_key(|path| {
            let first_bytes = self.first_window_bytes;
            self.paths.push(PathState {
                tenant: path.tenant,
                window: Window::new(
                    first_bytes * path.first_windows,
                    first_bytes / MIN_WINDOW_DIVISOR,
                    path.goal,
                ),
                charged_bytes: 0,
                reserve_bytes: 0,
                turns: VecDeque::new(),
            });
            self.paths.len() - 1
        });
        let state = self.shards.entry(Arc::clone(shard)).or_insert(ShardState {
            path,
            is_path_stale: false,
            charged_bytes: 0,
            waiting: VecDeque::new(),
            is_paused: false,
        });
        if state.path != path {
            // Writes that are stuck on the old path must not keep the shard from the new one.
            state.charged_bytes = 0;
        }
        state.path = path;
        state.is_path_stale = false;
    }

    pub fn has_room(&self, shard: &ShardId) -> bool {
        let state = &self.shards[shard];
        let path = &self.paths[state.path];
        let fits = path.admits(state.charged_bytes)
            || (state.charged_bytes == 0 && self.has_reserve(path));
        fits && !state.is_paused
    }

    /// Keeps the shard's waiting writes waiting, until [`Self::resume`] or until none is left.
    pub fn pause(&mut self, shard: &ShardId) {
        if let Some(state) = self.shards.get_mut(shard) {
            state.is_paused = !state.waiting.is_empty();
        }
    }

    pub fn resume(&mut self, shard: &ShardId) {
        if let Some(state) = self.shards.get_mut(shard) {
            state.is_paused = false;
        }
    }

    /// Shards with nothing in flight may go a little beyond a window that has shrunk, or that stuck shards have filled.
    fn has_reserve(&self, path: &PathState) -> bool {
        path.reserve_bytes < self.first_window_bytes / MIN_WINDOW_DIVISOR
    }

    pub fn admit(&mut self, shard: &Arc<ShardId>, bytes: usize, now: MonoTime) -> Permit {
        let state = self.shards.get_mut(shard).expect("the shard has a path");
        let path = &mut self.paths[state.path];
        let bytes = std::mem::take(&mut self.uncounted_bytes) + WRITE_COST_BYTES + bytes;
        let charged_bytes = bytes.min(path.window.bytes().div_ceil(4) * 3);
        let is_from_reserve = !path.admits(state.charged_bytes);
        if is_from_reserve {
            path.reserve_bytes += charged_bytes;
        }
        state.charged_bytes += charged_bytes;
        path.charged_bytes += charged_bytes;
        Permit {
            shard: Arc::clone(shard),
            path: state.path,
            bytes,
            charged_bytes,
            start: path.window.start(now),
            is_from_reserve,
        }
    }

    pub fn release(&mut self, permit: Permit, has_succeeded: bool, now: MonoTime) {
        let path = &mut self.paths[permit.path];
        let done_bytes = if has_succeeded { permit.bytes } else { 0 };
        path.window
            .on_end(permit.start, done_bytes, path.charged_bytes, now);
        path.charged_bytes -= permit.charged_bytes;
        if permit.is_from_reserve {
            path.reserve_bytes -= permit.charged_bytes;
        }
        let state = self.shards.get_mut(&permit.shard);
        if let Some(state) = state.filter(|state| state.path == permit.path) {
            state.charged_bytes = state.charged_bytes.saturating_sub(permit.charged_bytes);
        }
    }

    /// Whether the tenant's writes that wait have reached `cap`, and those of the shard are more than a short burst.
    pub fn is_full(&self, shard: &ShardId, cap: Cap, now: MonoTime) -> bool {
        let path = &self.paths[self.shards[shard].path];
        let is_standing = |since| now >= since + path.window.goal();
        !self.waiting_bytes.has_room(path.tenant, cap)
            && self.waits_since(shard).is_some_and(is_standing)
    }

    pub fn push(&mut self, shard: Arc<ShardId>, write: T, bytes: usize, since: MonoTime) {
        let state = self.shards.get_mut(&shard).expect("the shard has a path");
        let path = &mut self.paths[state.path];
        if path.turns.is_empty() {
            self.turns.push_back(state.path);
        }
        if state.waiting.is_empty() {
            path.turns.push_back(shard);
        }
        self.waiting += 1;
        self.waiting_bytes.take(path.tenant, bytes);
        state.waiting.push_back(Waiting {
            write,
            bytes,
            since,
        });
    }

    /// The tenants that have room for a write that waits.
    pub fn ready_tenants(&self) -> impl Iterator<Item = Tenant> + '_ {
        let ready = self
            .turns
            .iter()
            .filter(|path| self.next_shard(**path).is_some());
        ready.map(|path| self.paths[*path].tenant)
    }

    /// The next write for which there is room now, of a tenant for which `may_go` returns true.
    pub fn pop_ready(&mut self, mut may_go: impl FnMut(Tenant) -> bool) -> Option<T> {
        for _ in 0..self.turns.len() {
            let index = self.turns[0];
            self.turns.rotate_left(1);
            let Some(position) = self.next_shard(index) else {
                continue;
            };
            let path = &mut self.paths[index];
            if may_go(path.tenant) {
                let shard = Arc::clone(&path.turns[position]);
                path.turns.rotate_left(position + 1);
                return self.pop(&shard);
            }
        }
        None
    }

    /// Removes the shard's writes that wait.
    pub fn take(&mut self, shard: &ShardId) -> Vec<T> {
        std::iter::from_fn(|| self.pop(shard)).collect()
    }

    /// Removes the writes that have waited for `max_wait`.
    pub fn take_overdue(&mut self, max_wait: Duration, now: MonoTime) -> Vec<T> {
        let mut overdue = Vec::new();
        for shard in self.waiting_shards() {
            while self
                .waits_since(&shard)
                .is_some_and(|since| now >= since + max_wait)
            {
                overdue.extend(self.pop(&shard));
            }
        }
        overdue
    }

    /// Forgets the shards' paths. Returns the writes that were waiting, which have to start over.
    pub fn on_routes_changed(&mut self) -> Vec<T> {
        let mut writes = Vec::new();
        for shard in self.waiting_shards() {
            writes.extend(self.take(&shard));
        }
        self.shards.retain(|_, state| state.charged_bytes > 0);
        for state in self.shards.values_mut() {
            state.is_path_stale = true;
        }
        writes
    }

    /// Call it about once a second.
    pub fn housekeep(&mut self) {
        for path in &mut self.paths {
            path.window.decay();
        }
        self.shards
            .retain(|_, state| state.charged_bytes > 0 || !state.waiting.is_empty());
    }

    fn waits_since(&self, shard: &ShardId) -> Option<MonoTime> {
        Some(self.shards.get(shard)?.waiting.front()?.since)
    }

    /// Last turn first, because `pop` searches the turns from their end.
    fn waiting_shards(&self) -> Vec<Arc<ShardId>> {
        let shards = self.turns.iter().flat_map(|path| &self.paths[*path].turns);
        shards.rev().cloned().collect()
    }

    /// The position in the path's `turns` of the first shard that has room.
    fn next_shard(&self, path: usize) -> Option<usize> {
        let path = &self.paths[path];
        if !path.admits(0) && !self.has_reserve(path) {
            return None;
        }
        path.turns.iter().position(|shard| self.has_room(shard))
    }

    fn pop(&mut self, shard: &ShardId) -> Option<T> {
        let state = self.shards.get_mut(shard)?;
        let oldest = state.waiting.pop_front()?;
        let path = &mut self.paths[state.path];
        self.waiting -= 1;
        self.waiting_bytes.release(path.tenant, oldest.bytes);
        if state.waiting.is_empty() {
            state.is_paused = false;
            if let Some(position) = path.turns.iter().rposition(|other| **other == *shard) {
                path.turns.remove(position);
            }
            if path.turns.is_empty() {
                self.turns.retain(|other| *other != state.path);
            }
        }
        Some(oldest.write)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use felix_uring_protocol::ids::{Namespace, ShardKind, StreamName, TenantId};

    const WINDOW_BYTES: usize = 1 << 20;
    const GOAL: Duration = Duration::from_secs(1);
    const START: MonoTime = MonoTime::ZERO;

    fn shard_on(broker: &str, number: u32, admission: &mut Admission<char>) -> Arc<ShardId> {
        let shard = Arc::new(ShardId {
            kind: ShardKind::Stream,
            tenant: TenantId::new("t").unwrap(),
            namespace: Namespace::new("n").unwrap(),
            name: StreamName::new("s").unwrap(),
            shard: number,
        });
        let path = Path {
            tenant: Tenant(1),
            brokers: vec![NodeId::new(broker).unwrap()],
            goal: GOAL,
            first_windows: 1,
        };
        admission.set_path(&shard, path);
        shard
    }

    #[test]
    fn a_huge_write_holds_up_only_its_shard_and_only_on_its_path() {
        let admission = &mut Admission::new(WINDOW_BYTES);
        let [stuck, other] = [0, 1].map(|number| shard_on("a", number, admission));
        admission.admit(&stuck, 10 * WINDOW_BYTES, START);
        assert!(!admission.has_room(&stuck));
        assert!(admission.has_room(&other));

        admission.push(Arc::clone(&stuck), 'a', 1, START);
        assert_eq!(admission.on_routes_changed(), ['a']);
        assert!(admission.needs_path(&stuck));
        shard_on("b", 0, admission);
        assert!(admission.has_room(&stuck));
    }

    #[test]
    fn a_pause_holds_up_one_shard_and_ends_with_its_last_write() {
        let admission = &mut Admission::new(WINDOW_BYTES);
        let [paused, other] = [0, 1].map(|number| shard_on("a", number, admission));
        admission.push(Arc::clone(&paused), 'a', 1, START);
        admission.push(Arc::clone(&paused), 'b', 1, START);
        admission.push(other, 'x', 1, START);
        admission.pause(&paused);
        assert_eq!(admission.pop_ready(|_| true), Some('x'));
        assert_eq!(admission.pop_ready(|_| true), None);
        admission.resume(&paused);
        assert_eq!(admission.pop_ready(|_| true), Some('a'));

        admission.pause(&paused);
        assert_eq!(admission.take_overdue(GOAL, START + GOAL), ['b']);
        assert!(admission.has_room(&paused));
    }

    #[test]
    fn shards_take_turns_and_keep_their_order() {
        let admission = &mut Admission::new(WINDOW_BYTES);
        let [flooded, quiet] = [0, 1].map(|number| shard_on("a", number, admission));
        for write in ['a', 'b', 'c'] {
            admission.push(Arc::clone(&flooded), write, 1, START);
        }
        admission.push(quiet, 'x', 1, START);
        assert!(!admission.try_pass(1));
        let order: String = std::iter::from_fn(|| admission.pop_ready(|_| true)).collect();
        assert_eq!(order, "axbc");
        assert!(admission.try_pass(1));
    }

    #[test]
    fn a_standing_queue_is_bounded_in_time_and_in_bytes() {
        let admission = &mut Admission::new(WINDOW_BYTES);
        let shard = shard_on("a", 0, admission);
        let cap = Cap {
            max: 100,
            is_shared: false,
        };
        admission.push(Arc::clone(&shard), 'a', 100, START);
        assert!(!admission.is_full(&shard, cap, START));
        assert!(admission.is_full(&shard, cap, START + GOAL));
        admission.push(Arc::clone(&shard), 'b', 1, START + GOAL);
        assert_eq!(admission.take_overdue(GOAL, START + GOAL), ['a']);
        assert_eq!(admission.waiting(), 1);
    }
}
