//! Finds the attempts of a run in the chunk lists, for runs whose tasks the cluster state no longer has.

use std::collections::{BTreeMap, BTreeSet};

use crate::catalog::Catalog;
use crate::chunk::{Error, Source};
use crate::segment::list::{Row, TaskTag};
use crate::segment::{RetentionGroup, SegmentName};

/// Maximum number of a stream's chunks among which an intact one is sought.
const CHUNKS_TRIED_MAX: usize = 8;

/// Selects attempts of one run.
#[derive(Debug, Clone, Copy)]
pub struct AttemptFilter<'a> {
    pub tenant_key: &'a str,
    /// The full run ID.
    pub run: &'a str,
    /// Segments that are entirely older than this are skipped.
    pub since_ms: u64,
    /// Damage to what was stored after lines of this time does not concern the run.
    pub until_ms: u64,
    pub task: Option<&'a str>,
    /// The array index. A task that is not an array has index 0.
    pub index: Option<u32>,
}

impl AttemptFilter<'_> {
    /// Returns one source for each matching attempt that has stored output, in order of placement. Reads one intact
    /// chunk per stream, and returns `None` if there are more than `streams_max` streams.
    ///
    /// # Errors
    /// Fails if a chunk or a segment that may have such output cannot be read.
    pub fn find(&self, catalog: &Catalog, streams_max: usize) -> Result<Option<Vec<Source>>, Error> {
        let group = RetentionGroup::Output(self.tenant_key.to_owned());
        catalog.check_listed(&group, self.since_ms)?;

        let may_match = TaskTag::matcher(self.run, self.task, self.index);
        let segments = catalog
            .segments()
            .filter(|segment| segment.name.group == group && segment.last.newest_ms >= self.since_ms);

        let mut streams: BTreeMap<u64, Vec<(&SegmentName, u32, u32)>> = BTreeMap::new();
        for segment in segments {
            let damage = catalog.visit_streams(segment, self.since_ms, |row| {
                if let Row::Stream { key, start, end, task, .. } = row
                    && may_match(task)
                    && streams.len() <= streams_max
                {
                    let chunks = streams.entry(key).or_default();
                    if chunks.len() < CHUNKS_TRIED_MAX {
                        chunks.push((&segment.name, start, end));
                    }
                }
            });
            if streams.len() > streams_max {
                return Ok(None);
            }
            if damage.is_some_and(|after_ms| after_ms <= self.until_ms) {
                return Err(Error::UnreadableSegment(segment.name.to_string()));
            }
        }

        let mut attempts = BTreeMap::new();
        let mut found = BTreeSet::new();
        for (key, chunks) in &streams {
            let mut unreadable = None;
            for &(segment, start, end) in chunks {
                if found.contains(key) {
                    break;
                }
                let Some(chunk) = catalog.chunk(segment.id, start, end)? else {
                    unreadable = unreadable.or(Some(segment).filter(|segment| !catalog.is_deleted(segment)));
                    continue;
                };

                for source in chunk.fragments.into_iter().map(|fragment| fragment.source) {
                    found.extend(source.stream_key().filter(|key| streams.contains_key(key)));
                    if self.matches(&source) {
                        attempts.insert(source.attempt_handle, source);
                    }
                }
            }

            // Leaving the attempt out would pass its task off as one without output.
            if let Some(segment) = unreadable.filter(|_| !found.contains(key)) {
                return Err(Error::UnreadableSegment(segment.to_string()));
            }
        }
        Ok(Some(attempts.into_values().collect()))
    }

    fn matches(&self, source: &Source) -> bool {
        source.run == self.run
            && self.task.is_none_or(|task| task == source.task)
            && self.index.is_none_or(|index| index == source.index.unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::{Chunk, Fragment};
    use crate::limits::Limits;
    use crate::store::Store;

    #[test]
    fn finds_only_the_selected_attempts_even_if_tags_collide() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = Store::open(dir.path(), Limits::default()).unwrap();
        let tasks =
            [("r", "load", None), ("s", "load", None), ("r", "copy", Some(1)), ("r", "copy", Some(65_537))];
        for (attempt_handle, (run, task, index)) in (0..).zip(tasks) {
            let source =
                Source { run: run.into(), task: task.into(), index, attempt_handle, ..Source::default() };
            let fragment = Fragment { source, text: b"line".into(), ..Fragment::default() };
            store.add(&RetentionGroup::Output("acme".into()), Chunk::batch([fragment]), 0).unwrap();
        }

        let handles = |filter: AttemptFilter<'_>, streams_max: usize| -> Option<Vec<u64>> {
            Some(
                filter
                    .find(store.catalog(), streams_max)
                    .unwrap()?
                    .iter()
                    .map(|source| source.attempt_handle)
                    .collect(),
            )
        };
        let all =
            AttemptFilter { tenant_key: "acme", run: "r", since_ms: 0, until_ms: 0, task: None, index: None };
        assert_eq!(handles(all, 3), Some(vec![0, 2, 3]));
        assert_eq!(handles(all, 2), None);
        assert_eq!(handles(AttemptFilter { task: Some("load"), ..all }, 1), Some(vec![0]));
        assert_eq!(handles(AttemptFilter { index: Some(1), ..all }, 2), Some(vec![2]));
        assert_eq!(handles(AttemptFilter { tenant_key: "other", ..all }, 3), Some(Vec::new()));
    }
}
