//! Declared data and events.

use berth_types::job_spec::{Data, Events, Input, JobSpec, Output};

use super::{list, map, template, texts};
use crate::diagnostic::wording::quoted;

/// The fields by their names in specs, each with its text. `None` if the job does not have it.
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
    match data.size.has_zone() {
        true => format!("{{ size: {}, timezone: {} }}", data.size.word(), quoted(zone)),
        false => data.size.word().to_owned(),
    }
}

fn input(Input { uri, from, back, optional }: &Input) -> String {
    table([
        Some(format!("uri: {}", template(&uri.0))),
        (!from.is_empty()).then(|| format!("from: {}", quoted(from))),
        (*back > 0).then(|| format!("back: {back}")),
        optional.then(|| "optional: true".to_owned()),
    ])
}

fn output(Output { uri, readers, shared }: &Output) -> String {
    table([
        Some(format!("uri: {}", template(&uri.0))),
        texts("readers", readers),
        shared.then(|| "shared: true".to_owned()),
    ])
}

fn events(Events { names, files, every, quiet, max_wait, max, max_parallel }: &Events) -> String {
    table([
        texts("names", names),
        files.as_ref().map(|files| format!("files: {}", template(files))),
        Some(format!(
            "every: {every}, quiet: {quiet}, max_wait: {max_wait}, max: {max}, max_parallel: {max_parallel}"
        )),
    ])
}

fn table<const N: usize>(fields: [Option<String>; N]) -> String {
    map(fields.into_iter().flatten())
}
