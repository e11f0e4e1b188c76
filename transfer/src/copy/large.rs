//! A large file, whose parts several workers copy at the same time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use blake3::hazmat::ChainingValue;

use crate::digest;
use crate::fault::Fault;
use crate::options::Share;
use crate::store::{Entry, Parts, Sink, Written};

/// The most parts of a file that every store takes.
const PARTS_MAX: u64 = 10_000;

/// How a file is cut: what its parts have in bytes, and how many there are.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cut {
    size: u64,
    part: u64,
    count: u32,
}

impl Cut {
    /// Parts have `least` bytes or more.
    pub(super) fn of(size: u64, least: u64) -> Cut {
        // Powers of two, so that the digests of parts give that of the whole.
        let part = least.max(size.div_ceil(PARTS_MAX).next_power_of_two());
        Cut { size, part, count: u32::try_from(size.div_ceil(part)).expect("there are not so many parts") }
    }

    /// Where a part begins, and its length.
    fn range(self, number: u32) -> (u64, usize) {
        let offset = u64::from(number) * self.part;
        (offset, usize::try_from(self.part.min(self.size - offset)).expect("parts fit into memory"))
    }

    /// How many bytes belong to a share.
    pub(super) fn bytes_of(self, share: Option<Share>) -> u64 {
        let own = (0..self.count).filter(|number| share.is_none_or(|share| share.has_part(*number)));
        own.map(|number| self.range(number).1 as u64).sum()
    }
}

#[derive(Debug)]
pub(super) struct Large<'a> {
    pub(super) source: Entry,
    /// What was at the destination before.
    pub(super) there: Option<Entry>,
    parts: Box<dyn Parts + 'a>,
    cut: Cut,
    /// Only these parts are copied by this process.
    share: Option<Share>,
    values: Mutex<BTreeMap<u32, ChainingValue>>,
    /// How many parts are under way or wait.
    left: AtomicU32,
    /// The source is another one by now.
    has_changed: AtomicBool,
}

impl<'a> Large<'a> {
    pub(super) fn begin(
        sink: &'a dyn Sink,
        source: Entry,
        name: &str,
        there: Option<Entry>,
        (least, share): (u64, Option<Share>),
    ) -> Result<Large<'a>, Fault> {
        let cut = Cut::of(source.size, least);
        let named = Entry { path: name.to_owned(), ..source.clone() };
        let parts = sink.begin(&named, cut.part, there.as_ref())?;
        let mut kept = parts.kept();
        kept.retain(|number, _| *number < cut.count);
        let (values, has_changed) = (Mutex::new(kept), AtomicBool::new(false));
        let left = AtomicU32::new(0);
        let large = Large { source, there, parts, cut, share, values, left, has_changed };
        large.left.store(u32::try_from(large.missing().len()).expect("as many as parts"), Ordering::Relaxed);
        Ok(large)
    }

    fn values(&self) -> MutexGuard<'_, BTreeMap<u32, ChainingValue>> {
        self.values.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Where a part begins, and its length.
    pub(super) fn range(&self, number: u32) -> (u64, usize) {
        self.cut.range(number)
    }

    fn is_own(&self, number: u32) -> bool {
        self.share.is_none_or(|share| share.has_part(number))
    }

    /// The parts that this process has to copy.
    pub(super) fn missing(&self) -> Vec<u32> {
        let values = self.values();
        (0..self.cut.count).filter(|number| self.is_own(*number) && !values.contains_key(number)).collect()
    }

    /// How many parts nobody has copied yet, as far as is known here.
    pub(super) fn missing_of_all(&self) -> u64 {
        u64::from(self.cut.count) - self.values().len() as u64
    }

    /// How many bytes of its own earlier attempts have copied.
    pub(super) fn kept_bytes(&self) -> u64 {
        let values = self.values();
        values.keys().filter(|number| self.is_own(**number)).map(|number| self.range(*number).1 as u64).sum()
    }

    pub(super) fn put(&self, number: u32, offset: u64, bytes: &[u8]) -> Result<(), Fault> {
        let value = digest::part(offset, bytes);
        self.parts.put(number, bytes, value)?;
        self.values().insert(number, value);
        Ok(())
    }

    /// Notes that the source is another one by now. The next look begins with the new one.
    pub(super) fn give_up(&self) {
        self.has_changed.store(true, Ordering::Relaxed);
    }

    /// True for the worker whose part was the last.
    pub(super) fn is_last(&self) -> bool {
        self.left.fetch_sub(1, Ordering::AcqRel) == 1
    }

    pub(super) fn has_changed(&self) -> bool {
        self.has_changed.load(Ordering::Relaxed)
    }

    /// Makes one file of all parts.
    pub(super) fn finish(&self) -> Result<Written, Fault> {
        let values: Vec<ChainingValue> = self.values().values().copied().collect();
        self.parts.finish(&values, &digest::whole(&values, self.cut.part, self.source.size))
    }
}
