//! Finds the attempts of a run in the chunk lists, for runs whose tasks the cluster state no longer has.

use std::collections::{BTreeMap, BTreeSet};

use crate::catalog::Catalog;
use crate::chunk::{Error, Source};
use crate::segment::RetentionGroup;
use crate::segment::list::{self, Row, TaskTag};

/// Selects attempts of one run.
#[derive(Debug, Clone, Copy)]
pub struct AttemptFilter<'a> {
    pub tenant_key: &'a str,
    /// The full run ID.
    pub run: &'a str,
    /// Segments that are entirely older than this are skipped.
    pub since_ms: u64,
    pub task: Option<&'a str>,
    /// The array index. A task that is not an array has index 0.
    pub index: Option<u32>,
}

impl AttemptFilter<'_> {
    /// Returns one source for each matching attempt that has stored output, in order of placement. Reads at most one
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

        let mut streams = BTreeSet::new();
        let mut chunks = BTreeSet::new();
        for segment in segments {
            for row in list::read_reversed(&segment.name.list_path(catalog.dir())).into_iter().flatten() {
                let Row::Stream { key, start, end, task, .. } = row else { continue };
                if may_match(task) && end <= segment.last.end && streams.insert(key) {
                    chunks.insert((segment.name.id, start, end));
                }
                if streams.len() > streams_max {
                    return Ok(None);
                }
            }
        }

        let mut attempts = BTreeMap::new();
        for (segment, start, end) in chunks {
            for fragment in catalog.chunk(segment, start, end)?.unwrap_or_default().fragments {
                if self.matches(&fragment.source) {
                    attempts.insert(fragment.source.attempt_handle, fragment.source);
                }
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
        let all = AttemptFilter { tenant_key: "acme", run: "r", since_ms: 0, task: None, index: None };
        assert_eq!(handles(all, 3), Some(vec![0, 2, 3]));
        assert_eq!(handles(all, 2), None);
        assert_eq!(handles(AttemptFilter { task: Some("load"), ..all }, 1), Some(vec![0]));
        assert_eq!(handles(AttemptFilter { index: Some(1), ..all }, 2), Some(vec![2]));
        assert_eq!(handles(AttemptFilter { tenant_key: "other", ..all }, 3), Some(Vec::new()));
    }
}
