//! Simulates an operator's mistakes with catalog files and data directories, in a random sequence for each seed.
//!
//! Catalogs are text that goes through the real parser, [`Guard`] (which refuses a catalog that contradicts the data
//! directory), `pin` (which keeps shards on their brokers when nodes are added) and route table. A log is modelled only
//! by its length at its leader. So the checks cover which broker serves a shard and which retention applies (CAT-1 to
//! CAT-4 in `catalog::guard`), and that the documented remedy for each mistake brings every shard back.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::guard::{Grace, Guard, Identity, Limits};
use felix_uring_catalog::layout::Layout;
use felix_uring_catalog::pin::pin;
use felix_uring_catalog::{Catalog, RouteTable};
use felix_uring_machines::MonoTime;
use felix_uring_protocol::home::{expand_in, relative_data_dir};
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};

use super::random::Choices;

/// Id of this module's own random number stream, so that its draws do not change the cluster simulation of the same
/// seed.
const STREAM: u64 = 0xCA7;
const ACTS: usize = 4;
const MOST_STEPS: u64 = 8;
/// How long a broker waits before it applies a lowered retention limit. Every mistake is corrected sooner, after at
/// most `MOST_STEPS` steps of a second each.
const GRACE: Duration = Duration::from_secs(3 * MOST_STEPS);
const RETENTION_BYTES: u64 = 10_737_418_240;

type Verdict = Result<(), String>;

#[derive(Debug, Clone, Copy)]
enum Act {
    AppendNodes,
    EditShardCount,
    SwapDirectories,
    ForeignDirectory,
    HalfWriteRetention,
    /// Replaces the token key and the certificate authority. This is legitimate: no broker may refuse to start.
    RotateKeyAndAuthority,
    /// Restarts a broker in another working directory, which must lose no data. Its `data-dir` begins with `~`, or was
    /// relative until the broker's warning led the operator to make it absolute.
    StartElsewhere,
}

const ALL: [Act; 7] = [
    Act::AppendNodes,
    Act::EditShardCount,
    Act::SwapDirectories,
    Act::ForeignDirectory,
    Act::HalfWriteRetention,
    Act::RotateKeyAndAuthority,
    Act::StartElsewhere,
];

#[derive(Default)]
struct Directory {
    identity: Option<Identity>,
    logs: BTreeMap<ShardId, u64>,
}

struct Process {
    guard: Guard,
    accepted: Arc<Catalog>,
    routes: RouteTable,
}

#[derive(Default)]
struct Broker {
    directory: Directory,
    process: Option<Process>,
}

struct History {
    choices: Choices,
    now: MonoTime,
    /// The number of this cluster, which gives it different addresses and keys from a second simulated cluster.
    site: u64,
    rotations: u64,
    shards: u64,
    text: String,
    file: Arc<Catalog>,
    brokers: Vec<Broker>,
    acknowledged: BTreeMap<ShardId, u64>,
    /// At a restart, brokers forget which node and cluster their data directory belongs to: a defect that the checkers
    /// must notice.
    is_forgetful: bool,
}

/// Runs the history of a seed; `Err` names the operator's action and the invariant that it broke.
pub(super) fn run(seed: u64) -> Verdict {
    let mut history = History::new(seed, 1)?;
    (0..ACTS).try_for_each(|_| {
        let act = *history.choices.pick(&ALL);
        history
            .act(act, seed)
            .map_err(|seen| format!("{seen}, after {act:?}"))
    })
}

fn node_id(node: usize) -> NodeId {
    NodeId::new(&format!("n{node}")).expect("a DNS name")
}

fn node_table(site: u64, node: usize) -> String {
    format!(
        "\n[[node]]\nid = 'n{node}'\nclient = '10.0.{site}.{node}:1'\ninternal = '10.0.{site}.{node}:2'\n"
    )
}

fn token_key(site: u64, rotations: u64) -> String {
    format!("{site:021}{rotations:021}A")
}

fn parse(text: &str) -> Arc<Catalog> {
    Arc::new(Catalog::of_text(Path::new("catalog.toml"), text).expect("a valid catalog"))
}

impl History {
    fn new(seed: u64, site: u64) -> Result<Self, String> {
        let mut choices = Choices::new(seed, STREAM);
        let nodes = choices.between(1, 3);
        let (shards, replicas) = (choices.between(2, 6), choices.between(1, nodes));
        let mut text = match choices.chance(300) {
            true => format!("cluster = 'site-{site}'\n"),
            false => String::new(),
        };
        text += &format!(
            "generation = 1\n[[tenant]]\nid = 't'\nkey = [{{ kid = 'k', x = '{}' }}]\n[[stream]]\ntenant = 't'\n\
             namespace = 'ns'\nname = 's'\nshards = {shards}\nreplicas = {replicas}\n\
             retention_bytes = {RETENTION_BYTES}\n",
            token_key(site, 0)
        );
        text.extend((0..nodes as usize).map(|node| node_table(site, node)));
        let mut history = Self {
            choices,
            now: MonoTime::ZERO,
            site,
            rotations: 0,
            shards,
            file: parse(&text),
            text,
            brokers: (0..nodes).map(|_| Broker::default()).collect(),
            acknowledged: BTreeMap::new(),
            is_forgetful: false,
        };
        history.settle()?;
        Ok(history)
    }

