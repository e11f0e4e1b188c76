//! `berth import`: converts jobs from other schedulers to job specs.
//!
//! Each importer turns its input into [`Draft`]s, which list whatever it did not convert. Only `outcome`
//! writes specs. It puts every difference in behavior in the spec's `todo` list, and the parser rejects a
//! spec that has one (`docs/design/jobs.md#importers`).

mod draft;
mod fields;
mod files;
mod host;
mod job_name;
mod outcome;
mod shell;

mod chronos;
mod crontab;
#[cfg(test)]
mod tests;

use clap::Subcommand;

use self::crontab::Crontab;
use self::draft::Draft;
use self::files::Files;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;

#[derive(Debug, Subcommand)]
pub(crate) enum Import {
    /// Convert each crontab entry to a job spec, and report what could not be converted
    Crontab(Crontab),
    /// Convert Chronos jobs (JSON) to job specs, and report what could not be converted
    Chronos(Files),
}

impl Import {
    pub(crate) fn run(self, session: &Session) -> Result<Exit, Failure> {
        let files = self.files();
        outcome::write(&outcome::check(self.drafts(&files.read()?)?, files), files, session)
    }

    fn files(&self) -> &Files {
        match self {
            Import::Crontab(Crontab { files, .. }) | Import::Chronos(files) => files,
        }
    }

    fn drafts(&self, text: &str) -> Result<Vec<Draft>, Failure> {
        match self {
            Import::Crontab(crontab) => crontab.drafts(text),
            Import::Chronos(Files { file, prefix, .. }) => chronos::read(text, prefix).map_err(|reason| {
                Failure::new(Exit::InvalidSpec, None, format!("cannot import `{file}`: {reason}"))
                    .help("pass one job, or the list returned by /scheduler/jobs")
            }),
        }
    }
}
