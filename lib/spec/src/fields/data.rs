//! The tables of declared data, and of the events that start a job.

use berth_types::job_spec::BACK_MAX;

use super::DAY;
use crate::reader::object::object;
use crate::shape::collection::OneOrMore;
use crate::shape::data::{UriText, ZoneName};
use crate::shape::duration::DurationIn;
use crate::shape::number::IntIn;
use crate::shape::template::TemplateText;
use crate::shape::text::{Flag, Name, SizeWord};

object! {
    /// The time that one run makes data for.
    WindowFields, "window" {
        /// `minute`, `hour`, `day` or `month`.
        required size: SizeWord, aka "every", aka "unit", aka "length";
        /// The time zone of days and months, such as `Europe/Berlin`; without it, that of the schedule, or UTC. Minutes and
        /// hours are always those of UTC.
        optional timezone: ZoneName, aka "tz", aka "zone", aka "time_zone";
    }
}

object! {
    /// Data that a run reads.
    InputFields, "input" {
        /// Where it is, such as `az://lake/raw/{window:%Y/%m/%d/%H}/*.json`.
        required uri: UriText, aka "url", aka "path";
        /// The tenant whose job produces it, if that is another one. Its output must name this tenant in `readers`.
        optional from: Name, aka "tenant", aka "producer";
        /// A run also reads the time of this many windows before its own.
        optional back: IntIn<0, { BACK_MAX as u64 }> = "0", aka "lookback", aka "offset";
        /// `true`: a run begins although the input is missing.
        optional optional: Flag = "false";
    }
}

object! {
    /// Data that a run writes.
    OutputFields, "output" {
        /// Where it is, such as `az://lake/clean/{window:%Y/%m/%d}/`.
        required uri: UriText, aka "url", aka "path";
        /// Other tenants whose jobs may link to it. They see when its windows are made, and get no access to the store.
        optional readers: OneOrMore<Name>, aka "consumers", aka "tenants", aka "allow";
        /// `true`: other jobs of the tenant may write it, too, if they say the same.
        optional shared: Flag = "false";
    }
}

object! {
    /// Which events start a job. A run starts as soon as `quiet`, `max_wait` or `max` says so.
    EventsFields, "events" {
        /// The names that `berth event emit` and webhooks use.
        optional names: OneOrMore<Name>, aka "name", aka "event";
        /// A folder or a pattern, such as `az://lake/in/*.csv`. Each new or changed file there is an event. The job `NAME-files`
        /// lists them.
        optional files: TemplateText, aka "file", aka "watch", aka "blobs", aka "path";
        /// The time between two listings. A file counts when two listings have seen it unchanged.
        optional every: DurationIn<1_000, DAY> = "30s", aka "interval", aka "poll";
        /// A run starts when no event has come for this time.
        optional quiet: DurationIn<0, DAY> = "0s", aka "debounce", aka "delay";
        /// A run starts when the oldest event has waited for this time.
        optional max_wait: DurationIn<0, { 7 * DAY }> = "5m", aka "timeout";
        /// A run starts when this many events wait, and takes no more than these.
        optional max: IntIn<1, 1_000> = "100", aka "batch", aka "batch_size", aka "count";
        /// Events wait while the job has this many runs that are not over.
        optional max_parallel: IntIn<1, 1_000> = "1", aka "max_runs", aka "parallelism";
    }
}
