//! Definitions of all spec fields, with their types, defaults and documentation. Spec defaults are defined
//! only here.

mod builtin;
pub(crate) mod transfer;
mod control;
mod data;
mod defaults;
mod duckdb;
mod program;
mod python;
pub(crate) mod service;
mod task;

use crate::reader::Spanned;
use crate::reader::object::{Layout, Object, object};
use crate::shape::collection::OneOrMore;
use crate::shape::control::Semaphores;
use crate::shape::data::{InputShape, OutputShape, WindowShape};
use crate::shape::job::{ApiVersion, Kind, Labels, NotifyList, Params, TaskList};
use crate::shape::schedule::{
    AfterShape, BusinessDaysShape, CatchUpShape, ConcurrencyShape, DateTime, DayPosition, DeadlineShape,
    Expression, Interval, RunCount, ScheduleShape, Upstream,
};
use crate::shape::service::ServiceList;
use crate::shape::template::TemplateText;
use crate::shape::tenancy::{TenancyShape, TenantParams};
use crate::shape::text::{
    DialectWord, DstWord, Flag, FreeText, JoinWord, MissedWord, Name, OccasionWord, OverlapWord, ParamType,
    RollWord, StaleWord, UponWord,
};
use crate::shape::value::{Literal, ParamDefault};
use crate::shape::{integer, millis};

pub(crate) use builtin::{ConditionFields, RemoteFields, SqlFields, WaitFields};
pub(crate) use control::{ApprovalFields, AwaitedRunFields, ChildJobFields, MessageFields, recipients};
pub(crate) use data::{EventsFields, InputFields, OutputFields, WindowFields};
pub(crate) use defaults::DefaultsFields;
pub(crate) use duckdb::DuckDbFields;
pub(crate) use program::{ContainerFields, ExecFields, FakeFields, FileFields, RightsFields, VolumeFields};
pub(crate) use python::{IndexFields, PythonFields};
pub(crate) use task::{
    BackoffFields, ResourceFields, RetryFields, SpreadFields, StopAfterFields, TaskFields, delay_bounds,
};

/// A timeout, from 1 ms to 366 days.
pub(crate) type Timeout = millis!(TIMEOUT);

