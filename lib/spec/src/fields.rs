//! The spec's tables: every field there is, with its type, its default and what it means. The
//! defaults of a spec are here and nowhere else.

mod copies;
mod data;
mod program;
mod task;

use berth_types::job_spec::CATCH_UP_LIMIT;

use crate::reader::At;
use crate::reader::object::{Layout, Object, object};
use crate::shape::collection::OneOrMore;
use crate::shape::data::{InputShape, OutputShape, WindowShape};
use crate::shape::duration::DurationIn;
use crate::shape::job::{ApiVersion, Kind, NotifyList, Params, TaskList};
use crate::shape::number::IntIn;
use crate::shape::schedule::{AfterShape, CatchUpShape, DeadlineShape, Expression, Instant, Period};
use crate::shape::template::ValueText;
use crate::shape::text::{
    DialectWord, DstWord, Flag, FreeText, JoinWord, MissedWord, Name, OccasionWord, OverlapWord, ParamType,
    StaleWord, UponWord,
};

pub(crate) use copies::{ConditionFields, RemoteFields, TransferFields, WaitFields};
pub(crate) use data::{EventsFields, InputFields, OutputFields, WindowFields};
pub(crate) use program::{DockerFields, ExecFields, FakeFields, FileFields, RightsFields, VolumeFields};
pub(crate) use task::{
    BackoffFields, ResourceFields, RetryFields, SecretFields, SpreadFields, StopAfterFields, TaskFields,
};

const SECOND: u64 = 1000;
const HOUR: u64 = 3600 * SECOND;
const DAY: u64 = 24 * HOUR;

/// How long an attempt may be allowed to run.
pub(crate) type Timeout = DurationIn<1, { 366 * DAY }>;

object! {
    /// A job: what runs, when, and for whom.
    JobFields, "the job" {
        /// The version of this format: `berth/v1`.
        required api_version as "apiVersion": ApiVersion, aka "version", aka "api";
        /// What the document describes: `Job`, whose runs end by themselves.
        required kind: Kind, aka "type";
        /// The job's name within its tenant.
        required name: Name, aka "job", aka "id", aka "metadata";
        /// The owner, whose share of the cluster the job uses.
        optional tenant: Name = "default", aka "namespace", aka "project", aka "owner", aka "user";
        /// From 0 to 100; within a tenant, higher goes first.
        optional priority: IntIn<0, 100> = "50", aka "prio", aka "nice";
        /// When the job fires by itself; without it, it runs when it is told to.
        optional schedule: ScheduleFields, aka "trigger", aka "triggers", aka "when";
        /// Who is told when the job begins to fail and when it works again: a channel, or a list of them. Without it,
        /// the tenant's channels; `[]` for nobody.
        optional notify: NotifyList, aka "notifications", aka "alerts", aka "email", aka "mailto";
        /// How long a run may go on; without it there is no limit. A run that reaches it has failed.
        optional timeout: Timeout, aka "run_timeout", aka "max_runtime", aka "time_limit", aka "dagrun_timeout";
        /// How long a run may wait until its first task gets a node; without it there is no limit. A run that reaches it
        /// has failed.
        optional queue_timeout: Timeout, aka "pending_timeout", aka "start_timeout", aka "wait_timeout";
        /// How long after its instant a run should have succeeded: otherwise people are told that it is `late` or
        /// `never_started`. `{ after: 2h, cancel: true }` also cancels it then.
        optional deadline: DeadlineShape, aka "sla", aka "due";
        /// Jobs of the tenant that it follows: it starts by itself when they have succeeded. Names, or a table that says
        /// which successes belong together.
        optional after: AfterShape, aka "depends_on", aka "parents", aka "follows", aka "needs";
        /// Starts the job when files or other events arrive. A run finds its events in `${params.events}`, a line for each.
        optional events: EventsFields, aka "event", aka "on_event", aka "on", aka "watch";
        /// What a run reads, as URIs with `{window:%Y/%m/%d/%H}` for the time. A run waits until these are there. If another job
        /// writes one, the two are linked.
        optional inputs: OneOrMore<InputShape>, aka "input", aka "reads", aka "inlets";
        /// What a run writes, in the same way.
        optional outputs: OneOrMore<OutputShape>, aka "output", aka "writes", aka "outlets";
        /// The time that one run makes data for: `minute`, `hour`, `day` or `month`. Without it, the URIs of `outputs` say it.
        optional window: WindowShape, aka "partition", aka "partitions";
        /// What happens when an input of a window was made again. `mark`, the default: the window is stale until somebody
        /// repairs it. `rebuild`: it is made again.
        optional on_stale: StaleWord, aka "stale", aka "rebuild";
        /// What a person can say when a run starts, by name. Templates use it as `${params.NAME}`, and programs find it
        /// in `BERTH_PARAM_NAME`.
        optional params: Params, aka "parameters", aka "args", aka "arguments";
        /// The steps of a run.
        required tasks: TaskList, aka "steps", aka "task", aka "jobs", aka "taskgroups", aka "spec";
        /// Tasks that run when all of `tasks` are over and one of them has failed. A job that runs when this one
        /// fails is another job, with `after: { jobs: [this], on: failed }`.
        optional on_failure: TaskList, aka "on_error", aka "rollback", aka "catch";
        /// Tasks that run when all others are over, however they ended. A run that was cancelled runs none of them.
        optional finally: TaskList, aka "always", aka "cleanup", aka "teardown", aka "after_all";
    }
}

