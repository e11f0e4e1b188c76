//! Serializes windows, inputs, outputs and event triggers.

use berth_types::job_spec::{Data, Events, Input, Output};
use berth_types::time::window::Size;

use super::node::{Map, Node, list, plain, quoted};

pub(super) fn fields(data: Option<&Data>) -> Map {
    Map::new()
        .optional("window", data.map(window))
        .non_empty("inputs", list(data.iter().flat_map(|data| &data.inputs), input))
        .non_empty("outputs", list(data.iter().flat_map(|data| &data.outputs), output))
        .optional("on_stale", data.and_then(on_stale))
}

/// The default for a table depends on the job's triggers, so its value is always written.
fn on_stale(data: &Data) -> Option<Node> {
    if data.rebuilds { Some(plain("rebuild")) } else { (data.size == Size::Whole).then(|| plain("mark")) }
}

fn window(Data { size, timezone, inputs: _, outputs: _, rebuilds: _ }: &Data) -> Node {
    if !size.has_zone() {
        return plain(size.as_str());
    }
    let zone = if timezone.is_empty() { "UTC" } else { timezone };
    Map::new().field("size", plain(size.as_str())).field("timezone", quoted(zone)).into()
}

fn input(Input { uri, from, lookback, optional }: &Input) -> Map {
    Map::new()
        .field("uri", quoted(&uri.0))
        .non_empty("from", quoted(from))
        .optional("lookback", (*lookback > 0).then(|| plain(lookback)))
        .flag("optional", *optional)
}

fn output(Output { uri, readers, shared }: &Output) -> Map {
    Map::new()
        .field("uri", quoted(&uri.0))
        .non_empty("readers", list(readers, quoted))
        .flag("shared", *shared)
}

pub(super) fn events(Events { names, files, queue, every, quiet, max_wait, max }: &Events) -> Map {
    Map::new()
        .non_empty("names", list(names, quoted))
        .optional("files", files.as_ref().map(quoted))
        .optional("queue", queue.as_ref().map(|queue| quoted(&queue.location)))
        .optional("encoding", queue.as_ref().is_some_and(|queue| queue.base64).then(|| plain("base64")))
        .field("every", plain(every))
        .field("quiet", plain(quiet))
        .field("max_wait", plain(max_wait))
        .field("max", plain(max))
}
