//! Applies the commands that change tokens and the audit log in the replicated state, which stores only a token's hash.
//!
//! Tokens form trees. A token's *parent* is the token with which it was created. A child can neither outlive
//! its parent nor cover more tenants, and is by default revoked with it. A thief therefore cannot keep access
//! by creating further tokens.

mod tokens;

use std::collections::BTreeSet;

use berth_types::command::TokenSpec;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{TenantHandle, TokenHash};
use berth_types::model::{AuditEvent, AuditEventKind, AuditRecord, JoinTerms, Role, Token};
use berth_types::name::NameKind;
use berth_types::time::Timestamp;

use super::nodes::identity::check_binding;
use super::tables;
use crate::store::{Change, Holder, SharedResource};
use crate::{State, store};

/// Actor name recorded for requests from root on a server's host.
const ROOT: &str = "root";
/// Maximum number of cluster-wide tokens. Tenants' tokens do not count toward it.
const CLUSTER_TOKENS_MAX: u64 = 10_000;
/// Maximum number of single sign-on tokens per user. A further sign-in revokes the oldest one.
const TOKENS_PER_USER_MAX: usize = 16;

pub(crate) fn create_token(cx: &mut Change<'_>, spec: TokenSpec) -> Result<Reply, Rejection> {
    if !NameKind::Object.is_valid(&spec.name) {
        return Err(Rejection::Invalid(format!("invalid token name: expected {}", NameKind::Object.rule())));
    }
    if spec.tenant.is_empty() && spec.name == ROOT {
        return Err(Rejection::Invalid(format!(
            "token name `{ROOT}` is reserved for the superuser on a server's host"
        )));
    }

    let tenant = token_tenant(cx, &spec.tenant)?;
    spec.role.check_scope(tenant.is_some()).map_err(Rejection::Invalid)?;
    if spec.role != Role::Node && spec.join != JoinTerms::default() {
        return Err(Rejection::Invalid("only an agent join token can name or bind a node".into()));
    }
    check_binding(cx, spec.join.binding.as_ref())?;
    check_within_parent(cx, &spec, tenant)?;
    let expires = token_expiry(cx, &spec)?;

    remove_expired_tokens(cx);
    if cx.state.token_named(tenant, &spec.name).is_some() {
        return Err(Rejection::InUse(format!(
            "token `{}` already exists; run `berth token revoke` to remove it",
            cx.state.token_name(tenant, &spec.name)
        )));
    }
    check_room_for_token(cx, tenant)?;
    if cx.state.tables.tokens().get(&spec.hash).is_some() {
        return Err(Rejection::Invalid("another token already has the same secret value".into()));
    }

    let token = Token {
        name: spec.name,
        role: spec.role,
        tenant,
        created: cx.now,
        expires,
        by: cx.actor.clone(),
        join: spec.join,
        parent: spec.parent,
        last_used: None,
        user: spec.user.clone(),
        former_issuers: Vec::new(),
    };
    tables::tokens::insert(cx.state, spec.hash, token);

    if let Some(user) = &spec.user {
        revoke_oldest_sign_in(cx, user, spec.hash);
    }
    Ok(Reply::Done)
}

/// Checks that a token reaches no further than its parent. Tenants may have changed since the request was authorized.
fn check_within_parent(
    cx: &Change<'_>,
    spec: &TokenSpec,
    tenant: Option<TenantHandle>,
) -> Result<(), Rejection> {
    let parent = spec.parent.and_then(|hash| cx.state.tables.tokens().get(&hash));
    let Some(top) = parent.and_then(|parent| parent.tenant) else { return Ok(()) };

    if tenant.is_some_and(|tenant| cx.state.index.quotas.is_within(tenant, Some(top))) {
        return Ok(());
    }
    Err(Rejection::Denied("cannot create the token: it would reach further than your own".into()))
}

