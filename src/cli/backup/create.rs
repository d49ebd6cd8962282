//! `backup create`: saves every shard that can be read, and records in the manifest what could not.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Instant;

use clap::Args;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::view::View;
use felix_uring_catalog::policy::format_time;
use felix_uring_machines::replication::types::logs_of;
use felix_uring_protocol::ids::Name;
use serde_json::json;

use super::directory::{Directory, Stock};
use super::download::Download;
use super::findings::{Findings, refuse_faults};
use super::format::{Gap, Manifest, Notes, SavedLog, SavedShard};
use super::history::{CLOCK_SLACK_S, History, Summary};
use super::lock::Mode;
use super::survey::Survey;
use super::{CommandError, Common, Exit, Result, Selection, Transfer, now_s, selector_text, size};
use crate::remote::cluster::Cluster;
use crate::remote::workers::Pool;

#[derive(Debug, Args)]
pub(super) struct CreateArgs {
    #[command(flatten)]
    common: Common,
    /// Bytes a second to read from all brokers together; 0 is no limit [default: what the brokers can spare]
    #[arg(long, value_name = "SIZE", value_parser = felix_uring_protocol::units::parse_size)]
    rate: Option<u64>,
    /// Do not read the files of earlier backups before reusing them; leave that to `verify`
    #[arg(long)]
    trust_files: bool,
    #[command(flatten)]
    transfer: Transfer,
}

/// A backup before its manifest is written.
struct Draft<'a> {
    directory: &'a Directory,
    history: &'a History,
    /// The selected part of the catalog when the backup began.
    catalog: View,
    manifest: Manifest,
    notes: Notes,
    findings: Findings,
    /// The earlier backups that have been read to fill gaps.
    earlier: BTreeMap<&'a str, Option<Manifest>>,
}

pub(super) fn run(args: &CreateArgs, out: &mut dyn Write) -> Result<()> {
    let (transfer, began) = (&args.transfer, Instant::now());
    let cluster = Cluster::open(&transfer.peer)?;
    let survey = Survey::take(&cluster, &transfer.selection)?;
    let _owner = Directory::act_as_owner(&args.common.dir);
    let directory = Directory::open(&args.common.dir, Mode::Create)?;
    let history = History::read(&directory)?;
    let mut draft = Draft::begin(&directory, &history, &survey, &transfer.selection);

    let catalog = draft.catalog.clone();
    let download = Download {
        cluster: &cluster,
        directory: &directory,
        catalog: &catalog,
        lost: &history.lost,
        trusts_files: args.trust_files,
        kept_free_bytes: kept_free_bytes(&survey, &args.common.dir),
        id: rand::random(),
        checked: Default::default(),
        written_bytes: 0.into(),
    };
    let specs = catalog.specs.iter();
    let shards =
        Vec::from_iter(specs.flat_map(|(name, spec)| (0..spec.shards).map(|it| name.shard(it))));
    let pool = Pool::new(transfer.jobs, args.rate.unwrap_or(0));
    let small = pool.small_shards(&cluster, &shards)?;
    let saved = pool.run_shards(
        (&cluster, transfer.timeout),
        "shards saved",
        &shards,
        |it| it,
        |it| small.contains(it),
        |worker, it| download.shard(worker, it),
    )?;
    let has_read_any = saved.iter().any(|it| matches!(it, Ok(Some(_))));
    let mut saved = saved.into_iter();
    for (name, spec) in &catalog.specs {
        draft.add_name(name, saved.by_ref().take(spec.shards as usize).collect());
    }
    draft.note_absent(&transfer.selection);
    if !has_read_any {
        refuse_faults(&draft.findings.faults, "no backup was made")?;
    }
    let id = draft.finish()?;

    let Draft {
        manifest, findings, ..
    } = draft;
    let (read, written, seconds) = (
        pool.bytes(),
        download.written_bytes.into_inner(),
        began.elapsed().as_secs_f64(),
    );
    let (count, bytes, is_whole) = (
        manifest.names.len(),
        manifest.bytes(),
        findings.faults.is_empty(),
    );
    let json = json!({"id": id, "whole": is_whole, "names": count, "bytes": bytes, "read_bytes": read, "written_bytes": written, "seconds": seconds});
    let ([bytes, read, written], kind) = (
        [bytes, read, written].map(size),
        if is_whole { "" } else { "partial " },
    );
    let text = format!(
        "{kind}backup {id} holds {count} streams and caches in {bytes}; read {read} and wrote {written} in {seconds:.1} s"
    );
    findings.print_warnings();
    args.common.print(out, &findings.added_to(json), &text)?;
    refuse_faults(
        &findings.faults,
        "the rest is saved and can be restored; the next run reads what is missing",
    )
}

