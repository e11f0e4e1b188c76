//! Serializes windows, inputs, outputs and event triggers.

use berth_types::job_spec::{Data, Events, Input, JobSpec, Output};

use super::{list, map, string_list, template};
use crate::diagnostic::wording::double_quote;

/// Returns (spec key, YAML value) pairs. The value is `None` if the field is not set.
pub(crate) fn data_fields(job: &JobSpec) -> [(&'static str, Option<String>); 5] {
    let data = job.data.as_ref();
    [
        ("events", job.events.as_ref().map(events)),
        ("window", data.map(window)),
        (
            "inputs",
            data.filter(|data| !data.inputs.is_empty()).map(|data| list(data.inputs.iter().map(input))),
        ),
        (
            "outputs",
            data.filter(|data| !data.outputs.is_empty()).map(|data| list(data.outputs.iter().map(output))),
        ),
        ("on_stale", data.filter(|data| data.rebuilds).map(|_| "rebuild".to_owned())),
    ]
}

fn window(data: &Data) -> String {
    let zone = if data.timezone.is_empty() { "UTC" } else { &data.timezone };
    if data.size.has_zone() {
        format!("{{ size: {}, timezone: {} }}", data.size.as_str(), double_quote(zone))
    } else {
        data.size.as_str().to_owned()
    }
}

fn input(Input { uri, from, lookback: back, optional }: &Input) -> String {
    optional_map([
        Some(format!("uri: {}", template(&uri.0))),
        (!from.is_empty()).then(|| format!("from: {}", double_quote(from))),
        (*back > 0).then(|| format!("lookback: {back}")),
        optional.then(|| "optional: true".to_owned()),
    ])
}

fn output(Output { uri, readers, shared }: &Output) -> String {
    optional_map([
        Some(format!("uri: {}", template(&uri.0))),
        string_list("readers", readers),
        shared.then(|| "shared: true".to_owned()),
    ])
}

fn events(Events { names, files, queue, every, quiet, max_wait, max }: &Events) -> String {
    optional_map([
        string_list("names", names),
        files.as_ref().map(|files| format!("files: {}", template(files))),
        queue.as_ref().map(|queue| format!("queue: {}", template(&queue.location))),
        queue.as_ref().filter(|queue| queue.base64).map(|_| "encoding: base64".to_owned()),
        Some(format!("every: {every}, quiet: {quiet}, max_wait: {max_wait}, max: {max}")),
    ])
}

fn optional_map<const N: usize>(fields: [Option<String>; N]) -> String {
    map(fields.into_iter().flatten())
}
