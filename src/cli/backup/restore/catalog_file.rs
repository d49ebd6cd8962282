//! Backups and a catalog file. A restore cannot install a file on the brokers' hosts, so it writes the next one for the
//! operator.

use std::path::{Path, PathBuf};

use felix_uring_catalog::etcd::export;
use felix_uring_catalog::etcd::view::View;
use felix_uring_catalog::{Catalog, CatalogFile};
use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::ids::Name;
use felix_uring_server::program::ActingAs;
use toml::{Table, Value};

use crate::backup::files::io_error;
use crate::backup::{CommandError, Result};
use crate::manage::restore::Reservation;
use crate::remote::cluster::view_of;

/// The catalog file with the restored tenants and names added.
pub(super) struct NextFile {
    path: PathBuf,
    before: String,
    text: String,
    view: View,
    /// The generation at which logs are written. The names are declared at the one after it.
    generation: Generation,
}

impl NextFile {
    /// `added` holds the new declarations, and the cluster's nodes.
    pub(super) fn plan(path: &Path, added: &View) -> Result<Self> {
        let current = CatalogFile::load(path).map_err(CommandError::usage)?;
        let generation = current.catalog.generation().max(Generation(1));
        let mut tables: Table = export::to_toml(added)
            .map_err(CommandError::failed)?
            .parse()
            .map_err(CommandError::failed)?;
        tables.retain(|key, _| ["tenant", "stream", "cache"].contains(&key));
        let names = tables.iter_mut().filter(|(key, _)| *key != "tenant");
        for table in names
            .filter_map(|(_, it)| it.as_array_mut())
            .flatten()
            .filter_map(Value::as_table_mut)
        {
            table.insert(
                "generation".into(),
                (generation.0 as i64).saturating_add(1).into(),
            );
        }
        let text = format!("{}\n{tables}", current.text());
        let next = Catalog::of_text(path, &text).map_err(|errors| {
            CommandError::usage(format!(
                "the names cannot be added to the catalog:\n{errors}"
            ))
        })?;
        Ok(Self {
            path: path.to_owned(),
            before: current.text().to_owned(),
            view: view_of(&next),
            text,
            generation,
        })
    }

    pub(super) fn reservation(&self, name: &Name) -> Reservation {
        let shards = self.view.shards_of(name);
        Reservation {
            generation: self.generation,
            placement: shards.map(|(_, state)| state.replicas.clone()).collect(),
        }
    }

    /// The file with only these of the planned declarations. A shard's placement does not depend on other names.
    pub(super) fn reduced_to(self, added: &View) -> Result<Self> {
        Ok(Self {
            before: self.before,
            ..Self::plan(&self.path, added)?
        })
    }

    /// Fails if `to` holds a catalog that has yet to be installed, such as that of another restore.
    pub(super) fn check_destination(&self, to: &Path) -> Result<()> {
        match std::fs::read_to_string(to) {
            Ok(found) if found != self.before && found != self.text => {
                Err(CommandError::usage(format!(
                    "{} exists and is not the catalog in force; install or remove it first",
                    to.display()
                )))
            }
            Err(error)
                if to
                    .parent()
                    .is_some_and(|it| !Path::new(".").join(it).is_dir()) =>
            {
                Err(io_error(to)(error))
            }
            _ => Ok(()),
        }
    }

    /// Writes the file atomically, so that `to` may be the catalog in force.
    pub(super) fn write(&self, to: &Path) -> Result<()> {
        if CatalogFile::load(&self.path)
            .map_err(CommandError::usage)?
            .text()
            != self.before
        {
            return Err(CommandError::failed(
                "the catalog file was edited meanwhile; run the command again",
            ));
        }
        let _owner = ActingAs::owner_of_file(to);
        storage_uring::atomic_file::replace(to, self.text.as_bytes()).map_err(io_error(to))
    }
}
