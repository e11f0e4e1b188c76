//! Decides whether this standby may take over from a lost site, and when it may resume (`docs/design/recovery.md#promotion`).
//!
//! A *standby* is a server at a second site that replicates the log but does not vote. To *promote* it, an
//! operator has it restart as the only member of the cluster, which then starts no work until the operator
//! *resumes* it.
//!
//! A lost site cannot be told from a network partition, so the danger is that both sites serve at once. If
//! `fence_after` is set, the active site serves only while it holds a lease of that length, which the
//! standbys renew. The promoted server refuses to resume until that lease must have expired.

use std::cmp::Reverse;
use std::time::Duration;

use berth_proto::v1::{self, ErrorCode};
use berth_raft::driver::fence_wait;
use berth_raft::membership::MemberId;
use berth_state::State;
use berth_types::model::{Promotion, RestorePhase};
use berth_types::time::Millis;
use futures_util::future::join_all;
use tokio::task::spawn_blocking;
use tonic::Status;

use super::recovery::resume_plan;
use crate::api::authorize::Authorized;
use crate::api::{Subsystems, error_status};

/// Returns the time until the old site's lease has certainly expired, which is zero without `fence_after`.
///
/// The wait restarts whenever a server from before the promotion responds, because that server may be another
/// standby that has just renewed the lease.
pub(super) fn remaining_wait(server: &Subsystems, state: &State) -> Duration {
    let fence_after = awaiting_resume(state).and_then(|promotion| promotion.fence_after);
    let wait = fence_after.map_or(Duration::ZERO, |fence_after| fence_wait(fence_after.into()));
    wait.saturating_sub(server.former_server_seen.borrow().elapsed())
}

/// Returns the record of the promotion if this server has been promoted but not resumed yet.
fn awaiting_resume(state: &State) -> Option<Promotion> {
    state.restore().filter(|restore| restore.phase == RestorePhase::Waiting)?.promotion
}

/// Previews the promotion of this standby, and what resuming would then do.
pub(super) async fn plan(
    admitted: &Authorized<'_>,
    catch_up: bool,
) -> Result<v1::PlanPromotionReply, Status> {
    let Subsystems { log, .. } = admitted.server;
    let view = log.latest();
    let reply = v1::PlanPromotionReply {
        member_id: log.node().identity().member,
        promoted: awaiting_resume(&view.state).is_some(),
        ..v1::PlanPromotionReply::default()
    };
    if reply.promoted {
        return Ok(reply);
    }

    let unreachable_standbys = check(admitted).await?;
    let fence_after = log.node().status().borrow().membership.fence_after();
    let now = log.time().time;
    let forecast = move || {
        let epoch = view.state.tables().header.cluster_epoch + 1;
        let state = view.state.clone().promoted(epoch, fence_after.map(Millis::from));
        resume_plan(&state, now, catch_up, fence_after.map_or(Duration::ZERO, fence_wait))
    };

    let stopping = |_| error_status(ErrorCode::NoLeader, "this server is shutting down");
    let plan = spawn_blocking(forecast).await.map_err(stopping)?;
    Ok(v1::PlanPromotionReply { unreachable_standbys, plan, ..reply })
}

/// Asks this server to restart as the only member of a new epoch, unless it has been promoted already.
pub(super) async fn start(admitted: &Authorized<'_>, request: v1::PromoteRequest) -> Result<(), Status> {
    let Subsystems { log, promotion, .. } = admitted.server;
    if request.member_id != log.node().identity().member {
        return Err(refuse(&format!("this server's ID is not {}", request.member_id)));
    }
    if awaiting_resume(&log.latest().state).is_some() {
        return Ok(());
    }

    let unreachable_standbys = check(admitted).await?;
    if !request.force
        && let Some(id) = unreachable_standbys.first()
    {
        return Err(refuse(&format!(
            "standby {id} does not respond, and may have a longer log or keep the other site serving; start it, or \
             make sure that it stays down and pass --without-unreachable"
        )));
    }

    // Without a leader, there can be no audit event until the resume.
    tracing::warn!(by = admitted.subject(), "promoting this standby");

    // Cancelling this token signals the process to stop the server and carry out the promotion.
    promotion.cancel();
    Ok(())
}

/// Checks that the other site is silent, and that this member has the longest log of its own site. Returns the
/// members of its own site that do not respond.
async fn check(admitted: &Authorized<'_>) -> Result<Vec<MemberId>, Status> {
    let Subsystems { log, keys, .. } = admitted.server;
    let own = log.node().identity().member;
    let membership = log.node().status().borrow().membership.clone();

    if !membership.may_take_over(own) {
        return Err(refuse(&format!(
            "server {own} is not a standby, or is still joining; run the command on a standby's host, or use \
             `berth operator standby switch-over` while both sites are running"
        )));
    }
    let is_mixed = keys.as_ref().map(|keys| keys.is_mixed()).transpose();
    if is_mixed.map_err(|error| refuse(&error.to_string()))?.unwrap_or(true) {
        return Err(refuse(
            "servers without TLS certificates cannot be fenced; shut down all servers, and run `berth operator \
             recover` on a standby's host",
        ));
    }

    // Ask every member for its last log entry. `None` means that the member did not respond.
    let ends = join_all(log.members().into_iter().map(async |id| (id, log.log_end_of(id).await))).await;
    let (mut site, other_site): (Vec<_>, Vec<_>) =
        ends.into_iter().partition(|(id, _)| membership.is_standby(*id) == membership.is_standby(own));
    if let Some((id, _)) = other_site.iter().find(|(_, end)| end.is_some()) {
        return Err(refuse(&format!(
            "server {id} at the other site still responds; use `berth operator standby switch-over`, or shut it down"
        )));
    }

    let responding = site.iter().filter(|(id, end)| end.is_some() && membership.is_voter(*id)).count();
    if responding > membership.voters().count() / 2 {
        return Err(refuse(
            "a majority of the voters is at this site, which can continue without data loss; see `berth operator \
             members`, and the guide to standby sites for an interrupted switchover",
        ));
    }

    site.retain(|(id, _)| membership.may_take_over(*id));

    // The most up-to-date log wins, and among equal logs the lowest ID. All standbys apply this rule, so
    // concurrent requests cannot promote two of them.
    let longest = site.iter().max_by_key(|(id, end)| (end.map(|end| (end.term, end.index)), Reverse(*id)));
    if let Some(&(id, _)) = longest.filter(|(id, _)| *id != own) {
        let address = log.address_of(id).await.unwrap_or_default();
        return Err(refuse(&format!(
            "standby {id} at {address} is next in line; run the command on its host"
        )));
    }

    Ok(site.into_iter().filter(|(_, end)| end.is_none()).map(|(id, _)| id).collect())
}

fn refuse(reason: &str) -> Status {
    error_status(ErrorCode::Membership, format!("cannot promote a standby: {reason}"))
}
