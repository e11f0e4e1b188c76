//! Field definitions for inputs, outputs, windows and event triggers.

use crate::reader::object::object;
use crate::shape::collection::OneOrMore;
use crate::shape::data::{UriText, ZoneName};
use crate::shape::template::TemplateText;
use crate::shape::text::{EncodingWord, Flag, Name, SizeWord};
use crate::shape::{integer, millis};

object! {
    /// The time partition that one run materializes.
    WindowFields, "window" {
        /// Window size: `minute`, `hour`, `day` or `month`.
        required size: SizeWord, aka "every", aka "unit", aka "length";
        /// Time zone for day and month windows, such as `Europe/Berlin`. Defaults to the schedule's time
        /// zone, or UTC. Minute and hour windows always use UTC.
        optional timezone: ZoneName, aka "tz", aka "zone", aka "time_zone";
    }
}

object! {
    /// A dataset that a run reads.
    InputFields, "input" {
        /// Location of the data, such as `az://lake/raw/${window:%Y/%m/%d/%H}/*.json`.
        required uri: UriText, aka "url", aka "path";
        /// Tenant that produces the data, if it is not this job's tenant. The producer's output must list
        /// this tenant in `readers`.
        optional from: Name, aka "tenant", aka "producer";
        /// Number of preceding time windows of this input that a run also reads.
        optional lookback: integer!(LOOKBACK) = "0", aka "offset";
        /// Lets a run start even if this input is missing.
        optional optional: Flag = "false";
    }
}

object! {
    /// A dataset that a run writes.
    OutputFields, "output" {
        /// Location of the data, such as `az://lake/clean/${window:%Y/%m/%d}/`.
        required uri: UriText, aka "url", aka "path";
        /// Other tenants whose jobs may depend on this output. They can see when its windows are
        /// materialized, but are not granted access to the store.
        optional readers: OneOrMore<Name>, aka "consumers", aka "tenants", aka "allow";
        /// Allows other jobs in the tenant to write the same output, if they also set `shared: true`.
        optional shared: Flag = "false";
    }
}

object! {
    /// Event triggers for a job. Events are batched, and a run starts as soon as one of the limits `quiet`,
    /// `max_wait` or `max` is reached.
    EventsFields, "events" {
        /// Event names to subscribe to, as sent by `berth event emit` or a webhook.
        optional names: OneOrMore<Name>, aka "name", aka "event";
        /// Directory or glob to watch, such as `az://lake/in/*.csv`. Each new or modified file is an event. A
        /// generated job, `NAME-files`, polls for them.
        optional files: TemplateText, aka "file", aka "watch", aka "blobs", aka "path";
        /// Queue to watch instead of `files`. Each message of `azqueue://CONNECTION/QUEUE` is an event, and so is
        /// each new range of offsets of `kafka://CONNECTION/TOPIC`. A generated job, `NAME-queue`, polls for them.
        optional queue: TemplateText, aka "topic", aka "stream";
        /// Encoding of the messages in an Azure queue: `text` (default) or `base64`.
        optional encoding: EncodingWord, aka "message_encoding";
        /// Poll interval for `files` and `queue`. A file becomes an event once it is unchanged across two polls.
        optional every: millis!(EVENT_POLL) = "30s", aka "interval", aka "poll";
        /// Debounce period. A run starts once no event has arrived for this duration.
        optional quiet: millis!(EVENT_QUIET) = "0s", aka "debounce", aka "delay";
        /// Maximum time that the oldest event waits before a run starts.
        optional max_wait: millis!(EVENT_WAIT) = "5m", aka "timeout";
        /// Maximum number of events per run. A run starts as soon as this many are queued.
        optional max: integer!(EVENT_BATCH) = "100", aka "batch", aka "batch_size", aka "count";
    }
}