object! {
    /// A job defines which tasks to run, when to run them, and for which tenant.
    JobFields, "the job" {
        /// Spec format version: `berth/v1`.
        required api_version as "apiVersion": ApiVersion, in Service, aka "version", aka "api";
        /// Document type: `Job` runs to completion, and `Service` runs until it is stopped.
        required kind: Kind, in Service, aka "type";
        /// Job name, unique within the tenant.
        required name: Name, in Service, aka "job", aka "id", aka "metadata";
        /// Tenant that owns the job. Runs count against its quota.
        optional tenant: Name = "default", in Service, aka "namespace", aka "project", aka "user";
        /// Makes the job a template: it does not run itself, and each direct child of `tenant` gets an instance that
        /// runs with the child's own quota, connections and secrets. Either `true`, or a map with values per tenant.
        optional for_each_tenant: TenancyShape, aka "per_tenant", aka "children";
        /// What the job does. It is shown in the CLI and the web UI.
        optional description: FreeText, in Service, aka "doc", aka "doc_md", aka "summary";
        /// Person or team to contact about the job. It grants no access.
        optional owner: FreeText, in Service, aka "owners", aka "maintainer", aka "contact";
        /// Up to 32 labels, such as `{ team: data }`. Commands select jobs and their runs with `-l team=data`.
        optional labels: Labels, in Service, aka "tags", aka "annotations";
        /// Priority from 0 to 100. Within a tenant, higher priorities are scheduled first.
        optional priority: integer!(PRIORITY) = "50", in Service, aka "prio", aka "nice";
        /// Starts runs on a schedule: a cron expression such as `"0 2 * * *"`, or a map. Without a schedule or another
        /// trigger, the job runs only on demand.
        optional schedule: ScheduleShape, aka "trigger", aka "triggers", aka "when";
        /// Maximum number of runs in progress: a number, `unlimited`, or a map that also says what happens to a
        /// scheduled time at the limit, such as `{ limit: 1, overlap: buffer_all }`.
        optional concurrency: ConcurrencyShape, aka "max_active_runs", aka "max_parallel", aka "max_runs",
            aka "parallelism", aka "concurrencypolicy";
        /// Semaphores that each run holds from its start until it has finished: `[deploy]`, or `{ deploy: 2 }` for
        /// several permits. Unlike `concurrency`, they limit the runs of several jobs together.
        optional semaphores: Semaphores, aka "synchronization", aka "mutex", aka "lock", aka "pool";
        /// Channel or list of channels to notify when the job starts failing and when it recovers. Defaults
        /// to the tenant's channels. Use `[]` to disable notifications.
        optional notify: NotifyList, in Service, aka "notifications", aka "alerts", aka "email", aka "mailto";
        /// Maximum duration of a run. When it expires, the running `tasks` are stopped and the run fails. No
        /// limit by default.
        optional timeout: Timeout, aka "run_timeout", aka "max_runtime", aka "time_limit", aka "dagrun_timeout";
        /// Maximum time a run may wait for its first task to be placed on a node. A run that exceeds it
        /// fails. No limit by default. It also limits how long `services` may run while no task can be placed, which
        /// is `1h` by default.
        optional queue_timeout: Timeout, aka "pending_timeout", aka "start_timeout", aka "wait_timeout";
        /// Maximum time for each task that runs after the run was cancelled or exceeded its `timeout`, such
        /// as a `finally` task. It includes retries and the wait for capacity. Defaults to `1h`.
        optional cleanup_timeout: Timeout, aka "finally_timeout", aka "cancel_timeout";
        /// Deadline (SLA) for a run to succeed, measured from its scheduled time. A missed deadline sends a
        /// `late` or `never_started` notification. `{ after: 2h, cancel: true }` also cancels the run.
        optional deadline: DeadlineShape, aka "sla", aka "due";
        /// Upstream jobs in the same tenant. This job starts automatically when they succeed. Either one or
        /// more of `JOB` or `JOB.TASK`, or a map that also specifies how their runs are matched.
        optional after: AfterShape, aka "depends_on", aka "parents", aka "follows", aka "needs";
        /// Holds each run until the run for the previous logical date has succeeded, also in backfills. The schedule
        /// then defaults to `catch_up: all`, so that no date is skipped.
        optional depends_on_past: Flag = "false", aka "after_previous", aka "wait_for_downstream";
        /// Starts the job when files or other events arrive. The run receives its events in
        /// `${params.events}`, one per line.
        optional events: EventsFields, aka "event", aka "on_event", aka "on", aka "watch";
        /// Datasets that a run reads, as URIs with a time placeholder like `${window:%Y/%m/%d/%H}`. The run
        /// waits until they exist. If another job writes one of them, the two jobs are linked in the lineage
        /// graph.
        /// This field is unstable: a later version may change or remove it, with an upgrade step in the changelog.
        optional inputs: OneOrMore<InputShape>, aka "input", aka "reads", aka "inlets";
        /// Datasets that a run writes, in the same format as `inputs`.
        /// This field is unstable: a later version may change or remove it, with an upgrade step in the changelog.
        optional outputs: OneOrMore<OutputShape>, aka "output", aka "writes", aka "outlets";
        /// Time partition that one run materializes: `minute`, `hour`, `day` or `month`, or `none` if each run
        /// replaces all of the data. Inferred from the URIs by default.
        /// This field is unstable: a later version may change or remove it, with an upgrade step in the changelog.
        optional window: WindowShape, aka "partition", aka "partitions";
        /// What to do when an input of an already materialized time window is rewritten. `mark` marks the
        /// window stale until it is repaired. `rebuild` rebuilds it automatically. The default is `mark`, except for a job
        /// without time windows that only its inputs start.
        /// This field is unstable: a later version may change or remove it, with an upgrade step in the changelog.
        optional on_stale: StaleWord, aka "stale", aka "rebuild";
        /// Named parameters that can be set when a run is started. Available as `${params.NAME}` in templates
        /// and as `BERTH_PARAM_NAME` in the task's environment. A run that `after` starts inherits the values that
        /// its upstream runs were given for parameters of the same name.
        optional params: Params, aka "parameters", aka "args", aka "arguments";
        /// Values for the tasks that do not set a field themselves.
        optional defaults: DefaultsFields, aka "default_args", aka "templatedefaults", aka "task_defaults";
        /// Up to 32 services that live as long as a run needs them, such as a scratch database. A task with
        /// `after: [NAME]` starts once the service is ready. The service stops when the `tasks` downstream of it have finished.
        /// This field is unstable: a later version may change or remove it, with an upgrade step in the changelog.
        optional services: ServiceList, aka "sidecars";
        /// The tasks that make up a run.
        required tasks: TaskList, aka "steps", aka "task", aka "jobs", aka "taskgroups", aka "spec";
        /// Tasks that run after all of `tasks` have finished, if at least one failed. To start a different
        /// job on failure, set `after: { jobs: [this], on: failed }` in that job.
        optional on_failure: TaskList, aka "on_error", aka "rollback", aka "catch";
        /// Tasks that run after all other tasks have finished, even if the run failed, timed out or was
        /// cancelled. `BERTH_RUN_OUTCOME` tells them which. They do not run if the run is cancelled before
        /// any task was placed, or with `--skip-finally`.
        optional finally: TaskList, aka "always", aka "cleanup", aka "teardown", aka "after_all";
    }
}

