//! Lists the queues of tenants, in the order that placement uses.

use berth_proto::{time, v1};
use berth_state::{QueueKey, State};
use berth_types::id::StepHandle;
use tonic::Status;

use crate::api::{pagination, render};
use crate::auth::Scope;

/// Returns one page of queue entries and the token for the next page.
pub(in crate::api) fn list(
    state: &State,
    scope: &Scope,
    request: &v1::ListQueueRequest,
) -> Result<(Vec<v1::QueuedStep>, String), Status> {
    let (first, position) = from_token(&request.page_token).ok_or_else(pagination::invalid_token)?;

    let tenants =
        state.index().tenants().iter().filter(|(name, _)| scope.includes(name) && name.as_str() >= first);
    let keys = tenants.flat_map(|(name, &tenant)| {
        let (rank, step) = if name == first { position } else { FRONT };
        state
            .index()
            .queue()
            .range(QueueKey { tenant, rank, step }..)
            .take_while(move |key| key.tenant == tenant)
    });

    let token = |key: &&QueueKey| format!("{}/{}/{}", state.tenant(key.tenant).name, key.rank, key.step.0);
    Ok(pagination::paginate(keys, pagination::size(request.page_size), |key| queued(state, key), token))
}

/// A position in one tenant's queue.
type QueuePosition = (u8, StepHandle);

const FRONT: QueuePosition = (0, StepHandle(0));

/// Parses a page token of the form `TENANT/RANK/STEP`.
fn from_token(token: &str) -> Option<(&str, QueuePosition)> {
    if token.is_empty() {
        return Some(("", FRONT));
    }

    let mut parts = token.split('/');
    let tenant = parts.next()?;
    let rank = parts.next()?.parse().ok()?;
    let step = StepHandle(parts.next()?.parse().ok()?);
    Some((tenant, (rank, step)))
}

fn queued(state: &State, key: &QueueKey) -> v1::QueuedStep {
    let run = state.run(state.step(key.step).run);
    let step = render::step(state, key.step);
    v1::QueuedStep {
        tenant: state.tenant(key.tenant).name.clone(),
        job: state.job(run.job).name.clone(),
        run: run.id.to_string(),
        task: step.name,
        ready: step.ready,
        priority: state.spec(run.spec).priority.into(),
        created_at: Some(time::timestamp(run.created.0)),
        wait: step.wait,
    }
}
