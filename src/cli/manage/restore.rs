//! The catalog's part in restoring a stream or cache into a cluster on etcd.
//!
//! A restore reserves the name, writes whole logs to all its future replicas, and then publishes it. Clients see the
//! name only after that. Each step can be repeated after an interruption.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use felix_uring_catalog::Consistency;
use felix_uring_catalog::etcd::dormant::{Restore, RestoreTarget};
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::placement::Placer;
use felix_uring_catalog::etcd::shard::{ShardState, min_in_sync};
use felix_uring_catalog::etcd::store::Step;
use felix_uring_catalog::etcd::values::{ClusterState, Gone, Spec, TenantKeys};
use felix_uring_catalog::etcd::view::{Versioned, View};
use felix_uring_protocol::exit::CommandError;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, NodeId, TenantId};
use felix_uring_server::etcd;

use super::declare::{expect_room, next_use};
use super::session::{Store, cluster_of, expect_state};
use super::{Result, tenant};

/// How long brokers get to confirm an earlier removal of the name.
const FENCE_PATIENCE_S: u64 = 30;

/// How far one restore of a name has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Free,
    Restoring,
    Restored,
}

/// A name as one restore declares it.
#[derive(Clone)]
pub(crate) struct Declaration<'a> {
    pub name: &'a Name,
    pub spec: &'a Spec,
    pub id: String,
}

/// Where a name's logs are written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Reservation {
    pub generation: Generation,
    /// The replicas of each shard, with the leader first.
    pub placement: Vec<Vec<NodeId>>,
}

impl Declaration<'_> {
    /// Fails if the name cannot be restored.
    pub(crate) fn check(&self, view: &View) -> Result<State> {
        check(view, self.name, self.spec, &self.id)
    }

    /// While brokers are down, shards begin with fewer replicas, and the planner adds the others later.
    pub(crate) fn place(&self, view: &View) -> Vec<Vec<NodeId>> {
        place(view, self.name, self.spec)
    }
}

/// Fails unless the cluster can take all these tenants and names together.
pub(crate) fn check_additions(view: &View, added: &View) -> Result<()> {
    expect_state(view, ClusterState::Running)?;
    for (id, keys) in &added.tenants {
        tenant::step(view, id, Some(keys))?;
    }
    let new = added
        .specs
        .iter()
        .filter(|it| !view.specs.contains_key(it.0));
    expect_room(view, new.map(|it| it.1.shards).sum())
}

pub(crate) struct EtcdCatalog {
    store: Store,
    /// The specs as this process reserved them. Another run may have reserved a name for other disks since.
    reserved: RefCell<BTreeMap<Name, Spec>>,
}

impl EtcdCatalog {
    pub(crate) fn connect(settings: etcd::Settings) -> Result<Self> {
        Ok(Self {
            store: Store::connect(settings)?,
            reserved: RefCell::default(),
        })
    }

    /// Reads the catalog. Names for which [`View::is_dormant`] holds are not served.
    pub(crate) fn view(&self) -> Result<View> {
        let view = self.store.load()?;
        cluster_of(&view)?;
        Ok(view)
    }

    /// Creates the tenant unless it exists.
    pub(crate) fn add_tenant(&self, id: &TenantId, keys: &TenantKeys) -> Result<()> {
        self.store
            .apply(|view| match view.tenants.contains_key(id) {
                true => Ok(Vec::new()),
                false => Ok(vec![tenant::step(view, id, Some(keys))?]),
            })
    }

    /// Makes a later use of each name begin at its offset, unless the catalog knows the name.
    pub(crate) fn add_removed(&self, next_offsets: &BTreeMap<&Name, u64>) -> Result<()> {
        self.store.apply(|view| {
            let unknown = next_offsets.iter().filter(|(name, _)| {
                !view.specs.contains_key(name) && !view.gone.contains_key(name)
            });
            let steps = unknown.map(|(&name, &next_offset)| {
                let gone = Gone {
                    next_offset,
                    ..Gone::default()
                };
                Step::put(&Key::Gone(name.clone()), 0, &gone)
                    .if_unchanged(&Key::Spec(name.clone()), 0)
            });
            Ok(steps.collect())
        })
    }

