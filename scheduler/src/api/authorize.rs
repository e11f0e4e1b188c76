//! Authorizes each request, and gives its handler access to the server's subsystems.
//!
//! The auth middleware has already identified the caller and checked its role, but sees only the headers. The
//! tenant that a request concerns is in the body, so each handler starts by passing the request to
//! `Authorizer`. The resulting `Authorized` is the only way to the state and the Raft log, so a handler
//! cannot forget the check.
//!
//! A *scope* is a set of tenant names. A tenant's token covers that tenant (the scope's `top`) and its
//! descendants. The name of a deleted tenant can be given to an unrelated one, so a scope is checked again
//! when the body arrives, and for as long as a response streams. A client can narrow its own scope with
//! [`TENANT_HEADER`].

use std::future::poll_fn;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::Poll;
use std::time::{Duration, Instant};

use berth_daemon::metrics::Registry;
use berth_daemon::tasks::Tasks;
use berth_proto::agent::ServerAddress;
use berth_proto::bearer::TENANT_HEADER;
use berth_proto::v1::ErrorCode;
use berth_state::State;
use berth_tls::Credentials;
use berth_types::command::Command;
use berth_types::command::reply::Reply;
use berth_types::id::{RequestId, TokenHash};
use berth_types::model::{AuditEvent, DEFAULT_TENANT};
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};
use tracing::Span;
use tracing::field::display;

use super::tasks::broker::ExecBroker;
use super::{UsageStore, error_status, failed, fill_if_empty, hash_to_key, missing_from};
use crate::auth::known_agents::KnownAgents;
use crate::auth::sso::{SignIn, Sso};
use crate::auth::vault::Vault;
use crate::auth::{
    Access, Action, Caller, ConnectionSecurity, Grant, Identity, Resource, Role, Scope, TenantTree, TokenUse,
    authorize, check_role, check_token,
};
use crate::blobs::BlobStore;
use crate::leader::runner::Connections;
use crate::leader::runner::renewals::Renewals;
use crate::logs::TaskLogs;
use crate::logs::hub::LogHub;
use crate::notifier::{ChannelsInSpecs, Preflight};
use crate::raft_log::views::View;
use crate::raft_log::{Deadlines, Log, run_logging};
use crate::standby::LagMonitor;

/// Interval at which the token of a streaming response is revalidated.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Owns the server's subsystems. A handler can access them only through an authorized request.
#[derive(Debug)]
pub(super) struct Authorizer(Subsystems);

impl Authorizer {
    pub(super) fn new(server: Subsystems) -> Authorizer {
        Authorizer(server)
    }