object! {
    /// The jobs that a job follows.
    AfterFields, "after" {
        /// Their names.
        required jobs: Vec<At<Name>>, aka "job", aka "names";
        /// Which successes belong together. `same_run`: those for the same instant. `latest`: the latest of each job,
        /// each used once. `window`: all between two instants of the job's own schedule.
        /// The default is `window` for a job with a schedule, and `same_run` for others.
        optional join: JoinWord, aka "mode";
        /// Which ends of their runs start the job: `succeeded`, `failed` or `ended`. Only successes are joined; on other
        /// ends, the job starts after each run.
        optional on: UponWord = "succeeded", aka "when", aka "if", aka "trigger";
    }
}

object! {
    /// A parameter of the job.
    ParamFields, "parameter" {
        /// Which values it takes: `text`, `integer`, `bool` (`true` or `false`) or `date` (`2026-01-31`).
        optional kind as "type": ParamType = "text", aka "kind";
        /// The value of runs that are given none. It can use variables of the run. Without it, every run needs a value.
        optional default: ValueText, aka "value";
        /// What it means, for people.
        optional description: FreeText, aka "help", aka "doc";
    }
}

object! {
    /// When a job starts by itself: at the instants of `every`, `at`, `cron`, `iso` and `calendar` together. Each of
    /// these takes one value or a list.
    ScheduleFields, "schedule" {
        /// At every whole multiple of this period since the start of 1970 in UTC; at least `1s`.
        optional every: OneOrMore<Period>, aka "interval", aka "period";
        /// Once, at this instant of RFC 3339.
        optional at: OneOrMore<Instant>, aka "once", aka "time", aka "date";
        /// At the times of a cron expression, such as `"0 2 * * *"`.
        optional cron: OneOrMore<Expression>, aka "crontab";
        /// The form of all cron expressions here: `unix`, or `quartz` with seconds first and Sunday as 1.
        optional dialect: DialectWord = "unix";
        /// At the instants of a repeating interval of ISO 8601, such as `R/2026-01-31T02:00:00/P1M`.
        optional iso: OneOrMore<Expression>, aka "iso8601", aka "repeat";
        /// At the times of a calendar expression of systemd, such as `Mon..Fri 09:00`.
        optional calendar: OneOrMore<Expression>, aka "oncalendar", aka "on_calendar", aka "systemd";
        /// Instants that are left out: those that one of these patterns has, too.
        optional except: ExceptFields, aka "exclude", aka "exclusions", aka "without";
        /// The time zone of the patterns, such as `Europe/Berlin`. Without it they are meant in UTC, and an interval of
        /// ISO 8601 keeps its own offset.
        optional timezone: FreeText, aka "tz", aka "zone", aka "time_zone";
        /// What happens when clocks are changed. `vixie`: a job for a fixed time of the day runs once on each day, also
        /// if that time is skipped or comes twice. `literal`: it runs whenever a clock on the wall shows the time.
        optional dst: DstWord = "vixie", aka "daylight_saving";
        /// No instant before this one counts.
        optional not_before: Instant, aka "start", aka "start_date", aka "from";
        /// No instant after this one counts.
        optional not_after: Instant, aka "end", aka "end_date", aka "until";
        /// The schedule ends after this many instants.
        optional count: IntIn<1, { u32::MAX as u64 }>, aka "times", aka "limit", aka "repetitions";
        /// Each run starts up to this time after its instant, so that not all jobs of an instant start at once.
        optional jitter: DurationIn<0, { 7 * DAY }> = "0s", aka "splay", aka "spread", aka "random_delay",
            aka "randomizeddelaysec";
        /// What happens to an instant that comes while as many runs are active as may be. `skip`, the default: it is
        /// skipped.
        /// `allow_all`: a new run starts beside them. `buffer_one`: one run waits. `buffer_all`: up to 100 runs wait.
        /// `cancel_other`: the earlier runs are cancelled. With `catch_up: all` the default is `buffer_all`.
        optional overlap: OverlapWord, aka "concurrency", aka "concurrencypolicy";
        /// How many runs of the job may be active at once. A job with windows has `8` without it.
        optional max_parallel: IntIn<1, 1_000_000> = "1", aka "max_runs", aka "max_active_runs", aka "parallelism";
        /// What happens to instants that passed while no server was up. `latest`: the latest one runs late. `skip`: none.
        /// `all`: all of the last day run, oldest first; `{ policy: all, window: 7d, max: 1000 }` sets other limits. A job with
        /// windows has `all` without it.
        optional catch_up: CatchUpShape = "latest", aka "catchup", aka "missed";
    }
}