/// What must stay free on the directory's file system, because a broker of this host has its data there.
fn kept_free_bytes(survey: &Survey, dir: &Path) -> u64 {
    let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
    let is_shared = |data: &String| device(Path::new(data)) == device(dir);
    let sharers = survey
        .brokers
        .values()
        .filter(|it| it.data_dirs.iter().any(is_shared));
    sharers.map(|it| it.kept_free_bytes).max().unwrap_or(0)
}

impl<'a> Draft<'a> {
    fn begin(
        directory: &'a Directory,
        history: &'a History,
        survey: &Survey,
        selection: &Selection,
    ) -> Self {
        let (view, given) = (
            &survey.view,
            BTreeSet::from_iter(selection.names.iter().map(selector_text)),
        );
        let mut draft = Self {
            directory,
            history,
            catalog: selection.served_part(view),
            manifest: Manifest {
                started_s: now_s(),
                selection: given.into_iter().collect(),
                ..Manifest::default()
            },
            notes: Notes::default(),
            findings: Findings::default(),
            earlier: BTreeMap::new(),
        };
        if let Some(time_s) = survey
            .time_s()
            .filter(|it| it.abs_diff(now_s()) > CLOCK_SLACK_S)
        {
            draft.findings.warn(
                "this host's clock differs from the brokers', so the backup has their time",
                format_time(time_s),
            );
            draft.manifest.started_s = time_s;
        }
        // A restore learns from the tombstones which offsets a name has used.
        draft.catalog.gone = view.gone.clone();
        draft.catalog.gone.retain(|name, _| selection.selects(name));
        for name in view.specs.keys().filter(|it| selection.selects(it)) {
            if !draft.catalog.specs.contains_key(name) {
                draft
                    .findings
                    .warn("left out, because the brokers do not serve them yet", name);
            }
        }
        for node in view
            .nodes
            .keys()
            .filter(|it| !survey.brokers.contains_key(*it))
        {
            let warning =
                "the catalog was not compared with what these brokers serve, because they are down";
            draft.findings.warn(warning, node);
        }
        for gap in &survey.differences {
            draft.add_gap(Exit::Failed, gap.clone());
        }
        for (key, why) in &view.unreadable {
            let names = match key {
                Key::Spec(name) => vec![name.clone()],
                Key::Shard(shard) => vec![Name::of(shard)],
                Key::Tenant(id) => view
                    .specs
                    .keys()
                    .filter(|it| it.tenant == *id)
                    .cloned()
                    .collect(),
                _ => continue,
            };
            for name in names.iter().filter(|it| selection.selects(it)) {
                draft.add_gap(
                    Exit::Failed,
                    Gap::new(name, None, format!("the catalog's key `{key}` {why}")),
                );
            }
        }
        draft
    }

    fn add_gap(&mut self, exit: Exit, gap: Gap) {
        self.findings.faults.push(CommandError::new(exit, &gap));
        self.notes.gaps.push(gap);
    }

