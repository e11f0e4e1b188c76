//! Renders pinned images, and explains failures on a restricted engine.

use berth_proto::convert::ProtoEnum;
use berth_proto::v1;
use berth_state::State;
use berth_types::id::AttemptHandle;
use berth_types::job_spec::SecurityOptions;
use berth_types::model::{AttemptState, ContainerRuntime, ImagePin};
use berth_types::reason::EndReason;

/// Explains [`ContainerRuntime::RestrictedEngine`] for a task with these settings. The text follows the task's name.
pub(super) fn describe_restrictions(security: &SecurityOptions) -> String {
    let user = security.user.map_or("an unprivileged user".to_owned(), |uid| format!("UID {uid}"));
    let has_privileges = security.privileged || !security.capabilities.is_empty();
    let capabilities = if has_privileges && security.user == Some(0) {
        "only the capabilities that `security` gives it"
    } else {
        "no capabilities"
    };
    let remedy = if has_privileges {
        "remove `privileged` and `capabilities` from `security`, so that a node with a sandbox can use that"
    } else {
        "run the agent as root on Linux 5.19 or later, so that the sandbox can run images (`berth node show` says what is missing)"
    };

    format!(
        "ran on the restricted engine: it had {user} in place of the image's user, another HOME and {capabilities}. To lift \
         this, {remedy}, or name the tenant in `docker_engine` in the node's policy, which amounts to root on the node"
    )
}

pub(super) fn image(name: &str, pin: &ImagePin) -> v1::ImageView {
    v1::ImageView {
        name: name.to_owned(),
        digest: pin.digest.to_string(),
        previous_digest: pin.previous.map(|digest| digest.to_string()).unwrap_or_default(),
        warning: pin.warning.clone().unwrap_or_default(),
        runtimes: pin.runtimes.iter().map(|runtime| runtime.to_proto()).collect(),
    }
}

/// Returns the digest and the runtime of an attempt. Both are unset if it has no image.
pub(super) fn digest_and_runtime(state: &State, attempt: Option<AttemptHandle>) -> (String, i32) {
    let image = attempt.and_then(|attempt| state.tables().attempt_images().get(&attempt));
    image.map(|image| (image.digest.to_string(), image.runtime.to_proto())).unwrap_or_default()
}

/// Returns true if an attempt has failed in a way that the restrictions of its runtime can cause.
pub(super) fn has_failed_restricted(state: &State, attempt: AttemptHandle) -> bool {
    let runtime = state.tables().attempt_images().get(&attempt).map(|image| image.runtime);
    if runtime != Some(ContainerRuntime::RestrictedEngine) {
        return false;
    }

    if matches!(state.last_crash(attempt), Some(EndReason::FailedExit(_) | EndReason::FailedSignal(_))) {
        return true;
    }
    let AttemptState::Ended { reason, .. } = &state.attempt(attempt).state else { return false };
    matches!(
        reason,
        EndReason::FailedExit(_)
            | EndReason::FailedSignal(_)
            | EndReason::StartFailed(_)
            | EndReason::InvalidOutput(_)
    )
}
