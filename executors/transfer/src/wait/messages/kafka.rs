//! Events from a Kafka topic, one for each partition that has grown. The checkpoint holds the offsets up to which
//! events were reported. No record is read.

use std::cmp::Reverse;
use std::ops::Range;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{Batch, Messages};
use crate::error::Error;
use crate::spec::Connection;
use crate::store::rows::connector::Connector;

/// Keeps a report within a task's output. The partitions with the fewest new offsets wait for the next poll.
const EVENTS_MAX: usize = 200;

/// A position of the bundled Kafka connector.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Position {
    #[serde(rename = "topic_id")]
    topic_id: String,
    /// The next offset of each partition.
    #[serde(rename = "offsets")]
    offsets: Vec<u64>,
}

pub(super) fn poll(poller: &Messages, dir: &Path) -> Result<Batch<Position>, Error> {
    let location = &poller.location;
    let (connection, topic) = Connection::of_location(dir, location)?;
    let name = location.split('/').nth(2).unwrap_or_default();
    let (end, _) = Connector::open("kafka", name, &connection, topic, None)?.position()?;

    let failed = |cause: String| Error::invalid(format!("cannot poll {location}: {cause}"));
    let end = serde_json::from_str(&end).map_err(|error| failed(format!("invalid position: {error}")))?;
    advance(poller.state()?, end).map_err(failed)
}

/// Returns the events between two positions, and the position after these events.
fn advance(reported: Option<Position>, end: Position) -> Result<Batch<Position>, String> {
    let Position { topic_id, offsets: ends } = end;

    // A topic that was created again starts over, and so does a new partition.
    let mut offsets = match reported {
        Some(reported) if reported.topic_id == topic_id => reported.offsets,
        _ => Vec::new(),
    };
    offsets.resize(offsets.len().max(ends.len()), 0);

    let mut ranges: Vec<(usize, Range<u64>)> =
        offsets.iter().zip(ends).map(|(start, end)| *start..end).enumerate().collect();
    let truncated = ranges.iter().find(|(_, range)| range.end < range.start);
    if let Some((partition, Range { start, end })) = truncated {
        return Err(format!(
            "partition {partition} was reported up to offset {start}, but now ends at {end}; to start over, delete the \
             job, and apply it again"
        ));
    }

    ranges.retain(|(_, range)| !range.is_empty());
    ranges.sort_by_key(|(_, range)| Reverse(range.end - range.start));

    let mut events = Vec::new();
    for (partition, Range { start, end }) in ranges.into_iter().take(EVENTS_MAX) {
        offsets[partition] = end;
        let data = format!(r#"{{"partition":{partition},"start":{start},"end":{end}}}"#);
        let id = format!("{partition}:{start}-{end}@{topic_id}");
        events.push((id, data));
    }

    Ok(Batch { events, state: Position { topic_id, offsets } })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(topic_id: &str, offsets: &[u64]) -> Position {
        Position { topic_id: topic_id.to_owned(), offsets: offsets.to_vec() }
    }

    #[test]
    fn ranges_follow_each_other_without_gaps() {
        let ids = |end| {
            let batch = advance(Some(position("a", &[5, 2])), end)?;
            Ok::<_, String>(batch.events.into_iter().map(|(id, _)| id).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(ids(position("a", &[5, 3, 4])).unwrap(), "2:0-4@a 1:2-3@a");
        assert_eq!(ids(position("b", &[1])).unwrap(), "0:0-1@b");
        assert!(ids(position("a", &[4, 2])).is_err());
    }

    #[test]
    fn partitions_beyond_the_limit_follow_in_the_next_poll() {
        let end = || position("a", &[7; EVENTS_MAX + 1]);
        let first = advance(None, end()).unwrap();
        assert_eq!(advance(Some(first.state), end()).unwrap().events.len(), 1);
    }
}