    /// Admits a request if its caller may act on the resource.
    pub(super) fn admit<T>(
        &self,
        request: Request<T>,
        resource: impl for<'r> FnOnce(&'r T) -> Resource<'r>,
    ) -> Result<(Authorized<'_>, T), Status> {
        let admitted = self.check(&request, resource(request.get_ref()))?;
        Ok((admitted, request.into_inner()))
    }

    /// Admits a request that acts in one tenant, which defaults to the caller's.
    pub(super) fn admit_in_tenant<T>(
        &self,
        mut request: Request<T>,
        tenant: fn(&mut T) -> &mut String,
    ) -> Result<(Authorized<'_>, T), Status> {
        fill_tenant(&mut request, tenant);

        let name = tenant(request.get_mut()).clone();
        let admitted = self.check(&request, Resource::Tenant(&name))?;
        Ok((admitted, request.into_inner()))
    }

    fn check<T>(&self, request: &Request<T>, resource: Resource<'_>) -> Result<Authorized<'_>, Status> {
        let access = request.extensions().get::<Access>();
        let access = access
            .ok_or_else(|| error_status(ErrorCode::Internal, "the request bypassed the auth middleware"))?;

        // The middleware computed the scope when the headers arrived. A client could hold back the body until
        // one of its tenants is deleted and the name is reused, and would then act on the new tenant. Compute
        // the scope again.
        let mut caller = access.caller().clone();
        if let Some(token) = caller.token {
            caller.scope = check_token(&self.0.log, token).map_err(|error| failed(&error.detail()))?.scope;
        }

        let confinement = confinement(request);
        if let Some(tenant) = confinement {
            caller = caller
                .confine_to(tenant, &self.0.log.latest().state)
                .map_err(|denied| error_status(ErrorCode::Denied, denied.to_string()))?;
        }

        let span = Span::current();
        if let Resource::Tenant(tenant) = resource {
            span.record("tenant", tenant);
        }

        let grant = authorize(&caller, access.action(), resource).map_err(|denied| {
            let message = match confinement {
                Some(tenant) => format!("{denied}; this client is confined to tenant `{tenant}`"),
                None => denied.to_string(),
            };
            error_status(ErrorCode::Denied, message)
        })?;
        span.record("caller", &grant.caller().subject);
        Ok(Authorized { server: &self.0, grant, deadlines: Deadlines::from_now() })
    }

    /// Returns the single sign-on subsystem, which requests use before they are authorized.
    pub(super) fn sso(&self) -> Result<&Sso, Status> {
        let message = "cannot sign in: this server has no single sign-on; log in with a token, or ask an operator to \
                       configure `server.sso`";
        self.0.sso.as_ref().ok_or_else(|| error_status(ErrorCode::NotReady, message))
    }

    /// Authorizes the creation of the token for a user whom the identity provider has authenticated.
    pub(super) fn admit_sign_in(&self, sign_in: &SignIn, from: String) -> Result<Authorized<'_>, Status> {
        let issuer = Caller { from, ..Caller::new(sign_in.subject.clone(), Scope::Everything, Role::Admin) };
        let grant = authorize(&issuer, Action::Manage, Resource::within(&sign_in.tenant))
            .map_err(|denied| error_status(ErrorCode::Denied, denied.to_string()))?;
        Ok(Authorized { server: &self.0, grant, deadlines: Deadlines::from_now() })
    }

    /// Authorizes a request that has a signature instead of credentials. If `is_signed` accepts the
    /// signature, the caller gets the submitter role in `tenant`.
    pub(super) fn admit_signed(
        &self,
        tenant: &str,
        subject: String,
        is_signed: impl FnOnce(&Subsystems) -> bool,
    ) -> Option<Authorized<'_>> {
        let caller = Caller::new(subject, Scope::Tenant(tenant.to_owned()), Role::Submitter);
        let grant = authorize(&caller, Action::Submit, Resource::Tenant(tenant)).ok()?;
        if !is_signed(&self.0) {
            return None;
        }

        Some(Authorized { server: &self.0, grant, deadlines: Deadlines::from_now() })
    }
}

/// Returns the tenant to which a request confines itself. A value that is not text names no tenant, and is denied.
fn confinement<T>(request: &Request<T>) -> Option<&str> {
    request.metadata().get(TENANT_HEADER).map(|name| name.to_str().unwrap_or_default())
}

/// Sets a request's empty tenant field to the caller's tenant, or to the default tenant for a cluster-wide caller.
pub(super) fn fill_tenant<T>(request: &mut Request<T>, tenant: fn(&mut T) -> &mut String) {
    let own = request.extensions().get::<Access>().and_then(|access| access.caller().scope.top());
    let default = confinement(request).or(own).unwrap_or(DEFAULT_TENANT).to_owned();
    fill_if_empty(tenant(request.get_mut()), &default);
}

/// The context of an authorized request.
#[derive(Debug)]
pub(super) struct Authorized<'a> {
    pub(super) server: &'a Subsystems,
    grant: Grant,
    /// Deadlines shared by all reads and writes of this request.
    deadlines: Deadlines,
}

