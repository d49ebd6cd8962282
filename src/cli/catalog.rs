//! `catalog`: what a catalog file means, what an edit would move, and the ways past a refusal.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{ArgGroup, Args, Subcommand};
use felix_uring_catalog::etcd::import::{spec_of, tenant_of};
use felix_uring_catalog::guard::{Grace, Guard, Identity, Limits, kept_groups};
use felix_uring_catalog::layout::Layout;
use felix_uring_catalog::pin::pin;
use felix_uring_catalog::policy::{TenantPolicy, format_time};
use felix_uring_catalog::queue::queue_of;
use felix_uring_catalog::transition::{faults, shard_fault};
use felix_uring_catalog::{Catalog, CatalogErrors, CatalogFile, Consistency};
use felix_uring_machines::MonoTime;
use felix_uring_protocol::exit::{CommandError, Exit, output_error};
use felix_uring_server::lifecycle::disks::Disks;
use felix_uring_server::lifecycle::identity::{files, inspect};
use felix_uring_server::program::ActingAs;

use super::manage::queue::released_groups;
use super::manage::retention::{deletions, limits_of};
use super::manage::{access, describe_quotas};

#[derive(Debug, Args)]
pub(super) struct CatalogArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Check a catalog file and print where it places every shard, leader first
    #[command(after_help = "Example:\n  felix-uring catalog show /etc/felix-uring/catalog.toml")]
    Show {
        /// The catalog file
        file: PathBuf,
    },
    /// Show what an edit would move, delete or let in; exit 2 if brokers would refuse the change
    #[command(after_help = "Example:\n  felix-uring catalog plan catalog.next --from catalog.toml")]
    Plan(Edit),
    /// Add the assignments to an edited file that keep every shard where it is
    #[command(after_help = "Example:\n  \
        # After adding a [[node]] to catalog.next\n  \
        felix-uring catalog pin catalog.next --from /var/lib/felix-uring")]
    Pin(Edit),
    /// Make one broker, running or stopped, accept a catalog it refuses. This can give up data
    #[command(after_help = "Examples:\n  \
        felix-uring catalog accept catalog.toml --data-dir /var/lib/felix-uring --dry-run\n  \
        felix-uring catalog accept catalog.toml --data-dir /var/lib/felix-uring --yes")]
    Accept(Accept),
}

#[derive(Debug, Args)]
struct Edit {
    /// The edited catalog file
    file: PathBuf,
    /// The catalog in force: its file, or the data directory of a broker that has accepted it
    #[arg(long, value_name = "FILE|DIR")]
    from: PathBuf,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("consent").required(true)))]
struct Accept {
    /// The catalog file
    file: PathBuf,
    /// The broker's data directory
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The node the directory is to belong to [default: the one it belongs to now]
    #[arg(long, value_name = "NAME")]
    node_id: Option<String>,
    /// List what would be overridden and change nothing
    #[arg(long, group = "consent")]
    dry_run: bool,
    /// Override it
    #[arg(long, group = "consent")]
    yes: bool,
}

pub(super) fn run(args: &CatalogArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let mut lines = Vec::new();
    let result = match &args.command {
        Command::Show { file } => load(file).map(|file| show(&file.catalog, &mut lines)),
        Command::Plan(edit) => plan(
            &in_force(&edit.from)?,
            &load(&edit.file)?.catalog,
            &mut lines,
        ),
        Command::Pin(edit) => write_pins(edit, &mut lines),
        Command::Accept(args) => accept(args, &mut lines),
    };
    let printed = lines.iter().try_for_each(|line| writeln!(out, "{line}"));
    result
        .and(printed.map_err(output_error))
        .map(|()| Exit::Done)
}

fn load(path: &Path) -> Result<CatalogFile, CommandError> {
    let file = CatalogFile::load(path).map_err(CommandError::usage)?;
    for warning in file.catalog.name_warnings() {
        tracing::warn!("{warning}");
    }
    Ok(file)
}

