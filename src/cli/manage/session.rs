//! What all commands share: read the catalog, plan, ask, write, wait, report.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::{IsTerminal, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use felix_uring_protocol::exit::{CommandError, Exit, output_error};
use felix_uring_server::admin::AdminClient;
use serde_json::{Value, json};

use super::Result;
use super::brokers::{behind, has_gone_back, statuses, use_client};
pub(super) use felix_uring_catalog::etcd::health::names;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::member::Trouble;
use felix_uring_catalog::etcd::shard::{Goal, ShardState};
use felix_uring_catalog::etcd::store::{Body, Change, Request, Revision, Step, StoreError};
use felix_uring_catalog::etcd::values::{Cluster, ClusterState, Intent};
use felix_uring_catalog::etcd::view::{Versioned, View};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{NodeId, ShardId};
use felix_uring_server::etcd;
use felix_uring_server::logging::one_line;

/// Plans made before a command gives up on keys that keep changing.
const ATTEMPTS: usize = 10;
const WAIT_STEP: Duration = Duration::from_millis(200);
/// A wait says what it is waiting for after this time, and then as often if that has changed.
const TELL_PERIOD: Duration = Duration::from_secs(3);
/// Lines of a list in text; JSON has all.
const LISTED: usize = 20;

#[derive(Debug, Args)]
pub(crate) struct Access {
    #[command(flatten)]
    catalog: felix_uring_server::config::EtcdArgs,
    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Consent {
    #[command(flatten)]
    pub access: Access,
    /// Say what would change, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask; needed without a terminal
    #[arg(long)]
    yes: bool,
    /// Return only when the brokers have carried the change out
    #[arg(long)]
    wait: bool,
    /// How long --wait waits; the change goes on afterwards
    #[arg(long, value_name = "TIME", default_value = "30m", value_parser = seconds)]
    timeout: u64,
}

/// Parses the value of a flag that takes a time.
pub(crate) fn seconds(text: &str) -> std::result::Result<u64, &'static str> {
    let seconds = felix_uring_protocol::units::seconds_with_unit(text)
        .filter(|it| *it <= felix_uring_protocol::limits::MAX_RETENTION_AGE_S);
    seconds.ok_or("use a whole number with its unit: 90s, 30m, 12h or 7d, up to 3660d")
}

pub(super) fn size_up_to<const MAX: u64>(text: &str) -> std::result::Result<u64, String> {
    match felix_uring_protocol::units::parse_size(text).map_err(|error| error.to_string())? {
        bytes if bytes <= MAX => Ok(bytes),
        _ => Err(format!("must be at most {MAX} bytes")),
    }
}

pub(super) fn shard_id(text: &str) -> std::result::Result<ShardId, &'static str> {
    Name::parse_shard(text)
        .ok_or("write stream/TENANT/NAMESPACE/NAME/SHARD, or the same with cache")
}

pub(super) fn state_of<'a>(view: &'a View, id: &ShardId) -> Result<&'a Versioned<ShardState>> {
    view.shards
        .get(id)
        .filter(|_| !view.is_dormant(&Name::of(id)))
        .ok_or_else(|| CommandError::usage(format!("there is no shard {id}")))
}

pub(super) fn cluster_of(view: &View) -> Result<&Versioned<Cluster>> {
    view.cluster.as_ref().ok_or_else(|| CommandError::usage(match view.unreadable.get(&Key::Cluster) {
        Some(why) => format!("the key `cluster` {why}"),
        None => "there is no cluster under this prefix; check --catalog. Run `felix-uring cluster init` for a new one, or `felix-uring cluster recover` if etcd has lost it".to_owned(),
    }))
}

pub(super) fn expect_state(view: &View, wanted: ClusterState) -> Result<&Versioned<Cluster>> {
    let cluster = cluster_of(view)?;
    match cluster.state == wanted {
        true => Ok(cluster),
        false => Err(CommandError::failed(cluster.state.objection())),
    }
}

pub(super) fn set_state(cluster: &Versioned<Cluster>, state: ClusterState) -> Step {
    let mut next = Cluster::clone(cluster);
    next.state = state;
    Step::put(&Key::Cluster, cluster.revision, &next)
}

/// A heading, and the first lines of a list under it.
pub(crate) fn listing(heading: &str, lines: &[String]) -> String {
    listing_up_to(LISTED, heading, lines)
}

