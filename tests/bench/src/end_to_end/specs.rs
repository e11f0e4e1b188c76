//! Job specs for benchmarks.

use anyhow::{Result, anyhow};
use berth_client::Submit;
use berth_proto::convert;
use berth_types::job_spec::JobSpec;

/// Parses a spec without a server. `name` identifies it in errors.
pub(crate) fn parse(name: &str, text: &str) -> Result<JobSpec> {
    let parsed = berth_spec::parse(text.as_bytes(), name)
        .map_err(|report| anyhow!("cannot parse {name}: {:?}", report.diagnostics))?;
    Ok(parsed.job)
}

/// Returns a request that registers the job.
pub(crate) fn submit(spec: JobSpec) -> Submit {
    Submit::spec(convert::job_spec::to_proto(&spec))
}
