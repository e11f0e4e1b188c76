//! The public gRPC API. `authorize` admits each request. The handler then validates the fields, and reads a view or
//! proposes a command. Services are grouped by resource; `render` converts state records to API messages.

mod agents;
mod authorize;
mod jobs;
mod lineage;
mod logs;
mod nodes;
mod operator;
mod pagination;
mod render;
mod request_span;
mod runs;
mod tasks;
mod tenants;

use std::sync::Arc;

use berth_proto::convert::status::{detail, of_invalid, to_status};
use berth_proto::convert::{Error, Fault};
use berth_proto::v1::{ErrorCode, ErrorDetail};
use berth_state::State;
use berth_types::command::reply::Reply;
use berth_types::id::{JobHandle, RequestId, TenantHandle};
use berth_types::model::Reach;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tonic::Status;

use crate::auth::Scope;
use crate::raft_log::Log;

pub use authorize::Parts;
pub use request_span::{RequestSpanLayer, RequestSpanService};
pub use tasks::broker::ExecBroker;

/// All services for clients and agents. Each is implemented in a submodule.
#[derive(Debug)]
pub struct Api {
    auth: authorize::Authorizer,
    /// The largest texts take much memory.
    parsing: BlockingQueue,
    /// An explanation looks at every node, and a plan at the whole queue too.
    explaining: BlockingQueue,
    planning: BlockingQueue,
    /// A trace may read all windows.
    tracing: BlockingQueue,
}

impl Api {
    pub fn new(parts: Parts) -> Api {
        Api {
            auth: authorize::Authorizer::new(parts),
            parsing: BlockingQueue::new(),
            explaining: BlockingQueue::new(),
            planning: BlockingQueue::new(),
            tracing: BlockingQueue::new(),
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

/// Does heavy work for one request at a time, on another thread. Other requests wait until their callers give up.
#[derive(Debug)]
struct BlockingQueue(Arc<Semaphore>);

impl BlockingQueue {
    fn new() -> BlockingQueue {
        BlockingQueue(Arc::new(Semaphore::new(1)))
    }

    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
        let turn = Arc::clone(&self.0).acquire_owned().await;
        let done = spawn_blocking(move || {
            let _turn = turn;
            work()
        });
        done.await.map_err(|error| unknown(ErrorCode::Internal, error.to_string()))
    }
}