fn listing_up_to(most: usize, heading: &str, lines: &[String]) -> String {
    let more = (lines.len() > most).then(|| format!("and {} more", lines.len() - most));
    lines
        .iter()
        .take(most)
        .chain(&more)
        .fold(heading.to_owned(), |text, line| {
            text + "\n  " + &one_line(line)
        })
}

/// The cluster as a confirmation names it: one shell may point at several.
pub(crate) fn name_cluster(view: &View, catalog: &dyn Display) -> String {
    let name = view.cluster.as_ref().and_then(|it| it.name.as_ref());
    let name = name.map(|name| format!(" {name:?}")).unwrap_or_default();
    format!("the cluster{name} at {catalog}")
}

/// Shows what `would` happen in `place`, and fails unless the operator types `password` on a terminal.
pub(crate) fn ask(place: &str, would: &str, password: &str) -> Result<bool> {
    if !std::io::stdin().is_terminal() {
        return Err(CommandError::usage(format!(
            "{would}\nadd --yes to do it in {place}"
        )));
    }
    eprint!("{would}\nType {password} to go on in {place}: ");
    let mut answer = String::new();
    std::io::stdin()
        .read_line(&mut answer)
        .map_err(CommandError::failed)?;
    (answer.trim() == password)
        .then_some(true)
        .ok_or_else(|| CommandError::failed("nothing was changed"))
}

/// Says what `--yes` has agreed to before it is done, because a command that fails halfway prints no report.
pub(crate) fn announce(place: &str, change: &str) {
    let _ = writeln!(std::io::stderr(), "in {place}:\nabout to {change}");
}

/// On standard error, because scripts read the plan.
pub(crate) fn note_dry_run(place: &str) {
    let _ = writeln!(std::io::stderr(), "a dry run in {place}");
}

/// Fails with the list, unless it is empty.
pub(super) fn refuse_any(exit: Exit, heading: &str, lines: &[String]) -> Result<()> {
    lines
        .is_empty()
        .then_some(())
        .ok_or_else(|| CommandError::new(exit, listing(heading, lines)))
}

/// What a command will do.
#[derive(Default)]
pub(super) struct Plan {
    /// Completes "would ...".
    pub summary: String,
    pub details: Vec<String>,
    /// The effects that delete records, endanger them or widen access. The details tell of them too.
    pub warnings: Vec<String>,
    /// Those of the warnings that refuse the change unless it is forced.
    pub objections: Vec<String>,
    /// A transaction is sent only if those before it were applied whole.
    pub steps: Vec<Step>,
    /// To be typed in place of "yes", because data is given up.
    pub password: Option<String>,
    /// It deletes records at once. A plan that was confirmed without that must not turn into this.
    pub is_final: bool,
    /// The details are the change itself, so the text leaves none out.
    pub lists_all: bool,
    /// The moves that must have been made for the command to be done.
    pub goals: Vec<(ShardId, Goal)>,
    /// The goals only even out the cluster, so no writer is to wait for a follower that is far behind.
    pub is_balancing: bool,
    /// The broker that it drains, which somebody else may make active again.
    pub drained: Option<NodeId>,
}

impl Plan {
    pub(super) fn new(summary: impl Into<String>, steps: Vec<Step>) -> Self {
        Self {
            summary: summary.into(),
            steps,
            ..Self::default()
        }
    }

    pub(super) fn empty(summary: impl Into<String>) -> Self {
        Self::new(summary, Vec::new())
    }

    pub(super) fn warn(&mut self, warnings: impl IntoIterator<Item = String>) {
        for warning in warnings {
            if !self.details.contains(&warning) {
                self.details.push(warning.clone());
            }
            self.warnings.push(warning);
        }
    }

    /// Fails if this plan, made on a later catalog, does harm that `confirmed` did not name.
    pub(super) fn expect_within(&self, confirmed: &Self) -> Result<()> {
        if self.is_final && !confirmed.is_final {
            let heading = "the catalog has changed meanwhile, and this would now delete records; run the command again if that is intended:";
            return Err(CommandError::new(
                Exit::WouldLoseData,
                listing(heading, &self.details),
            ));
        }
        let mut unconfirmed = self.warnings.clone();
        unconfirmed.retain(|warning| !confirmed.warnings.contains(warning));
        let heading =
            "the catalog has changed meanwhile; run the command again if this is intended too:";
        refuse_any(Exit::Failed, heading, &unconfirmed)
    }

