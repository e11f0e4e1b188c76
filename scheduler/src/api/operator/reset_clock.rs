//! `Operator.ResetClock`: sets cluster time to the wall-clock time.

use berth_proto::peer::GetTime;
use berth_proto::time;
use berth_proto::v1::{self, ErrorCode};
use berth_state::State;
use berth_types::command::Command;
use futures_util::future::join_all;
use tonic::Status;

use crate::api::authorize::Authorized;
use crate::api::error_status;
use crate::clock::{self, SKEW_MAX};
use crate::raft_log::Log;

/// Maximum number of jobs listed in a reply.
const HELD_JOBS_MAX: usize = 100;

pub(super) async fn reset(admitted: &Authorized<'_>) -> Result<v1::ResetClockReply, Status> {
    let log = &admitted.server.log;
    // Wait for a leader first, so that the time in the command is fresh.
    admitted.read(false).await?;
    check_clocks_agree(log).await?;

    let from = log.clocks().cluster_time(&log.latest().state);
    let to = clock::now().wall;
    // No idempotency key is needed, because a second reset changes nothing.
    let (index, _) = admitted.write(None, Command::ResetClock(to)).await?;

    Ok(v1::ResetClockReply {
        index,
        old_time: Some(time::timestamp(from.0)),
        new_time: Some(time::timestamp(to.0)),
        held_jobs: held_jobs(&log.latest().state),
    })
}

/// Checks that a majority of the active members' wall clocks show the same time as this server's.
async fn check_clocks_agree(log: &Log) -> Result<(), Status> {
    let own = log.node().identity().member;
    let members = log.active_members();
    let agrees = async |member| {
        let theirs = if member == own {
            Some(clock::now().wall)
        } else {
            log.time_of(member, GetTime { raw: true }).await
        };
        theirs.is_some_and(|theirs| theirs.0.abs_diff(clock::now().wall.0) <= SKEW_MAX.0)
    };

    let answers = join_all(members.iter().copied().map(agrees)).await;
    let agreeing = answers.into_iter().filter(|agrees| *agrees).count();
    if agreeing > members.len() / 2 {
        return Ok(());
    }

    let message = format!(
        "cannot reset cluster time: only {agreeing} of {} servers have the same time as server {own}; \
         synchronize their clocks first",
        members.len()
    );
    Err(error_status(ErrorCode::Membership, message))
}

/// Returns the jobs whose schedules have already advanced past the cluster time, and wait for it to catch up.
fn held_jobs(state: &State) -> Vec<String> {
    let jobs = state.tables().jobs().iter().map(|(_, job)| job);
    let held = jobs.filter(|job| job.cursor.is_some_and(|cursor| cursor.last > state.time()));
    held.take(HELD_JOBS_MAX).map(|job| format!("{}/{}", state.tenant(job.tenant).name, job.name)).collect()
}