    /// A shard that could not be read is taken from an earlier backup, or else saved as empty.
    fn add_name(&mut self, name: &Name, results: Vec<Result<Option<SavedShard>>>) {
        let Some(results) = results
            .into_iter()
            .map(Result::transpose)
            .collect::<Option<Vec<_>>>()
        else {
            self.findings.warn(
                "left out, because they were removed during the backup",
                name,
            );
            self.catalog.specs.remove(name);
            return;
        };
        let mut shards = Vec::new();
        for (number, result) in (0..).zip(results) {
            shards.push(result.map(Some).unwrap_or_else(|error| {
                let (mut gap, logs) = (
                    Gap::new(name, Some(number), &error),
                    self.earlier_shard(name, number),
                );
                gap.filled_from = logs.as_ref().map(|it| it.0.clone());
                self.add_gap(error.exit, gap);
                logs.map(|it| it.1)
            }));
        }
        if shards.iter().all(Option::is_none) {
            self.catalog.specs.remove(name);
            return;
        }
        let mut empty = vec![SavedLog::default(); logs_of(name.kind).len()];
        empty[0].base = self.catalog.specs[name].first_offset;
        empty[0].end = empty[0].base;
        let shards = shards
            .into_iter()
            .map(|it| it.unwrap_or_else(|| empty.clone()));
        self.manifest
            .names
            .insert(name.to_string(), shards.collect());
    }

    /// The shard as it was last saved in this use of its name, and the backup that read it.
    fn earlier_shard(&mut self, name: &Name, number: u32) -> Option<(String, SavedShard)> {
        let identity = |view: &View| {
            let spec = view.specs.get(name)?;
            Some((
                view.cluster.as_ref().map(|it| it.id),
                spec.first_generation,
                spec.shards,
            ))
        };
        let (history, directory) = (self.history, self.directory);
        let is_usable = |it: &&Summary| {
            identity(&it.catalog) == identity(&self.catalog) && !it.damaged.contains(name)
        };
        let backup = history.backups.iter().find(is_usable)?;
        let read_by = match backup.gaps_of(name).find(|it| it.shard == Some(number)) {
            Some(gap) => gap.filled_from.clone()?,
            None => backup.id.clone(),
        };
        let load = || {
            directory
                .load(&backup.id, &mut Stock::default())
                .ok()
                .map(|it| it.manifest)
        };
        let manifest = self
            .earlier
            .entry(&backup.id)
            .or_insert_with(load)
            .as_ref()?;
        Some((read_by, manifest.shards(name)[number as usize].clone()))
    }

    /// Notes the names on the command line that the cluster does not have.
    fn note_absent(&mut self, selection: &Selection) {
        for key in &selection.names {
            let name = selector_text(key);
            if self.catalog.revision_of(key) == 0
                && self.notes.gaps.iter().all(|it| it.name != name)
            {
                self.add_gap(
                    Exit::Usage,
                    Gap::new(name, None, "the cluster does not serve it"),
                );
            }
        }
    }

    /// Writes the manifest, reads it back, and returns the backup's id.
    fn finish(&mut self) -> Result<String> {
        self.manifest.catalog = self.catalog.snapshot();
        let mut summary = Summary::new(String::new(), &self.manifest, self.notes.clone());
        summary.notes.lineage = self.history.lineage_of(&summary);
        let mut earlier = self.history.backups.iter();
        if let Some(before) = earlier.find(|it| it.selection.names == summary.selection.names) {
            if before.origin() != summary.origin() {
                self.findings.warn(
                    "the backup before this one is of another cluster, and `prune` will keep it",
                    &before.id,
                );
            }
            for name in before.names.keys().filter(|it| summary.disowns(it)) {
                self.findings.warn(
                    &format!("in backup {}, but no longer served", before.id),
                    name,
                );
            }
        }
        let id = self.directory.add_manifest(&self.manifest, summary.notes)?;
        for (path, (shard, _)) in self.directory.load(&id, &mut Stock::default())?.lost {
            let text = format!("{} was lost during the backup ({shard})", path.display());
            self.findings
                .faults
                .push(CommandError::new(Exit::Damaged, text));
        }
        Ok(id)
    }
}