    /// A long list is cut, but never before its last warning.
    fn change(&self) -> String {
        if self.lists_all {
            return listing_up_to(usize::MAX, &self.summary, &self.details);
        }
        let last_warning = self
            .details
            .iter()
            .rposition(|line| self.warnings.contains(line));
        let most = last_warning.map_or(LISTED, |at| LISTED.max(at + 1));
        listing_up_to(most, &self.summary, &self.details)
    }

    fn text(&self, opening: &str) -> String {
        format!("{opening} {}", self.change())
    }

    fn undrained(&self, view: &View) -> Option<&NodeId> {
        let is_active =
            |id: &&NodeId| (view.nodes.get(*id)).is_some_and(|node| node.intent == Intent::Active);
        self.drained.as_ref().filter(is_active)
    }

    /// The moves that have ended otherwise than planned.
    fn given_up(&self, view: &View) -> Vec<String> {
        let is_met = |state: &ShardState, goal: &Goal| {
            let is_held = goal
                .replicas
                .iter()
                .all(|node| state.replicas.contains(node));
            is_held && (!goal.first_leads || state.leader.node == goal.replicas[0])
        };
        let missed = self.goals.iter().filter_map(|(id, goal)| {
            let state = view.shards.get(id).filter(|state| !is_met(state, goal))?;
            Some(format!(
                "{id} is on {}, led by {}",
                names(&state.replicas),
                state.leader.node
            ))
        });
        missed.collect()
    }
}

pub(super) struct Store {
    pub client: etcd::BlockingClient,
    /// Of this command's last write.
    written_at: Cell<Revision>,
}

fn store_error(error: StoreError) -> CommandError {
    let exit = match error {
        StoreError::Unavailable(_) => Exit::Unreachable,
        StoreError::Denied(_) => Exit::Refused,
        _ => Exit::Failed,
    };
    CommandError::new(exit, error)
}

impl Store {
    pub(super) fn connect(settings: etcd::Settings) -> Result<Self> {
        Ok(Self {
            client: etcd::BlockingClient::new(settings).map_err(CommandError::failed)?,
            written_at: Cell::new(0),
        })
    }

    pub(super) fn load(&self) -> Result<View> {
        self.client.load().map_err(store_error)
    }

    pub(super) fn nested_clusters(&self) -> Result<Vec<String>> {
        self.client.nested_clusters().map_err(store_error)
    }

    /// Returns whether every step was applied.
    pub(super) fn write(&self, view: &View, mut rest: &[Step]) -> Result<bool> {
        while !rest.is_empty() {
            let steps;
            (steps, rest) = rest.split_at(Step::fitting(rest));
            let cluster = view
                .cluster
                .as_ref()
                .map(|cluster| Arc::clone(&cluster.text));
            let response = self.client.call(Request::Write { cluster, steps: steps.to_vec() }).map_err(|error| {
                let error = store_error(error);
                CommandError::new(error.exit, format!("{error}\nthe change may have been made in part or whole; run the command again"))
            })?;
            if !matches!(response.body, Body::Written(results) if results.iter().all(|it| it.is_ok()))
            {
                return Ok(false);
            }
            self.written_at.set(response.revision);
        }
        Ok(true)
    }

    /// Plans anew for as long as others write first.
    pub(super) fn apply(&self, mut steps: impl FnMut(&View) -> Result<Vec<Step>>) -> Result<()> {
        for _ in 0..ATTEMPTS {
            let view = self.load()?;
            if self.write(&view, &steps(&view)?)? {
                return Ok(());
            }
        }
        Err(CommandError::failed(
            "the catalog kept changing, or holds values of a newer release; see `felix-uring cluster status` and try again",
        ))
    }

