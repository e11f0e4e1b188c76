//! Multipart transfer of a large file by several concurrent workers.
//!
//! 1. `begin` asks the destination which parts it already has, from an earlier attempt or from another
//!    *shard* (one of the tasks among which a transfer is divided).
//! 2. For each missing part, a worker calls `read_next`, `put` and `complete_part`.
//! 3. The worker that completes the last part calls `finish`, provided that it belongs to the first shard, and
//!    that no other shard's parts are missing.
//!
//! Three kinds of hash are involved. Berth's own digest is BLAKE3, a tree hash, so the *chaining values* of
//! the parts combine into the file's digest without reading it again. The source's checksum, if it has one,
//! detects corrupt reads. An MD5 is computed for destinations that need one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use blake3::hazmat::ChainingValue;

use super::ordered_md5::OrderedMd5;
use super::queue::FileJob;
use super::worker::resize;
use crate::copy::digest;
use crate::error::{Error, MAX_CORRUPTION_ATTEMPTS};
use crate::spec::options::Shard;
use crate::store::checksum::{Checksum, PartChecksum};
use crate::store::{Entry, Parts, Sink, Source, WriteOutcome};
use crate::task::RateLimiter;
use crate::task::shutdown;

/// Maximum number of parts per file. Every store supports this many.
const MAX_PARTS: u64 = 10_000;

/// The division of a file into parts.
#[derive(Debug, Clone, Copy)]
pub(super) struct PartLayout {
    size: u64,
    part: u64,
    count: u32,
}

impl PartLayout {
    /// Splits a file into parts of at least `min_part_size` bytes.
    ///
    /// Parts grow so that there are at most 10,000. For 1 TiB, that takes about 105 MiB, which is rounded up
    /// to give 8,192 parts of 128 MiB.
    pub(super) fn new(size: u64, min_part_size: u64) -> PartLayout {
        // Use a power of two, so that the part digests combine into the file's digest.
        let part = min_part_size.max(size.div_ceil(MAX_PARTS).next_power_of_two());
        PartLayout {
            size,
            part,
            count: u32::try_from(size.div_ceil(part)).expect("the part count is bounded"),
        }
    }

    /// Returns a part's offset and length.
    fn range(self, number: u32) -> (u64, usize) {
        let offset = u64::from(number) * self.part;
        (offset, usize::try_from(self.part.min(self.size - offset)).expect("a part fits in memory"))
    }

    /// Returns the number of bytes assigned to a shard.
    pub(super) fn bytes_of(self, shard: Option<Shard>) -> u64 {
        let own = (0..self.count).filter(|number| shard.is_none_or(|shard| shard.has_part(*number)));
        own.map(|number| self.range(number).1 as u64).sum()
    }
}

#[derive(Debug)]
pub(super) struct MultipartFile<'a> {
    pub(super) job: FileJob,
    parts: Box<dyn Parts + 'a>,
    layout: PartLayout,
    /// If set, this process copies only the parts that belong to this shard.
    shard: Option<Shard>,
    /// The BLAKE3 chaining values of the parts that are at the destination, by part number.
    values: Mutex<BTreeMap<u32, ChainingValue>>,
    /// The source's checksum of the whole file, if it provides one.
    checksum: Option<Checksum>,
    /// The checksum of each part that this process has read, if `checksum` can be computed from them.
    sums: Mutex<BTreeMap<u32, PartChecksum>>,
    /// The MD5 of the whole file, if the destination needs it.
    md5: OrderedMd5,
    /// Number of parts that are queued or in flight.
    remaining: AtomicUsize,
    /// The parts that no worker has taken yet, in ascending order.
    unread: Mutex<VecDeque<u32>>,
    /// True if a part has failed, or the source file has changed since it was listed.
    is_abandoned: AtomicBool,
}

impl<'a> MultipartFile<'a> {
    /// Starts or resumes the upload of a file. `named` is its source entry with the destination's path.
    pub(super) fn begin(
        sink: &'a dyn Sink,
        job: FileJob,
        named: &Entry,
        checksum: Option<Checksum>,
        min_part_size: u64,
        shard: Option<Shard>,
    ) -> Result<MultipartFile<'a>, Error> {
        let layout = PartLayout::new(named.size, min_part_size);
        let parts = sink.begin(named, layout.part, job.existing.as_ref())?;
        let mut completed = parts.completed();
        completed.retain(|number, _| *number < layout.count);

