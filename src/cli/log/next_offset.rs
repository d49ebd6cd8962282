//! Chooses where a log begins again after `log delete`, so that no offset or version is given out twice.
//!
//! A replica that its leader is to refill must begin at 0: at a higher offset it would seem to be ahead of that leader.

use std::path::Path;

use felix_uring_catalog::etcd::view::View;
use felix_uring_catalog::guard::Identity;
use felix_uring_engine::event_loop::shard_of;
use felix_uring_machines::backup::start_after_deletion;
use felix_uring_protocol::exit::CommandError;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::ShardId;
use felix_uring_server::lifecycle::identity::{files, membership};
use storage_uring::LogName;
use storage_uring::offline::OfflineLog;

/// What a data directory remembers of its last catalog.
pub(super) struct Placement {
    identity: Option<Identity>,
    /// Only with etcd.
    view: Option<View>,
}

/// What becomes of a shard whose log is deleted in this directory.
enum Fate {
    /// Other replicas have its offsets, or etcd has recorded them.
    ContinuedElsewhere,
    /// The shard begins anew. Its offsets are known to have reached this one.
    Emptied { first_offset: u64 },
    /// Only the operator knows, for this reason.
    Unknown(&'static str),
}

impl Placement {
    pub(super) fn read(dir: &Path) -> Result<Self, CommandError> {
        let remembered = membership::read_remembered(dir)?;
        Ok(Self {
            identity: files::read_identity(dir)?,
            view: remembered.map(|remembered| View::of(&remembered.snapshot)),
        })
    }

    /// `log` is the main log of a shard, and `stored` what is left of it.
    pub(super) fn next_offset(
        &self,
        log: &LogName,
        stored: Option<&OfflineLog>,
    ) -> Result<u64, CommandError> {
        let shard = shard_of(log)
            .ok_or_else(|| CommandError::usage(format!("{log} is not the name of a shard")))?;
        let after = |first_offset: u64| match stored {
            Some(stored) if stored.damage.is_none() && stored.tail >= first_offset => {
                start_after_deletion(stored.base..stored.tail)
            }
            // The end of the log may be lost.
            _ => start_after_deletion(0..stored.map_or(0, |stored| stored.tail).max(first_offset)),
        };
        match self.fate(&shard) {
            Fate::ContinuedElsewhere => Ok(0),
            Fate::Emptied { first_offset } => Ok(after(first_offset)),
            Fate::Unknown(reason) => Err(CommandError::usage(format!(
                "the next offset of {log} is unclear, because {reason}; nothing was changed\n\
                 to empty the shard, add --next-offset {} here, and delete its other replicas too\n\
                 to have another replica refill this one, add --next-offset 0",
                after(0)
            ))),
        }
    }

    fn fate(&self, shard: &ShardId) -> Fate {
        let Some(identity) = &self.identity else {
            return Fate::Unknown(
                "the directory does not record whether the shard has other replicas",
            );
        };
        if let Some(view) = &self.view {
            let spec = view.specs.get(&Name::of(shard));
            return match spec.zip(view.shards.get(shard)) {
                Some((spec, state))
                    if state.holders().all(|node| node.as_str() == identity.node) =>
                {
                    Fate::Emptied {
                        first_offset: spec.first_offset,
                    }
                }
                _ => Fate::ContinuedElsewhere,
            };
        }
        let title = format!(
            "{} {}/{}/{}",
            shard.kind.word(),
            shard.tenant,
            shard.namespace,
            shard.name
        );
        let declared = identity.layout.names.get(&title);
        match declared.and_then(|shape| shape.shards.get(shard.shard as usize)) {
            Some(placed) if placed.leader() != identity.node => Fate::ContinuedElsewhere,
            // The followers of a name that was declared again have nothing but old data to refill it with.
            Some(placed) if placed.replicas.len() > 1 && !identity.is_reused(&title) => {
                Fate::Unknown("this broker led the shard when it stopped, and has followers")
            }
            _ => Fate::Emptied { first_offset: 0 },
        }
    }
}