impl Authorized<'_> {
    /// Returns the caller's name.
    pub(super) fn subject(&self) -> &str {
        &self.grant.caller().subject
    }

    pub(super) fn role(&self) -> Role {
        self.grant.caller().role
    }

    /// Returns the tenant whose descendants the caller may change, or `None` for an operator, who may change all.
    pub(super) fn delegated_admin(&self) -> Result<Option<String>, Status> {
        let Err(denied) = check_role(self.grant.caller(), Action::Operate) else { return Ok(None) };
        let Some(tenant) = self.caller_scope().top() else {
            return Err(error_status(
                ErrorCode::Denied,
                format!("{denied}, or an admin token of a parent tenant"),
            ));
        };

        Ok(Some(tenant.to_owned()))
    }

    /// Returns `true` if the caller's role also permits `action`.
    pub(super) fn may(&self, action: Action) -> bool {
        check_role(self.grant.caller(), action).is_ok()
    }

    /// Returns `true` if the caller was admitted only because authentication is disabled.
    pub(super) fn is_anonymous(&self) -> bool {
        self.grant.caller().anonymous
    }

    /// Returns the subject of the caller's client certificate.
    pub(super) fn certificate(&self) -> Option<&Identity> {
        self.grant.caller().certificate.as_ref()
    }

    /// Returns the hash of the caller's token.
    pub(super) fn token(&self) -> Option<TokenHash> {
        self.grant.caller().token
    }

    pub(super) fn security(&self) -> ConnectionSecurity {
        self.grant.caller().security
    }

    /// Rejects a request that arrived over an unencrypted network connection.
    pub(super) fn require_encryption(&self) -> Result<(), Status> {
        match self.security() {
            ConnectionSecurity::Socket | ConnectionSecurity::Private => Ok(()),
            ConnectionSecurity::Plaintext => Err(error_status(
                ErrorCode::Denied,
                "secrets require an encrypted connection; to enable TLS, use a token issued by this cluster, \
            or join it with `--join`",
            )),
        }
    }

    /// Prepares to check notifications against the tenants' channels and this server's file.
    pub(super) fn preflight<'a>(&'a self, state: &'a State) -> Preflight<'a> {
        Preflight::new(state, self.server.vault.as_deref(), self.server.channels.as_deref())
    }

    /// Returns all tenants visible to the caller, regardless of which one the request names.
    pub(super) fn caller_scope(&self) -> &Scope {
        &self.grant.caller().scope
    }

    /// Returns the tenants that the response may include.
    pub(super) fn scope(&self) -> &Scope {
        self.grant.scope()
    }

    /// Returns a view from a linearizable read, or the latest local view if `stale_ok` is set.
    pub(super) async fn read(&self, stale_ok: bool) -> Result<Arc<View>, Status> {
        self.server.log.read_within(self.deadlines, stale_ok).await.map_err(|error| failed(&error))
    }

    /// Resolves when the caller's token is revoked, expires or loses access to a granted tenant, or when this server
    /// is cut off. Streaming responses end at that point. They must poll it before each item, as `take_until` does.
    pub(super) fn revoked(&self) -> BoxFuture<'static, ()> {
        let log = self.server.log.clone();
        let token = self.grant.caller().token;
        let granted = self.scope().clone();

        Box::pin(async move {
            let Some(token) = token else { return std::future::pending().await };
            let tenant_records = || log.latest().state.tables().tenants().len();
            let mut checked = None;
            loop {
                let known = tenant_records();
                if !still_covers(&log, token, &granted, &mut checked) {
                    return;
                }

                // A new tenant may reuse a granted name, and its data must not be streamed even until the
                // next periodic check. Tenant records are never removed, so a change in their number reveals
                // a new tenant. No waker is needed, because streams poll this future before each item.
                let tenant_added =
                    poll_fn(|_| if tenant_records() == known { Poll::Pending } else { Poll::Ready(()) });
                tokio::select! {
                    () = tenant_added => {}
                    () = tokio::time::sleep(TOKEN_CHECK_INTERVAL) => {}
                }
            }
        })
    }

    /// Records an audit event for an action that does not write a command to the Raft log. Call this before
    /// the action, and skip the action if the call fails.
    pub(super) async fn audit(&self, audit_event: AuditEvent) -> Result<(), Status> {
        self.write(None, Command::RecordAudit(audit_event)).await.map(drop)
    }

    /// Records an audit event for a completed action that did not write a command to the Raft log. Failures
    /// are only logged.
    pub(super) async fn audit_completed(&self, audit_event: AuditEvent) {
        if let Err(error) = self.audit(audit_event.clone()).await {
            let by = self.subject();
            tracing::warn!(by, ?audit_event, %error, "cannot record an audit event");
        }
    }

    /// Returns the key under which the state caches the reply to the caller's request. Each tenant has its own key
    /// space, so that it cannot block another's requests by using their keys first.
    pub(super) fn scoped_key(&self, key: RequestId) -> RequestId {
        let Some(tenant) = self.caller_scope().top() else { return key };

        // The ID keeps a tenant from getting the replies of an earlier one with its name.
        let id = self.server.log.latest().state.tenant_id(tenant).unwrap_or_default();
        hash_to_key("tenant", format!("{:x}/{id}/{tenant}", { key.0 }).as_bytes())
    }

    /// Proposes a command on behalf of the caller and waits for its reply.
    pub(super) async fn write(
        &self,
        key: Option<RequestId>,
        command: Command,
    ) -> Result<(u64, Reply), Status> {
        let span = Span::current();
        span.record("key", key.map(display));

        let key = key.map(|key| self.scoped_key(key));
        let written = self.grant.write(&self.server.log, self.deadlines, key, command).await;
        let (index, reply) = written.map_err(|error| match error.error() {
            code @ (ErrorCode::UnknownRun | ErrorCode::UnknownVolume) => {
                missing_from(&self.server.log.latest().state, code, error.message)
            }
            _ => failed(&error),
        })?;

        span.record("run", run_logging::run_of_reply(&reply).map(display));
        Ok((index, reply))
    }
}

