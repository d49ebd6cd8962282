//! Carries out a plan. The shards of many names are written together, and the catalog changes once for them all.

use std::collections::BTreeMap;

use felix_uring_machines::backup::{Footprint, SavedLog};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::wire::internal::BackupOp;
use parking_lot::Mutex;

use super::Restore;
use super::catalog_file::NextFile;
use super::plan::{Failures, Item, Plan};
use super::upload::Upload;
use crate::backup::Result;
use crate::backup::findings::about;
use crate::manage::restore::{EtcdCatalog, Reservation};
use crate::remote::link::LogAt;
use crate::remote::workers::{Attempt, Fault, SMALL_BYTES, Worker};

/// With etcd, names are served as soon as their batch is written. A batch ends once it has this size and a shard for
/// each job.
const BATCH_BYTES: u64 = 1 << 30;

pub(super) type Placed<'a> = (&'a Item<'a>, Reservation);

/// The files are compressed, and the footprint leaves out records that have expired, so both count.
fn is_small(saved: &[SavedLog], footprint: &Footprint) -> bool {
    let files = saved.iter().flat_map(|log| &log.files);
    let file_bytes: u64 = files.map(|file| file.bytes).sum();
    file_bytes.max(footprint.disk_bytes) <= SMALL_BYTES
}

impl Restore<'_> {
    /// Returns the tasks of the names for which all succeeded, each with its result.
    pub(super) fn each<'t, T: Sync, R: Send>(
        &self,
        done: &str,
        tasks: &'t [T],
        failures: &mut Failures,
        shard: fn(&T) -> &ShardId,
        is_small: fn(&T) -> bool,
        attempt: impl Fn(&mut Worker, &T) -> Attempt<R> + Sync,
    ) -> Result<Vec<(&'t T, R)>> {
        let (patience, mut finished) = ((self.cluster, self.args.transfer.timeout), Vec::new());
        for (task, result) in tasks.iter().zip(
            self.pool
                .run_shards(patience, done, tasks, shard, is_small, attempt)?,
        ) {
            match result {
                Ok(result) => finished.push((task, result)),
                Err(error) => {
                    _ = failures.insert(Name::of(shard(task)), about(shard(task), &error))
                }
            }
        }
        finished.retain(|(task, _)| !failures.contains_key(&Name::of(shard(task))));
        Ok(finished)
    }

    pub(super) fn uploads<'a>(&'a self, placed: &'a [Placed]) -> Vec<Upload<'a>> {
        let mut uploads = Vec::new();
        for (item, reservation) in placed {
            let shards = (0..).zip(&item.shards).zip(&reservation.placement);
            uploads.extend(shards.map(|((number, saved), replicas)| Upload {
                cluster: self.cluster,
                directory: self.directory,
                source: item.source.shard(number),
                target: item.target.shard(number),
                saved,
                replicas,
                generation: reservation.generation,
                restore_id: item.id,
                until_us: self.args.until.map(|it| it * 1_000_000),
                shift: item.shift(saved),
                is_small: is_small(saved, &item.footprints[number as usize]),
            }));
        }
        uploads
    }

    fn upload(&self, placed: &[Placed], failures: &mut Failures) -> Result<()> {
        let uploads = self.uploads(placed);
        let written = self.each(
            "shards restored",
            &uploads,
            failures,
            |it| &it.target,
            |it| it.is_small,
            |worker, it| it.run(worker),
        )?;
        self.each(
            "shards confirmed",
            &written,
            failures,
            |(it, _)| &it.target,
            |(it, _)| it.is_small,
            |worker, (it, ends)| it.confirm(worker, ends),
        )
        .map(drop)
    }

    pub(super) fn to_file(&self, next: NextFile, plan: &mut Plan) -> Result<()> {
        let placed = Vec::from_iter(
            plan.items
                .iter()
                .map(|it| (it, next.reservation(&it.target))),
        );
        let mut failures = Failures::new();
        self.upload(&placed, &mut failures)?;
        plan.leave_out(failures);
        next.reduced_to(&plan.additions(&self.survey.view))?
            .write(&self.args.next_catalog)
    }

    pub(super) fn to_etcd(&self, etcd: &Mutex<EtcdCatalog>, plan: &mut Plan) -> Result<()> {
        for (id, tenant) in &plan.tenants {
            etcd.lock().add_tenant(id, tenant)?;
        }
        etcd.lock().add_removed(&self.names_left_behind(plan))?;
        let (mut failures, mut bytes, mut shards) = (BTreeMap::new(), 0, 0);
        let ends_batch = |item: &Item| {
            (bytes, shards) = (bytes + item.total().disk_bytes, shards + item.spec.shards);
            let is_full = bytes >= BATCH_BYTES && shards >= self.args.transfer.jobs.into();
            if is_full {
                (bytes, shards) = (0, 0);
            }
            is_full
        };
        for batch in plan.items.split_inclusive(ends_batch) {
            let reserved = etcd
                .lock()
                .reserve(&Vec::from_iter(batch.iter().map(Item::declaration)))?;
            let mut placed = Vec::new();
            for (item, reservation) in batch.iter().zip(reserved) {
                match reservation {
                    Ok(reservation) => placed.push((item, reservation)),
                    Err(error) => _ = failures.insert(item.target.clone(), error),
                }
            }
            self.upload(&placed, &mut failures)?;
            placed.retain(|(item, _)| !failures.contains_key(&item.target));
            let written = Vec::from_iter(placed.iter().map(|(item, it)| (item.declaration(), it)));
            failures.extend(etcd.lock().publish(&written)?);
        }
        plan.leave_out(failures);
        Ok(())
    }

    pub(super) fn wait_until_served(&self, plan: &mut Plan) -> Result<()> {
        let items = plan.items.iter().chain(&plan.restored);
        let shards = Vec::from_iter(
            items.flat_map(|it| (0..it.spec.shards).map(|number| it.target.shard(number))),
        );
        let mut failures = Failures::new();
        self.each(
            "shards open",
            &shards,
            &mut failures,
            |it| it,
            |_| true,
            |worker, it| self.check_served(worker, it),
        )?;
        plan.findings.faults.extend(
            failures
                .values()
                .map(|it| about("restored, but not served yet", it)),
        );
        Ok(())
    }

    /// Succeeds if the shard's leader serves it, and the brokers that hold it or are registered in etcd route to it.
    fn check_served(&self, worker: &mut Worker, shard: &ShardId) -> Attempt<()> {
        let view = self.cluster.view();
        let state = view
            .shards
            .get(shard)
            .ok_or_else(|| Fault::transient("the catalog does not have it yet"))?;
        let at = LogAt::main(shard, state.generation);
        worker
            .link(self.cluster, &state.leader.node)?
            .call(at, BackupOp::Bounds, 0, 0)?;
        let mut brokers = state
            .replicas
            .iter()
            .chain(view.live.keys().filter(|_| shard.shard == 0));
        brokers.try_for_each(|node| {
            worker
                .link(self.cluster, node)?
                .call(at, BackupOp::Route, 0, 0)
                .map(drop)
        })
    }
}