object! {
    /// Instants that a schedule leaves out. Each field takes one value or a list, as in `schedule`.
    ExceptFields, "except" {
        /// Every whole multiple of this period.
        optional every: OneOrMore<Period>, aka "interval", aka "period";
        /// This instant.
        optional at: OneOrMore<Instant>, aka "time", aka "date";
        /// The times of a cron expression: `"* * 24 12 *"` is every minute of 24 December.
        optional cron: OneOrMore<Expression>, aka "crontab";
        /// The instants of a repeating interval of ISO 8601.
        optional iso: OneOrMore<Expression>, aka "iso8601", aka "repeat";
        /// The times of a calendar expression of systemd.
        optional calendar: OneOrMore<Expression>, aka "oncalendar", aka "on_calendar", aka "systemd";
    }
}

object! {
    /// How a job catches up with instants that passed while no server was up.
    CatchUpFields, "catch_up" {
        /// Which of them run late: `latest`, `skip` for none, or `all`.
        required policy: MissedWord, aka "missed", aka "mode";
        /// Older instants are skipped. Without it, this is a day for `all`, and there is no limit for `latest`.
        optional window: DurationIn<1, { 366 * DAY }>, aka "max_age", aka "within";
        /// The most instants that run late with `all`, the newest ones; `100` without it.
        optional max: IntIn<1, { CATCH_UP_LIMIT as u64 }>, aka "limit", aka "count";
    }
}

object! {
    /// A channel to people, and the occasions on which it is used.
    NotifyFields, "notify" {
        /// Its name in the servers' files of channels.
        required channel: Name, aka "to", aka "name", aka "email";
        /// `failed`: a run failed after a success; `recovered`: a run succeeded after a failure; `late`: a run is not over
        /// at its `deadline`; `never_started`: nothing has run by then; `succeeded`: each run that succeeds, with the end of its
        /// output; `stale`: windows have become stale; `rebuilt`: windows were made again; `repair_ended`: a repair of the job
        /// has ended. Without it, on all but `succeeded` and `rebuilt`.
        optional on: Vec<At<OccasionWord>>, aka "when", aka "events", aka "if";
    }
}

object! {
    /// By when a run should have succeeded.
    DeadlineFields, "deadline" {
        /// How long after the run's instant.
        required after: Timeout, aka "within", aka "in";
        /// Whether a run that is not over by then is cancelled.
        optional cancel: Flag = "false", aka "stop", aka "kill";
    }
}

/// Every table, from the outside in.
pub(crate) fn layouts() -> [Layout; 28] {
    [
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
        CatchUpFields::LAYOUT,
        NotifyFields::LAYOUT,
        DeadlineFields::LAYOUT,
        SpreadFields::LAYOUT,
        ExecFields::LAYOUT,
        DockerFields::LAYOUT,
        WaitFields::LAYOUT,
        ConditionFields::LAYOUT,
        RemoteFields::LAYOUT,
        TransferFields::LAYOUT,
        FakeFields::LAYOUT,
        FileFields::LAYOUT,
        SecretFields::LAYOUT,
        RightsFields::LAYOUT,
        ResourceFields::LAYOUT,
        RetryFields::LAYOUT,
        BackoffFields::LAYOUT,
        StopAfterFields::LAYOUT,
    ]
}
