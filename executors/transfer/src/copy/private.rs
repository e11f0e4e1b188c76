//! Keeps copies as private as their sources in directories that exist already. [`privacy`] decides the modes.

use super::failures::concerns_one_entry;
use super::queue::FileJob;
use super::{Pass, Transfer};
use crate::error::{Error, Kind};
use crate::privacy;
use crate::store::Comparison;

impl Transfer<'_> {
    /// Restricts an existing directory that admits more users than its source, before anything is written to it.
    /// Returns `false` if it stays open.
    pub(super) fn close_directory(&self, pass: &Pass<'_>, job: &FileJob) -> Result<bool, Error> {
        if self.filter.prune().skips(&job.source.path) {
            return Ok(true);
        }
        self.restrict(pass, job, privacy::ENTER)
    }

    /// Reports that the copy of a file gets a narrower mode than its source, and gives that to an earlier copy.
    ///
    /// # Errors
    /// Fails if the transfer is `exact`. An earlier copy that stays readable fails it later.
    pub(super) fn protect_file(&self, pass: &Pass<'_>, job: &FileJob) -> Result<(), Error> {
        // An object's mode is only a note for its download.
        if !self.endpoints.sink.capabilities().directories {
            return Ok(());
        }

        self.report.altered(
            format_args!("the modes of files in {}", self.spec.to),
            "they are narrowed, because the source is private, but more users can read its files there; \
             to keep the modes, restrict that directory with `chmod go-rwx`",
        );
        self.report.ensure_exact()?;

        let is_foreign = !self.options.replace && self.comparison(job) != Comparison::Same;
        if is_foreign || self.restrict(pass, job, privacy::READ)? {
            return Ok(());
        }

        // A file that is about to be replaced need not be restricted.
        if self.is_replaced(job)? {
            return Ok(());
        }

        let cause = "the destination refuses to restrict its existing copy";
        if !privacy::has_modes(&self.spec.to) {
            self.report.altered(&job.source.path, cause);
            return Ok(());
        }
        let message = format!("{cause}, which more users can read than the source; delete that copy");
        pass.work.reject(&job.source, &Error::new(Kind::Rejected, message))
    }

    fn is_replaced(&self, job: &FileJob) -> Result<bool, Error> {
        let FileJob { source, existing: Some(existing), .. } = job else { return Ok(true) };
        let comparison = self.comparison(job);
        if comparison != Comparison::Unknown {
            return Ok(comparison == Comparison::Different);
        }

        let Some(source) = self.with_properties(source)? else { return Ok(true) };
        Ok(!self.endpoints.sink.inspect(existing, &source)?)
    }

    /// Takes `permissions` on an existing entry from the users who lack them on its source. Returns `false` if the
    /// destination refuses that.
    fn restrict(&self, pass: &Pass<'_>, job: &FileJob, permissions: u32) -> Result<bool, Error> {
        let FileJob { source, existing: Some(existing), .. } = job else { return Ok(true) };
        if pass.dry_run.is_some() || existing.kind != source.kind {
            return Ok(true);
        }
        let Some(mode) = privacy::restricted_mode(existing, source, permissions) else { return Ok(true) };

        match self.endpoints.sink.restrict(existing, mode) {
            // Its receiver may have taken it since it was listed.
            Ok(()) | Err(Error { kind: Kind::NotFound, .. }) => Ok(true),
            Err(error) if concerns_one_entry(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
