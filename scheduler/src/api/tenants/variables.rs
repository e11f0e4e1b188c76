//! The `Variables` service: a tenant's settings that are no secret, and those that it inherits.

use std::collections::BTreeSet;

use berth_proto::time;
use berth_proto::v1::variables_server::Variables;
use berth_proto::v1::{self, ErrorCode};
use berth_state::State;
use berth_types::command::Command;
use berth_types::command::reply::Rejection;
use berth_types::id::TenantHandle;
use berth_types::job_spec::template::Template;
use berth_types::model::TenantVariable;
use tonic::{Request, Response, Status};

use crate::api::authorize::fill_tenant;
use crate::api::jobs::list::jobs_of;
use crate::api::lineage::rejection_status;
use crate::api::{Api, can_see_tenant, error_status, invalid, pagination, parse_idempotency_key};
use crate::auth::{Resource, Scope};

/// Maximum number of jobs and notification rules listed as using a variable.
const USERS_MAX: usize = 10;

#[tonic::async_trait]
impl Variables for Api {
    async fn set(
        &self,
        request: Request<v1::SetVariableRequest>,
    ) -> Result<Response<v1::SetVariableReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let v1::SetVariableRequest { tenant, name, value, shared, force, idempotency_key } = request;

        let view = admitted.read(false).await?;
        let current = own_variable(&view.state, &tenant, &name);
        let Some(value) = value.or_else(|| current.map(|(_, variable)| variable.value.clone())) else {
            return Err(invalid("value", "is required, because the tenant has no variable of this name"));
        };

        let shared = shared.unwrap_or_else(|| current.is_some_and(|(_, variable)| variable.shared));
        if let Some((owner, variable)) = current
            && variable.shared
            && !shared
            && !force
        {
            let descendants = view.state.index().quotas.subtree(owner).skip(1);
            check_unused(&view.state, admitted.caller_scope(), owner, &name, descendants, "stop sharing")?;
        }
        drop(view);

        let command = Command::SetVariable { tenant, name, value, shared };
        let (index, _) = admitted.write(parse_idempotency_key(&idempotency_key)?, command).await?;
        Ok(Response::new(v1::SetVariableReply { index }))
    }

    async fn list(
        &self,
        mut request: Request<v1::ListVariablesRequest>,
    ) -> Result<Response<v1::ListVariablesReply>, Status> {
        if !request.get_ref().name.is_empty() {
            fill_tenant(&mut request, |request| &mut request.tenant);
        }
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;
        let state = &view.state;

        let is_listed = |name: &str| {
            admitted.scope().includes(name) && (request.tenant.is_empty() || request.tenant == name)
        };
        let tenants = state.index().tenants().iter().filter(|(name, _)| is_listed(name));
        let records = tenants.flat_map(|(tenant_name, &tenant)| {
            // What a tenant inherits appears once, with the highest of the listed tenants.
            let inherits =
                state.tenant(tenant).parent.is_some_and(|parent| !is_listed(&state.tenant(parent).name));
            let names = names_in(state, tenant, inherits).into_iter();
            names.filter_map(move |name| {
                let (owner, variable) = state.variable_for(tenant, name)?;
                let ancestor = (owner != tenant).then(|| state.tenant(owner).name.as_str());
                Some((tenant_name.as_str(), name, (ancestor, variable)))
            })
        });

        let (variables, next_page_token) = pagination::by_tenant_and_name(
            records.filter(|(_, name, _)| request.name.is_empty() || request.name == *name),
            pagination::size(request.page_size),
            &request.page_token,
            |tenant, name, &(ancestor, variable)| render(tenant, name, ancestor, variable),
        )?;
        if variables.is_empty() && !request.name.is_empty() {
            let rejection = match state.tenant_named(&request.tenant) {
                Some(_) => Rejection::UnknownVariable(request.name),
                None => Rejection::UnknownTenant(request.tenant),
            };
            return Err(rejection_status(rejection));
        }

        Ok(Response::new(v1::ListVariablesReply {
            variables,
            next_page_token,
            as_of_index: view.applied.index,
        }))
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteVariableRequest>,
    ) -> Result<Response<v1::DeleteVariableReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let v1::DeleteVariableRequest { tenant, name, idempotency_key, force } = request;

        let view = admitted.read(false).await?;
        if !force && let Some((owner, _)) = own_variable(&view.state, &tenant, &name) {
            let subtree = view.state.index().quotas.subtree(owner);
            check_unused(&view.state, admitted.caller_scope(), owner, &name, subtree, "delete")?;
        }
        drop(view);

        let key = parse_idempotency_key(&idempotency_key)?;
        let (index, _) = admitted.write(key, Command::DeleteVariable { tenant, name }).await?;
        Ok(Response::new(v1::DeleteVariableReply { index }))
    }
}

