//! Input and output files of an import.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use berth_spec::{Parsed, Severity};
use berth_types::job_spec::JobSpec;
use clap::Args;
use serde_json::{Value, json};

use super::fields::remove_nulls;
use crate::failure::Failure;
use crate::session::contexts::default_tenant;
use crate::spec_file::{STDIN, cannot_read};

#[derive(Debug, Args)]
pub(crate) struct Files {
    /// File to import, or - for stdin
    pub(super) file: String,
    /// Tenant that owns the jobs
    #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
    tenant: String,
    /// Output directory for the specs
    #[arg(long, default_value = ".", value_name = "DIR")]
    dir: PathBuf,
    /// Prefix for job names (e.g. old-), to avoid replacing existing jobs
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
    pub(super) prefix: String,
}

impl Files {
    pub(super) fn read(&self) -> Result<String, Failure> {
        let file = &self.file;
        let text = if file == STDIN {
            berth_text::read(io::stdin())
        } else {
            berth_text::read_file(Path::new(file))
        };

        text.map_err(|error| {
            let failure = cannot_read(file, &error);
            if error.kind() == io::ErrorKind::FileTooLarge {
                return failure.help("split it into several files");
            }
            failure
        })
    }

    /// Validates `fields` as a job spec. On failure, returns the first error and its help text.
    pub(super) fn spec(&self, name: &str, mut fields: Value) -> Result<Parsed, String> {
        fields["apiVersion"] = json!(berth_spec::API_VERSION);
        fields["kind"] = json!("Job");
        fields["name"] = json!(format!("{}{name}", self.prefix));
        fields["tenant"] = json!(self.tenant);
        remove_nulls(&mut fields);

        berth_spec::parse(fields.to_string().as_bytes(), name).map_err(|report| {
            let first = report.diagnostics.into_iter().find(|found| found.severity == Severity::Error);
            let Some(first) = first else { return String::new() };
            match first.help {
                Some(help) => format!("{}; {help}", first.message),
                None => first.message,
            }
        })
    }

    pub(super) fn path(&self, job: &JobSpec) -> PathBuf {
        self.dir.join(format!("{}.yaml", job.name))
    }

    /// Writes each job to a new file. Writes nothing if any of the files already exists.
    pub(super) fn write<'a>(
        &self,
        specs: impl Iterator<Item = (&'a JobSpec, String)>,
    ) -> Result<(), Failure> {
        let files: Vec<(PathBuf, String)> = specs.map(|(job, text)| (self.path(job), text)).collect();
        if let Some((path, _)) = files.iter().find(|(path, _)| path.exists()) {
            let message = format!("`{}` already exists; nothing was written", path.display());
            return Err(Failure::other(message).help("choose another directory with --dir"));
        }

        let write_error = |path: &Path, error: io::Error| {
            Failure::other(format!("cannot write `{}`: {error}", path.display()))
        };
        fs::create_dir_all(&self.dir).map_err(|error| write_error(&self.dir, error))?;
        for (path, text) in files {
            let written = File::create_new(&path).and_then(|mut file| file.write_all(text.as_bytes()));
            written.map_err(|error| write_error(&path, error))?;
        }
        Ok(())
    }
}
