//! Transfer workers. Each reads and writes one file or part at a time.

use std::sync::atomic::Ordering::Relaxed;

use super::Transfer;
use super::multipart::MultipartFile;
use super::queue::{Job, JobOutcome, WorkQueue};
use crate::error::Error;
use crate::store::{Entry, WriteOutcome};

impl<'a> Transfer<'a> {
    pub(super) fn work(&self, work: &WorkQueue<'a>) {
        let mut buffer = Vec::new();
        while let Some(job) = work.next() {
            let size = job.size();
            let done = self.run_job(job, &mut buffer, work);
            if buffer.capacity() as u64 > self.part_size {
                buffer = Vec::new();
            }
            work.done(done, size);
        }
    }

    fn run_job(&self, job: Job<'a>, buffer: &mut Vec<u8>, work: &WorkQueue<'a>) -> Result<JobOutcome, Error> {
        match job {
            Job::Whole { source, existing } if source.size > self.part_size => {
                let file = self.begin(*source, existing.map(|existing| *existing))?;
                self.add_progress(file.resumed_bytes());
                let missing = file.missing();
                if missing.is_empty() {
                    return self.finish(&file, buffer);
                }
                let file = std::sync::Arc::new(file);
                work.push_front(missing.into_iter().map(|number| Job::Part(file.clone(), number)));
                Ok(JobOutcome::Part)
            }
            Job::Whole { source, existing } => {
                buffer.resize(usize::try_from(source.size).expect("the file fits in one part"), 0);
                self.rate_limiter.acquire(source.size)?;
                if self.endpoints.source.read(&source, 0, buffer)?.is_none() {
                    return Ok(JobOutcome::Changed);
                }
                let named = Entry { path: self.destination_name(&source), ..*source };
                let written = self.endpoints.sink.put(&named, buffer, existing.as_deref())?;
                if written != WriteOutcome::Changed {
                    self.add_progress(named.size);
                }
                Ok(self.file_outcome(written))
            }
            Job::Part(file, number) => {
                let (offset, length) = file.range(number);
                buffer.resize(length, 0);
                self.rate_limiter.acquire(length as u64)?;
                if self.endpoints.source.read(&file.source, offset, buffer)?.is_none() {
                    file.mark_changed();
                } else {
                    file.put(number, offset, buffer)?;
                    self.add_progress(length as u64);
                }
                if file.complete_part() { self.finish(&file, buffer) } else { Ok(JobOutcome::Part) }
            }
        }
    }

    fn begin(&self, source: Entry, existing: Option<Entry>) -> Result<MultipartFile<'a>, Error> {
        let (name, shard) = (self.destination_name(&source), self.shard_of(&source).1);
        let checksum = self.endpoints.source.checksum(&source)?;
        MultipartFile::begin(&*self.endpoints.sink, source, checksum, &name, existing, self.part_size, shard)
    }

    fn finish(&self, file: &MultipartFile<'_>, buffer: &mut Vec<u8>) -> Result<JobOutcome, Error> {
        let from = &*self.endpoints.source;
        if file.has_changed() {
            return Ok(JobOutcome::Changed);
        }
        if file.missing_overall() == 0 {
            return file.finish(from, &self.rate_limiter, buffer).map(|written| self.file_outcome(written));
        }
        // The remaining parts belong to other shards, which may have uploaded them by now.
        let refreshed = self.begin(file.source.clone(), file.existing.clone())?;
        match refreshed.missing_overall() {
            0 => refreshed.finish(from, &self.rate_limiter, buffer).map(|written| self.file_outcome(written)),
            missing => Ok(JobOutcome::ShardDone(missing)),
        }
    }

    fn file_outcome(&self, written: WriteOutcome) -> JobOutcome {
        match written {
            WriteOutcome::Done { .. } => {
                self.counts.done_files.fetch_add(1, Relaxed);
                JobOutcome::File
            }
            WriteOutcome::Changed => JobOutcome::Changed,
        }
    }
}