object! {
    /// Which child tenants get an instance of the job, and with which values.
    ForEachTenantFields, "for_each_tenant" {
        /// Values that replace the defaults of the job's parameters, by tenant: `{ acme: { region: eu } }`. A child
        /// that is not listed gets the defaults.
        optional params: TenantParams, aka "values", aka "parameters", aka "overrides";
        /// Child tenants that get no instance.
        optional except: Vec<Spanned<Name>>, aka "exclude", aka "skip";
    }
}

object! {
    /// Dependencies on upstream jobs.
    AfterFields, "after" {
        /// Names of the upstream jobs. `JOB.TASK` depends on one task instead of the whole run.
        required jobs: Vec<Spanned<Upstream>>, aka "job", aka "names";
        /// How successful upstream runs are matched. `same_run` matches daily jobs by day, and others by
        /// logical date.
        /// `latest` matches the latest run of each job, and never reuses a run. `window` waits for all
        /// upstream runs between two consecutive scheduled times of this job. Defaults to `window` if this
        /// job has a schedule, and to `same_run` otherwise.
        optional join: JoinWord, aka "mode";
        /// Upstream result that starts this job: `succeeded`, `failed` or `ended` (any result). `join`
        /// applies only to `succeeded`. With the other values, every matching upstream run starts this job.
        optional on: UponWord = "succeeded", aka "when", aka "if", aka "trigger";
        /// With `join: window`, do not wait for upstream scheduled times that never got a run, such as those
        /// skipped because of overlap. Upstream runs that failed still block this job.
        optional allow_gaps: Flag = "false", aka "gaps", aka "allow_missing";
    }
}

object! {
    /// A job parameter.
    ParamFields, "parameter" {
        /// Value type: `text`, `integer`, `float`, `bool` (`true` or `false`), `date` (`2026-01-31`), `timestamp`
        /// (`2026-01-31T02:00:00Z`), `choice` (one of `options`), `list` (a JSON array) or `json`.
        optional kind as "type": ParamType = "text", aka "kind";
        /// Value used when a run does not supply one. May reference run variables, except for a choice, a list
        /// or the `count` of a task. A parameter without a default is required.
        optional default: ParamDefault, with Variables, aka "value";
        /// Allowed values of a `choice`, or of the items of a `list`.
        optional options: OneOrMore<Literal>, aka "enum", aka "choices", aka "values";
        /// Human-readable description.
        optional description: FreeText, aka "help", aka "doc";
    }
}

