//! The public API. The [`gate`] admits each request. The handler then checks the fields, and reads a view or
//! has a command applied.

mod backfill;
mod gate;
mod lane;
mod parts;
mod request_span;

mod agents;
mod audit;
mod entry;
mod events;
mod facts;
mod job_list;
mod jobs;
mod lineage;
mod logs;
mod nodes;
mod notices;
mod operator;
mod packs;
mod page;
mod placement;
mod pools;
mod queue;
mod run_list;
mod run_named;
mod recovery;
mod render;
mod runs;
mod search;
mod secrets;
mod spec_text;
mod tenants;
mod tokens;
mod upgrades;
mod visits;
mod watch;

use berth_proto::convert::status::{detail, of_invalid, to_status};
use berth_proto::convert::{Error, Fault};
use berth_proto::v1::{ErrorCode, ErrorDetail};
use berth_state::State;
use berth_types::command::reply::Reply;
use berth_types::id::{JobHandle, RequestId, TenantHandle};
use berth_types::model::Reach;
use tonic::Status;

use self::lane::Lane;
use crate::access::Scope;
use crate::log::Log;

pub use parts::Parts;
pub use request_span::{RequestSpanLayer, RequestSpanService};

/// All services for clients and agents. Each is implemented in the file of its name.
#[derive(Debug)]
pub struct Api {
    gate: gate::Gate,
    /// The largest texts take much memory.
    parsing: Lane,
    /// An explanation looks at every node, and a plan at the whole queue too.
    explaining: Lane,
    planning: Lane,
    /// A trace may read all windows.
    tracing: Lane,
}

impl Api {
    pub fn new(parts: Parts) -> Api {
        Api {
            gate: gate::Gate::new(parts),
            parsing: Lane::new(),
            explaining: Lane::new(),
            planning: Lane::new(),
            tracing: Lane::new(),
        }
    }
}

/// An answer that comes in pieces.
type Replies<T> = futures_util::stream::BoxStream<'static, Result<T, Status>>;

/// Whether a job belongs to a tenant in this scope.
fn sees_job(scope: &Scope, state: &State, job: JobHandle) -> bool {
    match scope {
        // Lists ask this for every run. Most callers see everything, so this case is fast.
        Scope::Everything => true,
        Scope::Tenant(_) | Scope::Tree(..) => scope.sees(&state.tenant(state.job(job).tenant).name),
    }
}

/// The tenants whose jobs a caller with this scope may run.
fn reach(scope: &Scope, state: &State) -> Result<Reach, Status> {
    Ok(Reach(scope.top().map(|top| tenant_named(state, top)).transpose()?))
}

fn tenant_named(state: &State, name: &str) -> Result<TenantHandle, Status> {
    state.tenant_named(name).ok_or_else(|| unknown(ErrorCode::UnknownTenant, format!("no tenant `{name}`")))
}

/// Reads a key of 16 bytes; `None` if it is empty.
fn key(bytes: &[u8]) -> Result<Option<RequestId>, Status> {
    match (bytes.len(), <[u8; 16]>::try_from(bytes)) {
        (0, _) => Ok(None),
        (_, Ok(bytes)) => Ok(Some(RequestId(u128::from_be_bytes(bytes)))),
        (_, Err(_)) => Err(invalid("key", "a key has 16 bytes")),
    }
}

/// Sends the client to the leader, unless this server leads.
async fn must_lead(log: &Log) -> Result<(), Status> {
    if log.leads() { Ok(()) } else { Err(failed(&log.not_leader().await)) }
}

fn unexpected(reply: &Reply) -> Status {
    unknown(ErrorCode::Internal, format!("an answer of another kind: {reply:?}"))
}

fn invalid(path: &str, what: &'static str) -> Status {
    malformed(Error::at(path, Fault::Wrong(what)))
}

fn malformed(error: Error) -> Status {
    to_status(&of_invalid(&error))
}

fn failed(error: &ErrorDetail) -> Status {
    to_status(error)
}

fn unknown(error: ErrorCode, message: impl Into<String>) -> Status {
    to_status(&detail(error, message))
}