    fn write(&mut self, text: String) {
        self.file = parse(&text);
        self.text = text;
    }

    /// Makes a mistake, leaves it in place through reloads and restarts, then applies its remedy.
    fn act(&mut self, act: Act, seed: u64) -> Verdict {
        let node = self.choices.index(self.brokers.len());
        match act {
            Act::AppendNodes => self.append_nodes()?,
            Act::EditShardCount => {
                let line = |shards| format!("shards = {shards}\n");
                self.edit_for_a_while(&line(self.shards), &line(self.shards * 2))?;
            }
            Act::HalfWriteRetention => {
                let whole = RETENTION_BYTES.to_string();
                let cut = 1 + self.choices.index(whole.len() - 1);
                self.edit_for_a_while(&whole, &whole[..cut])?;
            }
            Act::SwapDirectories => {
                let other = (node + 1) % self.brokers.len();
                self.swap(node, other);
                self.churn()?;
                self.swap(node, other);
            }
            Act::ForeignDirectory => {
                let mut foreign = Self::new(seed, 2)?.brokers;
                let node = node % foreign.len();
                foreign[node].process = None;
                foreign[node]
                    .directory
                    .logs
                    .values_mut()
                    .for_each(|len| *len += 1_000);
                std::mem::swap(&mut self.brokers[node], &mut foreign[node]);
                self.churn()?;
                std::mem::swap(&mut self.brokers[node], &mut foreign[node]);
                self.brokers[node].process = None;
            }
            Act::StartElsewhere => self.start_elsewhere(node)?,
            Act::RotateKeyAndAuthority => {
                let old = token_key(self.site, self.rotations);
                self.rotations += 1;
                self.write(
                    self.text
                        .replace(&old, &token_key(self.site, self.rotations)),
                );
                self.churn()?;
            }
        }
        self.settle()
    }

    /// Restarts a broker in another working directory. It was first started in the home directory.
    fn start_elsewhere(&mut self, node: usize) -> Verdict {
        let home = Path::new("/home/operator");
        let expand = |setting: &Path, exists: &dyn Fn(&Path) -> bool| {
            expand_in(setting, Some(home), exists).expect("there is a home directory")
        };
        let mut setting = Path::new(*self.choices.pick(&["~/felix", "felix"]));
        let data = match self.choices.chance(300) {
            // An older release took `~` literally and created a directory of that name.
            true => home.join(setting),
            false => home.join(expand(setting, &|_| false)),
        };
        // The broker warns of a relative `data-dir`, so the operator makes it absolute. A `~` path is left as it is.
        if !setting.starts_with("~") && relative_data_dir(setting).is_some() {
            setting = &data;
        }
        let elsewhere = Path::new("/srv");
        let opened = elsewhere.join(expand(setting, &|path| elsewhere.join(path) == data));
        self.brokers[node].process = None;
        if opened != data {
            self.brokers[node].directory = Directory::default();
        }
        self.churn()
    }

    fn swap(&mut self, one: usize, other: usize) {
        self.brokers.swap(one, other);
        self.brokers[one].process = None;
        self.brokers[other].process = None;
    }

    fn edit_for_a_while(&mut self, from: &str, to: &str) -> Verdict {
        let good = self.text.clone();
        self.write(good.replace(from, to));
        self.churn()?;
        self.write(good);
        Ok(())
    }

    fn append_nodes(&mut self) -> Verdict {
        let before = Layout::of(&self.file);
        let line = |generation| format!("generation = {generation}\n");
        let raised = before.generation + self.choices.below(2);
        let mut text = self.text.replace(&line(before.generation), &line(raised));
        for _ in 0..self.choices.between(1, 2) {
            text += &node_table(self.site, self.brokers.len());
            self.brokers.push(Broker::default());
        }
        self.write(text);
        self.churn()?;
        self.write(pin(&before, &self.file, &self.text));
        Ok(())
    }

    fn churn(&mut self) -> Verdict {
        for _ in 0..self.choices.between(2, MOST_STEPS) {
            self.now = self.now + Duration::from_secs(1);
            let node = self.choices.index(self.brokers.len());
            if self.choices.chance(600) {
                self.brokers[node].process = None;
            }
            if self.choices.chance(850) {
                self.read_file(node);
            }
            self.tick(node);
            self.publish()?;
        }
        Ok(())
    }