object! {
    /// Times at which a job starts automatically: the union of `every`, `at`, `cron` and `iso`.
    /// Each accepts a single value or a list.
    ScheduleFields, "schedule" {
        /// Fixed interval of at least `1s`, aligned to the Unix epoch whatever the `timezone`.
        optional every: OneOrMore<Interval>, aka "interval", aka "period";
        /// A single point in time, as an RFC 3339 timestamp.
        optional at: OneOrMore<DateTime>, aka "once", aka "time", aka "date";
        /// Cron expression, such as `"0 2 * * *"`.
        optional cron: OneOrMore<Expression>, aka "crontab";
        /// Syntax of this schedule's cron expressions: `unix`, or `quartz` (leading seconds field, Sunday is
        /// 1).
        optional dialect: DialectWord = "unix";
        /// ISO 8601 repeating interval, such as `R/2026-01-31T02:00:00/P1M`.
        optional iso: OneOrMore<Expression>, aka "iso8601", aka "repeat";
        /// Exclusions. A scheduled time is skipped if it also matches one of these patterns.
        optional except: ExceptFields, aka "exclude", aka "exclusions", aka "without";
        /// Restricts the schedule to business days. Either the name of a calendar from `berth calendar list`, or a
        /// map that also selects days of the month or moves runs off other days.
        optional business_days: BusinessDaysShape, aka "holidays", aka "working_days", aka "workdays";
        /// Time zone of the patterns, such as `Europe/Berlin`. By default, patterns use UTC and an ISO 8601
        /// interval uses its own offset.
        optional timezone: FreeText, aka "tz", aka "zone", aka "time_zone";
        /// Handling of daylight saving time (DST) transitions. `vixie` runs a job with a fixed time of day
        /// exactly once per day, even if that time is skipped or repeated. `literal` runs it whenever the
        /// wall clock matches.
        optional dst: DstWord = "vixie", aka "daylight_saving";
        /// Start of the schedule. Earlier times are ignored.
        optional not_before: DateTime, aka "start", aka "start_date", aka "from";
        /// End of the schedule. Later times are ignored.
        optional not_after: DateTime, aka "end", aka "end_date", aka "until";
        /// Ends the schedule after this many scheduled times.
        optional count: integer!(SCHEDULED_TIMES), aka "times", aka "limit", aka "repetitions";
        /// Maximum delay added to the start of each run, so that jobs with the same schedule do not all start
        /// simultaneously. Each job gets a fixed fraction of this duration, or of the time until its next
        /// scheduled time if that is shorter.
        optional jitter: millis!(JITTER) = "0s", aka "splay", aka "spread", aka "random_delay",
            aka "randomizeddelaysec";
        /// Handling of scheduled times that were missed while the servers were down. `latest` runs only the
        /// newest one. `skip` runs the newest one only if it is at most five minutes late. `all` runs all from
        /// the last 24 hours, oldest first. Change the limits with `{ policy: all, window: 7d, max: 1000 }`.
        /// Defaults to `all` for a job that is partitioned into time windows.
        optional catch_up: CatchUpShape = "latest", aka "catchup", aka "missed";
    }
}

object! {
    /// How many runs of a job may be in progress. Other runs wait for their turn.
    ConcurrencyFields, "concurrency" {
        /// A number, or `unlimited`. It counts all runs, whatever started them. The default is 1 for a job with a
        /// schedule, 8 if a job has time windows and is started by a schedule or its inputs, and otherwise `unlimited`.
        /// A default does not count backfills and repairs, which have their own `--max-parallel`.
        optional limit: RunCount, aka "max", aka "max_active_runs";
        /// What happens to a scheduled time that is due while `limit` runs are in progress, not counting backfills and
        /// repairs. `skip` skips it. `buffer_one` queues one run, and `buffer_all` every run. `cancel_other` cancels the
        /// earlier runs. The default is `buffer_all` if the job runs at most daily, if each time has its own window or date
        /// value, and with `catch_up: all`. Otherwise it is `skip`.
        optional overlap: OverlapWord, aka "policy";
    }
}

object! {
    /// Times excluded from a schedule. As in `schedule`, each field accepts a single value or a list.
    ExceptFields, "except" {
        /// Excludes every multiple of this interval.
        optional every: OneOrMore<Interval>, aka "interval", aka "period";
        /// A single timestamp.
        optional at: OneOrMore<DateTime>, aka "time", aka "date";
        /// Cron expression. For example, `"* * 24 12 *"` excludes every minute of December 24.
        optional cron: OneOrMore<Expression>, aka "crontab";
        /// ISO 8601 repeating interval.
        optional iso: OneOrMore<Expression>, aka "iso8601", aka "repeat";
    }
}

object! {
    /// Restricts a schedule to business days. Days begin at midnight in the schedule's `timezone`.
    BusinessDaysFields, "business_days" {
        /// Name of one of the tenant's calendars. By default, business days are Monday to Friday.
        optional calendar: Name, aka "name";
        /// Keeps only these business days of each month. `[1, 4]` is the first and the fourth, and `-1` the last.
        optional of_month: OneOrMore<DayPosition>, aka "nth", aka "day", aka "days";
        /// Handling of a scheduled time that is not on a business day. `skip` drops it. `next` and `previous` move
        /// it to the same time of day on the next or the previous business day.
        optional roll: RollWord = "skip", aka "on_holiday", aka "move", aka "adjust";
    }
}

