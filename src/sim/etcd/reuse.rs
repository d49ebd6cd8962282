//! An operator who removes streams and caches and declares them again under the same names.
//!
//! The checkers of logs and shard states model only one use of each name, so they are off from the first removal
//! on.

use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::values::Spec;
use felix_uring_protocol::ids::Name;

use crate::env::Env;

impl Env {
    pub(crate) fn name_of(&self, shard: usize) -> Name {
        Name::of(&self.catalog.shards[shard].id)
    }

    /// Marks the run as one that reuses names. From now on, requests to etcd may be lost, late or repeated.
    pub(crate) fn begin_reuse(&mut self) {
        self.etcd.reuses_names = true;
        self.etcd.transport.faults_per_mille = *self.etcd.choices.pick(&[0, 30, 120]);
    }

    /// Removes the shard's stream or cache, and returns its former declaration.
    pub(crate) fn remove_name(&mut self, shard: usize) -> Spec {
        let name = self.name_of(shard);
        let spec = Spec::clone(&self.etcd.view.specs[&name]);
        self.write_store(&[self.etcd.view.removal(&name, true, None, None)]);
        spec
    }

    pub(crate) fn create_name(&mut self, shard: usize, spec: Spec) {
        let name = self.name_of(shard);
        let (first_generation, first_offset) = self.etcd.view.next_use(&name).expect("few uses");
        let spec = Spec {
            first_generation,
            first_offset,
            ..spec
        };
        self.put(&Key::Spec(name), &spec);
    }
}
