//! Job specs for tests.

use std::fs;
use std::path::Path;

use anyhow::{Result, anyhow};
use berth_client::{RunResult, Submit};
use berth_proto::convert;
use berth_types::fixtures;
use berth_types::job_spec::{CatchUp, JobSpec, Missed, Overlap, Schedule};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::harness::programs;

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

/// Returns the reason why a run ended, in the form that the CLI prints.
pub(crate) fn end_reason(result: &RunResult) -> Result<EndReason> {
    Ok(convert::reason::from_proto(result.reason.clone())?)
}

/// A job with one step of `count` tasks that each run a shell script.
pub(crate) fn shell(name: &str, count: u32, cpu: &str, script: &str) -> Result<JobSpec> {
    // A JSON string is valid YAML, so this quotes the script correctly.
    let script = serde_json::to_string(script)?;
    let text = format!(
        "apiVersion: berth/v1\nkind: Job\nname: {name}\ntenant: default\ntasks:\n  - name: work\n    count: {count}\n    \
         exec: {{ command: [\"sh\", \"-c\", {script}] }}\n    resources: {{ cpu: {cpu}, memory: 16Mi }}\n"
    );
    parse(name, &text)
}

/// A schedule that runs every scheduled time, including those missed during an outage.
pub(crate) fn every_without_gaps(interval: Millis) -> Schedule {
    let catch_up = CatchUp { missed: Missed::All, window: None, max: Some(1000) };
    Schedule { catch_up, ..fixtures::every(interval, Overlap::AllowAll) }
}

/// A job with a single container task.
pub(crate) fn container(name: &str) -> Result<JobSpec> {
    let text = format!(
        "apiVersion: berth/v1\nkind: Job\nname: {name}\ntenant: default\ntasks:\n  - name: work\n    \
         container: {{ image: \"berth-any:1\" }}\n    resources: {{ cpu: 100m, memory: 16Mi }}\n"
    );
    parse(name, &text)
}

/// Copies the word count example, with its scripts and texts, into a directory.
pub(crate) fn copy_word_count(to: &Path) -> Result<()> {
    let from = programs::repository().join("examples");
    fs::create_dir_all(to.join("wordcount/texts"))?;
    fs::copy(from.join("wordcount.yaml"), to.join("wordcount.yaml"))?;
    for dir in ["wordcount", "wordcount/texts"] {
        for entry in fs::read_dir(from.join(dir))? {
            let path = entry?.path();
            if path.is_file() {
                fs::copy(&path, to.join(path.strip_prefix(&from)?))?;
            }
        }
    }
    Ok(())
}

/// Returns the name of the directory of one of the default tenant's runs.
pub(crate) fn run_dir(run: impl std::fmt::Display) -> String {
    format!("default.{}.{run}", berth_types::id::TenantId::DEFAULT)
}