    /// Declares the names as being restored, in as few transactions as etcd allows. Brokers learn of it a moment later.
    pub(crate) fn reserve(&self, names: &[Declaration]) -> Result<Vec<Result<Reservation>>> {
        let fenced = |view: &View| {
            names
                .iter()
                .filter(|it| view.fence(it.name).is_some())
                .count()
        };
        // After a timeout the next step names the brokers that are waited for.
        let _ = self.store.wait(FENCE_PATIENCE_S, fenced);
        let mut reservations = Vec::new();
        self.store.apply(|view| {
            let mut steps = Vec::new();
            reservations = Vec::from_iter(names.iter().map(|it| {
                let (step, reservation) = self.reservation(view, it)?;
                steps.push(step);
                Ok(reservation)
            }));
            Ok(steps)
        })?;
        Ok(reservations)
    }

    fn reservation(&self, view: &View, declared: &Declaration) -> Result<(Step, Reservation)> {
        let (name, mut marked) = (declared.name, declared.spec.clone());
        if let Some((_, fence)) = view.fence(name) {
            return Err(CommandError::failed(fence.describe(name)));
        }
        marked.first_generation = match declared.check(view)? {
            State::Free => next_use(view, name)?.0.max(Generation(1)),
            State::Restoring => view.specs[name].first_generation,
            State::Restored => return Err(overtaken(name)),
        };
        marked.begin_restore(Restore {
            id: declared.id.clone(),
            brokers: targets(view, name),
        });
        let (key, gone) = (Key::Spec(name.clone()), Key::Gone(name.clone()));
        let owner = view.tenants.get(&name.tenant);
        let owner = owner.ok_or_else(|| overtaken(name))?;
        let step = Step::put(&key, view.revision_of(&key), &marked)
            .if_unchanged(&Key::Tenant(name.tenant.clone()), owner.revision)
            .if_unchanged(&gone, view.revision_of(&gone));
        let reservation = Reservation {
            generation: marked.first_generation,
            placement: declared.place(view),
        };
        self.reserved.borrow_mut().insert(name.clone(), marked);
        Ok((step, reservation))
    }

    /// Makes the names visible, and returns why any of them is not. Since [`Self::reserve`], every replica must have
    /// confirmed that its logs are whole and durable.
    pub(crate) fn publish(
        &self,
        names: &[(Declaration, &Reservation)],
    ) -> Result<BTreeMap<Name, CommandError>> {
        let mut failed = BTreeMap::new();
        for is_last in [false, true] {
            self.store.apply(|view| {
                let mut steps = Vec::new();
                for (Declaration { name, id, .. }, reservation) in names {
                    match self.unpublished(view, name, id) {
                        _ if failed.contains_key(*name) => {}
                        Err(error) => _ = failed.insert(Name::clone(name), error),
                        Ok(None) => {}
                        Ok(Some(old)) if is_last => {
                            let mut spec = Spec::clone(old);
                            spec.finish_restore(id);
                            steps.push(Step::put(
                                &Key::Spec(Name::clone(name)),
                                old.revision,
                                &spec,
                            ));
                        }
                        Ok(Some(spec)) => steps.extend(shard_steps(view, name, spec, reservation)),
                    }
                }
                Ok(steps)
            })?;
        }
        Ok(failed)
    }

    /// `None` once the name is published. Fails unless the disks that were written to are still those of the brokers.
    fn unpublished<'a>(
        &self,
        view: &'a View,
        name: &Name,
        id: &str,
    ) -> Result<Option<&'a Versioned<Spec>>> {
        expect_state(view, ClusterState::Running)?;
        let spec = view.specs.get(name).ok_or_else(|| overtaken(name))?;
        if spec.restored.as_deref() == Some(id) {
            return Ok(None);
        }
        let is_ours = self.reserved.borrow().get(name) == Some(&**spec);
        let restore = spec.restoring.clone().filter(|_| is_ours);
        for (node, target) in restore.ok_or_else(|| overtaken(name))?.brokers {
            if view.replica(&node).storage != Some(target.storage) {
                return Err(CommandError::failed(format!(
                    "{node} or its data directory was replaced during the restore of {name}; run the command again"
                )));
            }
        }
        Ok(Some(spec))
    }
}