    /// Replaces the whole catalog in the epoch of `cluster`. `content` runs once all other writers are shut out.
    pub(super) fn rewrite(
        &self,
        before: &View,
        cluster: &Cluster,
        mut content: impl FnMut(&View) -> Result<Vec<Step>>,
    ) -> Result<()> {
        let closed = Cluster {
            state: ClusterState::Recovering,
            ..cluster.clone()
        };
        let close = Step::put(&Key::Cluster, before.revision_of(&Key::Cluster), &closed);
        let overtaken = || {
            CommandError::failed(
                "another command is changing the cluster; try again when it has ended",
            )
        };
        self.write(before, &[close])?
            .then_some(())
            .ok_or_else(overtaken)?;
        let ours = |view: &View| {
            view.cluster
                .clone()
                .filter(|it| **it == closed)
                .ok_or_else(overtaken)
        };
        self.apply(|view| {
            // The epoch is this command's alone, so damaged values can be overwritten too.
            let unchanged = vec![(Key::Cluster.to_string(), ours(view)?.revision)];
            let steps = content(view)?;
            let kept: BTreeSet<_> = steps
                .iter()
                .flat_map(|step| &step.unchanged)
                .chain(&unchanged)
                .map(|(key, _)| key.clone())
                .collect();
            let stale = view
                .snapshot()
                .entries
                .into_iter()
                .filter(|entry| !kept.contains(&entry.key) && !entry.key.starts_with("gone/"));
            // Key by key: another cluster may have its prefix among them.
            let damaged = view.unreadable.keys().cloned();
            let registrations = (view.live.keys().cloned().map(Key::Live))
                .chain(damaged.filter(|key| matches!(key, Key::Live(_))));
            let stale =
                (stale.map(|entry| entry.key)).chain(registrations.map(|it| it.to_string()));
            let changes = steps
                .into_iter()
                .map(|step| step.changes)
                .chain(stale.map(|key| vec![Change::Delete(key)]));
            Ok(changes
                .map(|changes| Step {
                    unchanged: unchanged.clone(),
                    changes,
                })
                .collect())
        })?;
        self.apply(|view| Ok(vec![set_state(&ours(view)?, cluster.state)]))
    }

    /// Until `pending` counts nothing; etcd may be away meanwhile. Returns the view in which it did.
    pub(super) fn wait(&self, timeout_s: u64, pending: impl Fn(&View) -> usize) -> Result<View> {
        let (started, timeout) = (Instant::now(), Duration::from_secs(timeout_s));
        loop {
            let began = Instant::now();
            match self.load().map(|view| (pending(&view), view)) {
                Ok((0, view)) => return Ok(view),
                left if started.elapsed() >= timeout => {
                    return Err(CommandError::failed(format!(
                        "not finished after {timeout_s} s, with {} left; see `felix-uring cluster plan` and `felix-uring cluster status`",
                        left?.0
                    )));
                }
                _ => std::thread::sleep(
                    (started.elapsed() / 2)
                        .clamp(WAIT_STEP / 10, WAIT_STEP)
                        .max(began.elapsed()),
                ),
            }
        }
    }

    /// Until `pending` counts nothing, and the brokers serve their clients by a catalog in which that is so.
    fn wait_until_served(&self, timeout_s: u64, pending: impl Fn(&View) -> usize) -> Result<View> {
        let done_at = Cell::new(None);
        let waits = RefCell::new(Waits::new());
        let pending = |view: &View| match pending(view) {
            0 => {
                let revision = done_at
                    .get()
                    .unwrap_or_else(|| view.last_change().max(self.written_at.get()));
                done_at.set(Some(revision));
                behind(view, revision)
            }
            left => {
                done_at.set(None);
                waits.borrow_mut().tell(view);
                left
            }
        };
        self.wait(timeout_s, pending).map_err(|error| {
            let waits = self.load().map(|view| view.waits()).unwrap_or_default();
            CommandError::new(error.exit, listing(&error.message, &waits))
        })
    }
}

/// Tells the operator what a command is waiting for.
struct Waits {
    told: Vec<String>,
    next_at: Instant,
}

impl Waits {
    fn new() -> Self {
        Self {
            told: Vec::new(),
            next_at: Instant::now() + TELL_PERIOD,
        }
    }

    fn tell(&mut self, view: &View) {
        if Instant::now() < self.next_at {
            return;
        }
        self.next_at = Instant::now() + TELL_PERIOD;
        let waits = view.waits();
        if !waits.is_empty() && waits != self.told {
            let _ = writeln!(std::io::stderr(), "{}", listing("waiting:", &waits));
        }
        self.told = waits;
    }
}

impl Access {
    pub(super) fn open(&self) -> Result<Store> {
        let (settings, admin) = self.catalog.settings().map_err(CommandError::usage)?;
        use_client(AdminClient::new(&admin).map_err(CommandError::usage)?);
        Store::connect(settings)
    }

    /// For the commands that put a cluster into etcd.
    pub(super) fn refuse_open_etcd(&self) -> Result<()> {
        if self.catalog.trusts_network().map_err(CommandError::usage)? {
            return Ok(());
        }
        let open = self.open()?.client.find_open().map_err(store_error)?;
        open.map_or(Ok(()), |open| Err(CommandError::usage(open)))
    }

