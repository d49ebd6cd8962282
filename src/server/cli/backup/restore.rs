//! `backup restore`: checks the backup, writes its logs to brokers, and only then adds the names to the catalog.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use clap::Args;
use serde_json::json;

use super::catalog_file::NextFile;
use super::directory::{read_blocks, Directory, Mode};
use super::format::{digest, restore_name, totals, Manifest, SavedShard, TimeLimit};
use super::maintain::{check_files, files_of, refuse_faults};
use super::upload::Upload;
use super::{seconds, size, CommandError, Common, Consent, Result, Transfer};
use crate::catalog::engine::key::{Key, Name};
use crate::catalog::engine::values::Spec;
use crate::catalog::engine::view::{Versioned, View};
use crate::catalog::policy::{format_time, parse_time};
use crate::catalog::{is_plain, MAX_REPLICAS};
use crate::cli::manage::listing;
use crate::cli::manage::restore::{EtcdCatalog, State};
use crate::cli::remote::cluster::{locked, Cluster, Source};
use crate::cli::remote::link::LogAt;
use crate::cli::remote::workers::{Attempt, Fault, Pool, Worker};
use crate::ids::{Generation, NodeId, ShardId, ShardKind};
use crate::proto::replication::types::logs_of;
use crate::units::parse_size;
use crate::wire::internal::{BackupOp, ReplicaLog};

#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    common: Common,
    /// The backup to restore [default: the newest that has the names]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Restore the one given stream or cache under this name
    #[arg(long = "as", value_name = "NAME", value_parser = new_name)]
    rename: Option<Name>,
    /// End streams before this second, such as 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME", value_parser = whole_second)]
    until: Option<u64>,
    /// Replicas of each shard [default: as saved, and at most one on each broker]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=MAX_REPLICAS as i64))]
    replicas: Option<u16>,
    /// How long the restored streams keep records; 0s is for ever [default: as saved]
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    retention_age: Option<u64>,
    /// What each of their shards keeps; 0 is no limit [default: as saved]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    retention_bytes: Option<u64>,
    /// Bytes a second to restore; 0 is no limit
    #[arg(long, value_name = "SIZE", default_value = "0", value_parser = parse_size)]
    rate: u64,
    /// With a catalog file: where to write the catalog that declares the restored names
    #[arg(long, value_name = "FILE", default_value = "catalog.next")]
    next_catalog: PathBuf,
    #[command(flatten)]
    consent: Consent,
    /// Return only when the brokers serve the names
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    transfer: Transfer,
}

fn new_name(text: &str) -> std::result::Result<Name, &'static str> {
    let is_allowed = |it: &Name| {
        [it.tenant.as_str(), it.namespace.as_str(), it.name.as_str()]
            .into_iter()
            .all(is_plain)
    };
    Name::parse(text).filter(is_allowed).ok_or("write stream/TENANT/NAMESPACE/NAME or the same with cache, without * or control characters")
}

/// A fraction is refused, because rounding it up would restore records that were meant to be left out.
fn whole_second(text: &str) -> std::result::Result<u64, &'static str> {
    parse_time(text)
        .filter(|_| !text.contains('.'))
        .ok_or("write a whole second with its zone, such as 2026-01-31T12:00:00Z")
}

/// One stream or cache to restore.
struct Item<'a> {
    source: Name,
    target: Name,
    spec: Versioned<Spec>,
    shards: &'a [SavedShard],
    /// Equal for restores that write the same records, so that one can continue the other.
    id: u64,
}

struct Restore<'a> {
    args: &'a RestoreArgs,
    cluster: &'a Cluster,
    directory: &'a Directory,
    pool: Pool,
}