fn check_room_for_token(cx: &Change<'_>, tenant: Option<TenantHandle>) -> Result<(), Rejection> {
    if let Some(tenant) = tenant {
        return store::check_share(cx.state, tenant, SharedResource::Tokens, 1);
    }

    // The ledger counts only tenants' tokens, so the remainder is cluster-wide.
    let all = cx.state.tables.tokens().len() as u64;
    if all.saturating_sub(cx.state.index.ledger.tokens.total()) >= CLUSTER_TOKENS_MAX {
        return Err(Rejection::Full { what: "cluster-wide tokens".into(), limit: CLUSTER_TOKENS_MAX });
    }
    Ok(())
}

/// Returns when a new token expires, which is never later than its parent.
fn token_expiry(cx: &Change<'_>, spec: &TokenSpec) -> Result<Option<Timestamp>, Rejection> {
    let requested = spec.lifetime.map(|lifetime| cx.now + lifetime);
    let Some(parent) = spec.parent else { return Ok(requested) };

    let parent = cx.state.tables.tokens().get(&parent);
    let Some(parent) = parent.filter(|parent| parent.expires.is_none_or(|at| at > cx.now)) else {
        return Err(Rejection::Invalid(
            "cannot create the token: your own token has expired or was revoked".into(),
        ));
    };

    match (requested, parent.expires) {
        (Some(requested), Some(limit)) if requested > limit => Err(Rejection::Invalid(format!(
            "cannot create the token: it would outlive your own, which expires at {}; choose a shorter \
                 lifetime, or none to let both expire together",
            limit.rfc3339()
        ))),
        (requested, limit) => Ok(requested.or(limit)),
    }
}

/// Keeps a user who has just received the token `new` within [`TOKENS_PER_USER_MAX`].
fn revoke_oldest_sign_in(cx: &mut Change<'_>, user: &str, new: TokenHash) {
    let mut others = cx.state.index.sign_ins_of(user);
    others.retain(|hash| *hash != new);
    if others.len() >= TOKENS_PER_USER_MAX {
        remove_token_tree(cx, others[0]);
    }
}

pub(crate) fn revoke_token_tree(cx: &mut Change<'_>, tenant: &str, name: &str) -> Result<Reply, Rejection> {
    let hash = resolve_token(cx, tenant, name)?;
    remove_token_tree(cx, hash);
    Ok(Reply::Done)
}

/// Revokes one token. Its children pass to its parent, so they can still be revoked with that.
pub(crate) fn revoke_token_only(cx: &mut Change<'_>, tenant: &str, name: &str) -> Result<Reply, Rejection> {
    let hash = resolve_token(cx, tenant, name)?;
    let Some(revoked) = tables::tokens::remove(cx.state, &hash) else { return Ok(Reply::Done) };

    // A move must still find the tokens that come from a former ancestor.
    let mut issuers = BTreeSet::new();
    if !cx.state.is_at_level_1() {
        issuers.extend(issuers_of(cx.state, &revoked).chain(revoked.tenant));
    }

    for child in cx.state.index.tokens_created_by(hash) {
        if let Some(token) = tables::tokens::remove(cx.state, &child) {
            let all: BTreeSet<TenantHandle> = issuers.iter().chain(&token.former_issuers).copied().collect();
            let token = Token { parent: revoked.parent, former_issuers: all.into_iter().collect(), ..token };
            tables::tokens::insert(cx.state, child, token);
        }
    }
    Ok(Reply::Done)
}

pub(crate) fn record_token_use(cx: &mut Change<'_>, tokens: &[TokenHash]) -> Reply {
    for hash in tokens {
        tables::tokens::update(cx.state, hash, |token| token.last_used = Some(cx.now));
    }
    Reply::Done
}

fn resolve_token(cx: &Change<'_>, tenant: &str, name: &str) -> Result<TokenHash, Rejection> {
    let found = cx.state.token_named(token_tenant(cx, tenant)?, name);
    found.map(|(hash, _)| hash).ok_or_else(|| Rejection::UnknownToken(name.to_owned()))
}

fn remove_token_tree(cx: &mut Change<'_>, root: TokenHash) {
    for hash in cx.state.token_descendants(root).into_iter().chain([root]) {
        tables::tokens::remove(cx.state, &hash);
    }
}

