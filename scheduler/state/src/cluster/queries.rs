//! Lookups of tenants, nodes, tokens and secrets.

use berth_types::command::reply::Rejection;
use berth_types::command::{TenantInTree, TenantSpec};
use berth_types::id::{NodeHandle, ResourceHandle, TenantHandle, TenantId, TokenHash};
use berth_types::job_spec::JobSpec;
use berth_types::job_spec::{CONNECTION_PREFIX, TaskSpec};
use berth_types::model::Secret;
use berth_types::model::{Node, NodeState, Tenant, Token};
use berth_types::resources::{CPU, MEMORY, Resources};

use crate::store::Holder;
use crate::{Index, State};

impl Index {
    /// Returns the holder of a record that stores its tenant's name. An empty name stands for the operators.
    pub(crate) fn holder(&self, name: &str) -> Holder {
        self.tenant_names().get(name).copied()
    }

    /// Returns the lost nodes that had this name before another host took it over.
    pub fn replaced_under<'a>(&'a self, name: &str) -> impl Iterator<Item = NodeHandle> + use<'a> {
        let first = (name.to_owned(), NodeHandle(0));
        let last = (name.to_owned(), NodeHandle(u32::MAX));
        self.replaced().range(first..=last).map(|(_, node)| *node)
    }
}

impl State {
    /// Returns the name of a node that may have been deleted.
    pub fn node_name(&self, handle: NodeHandle) -> &str {
        let current = self.tables.nodes().get(handle).map(|node| &node.name);
        current.or_else(|| self.tables.past_node_names().get(&handle)).map_or("(removed)", String::as_str)
    }

    /// Returns the tenant with this handle.
    ///
    /// # Panics
    /// Panics if the handle is not in this state, as do all other lookups by handle. Handles stored in the
    /// state are always valid. Use [`State::tables`] to check a handle from another source.
    pub fn tenant(&self, handle: TenantHandle) -> &Tenant {
        self.tables.tenants().get(&handle).expect("a referenced tenant exists")
    }

    pub fn node(&self, handle: NodeHandle) -> &Node {
        self.tables.nodes().get(handle).expect("a referenced node exists")
    }

    pub fn resource_name(&self, handle: ResourceHandle) -> &str {
        self.tables.resources().get(&handle).expect("a referenced resource exists")
    }

    /// Returns true for a standard resource, and for one that a node or job has used.
    pub(crate) fn is_known_resource(&self, name: &str) -> bool {
        [CPU, MEMORY].contains(&name) || self.index.resources().contains_key(name)
    }

    pub fn tenant_named(&self, name: &str) -> Option<TenantHandle> {
        self.index.tenants().get(name).copied()
    }

    /// Returns the identity of the tenant with this name, unless it was deleted.
    pub fn tenant_id(&self, name: &str) -> Option<TenantId> {
        self.tenant_named(name).map(|handle| self.tenant(handle).id)
    }

    /// Returns the tenant with this identity, even if it was deleted. A restored cluster does not know the tenants that were
    /// created after its backup.
    pub fn tenant_with_id(&self, id: TenantId) -> Option<TenantHandle> {
        let tenant = self.tables.tenants().get(&id.handle())?;
        (tenant.id == id).then_some(id.handle())
    }

    /// Like [`State::tenant_with_id`], but ignores deleted tenants.
    pub fn live_tenant_with_id(&self, id: TenantId) -> Option<TenantHandle> {
        self.tenant_with_id(id).filter(|handle| !self.tenant(*handle).is_deleted())
    }

    /// Returns the tenant that has this name, or the deleted one for which it is reserved.
    pub fn name_holder(&self, name: &str) -> Option<TenantHandle> {
        self.index.holder(name)
    }

    pub(crate) fn resolve_tenant(&self, name: &str) -> Result<TenantHandle, Rejection> {
        self.tenant_named(name).ok_or_else(|| Rejection::UnknownTenant(name.to_owned()))
    }

    /// Looks up a token by name. A `tenant` of `None` selects cluster-wide tokens.
    pub fn token_named(&self, tenant: Option<TenantHandle>, name: &str) -> Option<(TokenHash, &Token)> {
        let hash = *self.index.token_names().get(&(tenant, name.to_owned()))?;
        Some((hash, self.tables.tokens().get(&hash)?))
    }