pub(super) fn run(args: &RestoreArgs, out: &mut dyn Write) -> Result<()> {
    let (directory, began) = (
        Directory::open(&args.common.dir, Mode::Read)?,
        Instant::now(),
    );
    let (id, manifest) = args.choose_backup(&directory)?;
    let cluster = Cluster::open(&args.transfer.peer)?;
    let (saved, view) = (View::of(&manifest.catalog), cluster.view());
    let mut items = args.items(&manifest, &saved, &view)?;
    let shards: Vec<_> = items
        .iter()
        .flat_map(|it| (0..it.spec.shards).map(|number| it.target.shard(number)))
        .collect();
    let added = args.declarations(&items, &saved, &view)?;
    let restore = Restore {
        args,
        cluster: &cluster,
        directory: &directory,
        pool: Pool::new(args.transfer.jobs, args.rate),
    };

    let mut details: Vec<_> = added
        .tenants
        .keys()
        .map(|it| format!("tenant/{it}, with its saved keys and limits"))
        .collect();
    let mut next_file = None;
    match &cluster.source {
        Source::File(path) => next_file = Some(restore.plan_file(path, &items, &added)?),
        Source::Etcd(etcd) => {
            for item in std::mem::take(&mut items) {
                match locked(etcd).check(&item.target, &item.spec, &restore_name(item.id))? {
                    State::Restored => details.push(format!(
                        "{} was restored by an earlier run, and stays as it is",
                        item.target
                    )),
                    State::Free | State::Restoring => items.push(item),
                }
            }
        }
    }
    details.extend(items.iter().map(Item::describe));
    if args.until > Some(manifest.started_s) {
        details.insert(
            0,
            "the backup began before --until, and may lack records up to that time".into(),
        );
    }
    let (mut files, sources) = (
        files_of(&directory, &manifest),
        BTreeSet::from_iter(items.iter().map(|it| &it.source)),
    );
    files.retain(|_, (shard, _)| sources.contains(&Name::of(shard)));
    refuse_faults(
        &check_files(&files, false)?,
        "nothing was changed; replace these files from another copy, or choose another --backup",
    )?;

    items
        .iter()
        .try_for_each(|it| restore.check_time_limit(it))?;

    let until = args
        .until
        .map(|it| format!(", with streams until {}", format_time(it)));
    let summary = format!("restore backup {id}{}", until.unwrap_or_default());
    let change = listing(&summary, &details);
    let mut report = |outcome: &str, text: String| {
        let json = json!({"outcome": outcome, "backup": id, "change": summary, "details": details, "sent_bytes": restore.pool.bytes()});
        args.common.print(out, &json, &text)
    };
    if !args.consent.confirm(&change)? {
        return report("dry_run", format!("would {change}"));
    }
    if let Source::Etcd(etcd) = &cluster.source {
        restore.to_etcd(etcd, &items, &added)?;
    }
    if let Some(next) = next_file {
        for item in &items {
            restore.upload(item, next.generation, &next.placement(&item.target))?;
        }
        next.write(&args.next_catalog)?;
        let step = format!(
            "the brokers hold the records; install {} as the catalog of every broker",
            args.next_catalog.display()
        );
        if !args.wait {
            return report("staged", format!("staged: {change}\n{step}"));
        }
        tracing::info!("{step}");
    }
    if args.wait {
        restore.each(
            "shards open",
            &shards,
            |it| it,
            |worker, shard| restore.check_served(worker, shard),
        )?;
    }
    report(
        "done",
        format!("done in {:.1} s: {change}", began.elapsed().as_secs_f64()),
    )
}

impl RestoreArgs {
    /// A damaged manifest is an error, and no reason to restore an older backup unasked.
    fn choose_backup(&self, directory: &Directory) -> Result<(String, Manifest)> {
        let mut partial = None;
        for id in directory.ids(self.backup.as_deref())?.into_iter().rev() {
            let manifest = directory.manifest(&id)?;
            if self
                .transfer
                .selection
                .missing_from(&View::of(&manifest.catalog))
                .is_some()
            {
                continue;
            }
            let is_covered = |key: &Key| {
                matches!(key, Key::Spec(_)) || manifest.selection.contains(&key.to_string())
            };
            let names = &self.transfer.selection.names;
            if manifest.selection.is_empty() || (!names.is_empty() && names.iter().all(is_covered))
            {
                return Ok((id, manifest));
            }
            // A backup of some names stands in for a whole tenant or cluster only if there is no other.
            partial.get_or_insert((id, manifest));
        }
        partial.ok_or_else(|| {
            CommandError::usage(
                "no backup has all of these names; see `felix-uring backup list DIR --backup ID`",
            )
        })
    }

