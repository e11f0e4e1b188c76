//! What an import reads, and where it writes.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use berth_client::JobSpec;
use berth_spec::{Parsed, Severity};
use clap::Args;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::session::contexts::usual_tenant;
use crate::spec_file::{STDIN, cannot_read};

/// The longest file, in bytes.
const BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Args)]
pub(crate) struct Files {
    /// The file to import; - reads standard input
    pub(super) file: String,
    /// The owner of the jobs
    #[arg(long, env = "BERTH_TENANT", default_value = usual_tenant())]
    tenant: String,
    /// The directory for the specs
    #[arg(long, default_value = ".", value_name = "DIR")]
    dir: PathBuf,
    /// Begin the name of each job with this, such as old-, so that none replaces a job that is there
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
    pub(super) prefix: String,
}

impl Files {
    pub(super) fn read(&self) -> Result<String, Failure> {
        let file = &self.file;
        let cannot = |error: io::Error| cannot_read(file, &error);
        let source: Box<dyn Read> =
            if file == STDIN { Box::new(io::stdin()) } else { Box::new(File::open(file).map_err(cannot)?) };
        let mut bytes = Vec::new();
        source.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(cannot)?;
        if bytes.len() > BYTES_MAX {
            let message = format!("`{file}` has more than {BYTES_MAX} bytes");
            return Err(Failure::other(message).help("split it into several files"));
        }
        String::from_utf8(bytes).map_err(|_| {
            let message = format!("`{file}` is not a text in UTF-8");
            Failure::other(message).help("convert it: `iconv -f latin1 -t utf-8`")
        })
    }

    /// Makes a spec of a table of fields. The error is the first mistake, with a way out.
    pub(super) fn spec(&self, name: &str, mut fields: Value) -> Result<Parsed, String> {
        fields["apiVersion"] = json!(berth_spec::API_VERSION);
        fields["kind"] = json!("Job");
        fields["name"] = json!(format!("{}{name}", self.prefix));
        fields["tenant"] = json!(self.tenant);
        remove_nulls(&mut fields);
        berth_spec::parse(fields.to_string().as_bytes(), name).map_err(|report| {
            let first = report.diagnostics.into_iter().find(|found| found.severity == Severity::Error);
            let parts = first.into_iter().flat_map(|first| [Some(first.message), first.help]);
            parts.flatten().collect::<Vec<String>>().join("; ")
        })
    }

    pub(super) fn path(&self, job: &JobSpec) -> PathBuf {
        self.dir.join(format!("{}.yaml", job.name))
    }

    /// Writes the text of each job to a new file. Writes nothing if one of the files exists.
    pub(super) fn write<'a>(
        &self,
        specs: impl Iterator<Item = (&'a JobSpec, String)>,
    ) -> Result<(), Failure> {
        let files: Vec<(PathBuf, String)> = specs.map(|(job, text)| (self.path(job), text)).collect();
        if let Some((path, _)) = files.iter().find(|(path, _)| path.exists()) {
            let message = format!("`{}` exists; nothing was written", path.display());
            return Err(Failure::other(message).help("choose another directory with --dir"));
        }
        let cannot = |path: &Path, error: io::Error| {
            Failure::other(format!("cannot write `{}`: {error}", path.display()))
        };
        fs::create_dir_all(&self.dir).map_err(|error| cannot(&self.dir, error))?;
        for (path, text) in files {
            let written = File::create_new(&path).and_then(|mut file| file.write_all(text.as_bytes()));
            written.map_err(|error| cannot(&path, error))?;
        }
        Ok(())
    }
}

/// Importers write null for a field that the spec should not have.
fn remove_nulls(value: &mut Value) {
    if let Value::Array(items) = value {
        items.iter_mut().for_each(remove_nulls);
    } else if let Value::Object(fields) = value {
        fields.retain(|_, field| !field.is_null());
        fields.values_mut().for_each(remove_nulls);
    }
}