/// Returns true if a token is valid and still has access to the tenants that a stream was granted.
///
/// Descendants that have been deleted are ignored, so that erasing one does not end its ancestors' streams.
/// `checked` remembers the tenant tree of the previous call. While the tree is unchanged, only the token's
/// validity is checked.
fn still_covers(log: &Log, token: TokenHash, granted: &Scope, checked: &mut Option<TenantTree>) -> bool {
    let view = log.latest();
    let Ok(caller) = check_token(log, token) else { return false };
    if checked.as_ref().is_some_and(|tree| tree.is_current(&view.state)) {
        return true;
    }
    *checked = Some(TenantTree::of(&view.state));

    let is_deleted_descendant =
        |name: &str| granted.top() != Some(name) && log.latest().state.tenant_named(name).is_none();
    granted.names(&view.state).all(|name| caller.scope.includes(name) || is_deleted_descendant(name))
}

/// The subsystems that a handler can access once its request is authorized.
#[derive(Debug)]
pub struct Subsystems {
    pub log: Log,
    /// The address at which clients and agents reach this server.
    pub address: String,
    /// The last known client address of every server.
    pub servers: watch::Receiver<Vec<ServerAddress>>,
    pub standby_lag: LagMonitor,
    /// Start time of this process.
    pub started: Instant,
    /// When a server from before the last restore last responded, or else when this process started.
    pub former_server_seen: watch::Receiver<Instant>,
    /// See [`crate::server::Server::promotion`].
    pub promotion: CancellationToken,
    pub metrics: Registry,
    /// Path of the notification channels file.
    pub channels: Option<PathBuf>,
    pub channels_in_specs: ChannelsInSpecs,
    /// Path of the file that defines the autoscaling providers of pools.
    pub providers: Option<PathBuf>,
    /// The warning for operators while scheduled backups fail or are overdue.
    pub backup_alarm: watch::Receiver<Option<String>>,
    /// Whether unauthenticated callers have full access.
    pub insecure: bool,
    /// The tokens in this server's token files.
    pub first_tokens: Vec<TokenHash>,
    pub keys: Option<Arc<Credentials>>,
    pub vault: Option<Arc<Vault>>,
    /// Whether peers without TLS certificates are still accepted.
    pub mixed: Arc<AtomicBool>,
    /// Connects agent sessions to the leader task.
    pub connections: Connections,
    pub renewals: Renewals,
    /// Connected agents that have authenticated.
    pub known_agents: KnownAgents,
    pub token_use: TokenUse,
    pub sso: Option<Sso>,
    pub blobs: BlobStore,
    pub hub: LogHub,
    pub task_logs: TaskLogs,
    pub exec_broker: ExecBroker,
    pub usage: UsageStore,
    pub tasks: Tasks,
}
