//! The `Semaphores` service.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use berth_proto::v1::semaphores_server::Semaphores;
use berth_proto::v1::{self, ErrorCode};
use berth_state::State;
use berth_types::command::Command;
use berth_types::id::TenantHandle;
use tonic::{Request, Response, Status};

use crate::api::jobs::list::jobs_of;
use crate::api::{Api, error_status, pagination, parse_idempotency_key};
use crate::auth::Resource;

/// Maximum number of jobs listed as using a semaphore.
const USERS_MAX: usize = 10;
/// Maximum number of holders listed for a semaphore.
const HOLDERS_MAX: usize = 20;

#[tonic::async_trait]
impl Semaphores for Api {
    async fn set(
        &self,
        request: Request<v1::SetSemaphoreRequest>,
    ) -> Result<Response<v1::SetSemaphoreReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let v1::SetSemaphoreRequest { tenant, name, permits, description, idempotency_key } = request;

        let command = Command::SetSemaphore { tenant, name, permits, description };
        let (index, _) = admitted.write(parse_idempotency_key(&idempotency_key)?, command).await?;
        Ok(Response::new(v1::SetSemaphoreReply { index }))
    }

    async fn list(
        &self,
        request: Request<v1::ListSemaphoresRequest>,
    ) -> Result<Response<v1::ListSemaphoresReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;
        let state = &view.state;

        let (first_tenant, first_name) = pagination::parse_tenant_and_name(&request.page_token)?;
        let tenants = state
            .index()
            .tenants()
            .range(first_tenant.to_owned()..)
            .filter(|(name, _)| admitted.scope().includes(name));
        let records = tenants.flat_map(|(name, &tenant)| {
            let first = if name == first_tenant { first_name } else { "" };
            let from_first = state.tables().semaphores().range((tenant, first.to_owned())..);
            from_first.take_while(move |(key, _)| key.0 == tenant)
        });

        // Counting the waiters scans a tenant's queue, so do it once per tenant.
        let waiters = RefCell::new(BTreeMap::new());
        let waiting = |tenant, name: &str| {
            let mut by_tenant = waiters.borrow_mut();
            let by_name = by_tenant.entry(tenant).or_insert_with(|| state.semaphore_waiters(tenant));
            by_name.get(name).copied()
        };

        let (semaphores, next_page_token) = pagination::paginate(
            records,
            pagination::size(request.page_size),
            |((tenant, name), semaphore)| v1::SemaphoreView {
                tenant: state.tenant(*tenant).name.clone(),
                name: name.clone(),
                description: semaphore.description.clone(),
                permits: semaphore.permits,
                held: state.held_permits(*tenant, name),
                waiting: waiting(*tenant, name).unwrap_or(0),
                holders: holders(state, *tenant, name),
            },
            |((tenant, name), _)| format!("{}/{name}", state.tenant(*tenant).name),
        );

        Ok(Response::new(v1::ListSemaphoresReply {
            semaphores,
            next_page_token,
            as_of_index: view.applied.index,
        }))
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteSemaphoreRequest>,
    ) -> Result<Response<v1::DeleteSemaphoreReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let v1::DeleteSemaphoreRequest { tenant, name, idempotency_key } = request;

        let users = users(&admitted.read(false).await?.state, &tenant, &name).join(", ");
        if !users.is_empty() {
            let message = format!(
                "cannot delete semaphore `{name}`: these jobs or their unfinished runs use it: {users}"
            );
            return Err(error_status(ErrorCode::JobBusy, message));
        }

        let key = parse_idempotency_key(&idempotency_key)?;
        let (index, _) = admitted.write(key, Command::DeleteSemaphore { tenant, name }).await?;
        Ok(Response::new(v1::DeleteSemaphoreReply { index }))
    }
}

fn holders(state: &State, tenant: TenantHandle, name: &str) -> Vec<v1::SemaphoreHolder> {
    let render = |(holder, permits)| {
        let (run, task) = state.identify_holder(holder);
        v1::SemaphoreHolder {
            job: state.job(run.job).name.clone(),
            run: run.id.to_string(),
            task: task.unwrap_or_default(),
            permits,
        }
    };

    state.semaphore_holders(tenant, name).take(HOLDERS_MAX).map(render).collect()
}

/// Returns up to [`USERS_MAX`] jobs whose current version or unfinished runs use a semaphore.
fn users(state: &State, tenant: &str, name: &str) -> Vec<String> {
    let Some(owner) = state.tenant_named(tenant) else { return Vec::new() };
    let users = jobs_of(state, owner, "").filter(|job| !state.is_template(*job)).filter(|job| {
        let of_runs = state.index().active_runs_of(*job).map(|run| state.run(run).spec);
        let specs: BTreeSet<_> = of_runs.chain([state.job(*job).spec]).collect();
        specs.into_iter().any(|spec| state.spec(spec).all_semaphores().any(|(used, _)| used == name))
    });

    users.map(|job| state.job(job).name.clone()).take(USERS_MAX).collect()
}