    /// Reads the catalog, and fails if the brokers no longer follow it.
    pub(super) fn open_current(&self) -> Result<(Store, View)> {
        let store = self.open()?;
        let view = store.load()?;
        if has_gone_back(&statuses(&view, view.nodes.keys())) {
            return Err(CommandError::failed(Trouble::WentBack));
        }
        Ok((store, view))
    }

    pub(super) fn print(&self, out: &mut dyn Write, json: &Value, text: &str) -> Result<()> {
        match self.json {
            true => writeln!(out, "{json}"),
            false => writeln!(out, "{text}"),
        }
        .map_err(output_error)
    }
}

impl Consent {
    /// Fails with the plan's objections, unless it is forced. A dry run only shows them.
    pub(super) fn heed(&self, plan: &Plan, is_forced: bool) -> Result<()> {
        if is_forced || self.dry_run {
            return Ok(());
        }
        refuse_any(Exit::Failed, "nothing was changed:", &plan.objections)
    }

    /// Returns whether to go ahead, which a dry run does not.
    pub(super) fn confirm(&self, view: &View, plan: &Plan) -> Result<bool> {
        let (settings, _) = (self.access.catalog.settings()).map_err(CommandError::usage)?;
        let place = name_cluster(view, &settings.url);
        if self.dry_run {
            note_dry_run(&place);
            return Ok(false);
        }
        if self.yes {
            if plan.password.is_some() || !plan.warnings.is_empty() {
                announce(&place, &plan.change());
            }
            return Ok(true);
        }
        let would = plan.text("this would");
        ask(&place, &would, plan.password.as_deref().unwrap_or("yes"))
    }

    /// Waits if asked to, and reports. `pending` counts the shards that are not yet as planned.
    pub(super) fn finish(
        &self,
        out: &mut dyn Write,
        store: &Store,
        plan: &Plan,
        pending: impl Fn(&View) -> usize,
    ) -> Result<()> {
        let began = Instant::now();
        let (outcome, opening) = if self.dry_run {
            ("dry_run", "would".to_owned())
        } else if self.wait {
            let left = |view: &View| plan.undrained(view).map_or_else(|| pending(view), |_| 0);
            let view = store.wait_until_served(self.timeout, left)?;
            if let Some(node) = plan.undrained(&view) {
                return Err(CommandError::failed(format!(
                    "the drain was cancelled: {node} has been made active again"
                )));
            }
            let heading = "the planner has given these moves up, because a broker was lost or a copy outlasted --move-timeout (see `felix-uring cluster set`):";
            refuse_any(Exit::Failed, heading, &plan.given_up(&view))?;
            (
                "done",
                format!("done in {:.1} s:", began.elapsed().as_secs_f64()),
            )
        } else if store
            .load()
            .is_ok_and(|view| pending(&view) == 0 && plan.given_up(&view).is_empty())
        {
            ("done", "done:".to_owned())
        } else {
            ("started", "started:".to_owned())
        };
        let json = json!({
            "outcome": outcome, "change": plan.summary, "details": plan.details,
            "warnings": plan.warnings,
        });
        self.access.print(out, &json, &plan.text(&opening))
    }

    /// The whole of a command that only writes keys.
    pub(super) fn run(
        &self,
        out: &mut dyn Write,
        plan: impl Fn(&View) -> Result<Plan>,
        pending: impl Fn(&View) -> usize,
    ) -> Result<()> {
        let (store, view) = self.access.open_current()?;
        let mut first = plan(&view)?;
        if !first.steps.is_empty() && self.confirm(&view, &first)? {
            store.apply(|view| {
                let latest = plan(view)?;
                latest.expect_within(&first)?;
                first.goals = latest.goals;
                Ok(latest.steps)
            })?;
        }
        self.finish(out, &store, &first, pending)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_is_neither_cut_off_nor_added_after_the_confirmation() {
        let mut harmful = Plan::empty("change");
        harmful.details = vec![String::new(); 2 * LISTED];
        harmful.warn(["records are deleted".to_owned()]);
        assert!(harmful.change().ends_with("records are deleted"));
        assert!(harmful.expect_within(&Plan::default()).is_err());
        assert!(Plan::default().expect_within(&harmful).is_ok());
    }
}
