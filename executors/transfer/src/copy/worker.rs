//! Transfer workers. Each reads and writes one file or part at a time.
//!
//! The comparison of both listings queues every file that may differ. A worker first settles whether the
//! destination already has the file. If not, it lets the destination fetch the file directly where that is
//! possible. Otherwise it copies a small file through its buffer, and queues a large one as parts for all
//! workers.
//!
//! A file that has changed since it was listed is not an error. Reads then return `None`, the job ends as
//! `JobOutcome::Changed`, and the transfer's next *pass* (round of comparing and copying) tries again.
//! A version of a file that has been delivered is never written again, whatever has become of its copy.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::deliveries::Delivery;
use super::failures::concerns_one_entry;
use super::multipart::MultipartFile;
use super::queue::{FileJob, Job, JobOutcome};
use super::{Pass, Transfer};
use crate::error::{Error, Kind};
use crate::spec::options::ServerSide;
use crate::store::{Comparison, Entry, WriteOutcome};

impl<'a> Transfer<'a> {
    /// Runs the jobs of a pass until there are no more.
    pub(super) fn work<'p>(&'p self, pass: &Pass<'p>) {
        let mut buffer = Vec::new();
        while let Some(job) = pass.work.next() {
            let outcome = match &job {
                Job::Whole(job) => self.copy_entry(pass, job, &mut buffer),
                Job::Part(file) => self.copy_part(file, &mut buffer).inspect_err(|_| file.abandon()),
            };

            let outcome = match outcome {
                Ok(JobOutcome::File) => self.deliveries.record(job.source(), Delivery::Written).and(outcome),
                outcome => outcome,
            };

            // A very large file has larger parts, whose memory must not stay allocated.
            if buffer.capacity() as u64 > self.part_size {
                buffer = Vec::new();
            }
            pass.work.done(&job, outcome);
        }
    }

    fn copy_entry<'p>(
        &'p self,
        pass: &Pass<'p>,
        job: &FileJob,
        buffer: &mut Vec<u8>,
    ) -> Result<JobOutcome, Error> {
        let completed = self.complete_for_comparison(job)?;
        let job = completed.as_ref().unwrap_or(job);
        let source = &job.source;

        if self.is_present(job, buffer)? {
            // With `exact`, lost properties matter even for an existing copy, and the listing may not have
            // them all.
            let complete =
                if self.options.exact && source.is_file() { self.with_properties(source)? } else { None };
            self.record_present(pass, complete.as_ref().unwrap_or(source));
            self.record_found(job)?;
            return Ok(JobOutcome::Nothing);
        }

        if job.delivery == Delivery::Written || job.is_missing_after_delivery() {
            return self.explain_lost_copy(job);
        }

        if job.existing.is_some() && !self.options.replace {
            if self.is_in_shard(source) {
                self.report
                    .skipped(&source.path, "it differs at the destination, and `overwrite` is `never`");
            }
            // Count the file as done. Its properties are cleared so that none is reported as lost.
            self.record_present(
                pass,
                &Entry { properties: Default::default(), attributes: Default::default(), ..source.clone() },
            );
            self.deliveries.record(source, Delivery::Withheld)?;
            return Ok(JobOutcome::Nothing);
        }

        if let Some(planned) = pass.dry_run {
            self.report_losses(source);
            planned.add(source, self.share_of(source));
            return Ok(JobOutcome::Nothing);
        }

        if !source.is_file() {
            self.endpoints.sink.create(&self.at_destination(source.clone()))?;
            return Ok(self.record_write(source.clone(), WriteOutcome::DONE));
        }

        if let Some(outcome) = self.copy_server_side(job)? {
            return Ok(outcome);
        }
        if source.size > self.part_size {
            self.start_parts(pass, job, buffer)
        } else {
            self.copy_whole(job, buffer)
        }
    }

    /// Finds out why the destination's listing lacks the copy of a file that has been delivered.
    fn explain_lost_copy(&self, job: &FileJob) -> Result<JobOutcome, Error> {
        let has_path = match self.endpoints.sink.has(&self.at_destination(job.source.clone())) {
            // The credentials for an inbox may only allow writing and listing.
            Err(Error { kind: Kind::AccessDenied, .. }) => job.existing.is_some(),
            has_path => has_path?,
        };
        if !has_path {
            return Ok(JobOutcome::Taken);
        }

        // Either the listing is late, or it has the file under another name. The following passes tell.
        if job.existing.is_none() {
            return Ok(JobOutcome::Changed);
        }

        let cause = "it was delivered, and then changed at the destination; stop the other writer, rename files \
            whose names differ only in case, or set `verify: none` if the receiver changes files";
        Err(Error::new(Kind::Conflict, format!("cannot copy {}: {cause}", job.source.path)))
    }

    /// Returns `true` if the destination has the file already, asking the stores if the listings do not tell.
    fn is_present(&self, job: &FileJob, buffer: &mut Vec<u8>) -> Result<bool, Error> {
        let FileJob { source, existing: Some(existing), .. } = job else { return Ok(false) };
        let named = self.at_destination(source.clone());
        let is_present = match self.comparison(job) {
            Comparison::Same => true,
            Comparison::Unknown if self.endpoints.sink.inspect(existing, &named)? => true,
            // The file is not a known copy, but another program may have written the same content. If it must
            // not be overwritten, compare the bytes, so that it is not wrongly reported as different.
            Comparison::Unknown | Comparison::Different => {
                !self.options.replace && self.has_same_content(source, existing, buffer)?
            }
        };

        if is_present {
            self.confirmed.insert(&named, &existing.version);
        }
        Ok(is_present)
    }

    /// Returns the job with all properties of its source, if the comparison needs more than the listing has.
    fn complete_for_comparison(&self, job: &FileJob) -> Result<Option<FileJob>, Error> {
        if !job.source.properties.is_partial || self.comparison(job) != Comparison::Unknown {
            return Ok(None);
        }

        let Some(source) = self.with_properties(&job.source)? else { return Ok(None) };
        Ok(Some(job.with_source(source)))
    }

    fn has_same_content(
        &self,
        source: &Entry,
        existing: &Entry,
        buffer: &mut Vec<u8>,
    ) -> Result<bool, Error> {
        let Some(destination) = self.destination else { return Ok(false) };
        if !source.is_file() || !existing.is_file() {
            return Ok(false);
        }

        match self.read_both(Some(source), existing, destination, buffer) {
            Ok(_) => Ok(true),
            Err(error) if concerns_one_entry(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns a source entry with all its properties, or `None` if it has changed.
    pub(super) fn with_properties(&self, source: &Entry) -> Result<Option<Entry>, Error> {
        let properties = self.endpoints.source.properties(source)?;
        Ok(properties.map(|properties| Entry { properties, ..source.clone() }))
    }

    /// Lets the destination fetch the file itself. Returns `None` if that is not possible.
    fn copy_server_side(&self, job: &FileJob) -> Result<Option<JobOutcome>, Error> {
        let from = &self.endpoints.source;
        let sink = &self.endpoints.sink;
        // A copy by the storage service would ignore the rate limit (0 means none). It is also ruled out for
        // a file whose parts are divided among several tasks (shards).
        let is_allowed = self.options.server_side != ServerSide::Never
            && self.options.rate == 0
            && sink.capabilities().server_side_copy
            && self.shard_of(&job.source).1.is_none();
        if !is_allowed {
            return Ok(None);
        }

        let Some(reference) = from.reference(&job.source)? else { return Ok(None) };
        let Some(source) = self.with_properties(&job.source)? else { return Ok(Some(JobOutcome::Changed)) };
        let written =
            sink.copy_from(&reference, &self.at_destination(source.clone()), job.existing.as_ref())?;
        Ok(written.map(|written| self.record_whole_write(source, written)))
    }

    fn copy_whole(&self, job: &FileJob, buffer: &mut Vec<u8>) -> Result<JobOutcome, Error> {
        resize(buffer, usize::try_from(job.source.size).expect("the file fits in one part"));
        self.rate_limiter.acquire(job.source.size)?;
        let Some(properties) = self.endpoints.source.read_whole(&job.source, buffer)? else {
            return Ok(JobOutcome::Changed);
        };

        let source = Entry { properties, ..job.source.clone() };
        let written =
            self.endpoints.sink.put(&self.at_destination(source.clone()), buffer, job.existing.as_ref())?;
        Ok(self.record_whole_write(source, written))
    }

    /// Starts or resumes a multipart upload, and queues a job for each part that this task has yet to copy.
    fn start_parts<'p>(
        &'p self,
        pass: &Pass<'p>,
        job: &FileJob,
        buffer: &mut Vec<u8>,
    ) -> Result<JobOutcome, Error> {
        let Some(source) = self.with_properties(&job.source)? else { return Ok(JobOutcome::Changed) };
        let file = self.begin(job.with_source(source))?;
        self.add_progress(file.resumed_bytes());

        let unread = file.unread();
        if unread == 0 {
            return self.finish_parts(&file, buffer);
        }

        pass.work.add_parts(&Arc::new(file), unread);
        Ok(JobOutcome::Nothing)
    }

    fn begin(&self, job: FileJob) -> Result<MultipartFile<'a>, Error> {
        let named = self.at_destination(job.source.clone());
        let shard = self.shard_of(&job.source).1;
        let checksum = self.endpoints.source.checksum(&job.source)?;
        let mut file =
            MultipartFile::begin(&*self.endpoints.sink, job, &named, checksum, self.part_size, shard)?;
        file.skip_holes(&*self.endpoints.source)?;
        Ok(file)
    }

    fn copy_part(&self, file: &MultipartFile<'_>, buffer: &mut Vec<u8>) -> Result<JobOutcome, Error> {
        if let Some(number) = file.read_next(&*self.endpoints.source, &self.rate_limiter, buffer)? {
            file.put(number, buffer)?;
            self.add_progress(buffer.len() as u64);
        }

        if file.complete_part() { self.finish_parts(file, buffer) } else { Ok(JobOutcome::Nothing) }
    }

    fn finish_parts(&self, file: &MultipartFile<'_>, buffer: &mut Vec<u8>) -> Result<JobOutcome, Error> {
        if file.is_abandoned() {
            return Ok(JobOutcome::Changed);
        }

        if !file.may_finish() {
            return Ok(JobOutcome::ShardDone(file.missing_overall()));
        }

        // Any missing parts belong to other shards, which may have uploaded them by now. Resuming the upload
        // asks the destination again which parts it has.
        let refreshed = if file.missing_overall() > 0 { Some(self.begin(file.job.clone())?) } else { None };
        let file = refreshed.as_ref().unwrap_or(file);
        let missing = file.missing_overall();
        if missing > 0 {
            return Ok(JobOutcome::ShardDone(missing));
        }

        let written = file.finish(&*self.endpoints.source, &self.rate_limiter, buffer)?;
        Ok(self.record_write(file.job.source.clone(), written))
    }

    fn record_whole_write(&self, source: Entry, written: WriteOutcome) -> JobOutcome {
        if written != WriteOutcome::Changed {
            self.add_progress(source.size);
        }
        self.record_write(source, written)
    }

    fn record_write(&self, source: Entry, written: WriteOutcome) -> JobOutcome {
        let WriteOutcome::Done { version } = written else { return JobOutcome::Changed };
        self.report_losses(&source);
        if let Some(version) = version {
            self.confirmed.insert(&self.at_destination(source), &version);
        }
        self.counts.done_files.fetch_add(1, Relaxed);
        JobOutcome::File
    }
}

/// Sets the length of a worker's buffer, without allocating more than that.
pub(super) fn resize(buffer: &mut Vec<u8>, length: usize) {
    buffer.reserve_exact(length.saturating_sub(buffer.len()));
    buffer.resize(length, 0);
}
