//! The `Advance` command: processes all due timers except those that fire schedules, and all work queues.

use std::collections::VecDeque;

use berth_types::command::reply::Reply;
use berth_types::model::Timer;
use berth_types::time::Timestamp;

use super::erasure;
use crate::store::Change;
use crate::timers;
use crate::{cluster, notifications, runs, services, store, triggers};

/// Processes due timers, except those that fire schedules. Tenants take turns, and the timers that exceed the
/// budget stay due.
pub(super) fn advance(cx: &mut Change<'_>) -> Reply {
    let queues = timers::timers_by_tenant(cx.state, cx.now).into_iter().collect();
    // The work queues keep the entry's own budget, so that timers cannot starve them.
    cx.with_separate_budget(cx.state.limits.transitions, |cx| {
        cx.take_turns(queues, serve_timers);
    });
    cx.queues.extend(cx.state.tenants_with_work());
    Reply::Done
}

/// Processes one tenant's timers. Returns true if it stopped because the budget is exhausted.
fn serve_timers(cx: &mut Change<'_>, timers: &mut VecDeque<(Timestamp, Timer)>) -> bool {
    while let Some(&(at, timer)) = timers.front() {
        if !cx.try_spend() {
            return true;
        }
        timers.pop_front();
        // An earlier timer may have disarmed this one.
        if cx.state.tables.timers().get(&(at, timer)).is_none() {
            continue;
        }
        cx.disarm(at, timer);
        match store::gap_holding(cx.state, cx.now) {
            Some(gap) if at <= gap.to && matches!(timer, Timer::ExpireRun(_) | Timer::ExpireRequest(_)) => {
                cx.arm(gap.held_until(), timer);
            }
            Some(_) | None => handle_timer(cx, timer),
        }
    }
    false
}

fn handle_timer(cx: &mut Change<'_>, timer: Timer) {
    match timer {
        // Firing a schedule needs time zone data, so the leader computes the scheduled times and proposes
        // them as commands.
        Timer::Fire(_) | Timer::Ledger(_) => {}
        Timer::Retry(task) => runs::end_backoff(cx, task),
        Timer::Cancel(run) | Timer::Timeout(run) => runs::sweep_run(cx, run, timer),
        Timer::Kill(run) => runs::kill_attempts_of(cx, run),
        Timer::Evacuate(node) => cluster::evacuate(cx, node),
        Timer::DrainDeadline(node) => {
            // Check the current deadline, because this timer may be left over from an earlier drain.
            let deadline = cx.state.tables.nodes().get(node).and_then(|node| node.drain.as_ref()?.deadline);
            if deadline.is_some_and(|deadline| deadline <= cx.now) {
                runs::stop_attempts_on(cx, node);
            }
        }
        Timer::Start(run) => runs::end_jitter(cx, run),
        Timer::Resume(job) => runs::end_pause(cx, job),
        Timer::StopJob(job) => runs::continue_stopping(cx, job),
        Timer::CompactRun(run) => runs::compact_run(cx, run),
        Timer::ExpireRun(run) => runs::delete_summary(cx, run),
        Timer::ExpireRequest(request) => store::delete_cached_reply(cx, request),
        // This timer only makes the leader propose `Advance`, which serves the work queues.
        Timer::WorkItems => {}
        Timer::Postponed(work) => cx.enqueue_work(work.into()),
        Timer::RetryInstances(tenant) => runs::sync_tenant_later(cx, tenant),
        Timer::StopTenant { tenant, from, is_idle } => erasure::stop_work(cx, tenant, from, is_idle),
        Timer::EraseTenant(tenant) => erasure::erase_records(cx, tenant),
        Timer::Service(job) => services::reconcile_later(cx, job),
        Timer::PerNodeServices(from) => services::wake_node_dependent_services(cx, from),
        Timer::Health(attempt) => services::check_health_deadline(cx, attempt),
        Timer::EventQueue(job) => triggers::recheck_event_queue(cx, job),
        Timer::RetryStep(step) => runs::continue_retry(cx, step),
        Timer::CompactArray { step, from } => runs::compact_step(cx, step, from),
        Timer::ExpireDetails => runs::compact_expired_runs(cx),
        Timer::QueueTimeout(run) => runs::check_queue_timeout(cx, run),
        Timer::ControlTimeout(task) => runs::time_out_control_task(cx, task),
        Timer::StopGang(step) => runs::stop_gang(cx, step),
        Timer::GangTimeout { step, .. } => runs::check_gang_timeout(cx, step, timer),
        Timer::ServiceStall { run, progress, checks } => services::check_stall(cx, run, progress, checks),
        Timer::Deadline(run) => notifications::on_deadline(cx, run),
        Timer::Missing { job, logical_date } => notifications::on_missed_run(cx, job, logical_date),
    }
}
