//! The `Events` service: external events that trigger jobs.

use berth_proto::time;
use berth_proto::v1::events_server::Events;
use berth_proto::v1::{self, ErrorCode};
use berth_transfer_spec::event;
use berth_types::command::reply::Reply;
use berth_types::command::{Command, Emit};
use berth_types::id::{RequestId, RunId};
use berth_types::model::TriggerEvent;
use tonic::{Request, Response, Status};

use crate::api::authorize::Authorized;
use crate::api::jobs::find_job;
use crate::api::{Api, Subsystems, error_status, invalid, key_or_random, pagination, unexpected};
use crate::notifier::signature::SignedContent;

/// Maximum difference between a signed request's timestamp and the server's clock, in seconds.
const TIMESTAMP_TOLERANCE_S: u64 = 300;

#[tonic::async_trait]
impl Events for Api {
    async fn emit(&self, request: Request<v1::EmitRequest>) -> Result<Response<v1::EmitReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let key = key_or_random(&request.idempotency_key)?;

        let v1::EmitRequest { tenant, name, id, data, .. } = request;
        let id = if id.is_empty() { RunId(key.0).to_string() } else { id };
        emit(&admitted, Some(key), Emit { tenant, name, id, data }).await
    }

    async fn emit_signed(
        &self,
        request: Request<v1::EmitSignedRequest>,
    ) -> Result<Response<v1::EmitReply>, Status> {
        let v1::EmitSignedRequest { tenant, name, id, timestamp, signature, body } = request.into_inner();
        let signed = SignedContent { id: &id, seconds: timestamp.parse().unwrap_or_default(), body: &body };
        let is_signed = |parts: &Subsystems| {
            let Some(vault) = &parts.vault else { return false };
            let Some(secret) = vault.value(&parts.log.latest().state, &tenant, &format!("events/{name}"))
            else {
                return false;
            };

            let now_s = parts.log.time().time.0 / 1000;
            let is_recent = now_s.abs_diff(signed.seconds) <= TIMESTAMP_TOLERANCE_S;
            is_recent && signed.verify(&secret, &signature)
        };

        // Use one error for all failures, so that it does not reveal which tenants and secrets exist.
        let why = "the request must be signed with the tenant's secret `events/NAME` and have a timestamp \
         within the last five minutes";
        let admitted = self.auth.admit_signed(&tenant, format!("webhook {name}"), is_signed);
        let admitted = admitted.ok_or_else(|| error_status(ErrorCode::Denied, why))?;

        let data = str::from_utf8(&body).map_err(|_| invalid("body", "must be UTF-8"))?;
        let data = event::to_line(data).map_err(|error| {
            error_status(ErrorCode::Invalid, format!("cannot accept the event: its body {error}"))
        })?;
        emit(&admitted, None, Emit { tenant, name, id, data }).await
    }

    async fn list(
        &self,
        request: Request<v1::ListEventsRequest>,
    ) -> Result<Response<v1::ListEventsReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let view = admitted.read(request.stale_ok).await?;
        let state = &view.state;
        let as_of_index = view.applied.index;

        let job = find_job(state, admitted.scope(), &request.job)?;
        if state.has_inactive_triggers(job) {
            return Err(invalid("job", "receives no events until it is applied"));
        }
        let event_queue =
            state.event_queue(job).ok_or_else(|| invalid("job", "the spec has no `events` field"))?;

        let newest = pagination::parse_token(&request.page_token)?.unwrap_or(u64::MAX);
        let numbers = event_queue.first..event_queue.next.min(newest.saturating_add(1));
        let numbered = |number: u64| Some((number, state.trigger_events(job, number..number + 1).next()?));
        let (events, next_page_token) = pagination::paginate(
            numbers.rev().filter_map(numbered),
            pagination::size(request.page_size),
            |(_, event)| render_event(event),
            |(number, _)| number.to_string(),
        );

        let why = state.next_batch(job).map(|batch| match state.event_queue_blocker(job) {
            Some(blocker) => blocker.describe().to_owned(),
            None => format!("a run starts at {}, unless more events arrive", batch.due.rfc3339()),
        });
        let waiting = event_queue.next - event_queue.first_waiting;
        let wait_reason = why.unwrap_or_default();
        Ok(Response::new(v1::ListEventsReply { events, next_page_token, waiting, wait_reason, as_of_index }))
    }
}

async fn emit(
    admitted: &Authorized<'_>,
    key: Option<RequestId>,
    emit: Emit,
) -> Result<Response<v1::EmitReply>, Status> {
    let id = emit.id.clone();
    let (index, reply) = admitted.write(key, Command::Emit(emit)).await?;

    let Reply::Emitted { jobs, duplicates } = reply else { return Err(unexpected(&reply)) };
    Ok(Response::new(v1::EmitReply { id, jobs, duplicates, index }))
}

fn render_event(event: &TriggerEvent) -> v1::TriggerEventView {
    v1::TriggerEventView {
        name: event.name.clone(),
        id: event.id.clone(),
        data: event.data.clone(),
        time: Some(time::timestamp(event.received.0)),
        run: event.run.map(|run| run.to_string()).unwrap_or_default(),
    }
}
