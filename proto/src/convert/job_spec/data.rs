//! Conversions of declared data and of events.

use berth_types::job_spec::{BACK_MAX, Data, Events, Input, Output, Uri};
use berth_types::time::window::Size;

use super::{span_of, template};
use crate::convert::Error;
use crate::convert::field::{each, narrow, required, text, within, worded};
use crate::v1;

const ZONE_BYTES_MAX: usize = 64;

pub(super) fn from_proto(data: v1::Data) -> Result<Data, Error> {
    let size = required(worded(&data.size, &Size::ALL, Size::word, "size")?, "size")?;
    text(&data.timezone, if size.has_zone() { ZONE_BYTES_MAX } else { 0 }, "timezone")?;
    let inputs = each(data.inputs, "inputs", |v1::DataInput { uri, from, back, optional }| {
        Ok(Input { uri: Uri(template(&uri, "uri")?), from, back: narrow(back, BACK_MAX, "back")?, optional })
    })?;
    let outputs = each(data.outputs, "outputs", |v1::DataOutput { uri, readers, shared }| {
        Ok(Output { uri: Uri(template(&uri, "uri")?), readers, shared })
    })?;
    Ok(Data { size, timezone: data.timezone, inputs, outputs, rebuilds: data.rebuilds })
}

pub(super) fn to_proto(data: &Data) -> v1::Data {
    let Data { size, timezone, inputs, outputs, rebuilds } = data.clone();
    let input =
        |Input { uri, from, back, optional }| v1::DataInput { uri: uri.to_string(), from, back, optional };
    let output = |Output { uri, readers, shared }| v1::DataOutput { uri: uri.to_string(), readers, shared };
    let (inputs, outputs) =
        (inputs.into_iter().map(input).collect(), outputs.into_iter().map(output).collect());
    v1::Data { size: size.word().to_owned(), timezone, inputs, outputs, rebuilds }
}

pub(super) fn events_from_proto(rule: v1::EventRule) -> Result<Events, Error> {
    within(rule.max.into(), 1, 1_000, "max")?;
    within(rule.max_parallel.into(), 1, 1_000, "max_parallel")?;
    Ok(Events {
        names: rule.names,
        files: (!rule.files.is_empty()).then(|| template(&rule.files, "files")).transpose()?,
        every: span_of(rule.every_ms, 1_000, "every_ms")?,
        quiet: span_of(rule.quiet_ms, 0, "quiet_ms")?,
        max_wait: span_of(rule.max_wait_ms, 0, "max_wait_ms")?,
        max: rule.max,
        max_parallel: rule.max_parallel,
    })
}

pub(super) fn events_to_proto(events: &Events) -> v1::EventRule {
    v1::EventRule {
        names: events.names.clone(),
        files: events.files.as_ref().map(ToString::to_string).unwrap_or_default(),
        every_ms: events.every.0,
        quiet_ms: events.quiet.0,
        max_wait_ms: events.max_wait.0,
        max: events.max,
        max_parallel: events.max_parallel,
    }
}
