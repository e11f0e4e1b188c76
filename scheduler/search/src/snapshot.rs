//! The index as it was at one commit.

use berth_logstore::index::Covered;
use berth_logstore::pack::PackId;
use berth_logstore::tally::{LineId, Tally};
use tantivy::columnar::Column;
use tantivy::{DocId, Index, IndexReader, ReloadPolicy, SegmentReader};

use crate::schema::{ERROR, Fields, ID};

pub(crate) struct Snapshot {
    pub(crate) fields: Fields,
    pub(crate) covered: Covered,
    /// The newest comes first.
    pub(crate) segments: Vec<Segment>,
}

/// A part of the index, with its open columns.
pub(crate) struct Segment {
    pub(crate) reader: SegmentReader,
    id: Vec<Column<u64>>,
    error: Column<u64>,
}

impl Snapshot {
    pub(crate) fn new(index: &Index, fields: Fields, covered: Covered) -> tantivy::Result<Snapshot> {
        let reader: IndexReader = index.reader_builder().reload_policy(ReloadPolicy::Manual).try_into()?;
        let mut segments = Vec::new();
        for reader in reader.searcher().segment_readers() {
            let column = |name| reader.fast_fields().u64(name);
            let id = ID.into_iter().map(column).collect::<Result<_, _>>()?;
            segments.push(Segment { reader: reader.clone(), id, error: column(ERROR)? });
        }
        segments.sort_by_key(|segment| std::cmp::Reverse(segment.times().max_value()));
        Ok(Snapshot { fields, covered, segments })
    }
}

impl Segment {
    pub(crate) fn times(&self) -> &Column<u64> {
        &self.id[0]
    }

    #[expect(clippy::cast_possible_truncation, reason = "these numbers were written from 32 bits")]
    pub(crate) fn count(&self, line: DocId, time_ms: u64, tally: &mut Tally) {
        let error = self.error.first(line).map(|both| ((both >> 32) as u32, both as u32));
        tally.count(time_ms, error, || {
            let [_, pack, start, end, number] =
                std::array::from_fn(|at| self.id[at].first(line).unwrap_or(0));
            LineId {
                time_ms,
                pack: PackId(pack),
                start: start as u32,
                end: end as u32,
                number: number as u32,
            }
        });
    }
}