    /// Checks that, with the right file and directories, every broker starts and every shard has one leader.
    fn settle(&mut self) -> Verdict {
        for node in 0..self.brokers.len() {
            if let Some(why) = self.read_file(node) {
                return Err(format!("CAT-2: n{node} is locked out: {why}"));
            }
        }
        self.now = self.now + GRACE;
        (0..self.brokers.len()).for_each(|node| self.tick(node));
        match self.publish()? {
            served if served == self.shards => Ok(()),
            served => Err(format!(
                "CAT-3: {served} leaders for {} shards",
                self.shards
            )),
        }
    }

    /// Reloads the catalog, or starts the broker if it is down. Returns the reason if the broker refuses the file.
    fn read_file(&mut self, node: usize) -> Option<String> {
        let Broker { directory, process } = &mut self.brokers[node];
        let was_up = process.is_some();
        let running = process.get_or_insert_with(|| {
            let authorities = BTreeSet::from([token_key(self.site, self.rotations)]);
            let identity = directory.identity.clone().filter(|_| !self.is_forgetful);
            let stored = directory.logs.keys().map(|id| (id.clone(), Generation(0)));
            let grace = Grace::new(GRACE, Limits::default());
            Process {
                guard: Guard::new(
                    node_id(node).as_str(),
                    authorities,
                    identity,
                    stored.collect(),
                    grace,
                ),
                accepted: Arc::clone(&self.file),
                routes: RouteTable::build(&self.file, &node_id(node), 1),
            }
        });
        if let Some(error) = running.guard.judge(&self.file).pop() {
            process.take_if(|_| !was_up);
            return Some(error.cause);
        }
        running.guard.accept(&self.file, self.now);
        running.accepted = Arc::clone(&self.file);
        self.tick(node);
        None
    }

    /// Models the control thread: asks running peers to confirm which shards this broker leads, ends grace periods, and
    /// stores in the data directory which node and cluster it belongs to.
    fn tick(&mut self, node: usize) {
        let Some(mut process) = self.brokers[node].process.take() else {
            return;
        };
        let (me, withheld) = (node_id(node), process.guard.withheld(&process.accepted));
        for (peer, broker) in self.brokers.iter().enumerate() {
            let Some(Process { routes, .. }) = &broker.process else {
                continue;
            };
            let names_me = |id| {
                routes
                    .shard(id)
                    .is_some_and(|route| routes.node(route.leader).node_id == me)
            };
            if !withheld.is_empty() && withheld.iter().all(names_me) {
                process
                    .guard
                    .on_agreed(&process.accepted, node_id(peer).as_str());
            }
        }
        process.guard.stop_awaiting_objections();
        process.guard.on_time(self.now);
        let in_force = Arc::new(process.guard.in_force(&process.accepted));
        process.routes = RouteTable::build(&in_force, &me, 1);
        self.brokers[node].directory.identity = process.guard.identity().cloned();
        self.brokers[node].process = Some(process);
    }

    /// Publishes one record to every shard that a broker believes it leads. Returns the number of records.
    fn publish(&mut self) -> Result<u64, String> {
        let mut served = 0;
        for (node, Broker { directory, process }) in self.brokers.iter_mut().enumerate() {
            let routes = process
                .iter()
                .flat_map(|process| process.routes.sharded_routes());
            for (stream, route) in routes.filter(|(_, route)| route.is_local) {
                let id = &*route.shard_id;
                if stream.shards.len() as u64 != self.shards {
                    return Err(format!(
                        "CAT-2: n{node} routes keys over {} shards",
                        stream.shards.len()
                    ));
                }
                if stream.retention.bytes != Some(RETENTION_BYTES) {
                    return Err(format!(
                        "CAT-4: n{node} trims {id} to {:?}",
                        stream.retention
                    ));
                }
                let offset = directory.logs.entry(id.clone()).or_default();
                let due = self.acknowledged.entry(id.clone()).or_default();
                if offset != due {
                    return Err(format!(
                        "CAT-1..3: n{node} gives out offset {offset} of {id}, not {due}"
                    ));
                }
                *offset += 1;
                *due += 1;
                served += 1;
            }
        }
        Ok(served)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_act_loses_a_record_or_locks_a_broker_out() {
        for seed in 0..500 {
            assert_eq!(run(seed), Ok(()), "seed {seed}");
        }
    }

    #[test]
    fn every_mistake_harms_brokers_that_forget_their_identity() {
        for act in &ALL[..5] {
            let is_noticed = (0..100).any(|seed| {
                let mut history = History::new(seed, 1).expect("a new cluster starts");
                history.is_forgetful = true;
                history
                    .act(*act, seed)
                    .is_err_and(|seen| !seen.contains("locked out"))
            });
            assert!(is_noticed, "{act:?}");
        }
    }
}