    /// Like [`State::token_named`], for the tenant with this name, or for the cluster if the name is empty.
    pub fn find_token(&self, tenant: &str, name: &str) -> Option<TokenHash> {
        let tenant = if tenant.is_empty() { None } else { Some(self.tenant_named(tenant)?) };
        self.token_named(tenant, name).map(|(hash, _)| hash)
    }

    /// Returns the tokens that were created with `root`, directly or through other tokens.
    pub fn token_descendants(&self, root: TokenHash) -> Vec<TokenHash> {
        let mut descendants = Vec::new();
        let mut parents = vec![root];
        while let Some(parent) = parents.pop() {
            let mut found = self.index.tokens_created_by(parent);
            // A token has one parent, so any cycle that the search can reach passes through the root.
            found.retain(|child| *child != root);
            descendants.extend(&found);
            parents.extend(found);
        }
        descendants
    }

    /// Returns a token's qualified name, which identifies its bearer: `acme/nightly`, or `ann` for a
    /// cluster-wide token.
    pub fn token_name(&self, tenant: Option<TenantHandle>, name: &str) -> String {
        match tenant {
            Some(tenant) => format!("{}/{name}", self.tenant(tenant).name),
            None => name.to_owned(),
        }
    }

    /// Returns the first secret that a spec uses but its tenant may not, with the position of the task. The poller's
    /// task counts as the last. A template needs no secrets itself.
    pub fn missing_secret(&self, tenant: TenantHandle, spec: &JobSpec) -> Option<(usize, String)> {
        if spec.is_template() {
            return None;
        }

        let poller = spec.poller().map(|poller| poller.tasks).unwrap_or_default();
        spec.tasks.iter().chain(&poller).enumerate().find_map(|(index, task)| {
            let missing = task.secrets().find(|name| self.secret_of_task(tenant, task, name).is_err())?;
            Some((index, missing))
        })
    }

    /// Returns the secret that a task means by a name, and its owner. This is the only place that decides whether a task
    /// gets an ancestor's connection.
    ///
    /// # Errors
    /// Returns a message with the remedy if there is no such secret, or if the task could read what is not its tenant's.
    pub fn secret_of_task(
        &self,
        tenant: TenantHandle,
        task: &TaskSpec,
        name: &str,
    ) -> Result<(TenantHandle, &Secret), String> {
        let connection = name.strip_prefix(CONNECTION_PREFIX);
        match (self.secret_for(tenant, name), connection) {
            (Some((owner, secret)), _) if owner == tenant => Ok((owner, secret)),
            (Some((owner, secret)), Some(connection)) => match task.shared_connection_error(connection) {
                None => Ok((owner, secret)),
                Some(error) => {
                    let owner = &self.tenant(owner).name;
                    Err(format!(
                        "task `{}` cannot use connection `{connection}`, which tenant `{owner}` shares: {error}",
                        task.name
                    ))
                }
            },
            (None, Some(connection)) => Err(self.describe_missing(tenant, "connection", connection)),
            (_, None) => Err(self.describe_missing(tenant, "secret", name)),
        }
    }

    /// Says that a tenant lacks something that `berth KIND set` creates.
    pub fn describe_missing(&self, tenant: TenantHandle, kind: &str, name: &str) -> String {
        let tenant = &self.tenant(tenant).name;
        format!(
            "tenant `{tenant}` has no {kind} `{name}`; add it with `berth {kind} set {name} --tenant {tenant}`"
        )
    }

    pub fn node_named(&self, name: &str) -> Option<NodeHandle> {
        self.index.nodes().get(name).copied()
    }

    /// Returns a tenant's settings, or the defaults if it does not exist.
    pub fn tenant_in_tree(&self, name: &str) -> TenantInTree {
        let Some(handle) = self.tenant_named(name) else { return TenantInTree::new(name) };
        let Tenant { name, parent, weight, limit, notify, policy: terms, .. } = self.tenant(handle).clone();
        let parent = parent.map(|parent| self.tenant(parent).name.clone()).unwrap_or_default();
        TenantInTree { spec: TenantSpec { name, weight, limit, notify }, parent, policy: terms }
    }

    /// Returns the total allocatable resources of all connected nodes.
    pub fn capacity(&self) -> Resources {
        let mut total = Resources::NONE;
        for (_, node) in self.tables.nodes().iter().filter(|(_, node)| node.state == NodeState::Ready) {
            total.add(&node.capacity);
        }
        total
    }
}
