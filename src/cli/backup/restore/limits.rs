//! Judges a plan before anything is written: are the files whole, will the records stay, and is there room for them?

use std::collections::BTreeMap;
use std::ops::Range;

use felix_uring_machines::backup::{DataFile, Footprint, FootprintMeter, ShardRoom, restore_name};
use felix_uring_machines::replication::types::logs_of;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, ShardKind};
use felix_uring_protocol::wire::internal::ReplicaLog;

use super::access::removed_tenant;
use super::catalog_file::NextFile;
use super::plan::{Failures, Item, Plan};
use super::transfer::Placed;
use super::upload::Upload;
use super::{Restore, UNCHANGED};
use crate::backup::files::read_blocks;
use crate::backup::findings::{Findings, refuse_faults};
use crate::backup::history::CLOCK_SLACK_S;
use crate::backup::{CommandError, Result, now_s, size};
use crate::manage::restore::{Reservation, check_additions};
use crate::remote::cluster::Source;
use crate::remote::workers::{Attempt, Pool, Worker};

/// Headers, padding and indexes add up to one part in this many to the records on a disk.
const OVERHEAD_PART: u64 = 16;

/// Files of one log that one job reads.
struct Part<'a> {
    item: usize,
    shard: u32,
    log: ReplicaLog,
    base: u64,
    files: &'a [DataFile],
}

/// What the future replicas of each name have told, each with its shard's number.
type Logs = BTreeMap<Name, Vec<(u32, ShardRoom)>>;

/// For each limit, by its description: the bytes that the restore needs, and those that are left.
#[derive(Default)]
struct Demands(BTreeMap<String, (u64, u64)>);

impl Demands {
    fn add(&mut self, limit: String, needed: u64, left: u64) {
        self.0.entry(limit).or_insert((0, left)).0 += needed;
    }

    fn exceeded(&self) -> impl Iterator<Item = String> + '_ {
        let exceeded = self.0.iter().filter(|(_, (needed, left))| needed > left);
        exceeded.map(|(limit, (needed, left))| {
            format!(
                "{limit} has room for {}, and the restore needs {}",
                size(*left),
                size(*needed)
            )
        })
    }
}

fn is_kept_for_groups(item: &Item) -> bool {
    !item.spec.queue.keep_for.is_empty()
}

