//! The streams, caches and tenants that a command line names.

use clap::Args;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::view::View;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::TenantId;

use super::{CommandError, Result};

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// stream/TENANT/NAMESPACE/NAME, the same with cache, or tenant/TENANT [default: everything]
    #[arg(value_name = "NAME", value_parser = selector)]
    pub names: Vec<Key>,
}

impl Selection {
    pub(crate) fn selects(&self, name: &Name) -> bool {
        let keys = [Key::Spec(name.clone()), Key::Tenant(name.tenant.clone())];
        self.names.is_empty() || keys.iter().any(|it| self.names.contains(it))
    }

    /// Whether the tenant, or one of its streams or caches, is selected.
    pub(crate) fn selects_tenant(&self, tenant: &TenantId) -> bool {
        let is_of_tenant = |key: &Key| matches!(key, Key::Spec(Name { tenant: it, .. }) | Key::Tenant(it) if it == tenant);
        self.names.is_empty() || self.names.iter().any(is_of_tenant)
    }

    /// The selected declarations. Names that are still being created or restored are left out.
    pub(crate) fn served(&self, view: &View) -> Result<View> {
        if let Some((key, why)) = view.unreadable.first_key_value() {
            return Err(CommandError::failed(format!(
                "the catalog's key `{key}` {why}"
            )));
        }
        let selected = self.served_part(view);
        match self.missing_from(&selected) {
            Some(name) => Err(CommandError::usage(format!(
                "the cluster does not serve {name}"
            ))),
            None => Ok(selected),
        }
    }

    /// The same without the checks: what is unreadable or absent is left out.
    pub(crate) fn served_part(&self, view: &View) -> View {
        let mut selected = View {
            cluster: view.cluster.clone(),
            nodes: view.nodes.clone(),
            tenants: view.tenants.clone(),
            specs: view.specs.clone(),
            ..View::default()
        };
        selected.tenants.retain(|id, _| self.selects_tenant(id));
        selected.specs.retain(|name, spec| {
            self.selects(name)
                && !view.is_dormant(name)
                && view.tenants.contains_key(&name.tenant)
                && view.shards_of(name).count() >= spec.shards as usize
        });
        selected
    }

    /// The first of the given names that a catalog lacks.
    fn missing_from(&self, view: &View) -> Option<String> {
        self.names
            .iter()
            .find(|key| view.revision_of(key) == 0)
            .map(selector_text)
    }
}

pub(crate) fn selector(text: &str) -> std::result::Result<Key, &'static str> {
    let tenant = || Key::parse(text).filter(|it| matches!(it, Key::Tenant(_)));
    let key = Name::parse(text).map(Key::Spec).or_else(tenant);
    key.ok_or("write stream/TENANT/NAMESPACE/NAME, the same with cache, or tenant/TENANT")
}

pub(crate) fn selector_text(key: &Key) -> String {
    match key {
        Key::Spec(name) => name.to_string(),
        other => other.to_string(),
    }
}