fn shard_steps(
    view: &View,
    name: &Name,
    spec: &Versioned<Spec>,
    reservation: &Reservation,
) -> Vec<Step> {
    let steps = (0..).zip(&reservation.placement).map(|(number, replicas)| {
        let shard = name.shard(number);
        let first = Generation(spec.first_generation.0 + 1);
        // An interrupted run may have written the key, and a generation never goes down.
        let generation = view.shards.get(&shard).map_or(first, |it| it.generation);
        let leader = view.replica(&replicas[0]);
        let state = ShardState {
            in_sync: replicas[1..].iter().map(|it| view.replica(it)).collect(),
            ..ShardState::new(generation, leader, replicas.clone())
        };
        let key = Key::Shard(shard);
        Step::put(&key, view.revision_of(&key), &state)
            .if_unchanged(&Key::Spec(name.clone()), spec.revision)
    });
    steps.collect()
}

fn overtaken(name: &Name) -> CommandError {
    CommandError::failed(format!(
        "another command has changed {name} during its restore; see `felix-uring cluster list`"
    ))
}

pub(super) fn refuse_restoring(view: &View, name: &Name) -> Result<()> {
    match view.restoring(name) {
        None => Ok(()),
        Some(_) => Err(CommandError::usage(format!(
            "{name} is being restored; finish that restore, or abandon it with `felix-uring cluster remove {name}`"
        ))),
    }
}

fn check(view: &View, name: &Name, spec: &Spec, id: &str) -> Result<State> {
    expect_state(view, ClusterState::Running)?;
    let is_ours = view.restoring(name).is_some_and(|(it, _)| it == id);
    let state = match view.specs.get(name) {
        Some(old) if old.restored.as_deref() == Some(id) => return Ok(State::Restored),
        Some(old) if is_ours && old.shards == spec.shards => State::Restoring,
        Some(_) => {
            refuse_restoring(view, name)?;
            return Err(CommandError::usage(format!(
                "{name} exists, and a restore never overwrites; leave it out with --skip-existing, choose another name with --as, or first delete it and its newer records with `felix-uring cluster remove {name} --now`"
            )));
        }
        None if view.is_kept(name) => {
            return Err(CommandError::usage(format!(
                "{name} was removed, but the brokers still have its records; bring it back with `felix-uring cluster remove {name} --undo`, or first delete them with `felix-uring cluster remove {name} --now`"
            )));
        }
        None => {
            expect_room(view, spec.shards)?;
            next_use(view, name)?;
            State::Free
        }
    };
    let needed = match spec.consistency {
        Consistency::Quorum => min_in_sync(spec.replicas.into()) + 1,
        Consistency::Leader => 1,
    };
    match targets(view, name).len() {
        active if active < needed => Err(CommandError::failed(format!(
            "{name} has {} replicas and needs {needed} active brokers, but there are {active}; start more brokers",
            spec.replicas
        ))),
        _ => Ok(state),
    }
}

/// The active brokers. A restore that is repeated keeps to those that it began with, while they are all active.
fn targets(view: &View, name: &Name) -> BTreeMap<NodeId, RestoreTarget> {
    let earlier = view.specs.get(name).and_then(|it| it.restoring.clone());
    let earlier = earlier.map(|it| it.brokers).unwrap_or_default();
    let is_intact = !earlier.is_empty() && earlier.keys().all(|it| view.is_active(it));
    let is_chosen = |node| view.is_active(node) && (!is_intact || earlier.contains_key(node));
    let chosen = view.live.iter().filter(|(node, _)| is_chosen(*node));
    chosen
        .map(|(node, live)| {
            let target = RestoreTarget {
                storage: live.storage,
                disks: earlier
                    .get(node)
                    .map_or(&live.disks, |it| &it.disks)
                    .clone(),
            };
            (node.clone(), target)
        })
        .collect()
}

fn place(view: &View, name: &Name, spec: &Spec) -> Vec<Vec<NodeId>> {
    let mut at_start = View {
        nodes: view.nodes.clone(),
        ..View::default()
    };
    for (node, target) in &targets(view, name) {
        let mut live = view.live[node].clone();
        Arc::make_mut(&mut live.value).disks = target.disks.clone();
        at_start.live.insert(node.clone(), live);
    }
    Placer::new(&at_start).place(name, spec.shards, spec.replicas.into())
}

