//! Conversions of inputs, outputs and event triggers.

use berth_types::job_spec::{Data, Events, Input, Output, Queue, Uri};
use berth_types::time::Millis;
use berth_types::time::window::Size;

use super::parse_template;
use crate::convert::field::{convert_each, required};
use crate::convert::time::{duration_to_proto, optional_duration};
use crate::convert::{Error, ProtoEnum};
use crate::v1;

// The defaults of an event rule.
const EVENTS_EVERY: Millis = Millis::from_secs(30);
const EVENTS_MAX_WAIT: Millis = Millis::from_secs(300);
const EVENTS_PER_RUN: u32 = 100;

pub(super) fn from_proto(data: v1::Data) -> Result<Data, Error> {
    let size = required(Size::from_optional(data.size, "size")?, "size")?;
    let inputs =
        convert_each(data.inputs, "inputs", |v1::DataInput { uri, from, lookback: back, optional }| {
            Ok(Input { uri: Uri(parse_template(&uri, "uri")?), from, lookback: back, optional })
        })?;
    let outputs = convert_each(data.outputs, "outputs", |v1::DataOutput { uri, readers, shared }| {
        Ok(Output { uri: Uri(parse_template(&uri, "uri")?), readers, shared })
    })?;
    Ok(Data { size, timezone: data.timezone, inputs, outputs, rebuilds: data.rebuilds })
}

pub(super) fn to_proto(data: &Data) -> v1::Data {
    let Data { size, timezone, inputs, outputs, rebuilds } = data.clone();
    let input = |Input { uri, from, lookback: back, optional }| v1::DataInput {
        uri: uri.to_string(),
        from,
        lookback: back,
        optional,
    };
    let output = |Output { uri, readers, shared }| v1::DataOutput { uri: uri.to_string(), readers, shared };
    let inputs = inputs.into_iter().map(input).collect();
    let outputs = outputs.into_iter().map(output).collect();
    v1::Data { size: size.to_proto(), timezone, inputs, outputs, rebuilds }
}

pub(super) fn events_from_proto(rule: v1::EventRule) -> Result<Events, Error> {
    let queue = (!rule.queue.is_empty() || rule.base64).then(|| parse_template(&rule.queue, "queue"));
    Ok(Events {
        names: rule.names,
        files: (!rule.files.is_empty()).then(|| parse_template(&rule.files, "files")).transpose()?,
        queue: queue.transpose()?.map(|location| Queue { location, base64: rule.base64 }),
        every: optional_duration(rule.every, "every")?.unwrap_or(EVENTS_EVERY),
        quiet: optional_duration(rule.quiet, "quiet")?.unwrap_or_default(),
        max_wait: optional_duration(rule.max_wait, "max_wait")?.unwrap_or(EVENTS_MAX_WAIT),
        max: rule.max.unwrap_or(EVENTS_PER_RUN),
    })
}

pub(super) fn events_to_proto(events: &Events) -> v1::EventRule {
    v1::EventRule {
        names: events.names.clone(),
        files: events.files.as_ref().map(ToString::to_string).unwrap_or_default(),
        queue: events.queue.as_ref().map(|queue| queue.location.to_string()).unwrap_or_default(),
        base64: events.queue.as_ref().is_some_and(|queue| queue.base64),
        every: Some(duration_to_proto(events.every)),
        quiet: Some(duration_to_proto(events.quiet)),
        max_wait: Some(duration_to_proto(events.max_wait)),
        max: Some(events.max),
    }
}