    fn items<'a>(
        &self,
        manifest: &'a Manifest,
        saved: &View,
        cluster: &View,
    ) -> Result<Vec<Item<'a>>> {
        if self.rename.as_ref().is_some_and(
            |new| !matches!(&self.transfer.selection.names[..], [Key::Spec(old)] if old.kind == new.kind),
        ) {
            return Err(CommandError::usage(
                "--as needs exactly one NAME, of the same kind",
            ));
        }
        let item = |(name, spec): (&Name, &Versioned<Spec>)| {
            let (mut spec, shards) = (spec.clone(), manifest.shards(name));
            let new = Arc::make_mut(&mut spec.value);
            let brokers = u16::try_from(cluster.nodes.len()).unwrap_or(u16::MAX);
            new.unknown.clear();
            new.replicas = self.replicas.unwrap_or(new.replicas.min(brokers).max(1));
            if new.replicas > brokers {
                return Err(CommandError::usage(format!(
                    "{name} would have {} replicas, but the cluster has {brokers} brokers",
                    new.replicas
                )));
            }
            if name.kind == ShardKind::Stream {
                new.retention_age_s = self.retention_age.or(new.retention_age_s);
                new.retention_bytes = self.retention_bytes.or(new.retention_bytes);
            } else if self.until.is_some() {
                return Err(CommandError::usage(format!("--until does not apply to {name}; name the streams, and restore caches from an older --backup")));
            }
            let id = digest(&[json!([shards, self.until]).to_string().as_bytes()]);
            Ok(Item {
                source: name.clone(),
                target: self.rename.as_ref().unwrap_or(name).clone(),
                spec,
                shards,
                id,
            })
        };
        saved
            .specs
            .iter()
            .filter(|(name, _)| self.transfer.selection.selects(name))
            .map(item)
            .collect()
    }

    /// The tenants and names that the restore adds to the cluster's catalog, beside its nodes.
    fn declarations(&self, items: &[Item], saved: &View, cluster: &View) -> Result<View> {
        let mut tenants = saved.tenants.clone();
        tenants.retain(|id, _| {
            let is_needed = self.rename.as_ref().map_or_else(
                || self.transfer.selection.selects_tenant(id),
                |it| it.tenant == *id,
            );
            is_needed && !cluster.tenants.contains_key(id)
        });
        if let Some(name) = self
            .rename
            .as_ref()
            .filter(|it| tenants.is_empty() && !cluster.tenants.contains_key(&it.tenant))
        {
            return Err(CommandError::usage(format!(
                "there is no tenant {}; create it first",
                name.tenant
            )));
        }
        let specs = items
            .iter()
            .map(|it| (it.target.clone(), it.spec.clone()))
            .collect();
        Ok(View {
            nodes: cluster.nodes.clone(),
            tenants,
            specs,
            ..View::default()
        })
    }
}

impl Item<'_> {
    fn describe(&self) -> String {
        let (source, target, spec) = (&self.source, &self.target, &self.spec);
        let (records, bytes) = totals(self.shards);
        let name = if source == target {
            source.to_string()
        } else {
            format!("{source} as {target}")
        };
        let retention = match spec.retention_age_s {
            Some(age @ 1..) => {
                format!("; records older than {age} s are trimmed at once, see --retention-age")
            }
            _ => String::new(),
        };
        format!(
            "{name}: {} shards of {} replicas, from {records} saved records in {}{retention}",
            spec.shards,
            spec.replicas,
            size(bytes)
        )
    }
}