/// Revokes one of a deleted tenant's tokens, and those that were created with it. Returns false if it has none.
pub(crate) fn erase_token(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    let Some(hash) = cx.state.index.tokens_of(tenant).next() else { return false };

    let before = cx.state.tables.tokens().len();
    remove_token_tree(cx, hash);
    cx.spend_saturating(before - cx.state.tables.tokens().len());
    true
}

/// Revokes the tokens that were created from a tenant which is no longer above theirs, and those that they have created.
pub(super) fn revoke_tokens_of_former_ancestors(cx: &mut Change<'_>) {
    let state = &*cx.state;
    let is_out_of_reach = |token: &Token| {
        let is_outside = |top| token.tenant.is_some_and(|own| !state.index.quotas.is_within(own, Some(top)));
        issuers_of(state, token).any(is_outside)
    };
    let tokens = state.tables.tokens().iter().filter(|(_, token)| is_out_of_reach(token));
    let revoked = Vec::from_iter(tokens.map(|(hash, _)| *hash));

    cx.spend_on_reads(cx.state.tables.tokens().len());
    for hash in revoked {
        remove_token_tree(cx, hash);
    }
}

/// Returns the tenants of a token's parent and of its revoked issuers. Of one revoked at level 1, only `by` is left.
fn issuers_of(state: &State, token: &Token) -> impl Iterator<Item = TenantHandle> {
    let of_parent = token.parent.and_then(|parent| state.tables.tokens().get(&parent)?.tenant);
    let of_creator = token.by.split_once('/').and_then(|(tenant, _)| state.tenant_named(tenant));
    of_parent.into_iter().chain(of_creator).chain(token.former_issuers.iter().copied())
}

pub(crate) fn require_auth(cx: &mut Change<'_>) -> Reply {
    cx.state.tables.header.auth_required = true;
    Reply::Done
}

/// Resolves a token's tenant. An empty name means a cluster-wide token.
fn token_tenant(cx: &Change<'_>, tenant: &str) -> Result<Option<TenantHandle>, Rejection> {
    if tenant.is_empty() {
        return Ok(None);
    }
    cx.state.resolve_tenant(tenant).map(Some)
}

fn remove_expired_tokens(cx: &mut Change<'_>) {
    let now = cx.state.retention_time(cx.now);
    for hash in cx.state.index.tokens_expired_at(now) {
        tables::tokens::remove(cx.state, &hash);
    }
}

/// Appends an audit event. If the log of its kind is full, the payer that holds the most loses its oldest events.
///
/// The payer is the party to whom the event's size is charged. Evicting by payer keeps one busy tenant from
/// pushing out the audit history of the others.
pub(crate) fn record_audit_event(
    cx: &mut Change<'_>,
    mut audit_event: AuditEvent,
    from: String,
    payer: Holder,
) {
    let kind = audit_event.kind;
    let id_of = |name: &str| cx.state.name_holder(name).map(|tenant| cx.state.tenant(tenant).id);
    let tenant_id = id_of(&audit_event.tenant);
    for part in &mut audit_event.parts {
        part.tenant_id = id_of(&part.tenant);
    }
    let record = AuditRecord { at: cx.now, by: cx.actor.clone(), from, audit_event, tenant_id, payer };

    macro_rules! append {
        ($log:ident, $account:ident) => {{
            tables::$log::insert(cx.state, cx.entry.index, record);
            while let Some(oldest) = cx.state.index.ledger.$account.victim(cx.state.limits.audit_bytes) {
                tables::$log::remove(cx.state, &oldest);
            }
        }};
    }
    match kind {
        AuditEventKind::Rule => append!(admin_audit_log, admin_audit),
        AuditEventKind::Work => append!(job_audit_log, job_audit),
        AuditEventKind::Run => append!(run_audit_log, run_audit),
        AuditEventKind::Rejection => append!(rejection_audit_log, rejection_audit),
    }
}