fn unwritable(path: &Path) -> impl Fn(std::io::Error) -> CommandError + '_ {
    move |error| CommandError::failed(format!("cannot write to {}: {error}", path.display()))
}

/// The catalog before an edit.
enum InForce {
    File(Arc<Catalog>),
    Directory(Box<Identity>),
}

impl InForce {
    fn layout(&self) -> Layout {
        match self {
            Self::File(catalog) => Layout::of(catalog),
            Self::Directory(identity) => identity.layout.clone(),
        }
    }

    /// The records that `next` deletes and the access that it grants. A data directory does not record access.
    fn warnings(&self, next: &Catalog) -> Vec<String> {
        let mut lines = Vec::new();
        let mut declared = BTreeMap::new();
        if let Self::File(old) = self {
            declared.extend(
                old.streams()
                    .map(|stream| (stream.title(), limits_of(&spec_of(stream)))),
            );
            for tenant in next.tenants() {
                let id = &tenant.id;
                let Some(before) = old.tenant(id.as_str()) else {
                    lines.push(format!("tenant {id}: its tokens are accepted"));
                    continue;
                };
                for line in access::granted(id, &tenant_of(old, before), &tenant_of(next, tenant)) {
                    lines.push(format!("tenant {id}: {line}"));
                }
            }
        }
        for stream in next.streams() {
            let title = stream.title();
            let new = limits_of(&spec_of(stream));
            let old = match self {
                Self::File(_) => declared.get(&title).copied(),
                Self::Directory(identity) => identity.retention_of(&title),
            };
            let first = stream.shard_id(0);
            let kept = match self {
                Self::File(old) => Some(&queue_of(old, &first).keep_for),
                Self::Directory(identity) => kept_groups(identity, &title),
            };
            let mut warnings = deletions(old.unwrap_or(new), new, Limits::default());
            if let Some(kept) = kept {
                warnings.extend(released_groups(kept, &stream.queue.keep_for));
            }
            for line in warnings {
                lines.push(format!("{title}: {line}"));
            }
        }
        lines
    }
}

fn in_force(from: &Path) -> Result<InForce, CommandError> {
    if !from.is_dir() {
        return Ok(InForce::File(load(from)?.catalog));
    }
    let identity = Disks::around(from).and_then(|disks| files::read_identity(disks.main()))?;
    let joined = identity
        .filter(|known| known.joined)
        .map(|known| InForce::Directory(known.into()));
    joined.ok_or_else(|| {
        CommandError::usage(format!(
            "{} records no catalog in force; name the data directory of an established broker, or the old \
             catalog file",
            from.display()
        ))
    })
}

/// One line on what a choice short of `quorum` on several replicas can lose.
pub(super) fn risk(replicas: usize, consistency: Consistency, is_on_etcd: bool) -> Option<String> {
    let loss = match (replicas, consistency) {
        (..=1, _) => "with one replica, a lost disk loses all that it held",
        (_, Consistency::Leader) if is_on_etcd => {
            "with consistency leader, a failover can lose the newest acknowledged writes, except conditional ones and commits"
        }
        (_, Consistency::Leader) => {
            "with consistency leader, a change of leader can lose the newest acknowledged writes, locks and commits included"
        }
        (_, Consistency::Quorum) => return None,
    };
    Some(format!(
        "{loss}; 3 replicas with consistency quorum prevent that"
    ))
}

fn show_policy(policy: &TenantPolicy, lines: &mut Vec<String>) {
    lines.extend(policy.is_suspended.then(|| "  suspended".to_owned()));
    lines.extend(policy.is_operator.then(|| "  operator".to_owned()));
    if !policy.quotas.is_unlimited() {
        lines.push(format!("  quotas: {}", describe_quotas(&policy.quotas)));
    }
    lines.extend(policy.trust.describe().iter().map(|it| format!("  {it}")));
    for (subject, time) in &policy.revoked {
        let time = format_time(*time);
        lines.push(format!(
            "  revoked: tokens of {subject:?} issued before {time}"
        ));
    }
}

