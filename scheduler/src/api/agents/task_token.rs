//! Issues the token of an attempt whose task has `api` (`docs/design/security.md#task-tokens`).
//!
//! The secret is derived with HMAC-SHA256 (RFC 2104), so that only its hash enters the Raft log, and yet a node that asks
//! again gets the token that its task already has.

use berth_proto::bearer::{TASK_PREFIX, with_fingerprint};
use berth_state::State;
use berth_tls::Credentials;
use berth_types::assignment::API_TOKEN_SECRET;
use berth_types::command::Command;
use berth_types::id::{AttemptHandle, TokenHash};
use ring::hmac;
use tonic::Status;

use crate::api::Subsystems;
use crate::api::authorize::Authorized;

/// Separates these messages from the others that are signed with the secrets key.
const PURPOSE: &[u8] = b"berth task token\0";

/// Returns the server's credentials if tasks can have tokens, and otherwise the cause and the remedy.
pub(in crate::api) fn check_cluster<'a>(
    server: &'a Subsystems,
    state: &State,
) -> Result<&'a Credentials, &'static str> {
    // A task could leave its token out, and would then be an operator.
    if server.insecure && !state.tables().header.auth_required {
        return Err(
            "this cluster gives every caller full access, so no token would limit the task; ask an operator \
                    to run `berth operator require-auth`",
        );
    }

    let no_keys = "this cluster has no TLS certificates; ask an operator to enable TLS";
    server.keys.as_deref().ok_or(no_keys)
}

/// Returns the token of a live attempt as a named secret, or `None` if its task has no `api`.
pub(super) async fn issue(
    admitted: &Authorized<'_>,
    state: &State,
    attempt: AttemptHandle,
) -> Result<Option<(String, String)>, Status> {
    let step = state.step_of_attempt(attempt);
    if state.task_spec(step).runtime.api.is_none() {
        return Ok(None);
    }

    let refused = |cause: &str| Status::failed_precondition(format!("cannot provide `api`: {cause}"));
    let keys = check_cluster(admitted.server, state).map_err(refused)?;
    let keyring = keys.keyring();
    let key =
        keyring.secrets_key().ok_or_else(|| refused("the cluster has no encryption key for secrets"))?;

    // A restored cluster can reuse an attempt's handle, but has a new epoch.
    let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    mac.update(PURPOSE);
    mac.update(&state.tables().header.cluster_epoch.to_le_bytes());
    mac.update(&attempt.0.to_le_bytes());
    mac.update(state.run(step.run).id.to_string().as_bytes());
    let tag = mac.sign();
    let (halves, _) = tag.as_ref().as_chunks();
    let secret = format!(
        "{TASK_PREFIX}{:032x}{:032x}",
        u128::from_be_bytes(halves[0]),
        u128::from_be_bytes(halves[1])
    );

    let hash = TokenHash::of(&secret);
    if state.task_with_token(hash).is_none() {
        admitted.write(None, Command::IssueTaskToken { attempt, hash }).await?;
    }
    Ok(Some((API_TOKEN_SECRET.to_owned(), with_fingerprint(&secret, &keys.fingerprint().to_string()))))
}