#[cfg(test)]
mod tests {
    use felix_uring_catalog::etcd::values::{Cluster, Id};
    use felix_uring_server::etcd::{Settings, Url};
    use felix_uring_server::local_cluster::{EtcdSpec, LocalEtcd};
    use serde_json::{Value, json};

    use super::*;

    fn with_etcd(test: impl FnOnce(Settings)) {
        let dir = tempfile::tempdir().unwrap();
        let etcd = LocalEtcd::start(dir.path(), &EtcdSpec::new(1)).unwrap();
        let url = format!("etcd://{}", etcd.endpoints());
        test(Settings {
            url: Url::parse(&url).unwrap().unwrap(),
            ca: None,
            cert_and_key: None,
            user_and_password_file: None,
        });
    }

    fn put(catalog: &EtcdCatalog, key: &str, value: &Value) {
        let key = Key::parse(key).unwrap();
        let steps = |view: &View| Ok(vec![Step::put(&key, view.revision_of(&key), value)]);
        catalog.store.apply(steps).unwrap();
    }

    fn register(catalog: &EtcdCatalog, node: &str, storage: u64, used_percent: u8) {
        // Has the fields of both keys.
        let value = json!({
            "client": "h:1", "internal": "h:2", "weight": 1, "intent": "active", "features": [],
            "storage": Id(storage), "process": Id(1), "started_s": 0, "stopping": false, "suspects": {},
            "disks": { "used_percent": used_percent },
        });
        for kind in ["node", "live"] {
            put(catalog, &format!("{kind}/{node}"), &value);
        }
    }

    #[test_host::needs(etcd)]
    #[test]
    fn a_restore_keeps_its_placement_and_is_published_only_for_the_disks_it_wrote_to() {
        with_etcd(|settings| {
            let [first, second] = [(); 2].map(|()| EtcdCatalog::connect(settings.clone()).unwrap());
            put(
                &first,
                "cluster",
                &json!(Cluster::new(Id(1), None, ClusterState::Running)),
            );
            let gone = json!({ "generation": 1001, "shards": 1, "next_offset": 500 });
            put(&first, "gone/stream/t/n/s", &gone);
            for node in ["a", "b", "c", "d"] {
                register(&first, node, 1, 0);
            }
            let (name, keys) = (
                &Name::parse("stream/t/n/s").unwrap(),
                &TenantKeys::default(),
            );
            let spec = json!({
                "shards": 150, "replicas": 3, "routing": "modulo", "consistency": "quorum",
                "all_in_sync": false, "first_generation": 0, "first_offset": 7,
            });
            let spec = &serde_json::from_value(spec).unwrap();
            let by = |id: &str| Declaration {
                name,
                spec,
                id: id.into(),
            };
            let check = |id| by(id).check(&first.view().unwrap());
            let reserve =
                |catalog: &EtcdCatalog| catalog.reserve(&[by("x")]).unwrap().remove(0).unwrap();
            assert_eq!(check("x").unwrap(), State::Free);
            first.add_tenant(&name.tenant, keys).unwrap();
            let reserved = reserve(&first);
            let publish = |catalog: &EtcdCatalog| {
                catalog
                    .publish(&[(by("x"), &reserved)])
                    .unwrap()
                    .remove(name)
            };
            assert_eq!(
                first.view().unwrap().restoring(name),
                Some(("x", Generation(1002)))
            );
            assert!(check("y").is_err());

            register(&first, "a", 2, 0);
            register(&first, "b", 1, 90);
            register(&first, "e", 1, 0);
            let refusal = || publish(&first).unwrap().message;
            assert!(refusal().contains("was replaced"));
            assert_eq!(reserve(&second), reserved);
            assert!(refusal().contains("another command"));
            for _ in 0..2 {
                assert!(publish(&second).is_none());
            }
            assert_eq!(check("x").unwrap(), State::Restored);
            let view = first.view().unwrap();
            assert_eq!(view.specs[name].first_offset, 7);
            let served = view
                .served_shards()
                .filter(|(_, it)| it.generation > reserved.generation);
            assert!(served.map(|(_, it)| &it.replicas).eq(&reserved.placement));
        });
    }
}
