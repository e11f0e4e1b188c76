//! `Operator.Standbys` and `Operator.SwitchOver` (`docs/design/recovery.md#standby-site`).

use std::collections::BTreeSet;

use berth_proto::time;
use berth_proto::v1::{self, ErrorCode};
use berth_raft::driver::ChangeRequest;
use berth_raft::membership::MemberId;
use berth_types::time::Millis;
use tonic::Status;

use crate::api::authorize::Authorized;
use crate::api::{Subsystems, error_status, require_leader};
use crate::raft_log::audit::audit_event;

pub(super) async fn list(server: &Subsystems) -> v1::StandbysReply {
    let membership = server.log.membership();
    let standbys = server.standby_lag.standbys().await;
    v1::StandbysReply {
        standbys,
        active: membership.active().collect(),
        switching_over: membership.is_switching_over(),
        fence_after: membership.fence_after().map(|duration| time::duration(Millis::from(duration).0)),
    }
}

/// Starts a switchover unless it has already started, and reports what it is waiting for.
pub(super) async fn switch_over(
    admitted: &Authorized<'_>,
    request: v1::SwitchOverRequest,
) -> Result<v1::SwitchOverReply, Status> {
    let server = admitted.server;
    let log = &server.log;
    require_leader(log).await?;

    let to: BTreeSet<MemberId> = request.to.into_iter().collect();
    let is_started = log.membership().active().eq(to.iter().copied());
    if !is_started {
        if request.progress_token.is_some() {
            let message = "cannot follow the switchover: the servers of the active site have changed since it \
                           started; see `berth operator members`";
            return Err(error_status(ErrorCode::Membership, message));
        }

        server.change_membership(ChangeRequest::SwitchOver { to: to.clone() }).await?;
        let target: Vec<String> = to.iter().map(MemberId::to_string).collect();
        admitted.audit_completed(audit_event("", "start switchover", &target.join(","), [])).await;
    }

    Ok(progress(server, &to, request.progress_token.unwrap_or(0)).await)
}

/// The token is 0 until the votes have moved, and then the log index at which that was first seen. Later blobs are
/// written to the new voters, so only the earlier ones have to be awaited.
async fn progress(server: &Subsystems, to: &BTreeSet<MemberId>, token: u64) -> v1::SwitchOverReply {
    let reply = |waiting_for, progress_token| v1::SwitchOverReply { waiting_for, progress_token };
    let membership = server.log.membership();
    if let Some(id) = to.iter().find(|id| !membership.is_voter(**id)) {
        return reply(format!("server {id} to become a voter"), 0);
    }
    if membership.is_switching_over() {
        return reply("the former voters to become standbys".to_owned(), 0);
    }

    let index = if token == 0 { server.log.latest().applied.index } else { token };
    for &id in to {
        let report = server.standby_lag.report_of(id).await;
        if report.is_none_or(|report| report.blob_index < index) {
            return reply(format!("server {id} to copy all blobs"), index);
        }
    }

    reply(String::new(), index)
}
