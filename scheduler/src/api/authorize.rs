//! Authorizes each request, and gives its handler access to the server's subsystems.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use berth_daemon::metrics::Registry;
use berth_daemon::tasks::Tasks;
use berth_proto::v1::ErrorCode;
use berth_tls::Keys;
use berth_types::command::Command;
use berth_types::command::reply::Reply;
use berth_types::id::RequestId;
use berth_types::model::Deed;
use futures_util::future::BoxFuture;
use tonic::{Request, Status};
use tracing::Span;
use tracing::field::display;

use super::tasks::broker::ExecBroker;
use super::{failed, unknown};
use crate::auth::known_agents::KnownAgents;
use crate::auth::vault::Vault;
use crate::auth::{Access, Action, Caller, Grant, Resource, Role, Scope, Way, Who, authorize, check_role};
use crate::leader::runner::Connections;
use crate::logs::TaskLogs;
use crate::logs::hub::LogHub;
use crate::notifier::ChannelsInSpecs;
use crate::raft_log::views::View;
use crate::raft_log::{Deadlines, Log, run_trace};

/// How often it is looked whether the token of a long answer is still valid.
const LOOK_AT_TOKENS_EVERY: Duration = Duration::from_secs(1);

/// Guards the data of the services. A handler gets the data only with an authorised request.
#[derive(Debug)]
pub(super) struct Authorizer(Parts);

impl Authorizer {
    pub(super) fn new(behind: Parts) -> Authorizer {
        Authorizer(behind)
    }

    /// Admits a request if its caller may act on the resource.
    pub(super) fn admit<T>(
        &self,
        request: Request<T>,
        resource: impl for<'r> FnOnce(&'r T) -> Resource<'r>,
    ) -> Result<(Authorized<'_>, T), Status> {
        let access = request.extensions().get::<Access>();
        let access = access.ok_or_else(|| unknown(ErrorCode::Internal, "the request came past the gate"))?;
        let (resource, span) = (resource(request.get_ref()), Span::current());
        if let Resource::Tenant(tenant) = resource {
            span.record("tenant", tenant);
        }
        let grant =
            access.authorize(resource).map_err(|denied| unknown(ErrorCode::Denied, denied.to_string()))?;
        span.record("caller", &grant.caller().subject);
        Ok((Authorized { behind: &self.0, grant, deadlines: Deadlines::from_now() }, request.into_inner()))
    }

    /// Admits a request without a caller as a submitter of one tenant, if `is_signed` finds its signature good.
    pub(super) fn admit_signed(
        &self,
        tenant: &str,
        subject: String,
        is_signed: impl FnOnce(&Parts) -> bool,
    ) -> Option<Authorized<'_>> {
        let caller = Caller::new(subject, Scope::Tenant(tenant.to_owned()), Role::Submitter);
        let grant = authorize(&caller, Action::Submit, Resource::Tenant(tenant))
            .ok()
            .filter(|_| is_signed(&self.0))?;
        Some(Authorized { behind: &self.0, grant, deadlines: Deadlines::from_now() })
    }
}

/// An admitted request, while it is being answered.
#[derive(Debug)]
pub(super) struct Authorized<'a> {
    /// The data of the service.
    pub(super) behind: &'a Parts,
    grant: Grant,
    /// The time limits for all reads and writes of this request together.
    deadlines: Deadlines,
}

