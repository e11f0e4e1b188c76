//! The tokens of attempts whose task has `api`. One is valid exactly while its attempt is live.

use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{AttemptHandle, TokenHash};
use berth_types::model::{Attempt, Role, Step};

use super::tables;
use crate::State;
use crate::store::Change;

impl State {
    /// Returns the step whose attempt has the token with this hash, and the token's role.
    pub fn task_with_token(&self, hash: TokenHash) -> Option<(&Step, Role)> {
        // A restored cluster does not know yet which attempts have ended.
        let attempt = *self.index.task_tokens().get(&hash).filter(|_| !self.is_frozen())?;
        let step = self.step_of_attempt(attempt);
        let is_revoked = self.tenant(self.tenant_of_step(step)).is_deleted();
        Some((step, self.task_spec(step).runtime.api.filter(|_| !is_revoked)?))
    }
}

pub(crate) fn issue_task_token(
    cx: &mut Change<'_>,
    attempt: AttemptHandle,
    hash: TokenHash,
) -> Result<Reply, Rejection> {
    let invalid = |cause: &str| Err(Rejection::Invalid(format!("cannot issue the task's token: {cause}")));
    if !cx.state.tables.attempts().get(attempt).is_some_and(Attempt::is_live) {
        return invalid("the attempt has already finished");
    }
    if cx.state.task_spec(cx.state.step_of_attempt(attempt)).runtime.api.is_none() {
        return invalid("the task has no `api`");
    }
    if cx.state.index.task_tokens().get(&hash).is_some_and(|holder| *holder != attempt) {
        return invalid("another attempt has it");
    }

    tables::task_tokens::insert(cx.state, attempt, hash);
    Ok(Reply::Done)
}