fn own_variable<'a>(
    state: &'a State,
    tenant: &str,
    name: &str,
) -> Option<(TenantHandle, &'a TenantVariable)> {
    let tenant = state.tenant_named(tenant)?;
    state.variable_for(tenant, name).filter(|(owner, _)| *owner == tenant)
}

/// Returns the names of a tenant's variables, and those of all of its ancestors' if `with_ancestors` is set.
fn names_in(state: &State, tenant: TenantHandle, with_ancestors: bool) -> BTreeSet<&str> {
    let path = state.index().quotas.path(tenant).map(|(owner, _)| owner);
    let records = path.filter(|owner| with_ancestors || *owner == tenant).flat_map(|owner| {
        state.tables().variables().range((owner, String::new())..).take_while(move |(key, _)| key.0 == owner)
    });
    records.map(|((_, name), _)| name.as_str()).collect()
}

fn render(tenant: &str, name: &str, ancestor: Option<&str>, variable: &TenantVariable) -> v1::VariableView {
    v1::VariableView {
        tenant: tenant.to_owned(),
        name: name.to_owned(),
        value: variable.value.clone(),
        shared: variable.shared,
        inherited_from: ancestor.unwrap_or_default().to_owned(),
        changed_at: Some(time::timestamp(variable.changed.0)),
        // An ancestor shares the value, and not who its users are.
        by: if ancestor.is_some() { String::new() } else { variable.by.clone() },
    }
}

/// Refuses a `change` that would take the variable of `owner` from a job or a notification rule of `tenants`.
fn check_unused(
    state: &State,
    scope: &Scope,
    owner: TenantHandle,
    name: &str,
    tenants: impl Iterator<Item = TenantHandle>,
    change: &str,
) -> Result<(), Status> {
    let affected =
        tenants.filter(|tenant| state.variable_for(*tenant, name).is_some_and(|(found, _)| found == owner));
    let users = affected.flat_map(|tenant| {
        let is_visible = can_see_tenant(scope, state, tenant);
        users_in(state, tenant, name)
            .map(move |user| if is_visible { user } else { "a descendant".to_owned() })
    });

    let mut users = Vec::from_iter(users.take(USERS_MAX));
    users.dedup();
    if users.is_empty() {
        return Ok(());
    }

    let users = users.join(", ");
    let message =
        format!("cannot {change} variable `{name}`: it is used by {users}; pass --force to do it anyway");
    Err(error_status(ErrorCode::JobBusy, message))
}

/// Describes the jobs and the notification rules of a tenant that use a variable.
fn users_in<'a>(state: &'a State, tenant: TenantHandle, name: &'a str) -> impl Iterator<Item = String> + 'a {
    let record = state.tenant(tenant);
    let jobs = jobs_of(state, tenant, "").filter(move |job| {
        let references = state.references(state.job(*job).spec);
        !state.is_template(*job) && references.is_some_and(|references| references.variables.contains(name))
    });

    let recipients = record.notify.iter().flat_map(|rule| &rule.to);
    let has_rule = recipients.flat_map(Template::tenant_variables).any(|used| used == name);
    let rules = has_rule.then(|| format!("the notification rules of tenant {}", record.name));
    jobs.map(move |job| format!("job {}/{}", record.name, state.job(job).name)).chain(rules)
}