fn show(catalog: &Catalog, lines: &mut Vec<String>) {
    lines.extend(catalog.cluster().map(|name| format!("cluster {name}")));
    lines.push(format!("generation {}", catalog.generation()));
    for node in catalog.nodes() {
        let (id, client, internal) = (&node.node_id, &node.client_addr, &node.internal_addr);
        lines.push(format!("node {id}: client {client}, internal {internal}"));
    }
    for tenant in catalog.tenants() {
        let kids: Vec<_> = tenant.keys.iter().map(|key| &key.kid).collect();
        lines.push(format!("tenant {}: keys {kids:?}", tenant.id));
        show_policy(catalog.policy(tenant.id.as_str()), lines);
        let options = catalog.policy(tenant.id.as_str()).issuer_options.describe();
        lines.extend(options.iter().map(|line| format!("  {line}")));
    }
    let layout = Layout::of(catalog);
    for spec in catalog.sharded() {
        let shape = &layout.names[&spec.title()];
        let mut facts = vec![format!("consistency {}", spec.consistency.as_str())];
        facts.extend(shape.jump_hash.then(|| "routing jump_hash".to_owned()));
        facts.extend(
            spec.retention
                .bytes
                .map(|bytes| format!("retention {bytes} bytes")),
        );
        facts.extend(
            spec.retention
                .age
                .map(|age| format!("retention {} s", age.as_secs())),
        );
        facts.extend(spec.queue.describe());
        lines.push(format!("{}: {}", spec.title(), facts.join(", ")));
        let fewest = spec.assignments.iter().map(|it| it.replicas.len()).min();
        let risk = risk(fewest.unwrap_or(1), spec.consistency, false);
        lines.extend(risk.map(|line| format!("  {line}")));
        for (shard, place) in shape.shards.iter().enumerate() {
            lines.push(format!(
                "  shard {shard}: {place} at generation {}",
                place.generation
            ));
        }
    }
}

fn plan(in_force: &InForce, next: &Catalog, lines: &mut Vec<String>) -> Result<(), CommandError> {
    lines.extend(in_force.warnings(next));
    let before = &in_force.layout();
    let after = Layout::of(next);
    for (verb, with, without) in [("add", &after, before), ("remove", before, &after)] {
        let nodes = with.nodes.difference(&without.nodes);
        lines.extend(nodes.map(|node| format!("{verb} node {node}")));
        let names = with
            .names
            .keys()
            .filter(|name| !without.names.contains_key(*name));
        lines.extend(names.map(|name| format!("{verb} {name}")));
    }
    let mut moves = before.changes(next);
    moves.retain(|change| change.is.differs(change.was));
    for change in &moves {
        lines.push(format!(
            "move {}: {} -> {}",
            change.title(),
            change.was,
            change.is
        ));
    }
    lines.push(format!("shards that move: {}", moves.len()));
    let errors = faults(before, next, &|change| shard_fault(change, None));
    CatalogErrors::unless_empty(errors).map_err(CommandError::usage)
}

fn write_pins(edit: &Edit, lines: &mut Vec<String>) -> Result<(), CommandError> {
    let (before, file) = (in_force(&edit.from)?, load(&edit.file)?);
    let name = edit.file.display();
    let text = pin(&before.layout(), &file.catalog, file.text());
    let pinned = Catalog::of_text(&edit.file, &text).map_err(|_| {
        CommandError::usage(format!(
            "{name} cannot be extended; write its assignments as [[assignment]] tables, without empty replicas"
        ))
    })?;
    if text == file.text() {
        lines.push(format!("{name} is unchanged"));
    } else {
        let _acting = ActingAs::owner_of_file(&edit.file);
        // Through a symbolic link, not over it.
        let target = std::fs::canonicalize(&edit.file);
        let written =
            target.and_then(|target| storage_uring::atomic_file::replace(&target, text.as_bytes()));
        written.map_err(unwritable(&edit.file))?;
        lines.push(format!("wrote assignments to {name}"));
    }
    plan(&before, &pinned, lines)
}

