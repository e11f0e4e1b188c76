//! Decides what a node receives of the secrets of a task (`docs/design/secrets.md`).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use berth_proto::agent::{SecretReference, SecretStore};
use berth_state::State;
use berth_transfer_spec::connection::{self, fields};
use berth_transfer_spec::reference::Reference;
use berth_types::assignment::{SECRET_BYTES_MAX, inherited_secret_name};
use berth_types::id::TenantHandle;
use berth_types::job_spec::template::{Template, Variable};
use berth_types::job_spec::{CONNECTION_PREFIX, ProgramSpec, TaskSpec};
use berth_types::model::{Node, Step};

use super::Vault;

/// The references that a node resolves for an attempt, and the connections that they name.
#[derive(Default)]
pub(crate) struct References {
    pub(crate) references: Vec<SecretReference>,
    pub(crate) stores: Vec<SecretStore>,
}

impl Vault {
    /// Returns what a node needs to start a task: its secrets, and the fields of connections that it uses. In these, the
    /// value of a reference is still empty.
    ///
    /// # Errors
    /// Returns a message if the task or the node cannot have a secret, if the values are too large, or if a connection
    /// does not have a field.
    pub(crate) fn task_values(
        &self,
        state: &State,
        step: &Step,
        node: &Node,
    ) -> Result<Vec<(String, String)>, String> {
        let tenant = state.tenant_of_step(step);
        let task = state.task_spec(step);
        let mut values =
            self.decrypt_for_task(state, tenant, task, |owner, name| check_node(state, owner, name, node))?;

        for variable in task.templates().flat_map(Template::variables) {
            let Variable::Connection { field, .. } = variable else { continue };
            let text = variable.stored_secret().and_then(|name| values.get(&name));
            let text = text.map_or("", String::as_str);

            let is_container = matches!(task.program, ProgramSpec::Container { .. });
            if is_container
                && field == "password"
                && connection::uses_node_identity(&connection::parse(text).0)
            {
                return Err(format!(
                    "cannot use `{variable}`: a container cannot use a node identity; use an `exec` or `python` task"
                ));
            }

            let value =
                fields::value(text, field).map_err(|error| format!("cannot use `{variable}`: {error}"))?;
            values.extend(variable.delivered_secret().map(|name| (name, value)));
        }

        Ok(values.into_iter().collect())
    }

    /// Decrypts a task's secrets, by the names under which a node receives them. `check_inherited` is called with the
    /// owner and the name of each that is an ancestor's.
    ///
    /// A secret counts toward [`SECRET_BYTES_MAX`] each time that it is used, because the node copies its value for each use.
    pub(super) fn decrypt_for_task(
        &self,
        state: &State,
        tenant: TenantHandle,
        task: &TaskSpec,
        check_inherited: impl Fn(TenantHandle, &str) -> Result<(), String>,
    ) -> Result<BTreeMap<String, String>, String> {
        let mut values = BTreeMap::new();
        let mut bytes = 0;
        for name in task.secrets() {
            let (owner, secret) = state.secret_of_task(tenant, task, &name)?;
            if owner != tenant {
                check_inherited(owner, &name)?;
            }

            let value: &mut String = match values.entry(delivered_name(tenant, owner, &name)) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    let value = self.decrypt(&state.tenant(owner).name, &name, &secret.ciphertext);
                    new.insert(value.ok_or_else(|| format!("cannot decrypt secret `{name}`; set it again"))?)
                }
            };

            bytes += value.len();
            if bytes > SECRET_BYTES_MAX {
                return Err(format!(
                    "the task's secrets exceed {SECRET_BYTES_MAX} bytes in total, counting every use; use \
                     fewer or smaller secrets"
                ));
            }
        }
        Ok(values)
    }

    /// Returns the references among the secrets of a step's run. [`Vault::task_values`] must have succeeded.
    ///
    /// # Errors
    /// Returns a message if one of the task's own references names no usable connection.
    pub(crate) fn references(&self, state: &State, step: &Step) -> Result<References, String> {
        let tenant = state.tenant_of_step(step);
        let task = state.task_spec(step);
        let mut found = References::default();

        for name in state.masked_secrets(state.run(step.run)) {
            let Some((owner, secret)) = state.secret_for(tenant, &name) else { continue };
            let Some(source) = &secret.source else { continue };

            // No task can print a shared credential, and masking it would tell a task whether it has guessed right.
            let is_used = task.secrets().any(|used| used == name);
            if owner != tenant && !is_used {
                continue;
            }

            let is_exposed = !is_used && state.may_have_received(state.run(step.run), &name);
            let owner_name = &state.tenant(owner).name;
            let connection = Reference::parse(source).map_err(|error| error.message)?.connection;
            if !found.stores.iter().any(|store| store.tenant == *owner_name && store.name == connection) {
                let Some(text) = self.value(state, owner_name, &format!("{CONNECTION_PREFIX}{connection}"))
                else {
                    if owner != tenant {
                        return Err(format!(
                            "cannot use `{name}`: tenant `{owner_name}` has no connection to its secret store"
                        ));
                    }
                    if is_used || is_exposed {
                        return Err(format!(
                            "cannot read {source}: {}",
                            state.describe_missing(owner, "connection", connection)
                        ));
                    }
                    continue;
                };
                found.stores.push(SecretStore {
                    tenant: owner_name.clone(),
                    name: connection.to_owned(),
                    text,
                });
            }

            let name = delivered_name(tenant, owner, &name);
            found.references.push(SecretReference {
                is_exposed,
                name,
                tenant: owner_name.clone(),
                source: source.clone(),
            });
        }
        Ok(found)
    }
}

fn delivered_name(tenant: TenantHandle, owner: TenantHandle, name: &str) -> String {
    if owner == tenant { name.to_owned() } else { inherited_secret_name(name) }
}

/// Checks that a node keeps an ancestor's connection from the tenant whose task uses it.
fn check_node(state: &State, owner: TenantHandle, name: &str, node: &Node) -> Result<(), String> {
    let cause = if !state.may_run_on(owner, node) {
        "the node is bound to other tenants than its owner"
    } else if node.facts.occupant().is_some() {
        "the node has no sandbox to hide the credential from the task"
    } else {
        return Ok(());
    };

    let connection = name.strip_prefix(CONNECTION_PREFIX).unwrap_or(name);
    Err(format!(
        "cannot use the shared connection `{connection}` on node `{}`: {cause}; constrain the task to other nodes",
        node.name
    ))
}