impl Restore<'_> {
    fn each<T: Sync, R: Send>(
        &self,
        done: &str,
        tasks: &[T],
        shard: fn(&T) -> &ShardId,
        attempt: impl Fn(&mut Worker, &T) -> Attempt<R> + Sync,
    ) -> Result<Vec<R>> {
        self.pool.run(done, tasks, |worker, task| {
            worker.retry(
                self.cluster,
                shard(task),
                self.args.transfer.timeout,
                |worker| attempt(worker, task),
            )
        })
    }

    fn uploads<'a>(
        &'a self,
        item: &'a Item,
        generation: Generation,
        placement: &'a [Vec<NodeId>],
    ) -> Vec<Upload<'a>> {
        let shards = (0..).zip(item.shards).zip(placement);
        let uploads = shards.map(|((number, saved), replicas)| Upload {
            cluster: self.cluster,
            directory: self.directory,
            source: item.source.shard(number),
            target: item.target.shard(number),
            saved,
            replicas,
            generation,
            restore_id: item.id,
            until_us: self.args.until.map(|it| it * 1_000_000),
        });
        uploads.collect()
    }

    fn upload(&self, item: &Item, generation: Generation, placement: &[Vec<NodeId>]) -> Result<()> {
        let uploads = self.uploads(item, generation, placement);
        let ends = self.each(
            &format!("shards of {} restored", item.target),
            &uploads,
            |it| &it.target,
            |worker, it| it.run(worker),
        )?;
        let written: Vec<_> = uploads.iter().zip(ends).collect();
        self.each(
            "shards confirmed",
            &written,
            |(it, _)| &it.target,
            |worker, (it, ends)| it.confirm(worker, ends),
        )
        .map(drop)
    }

    /// Fails if `--until` leaves no record, or if retention had trimmed a shard past it, so that the shard's end and
    /// state at that time are unknown.
    fn check_time_limit(&self, item: &Item) -> Result<()> {
        let Some(until) = self.args.until else {
            return Ok(());
        };
        let mut is_empty = totals(item.shards).0 > 0;
        for (number, logs) in (0..).zip(item.shards) {
            let (shard, mut limit) = (
                item.source.shard(number),
                TimeLimit::new(until * 1_000_000, logs[0].base),
            );
            let dir = self.directory.log_dir(&shard, ReplicaLog::Stream);
            read_blocks::<CommandError>(&dir, &logs[0].files, logs[0].base, |first, block| {
                limit.apply(first, &block);
                Ok(false)
            })?;
            let is_all_later = limit.cut() == Some(logs[0].base);
            is_empty &= is_all_later || logs[0].files.is_empty();
            if is_all_later && logs[0].base > item.spec.first_offset {
                return Err(CommandError::usage(format!("retention had trimmed {shard} past --until when this backup was made; choose an older --backup")));
            }
        }
        if is_empty {
            let name = &item.source;
            return Err(CommandError::usage(format!("every saved record of {name} is later than --until; check the time, or choose an older --backup")));
        }
        Ok(())
    }

    fn plan_file(&self, path: &std::path::Path, items: &[Item], added: &View) -> Result<NextFile> {
        if let Some(name) = added
            .specs
            .keys()
            .find(|it| self.cluster.view().specs.contains_key(it))
        {
            return Err(CommandError::usage(format!("{name} exists, and a restore never overwrites; choose another name with --as, or take it out of the catalog")));
        }
        let next = NextFile::plan(path, added)?;
        next.check_destination(&self.args.next_catalog)?;
        for item in items {
            let placement = next.placement(&item.target);
            self.each(
                "shards checked",
                &self.uploads(item, next.generation, &placement),
                |it| &it.target,
                |worker, it| it.check(worker),
            )?;
        }
        Ok(next)
    }

    fn to_etcd(
        &self,
        etcd: &std::sync::Mutex<EtcdCatalog>,
        items: &[Item],
        added: &View,
    ) -> Result<()> {
        for (id, tenant) in &added.tenants {
            locked(etcd).add_tenant(id, tenant)?;
        }
        for item in items {
            let id = restore_name(item.id);
            let (generation, placement) = locked(etcd).reserve(&item.target, &item.spec, &id)?;
            self.upload(item, generation, &placement)?;
            locked(etcd).publish(&item.target, &id, &placement)?;
        }
        Ok(())
    }

    /// Succeeds if the shard's leader serves it, and the brokers that hold it or are registered in etcd route to it.
    fn check_served(&self, worker: &mut Worker, shard: &ShardId) -> Attempt<()> {
        let view = self.cluster.view();
        let state = view
            .shards
            .get(shard)
            .ok_or_else(|| Fault::transient("the catalog does not have it yet"))?;
        let at = LogAt {
            shard,
            log: logs_of(shard.kind)[0],
            generation: state.generation,
        };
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
