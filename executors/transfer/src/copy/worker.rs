//! A worker of a copy: it reads and writes one file or part at a time.

use std::sync::atomic::Ordering::Relaxed;

use super::Transfer;
use super::multipart::Large;
use super::queue::{Done, Job, WorkQueue};
use crate::error::Error;
use crate::store::{Entry, Written};

impl<'a> Transfer<'a> {
    pub(super) fn work(&self, work: &WorkQueue<'a>) {
        let mut buffer = Vec::new();
        while let Some(job) = work.next() {
            let size = job.size();
            let done = self.perform(job, &mut buffer, work);
            if buffer.capacity() as u64 > self.part {
                buffer = Vec::new();
            }
            work.done(done, size);
        }
    }

    fn perform(&self, job: Job<'a>, buffer: &mut Vec<u8>, work: &WorkQueue<'a>) -> Result<Done, Error> {
        match job {
            Job::Whole { source, there } if source.size > self.part => {
                let large = self.begin(source, there)?;
                self.count(large.kept_bytes());
                let missing = large.missing();
                if missing.is_empty() {
                    return self.finish(&large, buffer);
                }
                let large = std::sync::Arc::new(large);
                work.add_first(missing.into_iter().map(|number| Job::Part(large.clone(), number)));
                Ok(Done::Part)
            }
            Job::Whole { source, there } => {
                buffer.resize(usize::try_from(source.size).expect("it has one part"), 0);
                self.pace.take(source.size)?;
                if self.ends.source.read(&source, 0, buffer)?.is_none() {
                    return Ok(Done::Changed);
                }
                let named = Entry { path: self.name_there(&source), ..source };
                let written = self.ends.sink.put(&named, buffer, there.as_ref())?;
                if written == Written::Done {
                    self.count(named.size);
                }
                Ok(self.of_file(written))
            }
            Job::Part(large, number) => {
                let (offset, length) = large.range(number);
                buffer.resize(length, 0);
                self.pace.take(length as u64)?;
                if self.ends.source.read(&large.source, offset, buffer)?.is_none() {
                    large.give_up();
                } else {
                    large.put(number, offset, buffer)?;
                    self.count(length as u64);
                }
                if large.is_last() { self.finish(&large, buffer) } else { Ok(Done::Part) }
            }
        }
    }

    fn begin(&self, source: Entry, there: Option<Entry>) -> Result<Large<'a>, Error> {
        let (name, share) = (self.name_there(&source), self.share_of(&source).1);
        let checksum = self.ends.source.checksum(&source)?;
        Large::begin(&*self.ends.sink, (source, checksum), &name, there, (self.part, share))
    }

    fn finish(&self, large: &Large<'_>, buffer: &mut Vec<u8>) -> Result<Done, Error> {
        let from = &*self.ends.source;
        if large.has_changed() {
            return Ok(Done::Changed);
        }
        if large.missing_of_all() == 0 {
            return large.finish(from, &self.pace, buffer).map(|written| self.of_file(written));
        }
        // Others have the rest. They may have sent it meanwhile.
        let again = self.begin(large.source.clone(), large.there.clone())?;
        match again.missing_of_all() {
            0 => again.finish(from, &self.pace, buffer).map(|written| self.of_file(written)),
            missing => Ok(Done::Own(missing)),
        }
    }

    fn of_file(&self, written: Written) -> Done {
        match written {
            Written::Done => {
                self.counts.done_files.fetch_add(1, Relaxed);
                Done::File
            }
            Written::Changed => Done::Changed,
        }
    }
}
