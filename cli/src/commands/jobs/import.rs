//! `berth import`: makes specs of the jobs of other schedulers, and lists what could not be carried over.

mod draft;
mod fields;
mod files;
mod job_name;
mod outcome;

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
    /// Write a spec for each job of a crontab, and list what could not be carried over
    Crontab(Crontab),
    #[command(flatten)]
    Jobs(Jobs),
}

/// Files whose jobs have names and settings of their own.
#[derive(Debug, Subcommand)]
pub(crate) enum Jobs {
    /// Write a spec for each job in a JSON file of Chronos, and list what could not be carried over
    Chronos(Files),
    /// Write a spec for a batch script of Slurm, and list what could not be carried over
    Slurm(Files),
    /// Write a spec for a batch job of Nomad in JSON, and list what could not be carried over
    Nomad(Files),
}

impl Import {
    pub(crate) fn run(self, session: &Session) -> Result<Exit, Failure> {
        match self {
            Import::Crontab(crontab) => crontab.run(session),
            Import::Jobs(jobs) => {
                let files = jobs.files();
                outcome::write(&outcome::check(jobs.drafts(&files.read()?)?, files), files, session)
            }
        }
    }
}

impl Jobs {
    fn files(&self) -> &Files {
        let (Jobs::Chronos(files) | Jobs::Slurm(files) | Jobs::Nomad(files)) = self;
        files
    }

    fn drafts(&self, text: &str) -> Result<Vec<Draft>, Failure> {
        let Files { file, prefix, .. } = self.files();
        let stem = Path::new(file).file_stem().unwrap_or_default().to_string_lossy();
        let (drafts, help) = match self {
            Jobs::Chronos(_) => (chronos::read(text, prefix), "give one job, or the list at /scheduler/jobs"),
            Jobs::Slurm(_) => (slurm::read(text, &stem), "give a script of one job that `sbatch` takes"),
            Jobs::Nomad(_) => (nomad::read(text), "nomad job run -output JOB.hcl | berth import nomad -"),
        };
        drafts.map_err(|why| {
            Failure::new(Exit::InvalidSpec, None, format!("cannot import `{file}`: {why}")).help(help)
        })
    }
}