impl Restore<'_> {
    /// Reads every record, which gives each shard's footprint. A name with a damaged file is left out.
    pub(super) fn read_files(&self, plan: &mut Plan) -> Result<()> {
        let mut parts = Vec::new();
        for (item, it) in plan.items.iter().enumerate() {
            for (shard, logs) in (0..).zip(&it.shards) {
                for (&log, saved) in logs_of(it.source.kind).iter().zip(logs) {
                    let chunks = saved.files.chunks(if log == ReplicaLog::Stream {
                        1
                    } else {
                        usize::MAX
                    });
                    parts.extend(chunks.map(|files| Part {
                        item,
                        shard,
                        log,
                        base: saved.base,
                        files,
                    }));
                }
            }
        }
        let pool = Pool::new(self.args.transfer.jobs, 0);
        let measured = pool.run("parts checked", &parts, |_, part| {
            let footprint = self.measure(&plan.items[part.item], part);
            part.files.iter().for_each(|it| pool.count(it.bytes));
            Ok((part.item, part.shard, footprint))
        })?;
        let mut failures = Failures::new();
        for (item, shard, footprint) in measured {
            match footprint {
                Ok(footprint) => plan.items[item].footprints[shard as usize] += footprint,
                Err(error) => _ = failures.insert(plan.items[item].target.clone(), error),
            }
        }
        plan.leave_out(failures);
        Ok(())
    }

    fn measure(&self, item: &Item, part: &Part) -> Result<Footprint> {
        let dir = self
            .directory
            .log_dir(&item.source.shard(part.shard), part.log);
        let mut meter = FootprintMeter::new(part.log, self.kept_times_us(item));
        for file in part.files {
            let read = read_blocks::<CommandError>(&dir, &[*file], part.base, |_, block| {
                meter.add(&block);
                Ok(true)
            });
            self.directory
                .mark(&dir.join(file.to_string()), read.is_err());
            read.map_err(|it| {
                CommandError::new(
                    it.exit,
                    format!("{it}; replace it from another copy, or choose another --backup"),
                )
            })?;
        }
        Ok(meter.finish())
    }

    fn retention_age_s(&self, item: &Item) -> u64 {
        let default = || self.survey.default_retention(|it| it.retention_age_s);
        item.spec.retention_age_s.unwrap_or_else(default)
    }

    /// The times of the records that are restored, and that retention leaves.
    fn kept_times_us(&self, item: &Item) -> Range<u64> {
        let oldest_s = match self.retention_age_s(item) {
            0 => 0,
            age_s => self
                .survey
                .time_s()
                .unwrap_or_else(now_s)
                .saturating_sub(age_s),
        };
        oldest_s * 1_000_000..self.args.until.map_or(u64::MAX, |it| it * 1_000_000)
    }

    /// Names the records that `--until` cannot reach and those that retention will trim. Fails if none would be left.
    pub(super) fn judge_losses(&self, plan: &mut Plan) -> Result<()> {
        let (mut total, mut saved) = (Footprint::default(), 0);
        for item in plan
            .items
            .iter()
            .filter(|it| it.source.kind == ShardKind::Stream)
        {
            let mut footprint = item.total();
            if is_kept_for_groups(item) {
                // Retention may leave any of them.
                footprint.expired_events = 0;
            }
            total += footprint;
            saved += item.backup.names[&item.source].records;
            self.note_retention(item, &mut plan.findings);
            self.note_trimmed(item, &mut plan.findings);
            for ((number, logs), footprint) in (0..).zip(&item.shards).zip(&item.footprints) {
                if self.args.until.is_some()
                    && footprint.events == 0
                    && logs[0].base > item.saved_start(logs[0].base)
                {
                    let warning = "these shards come back without records, and with their state as of the last trim, because retention had left nothing from before --until; an older --backup may have more";
                    plan.findings.warn(warning, item.source.shard(number));
                }
            }
        }
        if self.args.until.is_some() && saved > 0 && total.events == 0 {
            plan.findings.print_warnings();
            return Err(CommandError::usage(
                "every saved record is later than --until; check the time, or choose an older --backup",
            ));
        }
        if total.events > 0
            && total.expired_events == total.events
            && self.args.retention_age.is_none()
        {
            plan.findings.print_warnings();
            return Err(CommandError::usage(format!(
                "retention would at once trim all {} records; say how long to keep them with --retention-age, where 0s is forever\n{UNCHANGED}",
                total.events
            )));
        }
        Ok(())
    }

    /// A backup that began after `--until` lacks what was trimmed in between. Names the older ones that have some of it.
    fn note_trimmed(&self, item: &Item, findings: &mut Findings) {
        let Some(until_s) = self.args.until else {
            return;
        };
        let name = &item.source;
        let bases = &item.backup.names[name].bases;
        let mut earlier = Vec::from_iter(
            self.history
                .backups
                .iter()
                .skip_while(|backup| backup.id != item.backup.id)
                .filter(|backup| item.backup.continues(backup, name)),
        );
        // What a backup from before that time lacks was gone by then. Backups are dated by their own host's clock.
        if let Some(at) = earlier
            .iter()
            .position(|backup| backup.started_s + CLOCK_SLACK_S < until_s)
        {
            if earlier[at].names[name].bases == *bases {
                return;
            }
            earlier.truncate(at + 1);
        }
        if bases.iter().any(|base| *base > item.saved_start(*base)) {
            findings.warn(
                "these come back without the records that were trimmed before their backup, \
                 perhaps after --until",
                name,
            );
        }
        for backup in earlier {
            if let count @ 1.. = backup.trimmed_by(item.backup, name) {
                findings.warn(
                    "older backups have trimmed records",
                    format!("--backup {} has {count} of {name}", backup.id),
                );
            }
        }
    }

    fn note_retention(&self, item: &Item, findings: &mut Findings) {
        let (
            name,
            Footprint {
                events,
                expired_events,
                ..
            },
        ) = (&item.target, item.total());
        let is_kept = is_kept_for_groups(item);
        if expired_events > 0 {
            let subject = format!(
                "{expired_events} of the {events} records of {name} are older than {} s",
                self.retention_age_s(item)
            );
            let warning = if is_kept {
                "retention will trim those of these that the groups of keep_for have finished; --retention-age 0s keeps all"
            } else {
                "retention will trim these at once; --retention-age 0s keeps them"
            };
            findings.warn(warning, subject);
        }
        let limit = item
            .spec
            .retention_bytes
            .unwrap_or_else(|| self.survey.default_retention(|it| it.retention_bytes));
        let largest = item
            .footprints
            .iter()
            .map(|it| it.disk_bytes)
            .max()
            .unwrap_or(0);
        if (1..largest).contains(&limit) {
            let subject = format!(
                "a shard of {name} has {} and keeps {}",
                size(largest),
                size(limit)
            );
            let warning = if is_kept {
                "retention may trim the oldest records that the groups of keep_for have finished; --retention-bytes 0 keeps all"
            } else {
                "retention may trim the oldest records at once; --retention-bytes 0 keeps them"
            };
            findings.warn(warning, subject);
        }
    }

    /// Fails unless the catalog, the disks, the memory for keys and the tenants' quotas can take the whole plan.
    /// Returns the next catalog file, if the cluster has one.
    pub(super) fn judge_room(&self, plan: &mut Plan) -> Result<Option<NextFile>> {
        let (view, added) = (&self.survey.view, plan.additions(&self.survey.view));
        let next = match &self.cluster.source {
            Source::Etcd(_) => check_additions(view, &added).map(|()| None)?,
            Source::File(path) => Some(NextFile::plan(path, &added)?),
        };
        next.iter()
            .try_for_each(|it| it.check_destination(&self.args.next_catalog))?;
        let place = |item: &Item| match &next {
            Some(next) => next.reservation(&item.target),
            None => Reservation {
                generation: Generation(0),
                placement: item.declaration().place(view),
            },
        };
        let placed = Vec::from_iter(plan.items.iter().map(|it| (it, place(it))));
        let mut failures = Failures::new();
        let (mut demands, logs) = self.ask_replicas(&placed, &mut plan.findings, &mut failures)?;
        plan.leave_out(failures);
        if let Some(next) = &next {
            self.judge_earlier_logs(plan, next, &logs)?;
        }
        self.add_quotas(plan, &mut demands);
        if self.args.ignore_limits {
            demands
                .exceeded()
                .for_each(|it| plan.findings.warn("limits are ignored", it));
        } else {
            let remedy = format!(
                "{UNCHANGED}; make room, restore fewer names or --replicas, or overrule this estimate with --ignore-limits"
            );
            refuse_faults(
                &Vec::from_iter(demands.exceeded().map(CommandError::failed)),
                &remedy,
            )?;
        }
        Ok(next)
    }

    /// A catalog file remembers nothing of removed names, so only the brokers' logs show that a name was used before.
    fn judge_earlier_logs(&self, plan: &mut Plan, next: &NextFile, logs: &Logs) -> Result<()> {
        for item in &mut plan.items {
            let logs = logs.get(&item.target).map_or(&[][..], Vec::as_slice);
            self.fit_offsets(item, logs)?;
            let own = Some(restore_name(item.id));
            let was_used = logs
                .iter()
                .any(|(_, log)| log.offsets.end > 0 && log.restore != own);
            if was_used && plan.tenants.contains_key(&item.target.tenant) {
                plan.revivals.insert(removed_tenant(&item.target.tenant));
            }
        }
        let placed = Vec::from_iter(
            plan.items
                .iter()
                .map(|item| (item, next.reservation(&item.target))),
        );
        let mut failures = Failures::new();
        self.each(
            "shards checked",
            &self.uploads(&placed),
            &mut failures,
            |upload| &upload.target,
            |_| true,
            |worker, upload| upload.check(worker),
        )?;
        plan.leave_out(failures);
        Ok(())
    }

    fn rooms(&self, worker: &mut Worker, upload: &Upload) -> Attempt<Vec<Option<ShardRoom>>> {
        let (mut rooms, view) = (Vec::new(), self.cluster.view());
        for node in upload.replicas {
            // A broker that has just died gets no replica once its registration has expired.
            rooms.push(match view.is_absent(node) {
                true => None,
                false => Some(worker.link(self.cluster, node)?.inquire(&upload.target)?),
            });
        }
        Ok(rooms)
    }

    fn ask_replicas(
        &self,
        placed: &[Placed],
        findings: &mut Findings,
        failures: &mut Failures,
    ) -> Result<(Demands, Logs)> {
        let uploads = self.uploads(placed);
        let mut demands = Demands::default();
        let mut logs = Logs::new();
        let items = BTreeMap::from_iter(placed.iter().map(|(it, _)| (&it.target, it)));
        for (upload, rooms) in self.each(
            "shards measured",
            &uploads,
            failures,
            |it| &it.target,
            |_| true,
            |worker, it| self.rooms(worker, it),
        )? {
            let footprint =
                items[&Name::of(&upload.target)].footprints[upload.target.shard as usize];
            for (node, room) in upload.replicas.iter().zip(rooms) {
                let Some(room) = room else {
                    findings.warn("free space and default retention were not checked, because these brokers are down", node);
                    continue;
                };
                let bytes = footprint.disk_bytes.saturating_sub(room.stored_bytes);
                demands.add(
                    format!("disk {} of {node}", room.disk + 1),
                    bytes + bytes / OVERHEAD_PART,
                    room.disk_bytes,
                );
                if *node == upload.replicas[0] {
                    demands.add(
                        format!("the memory for keys on core {} of {node}", room.core),
                        footprint.key_bytes,
                        room.key_bytes,
                    );
                }
                let of_name = logs.entry(Name::of(&upload.target)).or_default();
                of_name.push((upload.target.shard, room));
            }
        }
        Ok((demands, logs))
    }

    /// A tenant without streams and caches has no writes that a full quota could stop, so it only gets a warning.
    fn add_quotas(&self, plan: &mut Plan, demands: &mut Demands) {
        let (view, mut harmless) = (&self.survey.view, Demands::default());
        for (id, tenant) in view.tenants.iter().chain(&plan.tenants) {
            let Some(quota) = tenant.quotas.stored_bytes else {
                continue;
            };
            let stored = self
                .survey
                .brokers
                .values()
                .filter_map(|it| it.stored_bytes.get(id.as_str()))
                .sum();
            let needed = plan
                .items
                .iter()
                .filter(|it| it.target.tenant == *id)
                .map(|it| it.total().quota_bytes)
                .sum();
            let is_live = view
                .specs
                .keys()
                .any(|it| it.tenant == *id && !view.is_dormant(it));
            let demands = if is_live {
                &mut *demands
            } else {
                &mut harmless
            };
            demands.add(
                format!("the quota stored_bytes of tenant/{id}"),
                needed,
                quota.saturating_sub(stored),
            );
        }
        harmless.exceeded().for_each(|it| {
            plan.findings
                .warn("writes will be refused until the quota is raised", it)
        });
    }
}