        let is_missing = |number: &u32| {
            shard.is_none_or(|shard| shard.has_part(*number)) && !completed.contains_key(number)
        };
        let unread: VecDeque<u32> = (0..layout.count).filter(is_missing).collect();

        // An MD5 cannot be combined from parts, so it is computed on the way only if this process reads them all.
        let md5 = OrderedMd5::default();
        if parts.needs_md5() && unread.len() == layout.count as usize {
            md5.start();
        }

        Ok(MultipartFile {
            md5,
            job,
            parts,
            layout,
            shard,
            values: Mutex::new(completed),
            checksum,
            sums: Mutex::default(),
            remaining: AtomicUsize::new(unread.len()),
            unread: Mutex::new(unread),
            is_abandoned: AtomicBool::new(false),
        })
    }

    /// Counts the parts that lie in holes of the source as copied, if the destination can leave them unwritten.
    pub(super) fn skip_holes(&mut self, from: &dyn Source) -> Result<(), Error> {
        if !self.job.source.attributes.is_sparse || !self.parts.has_holes() {
            return Ok(());
        }

        let mut with_data = VecDeque::new();
        let mut hole_end = 0;
        for number in std::mem::take(self.unread.get_mut().unwrap_or_else(PoisonError::into_inner)) {
            let (offset, length) = self.range(number);
            if offset >= hole_end {
                hole_end = offset + from.hole_length(&self.job.source, offset)?;
            }

            if offset + length as u64 <= hole_end {
                self.values().insert(number, ChainingValue::default());
            } else {
                with_data.push_back(number);
            }
        }

        self.remaining = AtomicUsize::new(with_data.len());
        self.unread = Mutex::new(with_data);
        Ok(())
    }

    pub(super) fn part_size(&self) -> u64 {
        self.layout.part
    }

    fn values(&self) -> MutexGuard<'_, BTreeMap<u32, ChainingValue>> {
        self.values.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a part's offset and length.
    fn range(&self, number: u32) -> (u64, usize) {
        self.layout.range(number)
    }

    fn is_in_shard(&self, number: u32) -> bool {
        self.shard.is_none_or(|shard| shard.has_part(number))
    }

    /// Returns `true` if this process may finish the file. Of several shards only the first does, so that none
    /// delivers a file again that another has delivered.
    pub(super) fn may_finish(&self) -> bool {
        self.shard.is_none_or(|shard| shard.index == 0)
    }

    /// Returns the number of parts that no worker has taken yet.
    pub(super) fn unread(&self) -> usize {
        self.unread.lock().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// Reads the next part into `buffer` and returns its number, or `None` if the file has been abandoned.
    pub(super) fn read_next(
        &self,
        from: &dyn Source,
        rate_limiter: &RateLimiter,
        buffer: &mut Vec<u8>,
    ) -> Result<Option<u32>, Error> {
        let mut unread = self.unread.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(number) = unread.pop_front() else { return Ok(None) };
        if self.is_abandoned() {
            return Ok(None);
        }

        // A sequential source must be read in order, so keep the lock until this part has been read. For any
        // other source, the lock is released here. Writes overlap in both cases.
        let _turn = from.is_sequential().then_some(unread);

        let (offset, length) = self.range(number);
        resize(buffer, length);
        let read =
            rate_limiter.acquire(length as u64).and_then(|()| from.read(&self.job.source, offset, buffer));
        if read == Ok(Some(())) {
            self.md5.add(number, buffer);
        } else {
            self.abandon();
        }
        Ok(read?.map(|()| number))
    }

    /// Returns the number of parts that no shard is known to have copied.
    pub(super) fn missing_overall(&self) -> u64 {
        u64::from(self.layout.count) - self.values().len() as u64
    }

    /// Returns the number of bytes in this shard that earlier attempts already copied.
    pub(super) fn resumed_bytes(&self) -> u64 {
        let values = self.values();
        values
            .keys()
            .filter(|number| self.is_in_shard(**number))
            .map(|number| self.range(*number).1 as u64)
            .sum()
    }

    pub(super) fn put(&self, number: u32, bytes: &[u8]) -> Result<(), Error> {
        let value = digest::part(self.range(number).0, bytes);
        self.parts.put(number, bytes, value)?;
        self.values().insert(number, value);

        if let Some(sum) = self.checksum.and_then(|sum| sum.of_part(self.layout.part, bytes)) {
            self.sums.lock().unwrap_or_else(PoisonError::into_inner).insert(number, sum);
        }
        Ok(())
    }

    /// Verifies all parts against the source's checksum and replaces corrupt ones. Returns `None` if the
    /// source has changed.
    fn verify(
        &self,
        from: &dyn Source,
        rate_limiter: &RateLimiter,
        buffer: &mut Vec<u8>,
    ) -> Result<Option<()>, Error> {
        let sums: Vec<_> =
            self.sums.lock().unwrap_or_else(PoisonError::into_inner).values().copied().collect();
        let Some(sum) = self.checksum else { return Ok(Some(())) };
        if sum.is_sum_of(sums) {
            return Ok(Some(()));
        }

        // Either a part is corrupt, or the parts' checksums are incomplete or cannot be combined. Hash the
        // whole file in order instead, and upload again any part that differs from what was recorded for it.
        'readings: for round in 1..=MAX_CORRUPTION_ATTEMPTS {
            let mut verifier = sum.verifier();
            // The first round checks the data that is already at the destination. Later rounds read the source again.
            let reads_source = round > 1;
            let mut source_agrees = reads_source;
            if self.parts.needs_md5() {
                self.md5.start();
            }

            for number in 0..self.layout.count {
                shutdown::check()?;
                let (offset, length) = self.range(number);
                resize(buffer, length);

                if reads_source {
                    rate_limiter.acquire(length as u64)?;
                    let read = |at, into: &mut [u8]| from.read(&self.job.source, offset + at, into);
                    let Some(()) = sum.read_again(round, buffer, read)? else { return Ok(None) };
                } else if !self.parts.read(number, buffer) {
                    // The destination cannot return this part, so go on to the source.
                    continue 'readings;
                }

                if self.values().get(&number) != Some(&digest::part(offset, buffer)) {
                    source_agrees = false;
                    self.put(number, buffer)?;
                }
                verifier = verifier.update(buffer);
                self.md5.add(number, buffer);
            }

            // An ETag is not always a checksum, so it is overruled if a second reading returns the same data.
            if verifier.matches() || (sum.is_etag() && source_agrees) {
                return Ok(Some(()));
            }
        }
        Err(Error::checksum_mismatch(&self.job.source.path))
    }

    /// Returns the MD5 of the whole file. If other attempts or shards have copied some of its parts, only a
    /// local file is worth reading again for that.
    fn whole_md5(&self, from: &dyn Source, buffer: &mut Vec<u8>) -> Result<Option<[u8; 16]>, Error> {
        let known = self.md5.finish(self.layout.count);
        if known.is_some() || !self.parts.needs_md5() || !from.is_local() {
            return Ok(known);
        }

        self.md5.start();
        for number in 0..self.layout.count {
            shutdown::check()?;
            let (offset, length) = self.range(number);
            resize(buffer, length);
            let Some(()) = from.read(&self.job.source, offset, buffer)? else { return Ok(None) };
            self.md5.add(number, buffer);
        }
        Ok(self.md5.finish(self.layout.count))
    }

    /// Skips the remaining parts. If the source has changed, the next pass starts over with the new version.
    pub(super) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
        self.md5.stop();
    }

    /// Counts a part as done. Returns `true` for the worker that finished the last one.
    pub(super) fn complete_part(&self) -> bool {
        self.remaining.fetch_sub(1, Ordering::AcqRel) == 1
    }

    pub(super) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }

    /// Verifies the parts and assembles them into the final file.
    pub(super) fn finish(
        &self,
        from: &dyn Source,
        rate_limiter: &RateLimiter,
        buffer: &mut Vec<u8>,
    ) -> Result<WriteOutcome, Error> {
        let Some(()) = self.verify(from, rate_limiter, buffer)? else { return Ok(WriteOutcome::Changed) };
        if let Some(md5) = self.whole_md5(from, buffer)? {
            self.parts.set_md5(md5);
        }

        let values: Vec<ChainingValue> = self.values().values().copied().collect();
        self.parts.finish(&values, &digest::combine(&values, self.layout.part, self.job.source.size))
    }
}