impl Authorized<'_> {
    /// The name of the caller.
    pub(super) fn subject(&self) -> &str {
        &self.grant.caller().subject
    }

    /// What the caller may do at most.
    pub(super) fn role(&self) -> Role {
        self.grant.caller().role
    }

    /// Whether the caller's role allows another action too.
    pub(super) fn may(&self, action: Action) -> bool {
        check_role(self.grant.caller(), action).is_ok()
    }

    /// Whether the caller is let in only because everybody is.
    pub(super) fn is_stranger(&self) -> bool {
        self.grant.caller().stranger
    }

    /// Whose certificate the caller has shown.
    pub(super) fn certificate(&self) -> Option<&Who> {
        self.grant.caller().certificate.as_ref()
    }

    /// How the request came.
    pub(super) fn way(&self) -> Way {
        self.grant.caller().way
    }

    /// Refuses a request that others may have read on its way, or whose answer they could read.
    pub(super) fn must_be_private(&self) -> Result<(), Status> {
        match self.way() {
            Way::Socket | Way::Private => Ok(()),
            Way::Open => Err(unknown(
                ErrorCode::Denied,
                "secrets cross a network only encrypted: show a token of this cluster, or join with `--join`",
            )),
        }
    }

    /// All tenants that the caller sees, whichever the request names.
    pub(super) fn whole_scope(&self) -> &Scope {
        &self.grant.caller().scope
    }

    /// The tenants that the answer may include.
    pub(super) fn scope(&self) -> &Scope {
        self.grant.scope()
    }

    /// A view that is at least as new as the request, or with `stale_ok` the latest view here.
    pub(super) async fn read(&self, stale_ok: bool) -> Result<Arc<View>, Status> {
        self.behind.log.read_within(self.deadlines, stale_ok).await.map_err(|error| failed(&error))
    }

    /// Ends when the caller's token has been revoked or has expired, or no longer sees a tenant. Answers that go on for
    /// long end with it.
    pub(super) fn revoked(&self) -> BoxFuture<'static, ()> {
        let (log, token) = (self.behind.log.clone(), self.grant.caller().token);
        let granted = self.scope().clone();
        Box::pin(async move {
            let Some(token) = token else { return std::future::pending().await };
            let is_valid = || {
                let (view, now) = (log.latest(), log.time().time);
                let token = view.state.tables().tokens.get(&token);
                let scope = token
                    .filter(|token| token.expires.is_none_or(|at| at > now))
                    .map(|token| Scope::of(&view.state, token.tenant));
                scope.is_some_and(|scope| granted.names().all(|name| scope.sees(name)))
            };
            while is_valid() {
                tokio::time::sleep(LOOK_AT_TOKENS_EVERY).await;
            }
        })
    }

    /// Remembers what the caller is about to do, if no command does it. If it cannot be remembered, it must not be done.
    pub(super) async fn note(&self, deed: Deed) -> Result<(), Status> {
        self.write(None, Command::Note(deed)).await.map(drop)
    }

    /// Remembers what the caller has done, if no command did it.
    pub(super) async fn note_done(&self, deed: Deed) {
        if let Err(error) = self.note(deed.clone()).await {
            let by = self.subject();
            tracing::warn!(by, ?deed, %error, "this is not in the list of what was done");
        }
    }

    /// Has a command applied in the name of the caller.
    pub(super) async fn write(
        &self,
        key: Option<RequestId>,
        command: Command,
    ) -> Result<(u64, Reply), Status> {
        let span = Span::current();
        span.record("key", key.map(display));
        let written = self.grant.write(&self.behind.log, self.deadlines, key, command).await;
        let (index, reply) = written.map_err(|error| failed(&error))?;
        span.record("run", run_trace::run_of_reply(&reply).map(display));
        Ok((index, reply))
    }
}

/// The parts of a server that a handler gets once its request is authorised.
#[derive(Debug)]
pub struct Parts {
    pub log: Log,
    /// The address at which clients and agents reach the member.
    pub address: String,
    /// The start of the member's process.
    pub started: Instant,
    pub metrics: Registry,
    /// The file that says where messages to people go.
    pub channels: Option<PathBuf>,
    pub channels_in_specs: ChannelsInSpecs,
    /// The file that says what adds and removes the machines of pools.
    pub providers: Option<PathBuf>,
    /// Everybody may do everything.
    pub insecure: bool,
    pub keys: Option<Arc<Keys>>,
    pub vault: Option<Arc<Vault>>,
    /// Servers without keys are spoken with, too.
    pub mixed: Arc<AtomicBool>,
    /// Passes the sessions of agents on to the leader.
    pub connections: Connections,
    /// Agents that have shown who they are.
    pub known_agents: KnownAgents,
    pub hub: LogHub,
    pub task_logs: TaskLogs,
    pub visits: ExecBroker,
    pub tasks: Tasks,
}
