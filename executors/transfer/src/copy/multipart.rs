//! Multipart transfer of a large file by several concurrent workers.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use blake3::hazmat::ChainingValue;

use super::rate_limit::RateLimiter;
use crate::copy::digest;
use crate::error::{DAMAGED_MAX, Error};
use crate::spec::options::Share;
use crate::store::checksum::{Checksum, md5_of};
use crate::store::{Entry, Parts, Sink, Source, Written};
use crate::task::shutdown;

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
    /// What the source says of the whole, and the sums of the parts that this process has read, if they add up to that.
    checksum: Option<Checksum>,
    sums: Mutex<BTreeMap<u32, [u8; 16]>>,
    /// How many parts are under way or wait.
    left: AtomicU32,
    /// The source is another one by now.
    has_changed: AtomicBool,
}

impl<'a> Large<'a> {
    pub(super) fn begin(
        sink: &'a dyn Sink,
        (source, checksum): (Entry, Option<Checksum>),
        name: &str,
        there: Option<Entry>,
        (least, share): (u64, Option<Share>),
    ) -> Result<Large<'a>, Error> {
        let cut = Cut::of(source.size, least);
        let named = Entry { path: name.to_owned(), ..source.clone() };
        let parts = sink.begin(&named, cut.part, there.as_ref())?;
        let mut kept = parts.kept();
        kept.retain(|number, _| *number < cut.count);
        let (values, has_changed) = (Mutex::new(kept), AtomicBool::new(false));
        let (left, sums) = (AtomicU32::new(0), Mutex::default());
        let large = Large { source, there, parts, cut, share, values, checksum, sums, left, has_changed };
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

    pub(super) fn put(&self, number: u32, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        let value = digest::part(offset, bytes);
        self.parts.put(number, bytes, value)?;
        self.values().insert(number, value);
        if self.checksum.is_some_and(|sum| sum.part == Some(self.cut.part)) {
            let sum = md5_of(bytes);
            self.sums.lock().unwrap_or_else(PoisonError::into_inner).insert(number, sum);
        }
        Ok(())
    }

    /// Compares all parts with the checksum of the source, and replaces damaged ones. `None` if the source is another one by now.
    fn check(
        &self,
        from: &dyn Source,
        pace: &RateLimiter,
        buffer: &mut Vec<u8>,
    ) -> Result<Option<()>, Error> {
        let sums: Vec<u8> =
            self.sums.lock().unwrap_or_else(PoisonError::into_inner).values().flatten().copied().collect();
        let Some(sum) = self.checksum.filter(|sum| sum.md5 != md5_of(&sums)) else { return Ok(Some(())) };
        'readings: for reading in 1..=DAMAGED_MAX {
            let (mut adder, mut agrees) = (sum.begin(), reading > 1);
            for number in 0..self.cut.count {
                if shutdown::is_asked() {
                    return Err(Error::stopped());
                }
                let (offset, length) = self.range(number);
                buffer.resize(length, 0);
                // The first reading is at the destination already.
                if reading > 1 {
                    pace.take(length as u64)?;
                    let read = |at, into: &mut [u8]| from.read(&self.source, offset + at, into);
                    let Some(()) = sum.read_again(reading, buffer, read)? else { return Ok(None) };
                } else if !self.parts.read(number, buffer) {
                    continue 'readings;
                }
                if self.values().get(&number) != Some(&digest::part(offset, buffer)) {
                    agrees = false;
                    self.put(number, offset, buffer)?;
                }
                adder = adder.add(buffer);
            }
            if adder.fits() || (sum.is_tag && agrees) {
                return Ok(Some(()));
            }
        }
        Err(Error::misread(&self.source.path))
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

    /// Makes one file of all parts, if they are undamaged.
    pub(super) fn finish(
        &self,
        from: &dyn Source,
        pace: &RateLimiter,
        buffer: &mut Vec<u8>,
    ) -> Result<Written, Error> {
        let Some(()) = self.check(from, pace, buffer)? else { return Ok(Written::Changed) };
        let values: Vec<ChainingValue> = self.values().values().copied().collect();
        self.parts.finish(&values, &digest::whole(&values, self.cut.part, self.source.size))
    }
}