object! {
    /// Catch-up policy for scheduled times that were missed while the servers were down.
    CatchUpFields, "catch_up" {
        /// Missed times to run: `latest`, `all`, or `skip` for none unless the newest is only slightly late.
        required policy: MissedWord, aka "missed", aka "mode";
        /// How late a scheduled time may be and still run. Defaults to one day for `all`, to five minutes for
        /// `skip`, and to no limit for `latest`.
        optional window: millis!(TIMEOUT), aka "max_age", aka "within";
        /// Maximum number of missed times to run with `all`. The most recent ones are run. Defaults to `100`.
        optional max: integer!(CATCH_UP_TIMES), aka "limit", aka "count";
    }
}

object! {
    /// A notification channel and its triggers.
    NotifyFields, "notify" {
        /// Channel name, as defined with `berth channel set` or in the servers' channels file.
        required channel: Name, aka "name";
        /// Email recipients, instead of the channel's own. They must be in one of the channel's `domains`, and can use
        /// `${vars.NAME}` and `${tenant}`.
        optional to: OneOrMore<TemplateText>, aka "recipients", aka "email";
        /// Notification triggers. `failed`: a run failed after a success. `recovered`: a run succeeded after
        /// a failure. `late`: a run has not finished by its `deadline`, or the job is stalled.
        /// `never_started`: no task has started by the deadline.
        /// `succeeded`: every successful run, with the tail of its output. `stale`: windows became
        /// stale. `rebuilt`: windows were rebuilt. `repair_ended`: a repair of the job finished.
        /// `every_failure`: any run failed. `resolved`: a run that was reported as failed or late has
        /// succeeded after all. `approval_requested`: a task is waiting for approval. Defaults to all except
        /// `every_failure`, `succeeded` and `rebuilt`.
        optional on: Vec<Spanned<OccasionWord>>, aka "when", aka "events", aka "if";
    }
}

object! {
    /// The time by which a run should succeed.
    DeadlineFields, "deadline" {
        /// Duration after the run's scheduled time.
        required after: Timeout, aka "within", aka "in";
        /// Cancels the run if it has not finished by the deadline.
        optional cancel: Flag = "false", aka "stop", aka "kill";
    }
}

/// Returns all object layouts, outermost first.
pub(crate) fn layouts() -> Vec<Layout> {
    let mut layouts = vec![
        JobFields::LAYOUT,
        ParamFields::LAYOUT,
        AfterFields::LAYOUT,
        EventsFields::LAYOUT,
        WindowFields::LAYOUT,
        InputFields::LAYOUT,
        OutputFields::LAYOUT,
        TaskFields::LAYOUT,
        ScheduleFields::LAYOUT,
        ExceptFields::LAYOUT,
        BusinessDaysFields::LAYOUT,
        CatchUpFields::LAYOUT,
        ConcurrencyFields::LAYOUT,
        NotifyFields::LAYOUT,
        DeadlineFields::LAYOUT,
        SpreadFields::LAYOUT,
        ExecFields::LAYOUT,
        PythonFields::LAYOUT,
        IndexFields::LAYOUT,
        ContainerFields::LAYOUT,
        WaitFields::LAYOUT,
        ConditionFields::LAYOUT,
        RemoteFields::LAYOUT,
    ];
    layouts.extend(transfer::layouts());
    layouts.extend([
        transfer::LookupFields::LAYOUT,
        SqlFields::LAYOUT,
        DuckDbFields::LAYOUT,
        ApprovalFields::LAYOUT,
        MessageFields::LAYOUT,
        ChildJobFields::LAYOUT,
        AwaitedRunFields::LAYOUT,
        FileFields::LAYOUT,
        RightsFields::LAYOUT,
        ResourceFields::LAYOUT,
        RetryFields::LAYOUT,
        BackoffFields::LAYOUT,
        StopAfterFields::LAYOUT,
        DefaultsFields::LAYOUT,
        service::document_layout(),
        service::entry_layout(),
        service::PortFields::LAYOUT,
        service::HealthFields::LAYOUT,
        service::RestartFields::LAYOUT,
        service::UpdateFields::LAYOUT,
        service::RecycleFields::LAYOUT,
        service::MetricsFields::LAYOUT,
        service::LeaderFields::LAYOUT,
        service::ReplicasFields::LAYOUT,
        service::TargetFields::LAYOUT,
        service::ScaleWindowFields::LAYOUT,
    ]);
    layouts
}
