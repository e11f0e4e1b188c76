//! Reads the events of the test application, `app.c`.
//!
//! Each instance of the application appends lines of the form `KIND INDEX VERSION NODE RUN` to a shared file,
//! with kinds such as `start` and `stop`. Tests thus learn what really ran without asking Berth.

use std::fs;
use std::path::Path;

use anyhow::{Result, bail};

/// A line of the event log, or the body of a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Event {
    pub(super) kind: String,
    pub(super) index: u32,
    pub(super) version: String,
    pub(super) node: String,
    pub(super) run: String,
}

impl Event {
    pub(super) fn parse(line: &str) -> Result<Event> {
        let fields: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let Ok([kind, index, version, node, run]) = <[String; 5]>::try_from(fields) else {
            bail!("not written by the application: {line:?}");
        };
        Ok(Event { kind, index: index.parse()?, version, node, run })
    }
}

/// The events of all of a tenant's instances, in order.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Events(Vec<Event>);

impl Events {
    pub(super) fn read(file: &Path) -> Result<Events> {
        lines(file).iter().map(|line| Event::parse(line)).collect::<Result<_>>().map(Events)
    }

    pub(super) fn of(&self, kind: &str) -> Vec<Event> {
        self.0.iter().filter(|event| event.kind == kind).cloned().collect()
    }

    /// The start events of the processes that are running.
    pub(super) fn live(&self) -> Vec<Event> {
        self.history().last().unwrap_or_default()
    }

    /// The processes that were running after each event.
    pub(super) fn history(&self) -> impl Iterator<Item = Vec<Event>> {
        self.0.iter().scan(Vec::<Event>::new(), |live, event| {
            match event.kind.as_str() {
                "start" => live.push(event.clone()),
                "stop" => live.retain(|start| (&start.run, start.index) != (&event.run, event.index)),
                _ => {}
            }
            Some(live.clone())
        })
    }

    /// The sorted versions of the processes that are running.
    pub(super) fn versions(&self) -> Vec<String> {
        let mut versions: Vec<String> = self.live().into_iter().map(|start| start.version).collect();
        versions.sort();
        versions
    }
}

/// The complete lines of a file that another process creates and appends to.
pub(super) fn lines(file: &Path) -> Vec<String> {
    let text = fs::read_to_string(file).unwrap_or_default();
    text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')).map(str::to_owned).collect()
}
