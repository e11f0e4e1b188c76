//! Jobs and their runs, steps, tasks and attempts: admission, control flow, retries, placement and retention.

pub mod admission;
mod affinity;
pub mod assignment;
mod charges;
pub mod conditions;
pub mod control;
mod erasure;
mod groups;
mod history;
mod images;
mod index;
mod invariants;
pub(crate) mod job;
mod ledger;
mod masking;
pub mod metering;
pub mod outcomes;
pub mod outputs;
mod per_node;
mod queries;
mod queue;
mod records;
mod remote_job;
mod results;
mod retention;
mod retry;
mod rewind;
mod run;
pub mod semaphores;
mod specs;
mod successes;
mod tables;
mod task;
mod task_tokens;
pub mod templates;
#[cfg(test)]
pub(crate) mod tests;
mod values;
mod volumes;

pub use self::admission::admit::ALL_DATES;
pub use self::admission::needs::{Need, unmet_needs};
pub use self::admission::past::{depends_on_past, unmet_past};
pub use self::admission::{provides, upstream_by_timetable};
pub use self::affinity::{Affinity, Location};
pub use self::assignment::DateFormatter;
pub use self::control::awaited::{TOO_MANY_TIMES, awaited_needs};
pub use self::history::Details;
pub use self::index::{NodeAllocation, QueueKey};
pub use self::ledger::is_owed_skip;
pub use self::outcomes::join::{inherited_from, unmet_input, values_of};
pub use self::outcomes::{
    DAY_MARGIN, DateStatus, Timezone, ancestors, closes_date, date_sources, descendants, has_had_result,
    has_timetable, inherited_open_dates, jobs_waiting_for, joins_by_timetable, open_dates, outcome_for,
    required_tasks, runs_of_period, status_of, timezone_of, window_of,
};
pub use self::run::params::value_reads;
pub use self::semaphores::lasting_shortage;
pub use self::templates::check_runnable;
pub use self::templates::instances::{Forecast, forecast_instances, instance_error};

pub(crate) use self::admission::admit::{
    admit, apply_overlap_policy, dispatch_queue, end_jitter, fill_free_slots, readmit, retime,
    set_run_interval, start_run, wake_runs, wake_runs_from,
};
pub(crate) use self::admission::{WAITING_MAX, busy_cost, has_too_many_waiting, is_busy};
pub(crate) use self::affinity::volume_owners;
pub(crate) use self::charges::{check_finished_runs, check_room_for_run_of, postpone_if_full};
pub(crate) use self::control::approval::decide_approval;
pub(crate) use self::control::awaited::{check_waiters, set_awaited_times, wake_window_waiters};
pub(crate) use self::control::child::sync_child;
pub(crate) use self::control::lifecycle::{end_control_task, start_control_tasks, time_out_control_task};
pub(crate) use self::erasure::{
    abandon_killed_attempts, erase_job_record, erase_semaphore, erase_volume, stop_for_erasure,
};
pub(crate) use self::history::RunEnd;
pub(crate) use self::images::{expire_pins, new_pin, pin_image};
pub(crate) use self::invariants::{
    check_run_transition, check_runs, cursors_are_monotonic, transitions_are_legal,
};
pub(crate) use self::job::control::{
    delete_job, end_pause, pause_job, purge_deleted_job, remove_job, resolve_job,
};
pub(crate) use self::job::{continue_stopping, disable_job, register_and_start, stop_job, submit};
pub(crate) use self::ledger::{
    awaits_entry, check_ledgers, close_date, drop_date, due_dates_keep_their_identity, hold_request,
    insert_due_date, open_date, open_date_with, release_date, resume_owed_dates, update_ledger,
};
pub(crate) use self::outcomes::join::{Joined, join_by_date, latest_join_key};
pub(crate) use self::outcomes::record::{record_skip, record_skipped_outcome};
pub(crate) use self::outcomes::{
    are_tasks_done, deciding_step, has_succeeded, has_task_succeeded, is_ad_hoc, is_dated_variant,
    is_variant, params_key,
};
pub(crate) use self::per_node::check_nodes;
pub(crate) use self::records::{
    assume_succeeded, clear_alerts, discard_attempt, forget_crashes, mark_outdated, mark_released,
    mark_service_ready, raise_retry_count, record_alert, record_first_failure, record_job_health,
    renumber_attempt, set_stalls, set_target, update_schedule,
};
pub(crate) use self::results::{item_upstream_steps, upstream_steps};
pub(crate) use self::retention::{
    DETAILS_RETENTION_MIN, SUMMARY_RETENTION, compact_expired_runs, compact_run, compact_step,
    delete_summary, rearm_compaction, set_retention,
};
pub(crate) use self::retry::mark::mark_task;
pub(crate) use self::retry::{continue_retry, retry_despite_other_runs, retry_downstream, retry_run};
pub(crate) use self::rewind::{rearm_run_timeouts, rewind_job, rewind_runs};
pub(crate) use self::run::flow::{release_items, resolve_conditions};
pub(crate) use self::run::kill::{kill_attempts_of, kill_run};
pub(crate) use self::run::params::{inheritable, inherited_params};
pub(crate) use self::run::step::{open_queued_step, open_step, open_steps, open_with_size};
pub(crate) use self::run::stop::{cancel_runs, existing_runs, is_caused_by_backfill, stop_reason, sweep_run};
pub(crate) use self::run::timeout::{check_queue_timeout, times_out_at};
pub(crate) use self::run::user::{restore_user_id, set_user_ids, skip_user_id};
pub(crate) use self::run::{
    RunRequest, cancel_run, cancel_run_with_id, check_run_capacity, create_run, dated_request, request_run,
    request_run_with_id, run_id, spend_on_steps, sweep_step,
};
pub(crate) use self::semaphores::commands::{delete_semaphore, offer_permits, set_semaphore};
pub(crate) use self::specs::{intern_spec, release_spec, retain_spec};
pub(crate) use self::tables::{OwnIndexes, OwnTables};
pub(crate) use self::task::eviction::{abandon_attempts, end_steps_needing_files, stop_attempts_on};
pub(crate) use self::task::gang::{check_gang_timeout, stop_gang};
pub(crate) use self::task::placement::{allocate_attempt_handle, create_attempt, place_all, reserve_all};
pub(crate) use self::task::report::{apply_attempt_report, apply_report};
pub(crate) use self::task::{
    create_task, end_backoff, end_task, lose_attempt, may_stop, ready_task, stop_attempt,
};
pub(crate) use self::task_tokens::issue_task_token;
pub(crate) use self::templates::instances::{
    retry_instances, sync_template, sync_tenant, sync_tenant_later, tenant_to_retry,
};
pub(crate) use self::volumes::{
    check_volumes_on, delete_volume, remove_volume, replace_volume, run_using_volume, swap_volume_rank,
    transfer_volumes,
};