fn accept(args: &Accept, lines: &mut Vec<String>) -> Result<(), CommandError> {
    let disks = Disks::around(&args.data_dir)?;
    let (dir, catalog) = (disks.main(), load(&args.file)?.catalog);
    let (identity, stored) = inspect(dir, &catalog)?;
    let node = args
        .node_id
        .clone()
        .or(identity.as_ref().map(|known| known.node.clone()));
    let node = node.ok_or_else(|| {
        CommandError::usage(format!(
            "{} belongs to no node yet; check the path, or give --node-id",
            dir.display()
        ))
    })?;
    let mut guard = Guard::new(&node, BTreeSet::new(), identity, stored, Grace::default());
    lines.extend(guard.judge(&catalog).into_iter().map(|error| error.cause));
    guard.accept(&catalog, MonoTime::ZERO);
    for shard in guard.may_lack_records(&catalog) {
        lines.push(format!(
            "{shard} would open here although another broker or disk may have its data"
        ));
    }
    for title in guard.reused() {
        lines.push(format!(
            "{title} would open with the records, group positions and values of its earlier use"
        ));
    }
    let verdict = match (lines.is_empty(), args.yes) {
        (true, _) => "nothing to override".to_owned(),
        (false, false) => "nothing was changed; --yes overrides all of the above".to_owned(),
        (false, true) => {
            let _acting = ActingAs::owner_of_data(&[dir])?;
            let text = files::override_for(&node, &catalog);
            files::write_override(dir, &text).map_err(unwritable(dir))?;
            format!("{node} will accept this catalog when it reads it, or at its next start")
        }
    };
    lines.push(verdict);
    Ok(())
}

#[cfg(test)]
mod tests {
    use felix_uring_catalog::parse_catalog;

    use super::*;

    #[test]
    fn a_plan_names_deleted_records_and_restored_access() {
        let catalog = |tenant: &str, stream: &str| {
            let text = format!(
                "node = [{{ id = 'a', client = 'a:1', internal = 'a:2' }}]\n\
                [[tenant]]\nid = 't'\njwks_url = 'http://localhost'\n{tenant}\n\
                [[stream]]\ntenant = 't'\nnamespace = 'n'\nname = 's'\n{stream}"
            );
            parse_catalog(Path::new("c.toml"), &text, &mut |_| unreachable!()).unwrap()
        };
        let before = InForce::File(catalog("suspended = true", "retention_age = '7d'").into());
        let mut lines = Vec::new();
        plan(&before, &catalog("", ""), &mut lines).unwrap();
        assert!(lines[0].contains("no longer suspended"), "{lines:?}");
        assert!(lines[1].contains("records may be deleted"), "{lines:?}");
    }

    #[test]
    fn show_lists_what_restricts_a_tenant() {
        let text = "node = [{ id = 'a', client = 'a:1', internal = 'a:2' }]\n\
            [[tenant]]\nid = 't'\nconnections = 7\nsuspended = true\n\
            key = [{ kid = 'k', x = '11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo' }]\n\
            [[tenant.revoked]]\nsub = 'billing'\nissued_before = 2001-09-09T01:46:40Z";
        let catalog = parse_catalog(Path::new("c.toml"), text, &mut |_| unreachable!()).unwrap();
        let mut lines = Vec::new();
        show(&catalog, &mut lines);
        let expected = "tenant t: keys [\"k\"]\n  suspended\n  quotas: 7 connections\n  \
            revoked: tokens of \"billing\" issued before 2001-09-09T01:46:40Z";
        assert!(lines.join("\n").contains(expected), "{lines:?}");
    }
}
