//! `berth import`: converts jobs from other schedulers to job specs.
//!
//! Each importer turns its input into [`Draft`]s, which list whatever it did not convert. Only `outcome`
//! writes specs. It puts every difference in behavior in the spec's `todo` list, and the parser rejects a
//! spec that has one (ADR 63).

mod draft;
mod fields;
mod files;
mod job_name;
mod outcome;
mod shell;

mod chronos;
mod crontab;
mod nomad;
mod slurm;
#[cfg(test)]
mod tests;

use std::path::Path;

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
    /// Convert a Slurm batch script to a job spec, and report what could not be converted
    Slurm(Files),
    /// Convert a Nomad batch job (JSON) to a job spec, and report what could not be converted
    Nomad(Files),
}

impl Import {
    pub(crate) fn run(self, session: &Session) -> Result<Exit, Failure> {
        let files = self.files();
        outcome::write(&outcome::check(self.drafts(&files.read()?)?, files), files, session)
    }

    fn files(&self) -> &Files {
        match self {
            Import::Crontab(Crontab { files, .. })
            | Import::Chronos(files)
            | Import::Slurm(files)
            | Import::Nomad(files) => files,
        }
    }

    fn drafts(&self, text: &str) -> Result<Vec<Draft>, Failure> {
        let Files { file, prefix, .. } = self.files();
        let stem = Path::new(file).file_stem().unwrap_or_default().to_string_lossy();
        let (drafts, help) = match self {
            Import::Crontab(crontab) => return crontab.drafts(text),
            Import::Chronos(_) => {
                (chronos::read(text, prefix), "pass one job, or the list returned by /scheduler/jobs")
            }
            Import::Slurm(_) => (slurm::read(text, &stem), "pass a single-job script that `sbatch` accepts"),
            Import::Nomad(_) => (nomad::read(text), "nomad job run -output JOB.hcl | berth import nomad -"),
        };
        drafts.map_err(|reason| {
            Failure::new(Exit::InvalidSpec, None, format!("cannot import `{file}`: {reason}")).help(help)
        })
    }
}
