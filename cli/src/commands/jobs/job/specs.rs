//! Reads spec files, validates them against the cluster, and sorts them in dependency order for submission.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use berth_client::{Client, Error, JobSpec, Submit, Submitted, Upload, Validation};
use berth_spec::{Diagnostic, Parsed};
use berth_types::job_spec::UpstreamJobs;
use serde_json::{Value, json};

use super::files::UploadArgs;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::failure::largest_node;
use crate::output::color;
use crate::session::Session;
use crate::spec_file;

/// A parsed spec file.
#[derive(Debug)]
pub(crate) struct Spec {
    pub(crate) file: String,
    pub(crate) parsed: Parsed,
    /// The directory to upload with the spec.
    upload_dir: Option<PathBuf>,
}

impl Spec {
    /// Reads a spec. `tenant` is the value of `--tenant`.
    pub(crate) fn read(file: &str, tenant: Option<&str>, upload: &UploadArgs) -> Result<Spec, Failure> {
        let upload_dir = upload.resolve_dir(file);
        let mut parsed =
            spec_file::read(spec_file::SpecSource { file, upload: upload_dir.as_deref(), tenant })?;
        if let Some(upload_dir) = &upload_dir {
            parsed.job.upload = Some(Upload::read(upload_dir)?.name(&parsed.job.tenant));
        }
        Ok(Spec { file: file.to_owned(), parsed, upload_dir })
    }

    /// Validates the spec against the cluster. Upstream jobs in the same `batch` do not have to be registered
    /// yet.
    pub(crate) async fn check(&self, client: &Client, batch: &JobNames) -> Result<Validation, Error> {
        let validation = client.validate(&self.parsed.job).await?;
        let missing_upstream = validation.violations.iter().any(|found| found.path.starts_with("after.jobs"));
        match without_batch_dependencies(&self.parsed.job, batch).filter(|_| missing_upstream) {
            Some(spec) => Ok(Validation { changes: validation.changes, ..client.validate(&spec).await? }),
            None => Ok(validation),
        }
    }

    /// Submits a validated spec, with the options that `configure` sets. Prints its warnings, and also
    /// returns them as JSON.
    pub(crate) async fn submit(
        self,
        session: &Session,
        client: &Client,
        validation: &Validation,
        configure: impl FnOnce(Submit) -> Submit,
    ) -> Result<(Submitted, Vec<Value>), Failure> {
        let job = &self.parsed.job;
        if let Some(upload_dir) = &self.upload_dir {
            client.upload(&job.tenant, &Upload::read(upload_dir)?).await?;
        }
        match client.submit(configure(Submit::spec(job.clone()))).await {
            Ok(submitted) => {
                let report = spec_file::report(self.parsed, &validation.violations);
                if !report.diagnostics.is_empty() {
                    session.output.info(&report.render(color()));
                }
                Ok((submitted, report.diagnostics.iter().map(Diagnostic::to_json).collect()))
            }
            Err(error) => Err(to_spec_failure(self.parsed, error)),
        }
    }
}

/// A set of (tenant, job name) pairs.
pub(crate) type JobNames = BTreeSet<(String, String)>;

pub(crate) fn names(specs: &[Spec]) -> JobNames {
    specs.iter().map(|spec| (spec.parsed.job.tenant.clone(), spec.parsed.job.name.clone())).collect()
}

/// The spec without its dependencies on jobs in `batch`, or `None` if it has no such dependency.
fn without_batch_dependencies(spec: &JobSpec, batch: &JobNames) -> Option<JobSpec> {
    let after = spec.after.as_ref()?;
    let in_batch = |job: &String| batch.contains(&(spec.tenant.clone(), job.clone()));
    let jobs: Vec<String> = after.jobs.iter().filter(|job| !in_batch(job)).cloned().collect();
    if jobs.len() == after.jobs.len() {
        return None;
    }
    let rest = UpstreamJobs { jobs, ..after.clone() };
    Some(JobSpec {
        depends_on_past: false,
        after: Some(rest).filter(|after| !after.jobs.is_empty()),
        ..spec.clone()
    })
}

/// The spec files, the value of `--tenant`, and the upload option.
pub(crate) type SpecSources<'a> = (&'a [String], Option<&'a str>, &'a UploadArgs);

/// Reads the spec files. Returns the valid specs, sorted with upstream jobs first, and a failure for each
/// invalid one.
pub(crate) fn read(sources: SpecSources<'_>) -> Result<(Vec<Spec>, Vec<Failure>), Failure> {
    let (files, tenant, upload) = sources;
    let (mut specs, mut failures) = (Vec::new(), Vec::new());
    for file in files {
        match Spec::read(file, tenant, upload) {
            Ok(spec) => specs.push(spec),
            Err(failure) => failures.push(failure),
        }
    }
    Ok((sort_by_dependencies(specs)?, failures))
}

/// Reads the files and validates them against the cluster. If any is invalid, returns all failures combined.
pub(crate) async fn read_and_validate(
    session: &Session,
    client: &Client,
    sources: SpecSources<'_>,
) -> Result<Vec<(Spec, Validation)>, Failure> {
    let (specs, mut failures) = read(sources)?;
    largest_node::annotate(session, &mut failures).await;
    let (batch, mut results) = (names(&specs), Vec::new());
    for spec in specs {
        match spec.check(client, &batch).await {
            Ok(validation) if validation.violations.iter().all(|violation| violation.warning) => {
                results.push((spec, validation));
            }
            Ok(validation) => {
                failures.push(Failure::rejected_spec(spec_file::report(spec.parsed, &validation.violations)));
            }
            Err(error @ Error::Invalid { .. }) => failures.push(to_spec_failure(spec.parsed, error)),
            Err(error) => return Err(error.into()),
        }
    }
    if failures.is_empty() {
        Ok(results)
    } else {
        let (invalid, total) = (failures.len(), sources.0.len());
        let message = format!("{invalid} of {total} specs are invalid; none were applied");
        Err(Failure::several(failures, total, message))
    }
}

/// Stable topological sort: each job comes after its upstream jobs.
fn sort_by_dependencies(specs: Vec<Spec>) -> Result<Vec<Spec>, Failure> {
    let mut files: BTreeMap<(&str, &str), &str> = BTreeMap::new();
    for Spec { file, parsed, .. } in &specs {
        let (tenant, name) = (&parsed.job.tenant, &parsed.job.name);
        if let Some(other) = files.insert((tenant, name), file) {
            let message = format!("`{other}` and `{file}` both define job {tenant}/{name}");
            return Err(Failure::new(Exit::InvalidSpec, None, message));
        }
    }
    let mut remaining: Vec<Option<Spec>> = specs.into_iter().map(Some).collect();
    let mut sorted = Vec::new();
    while sorted.len() < remaining.len() {
        let jobs = || remaining.iter().flatten().map(|spec| &spec.parsed.job);
        let has_pending_upstream = |job: &JobSpec| {
            let after = job.after.as_ref();
            jobs().any(|first| {
                first.tenant == job.tenant && after.is_some_and(|after| after.jobs.contains(&first.name))
            })
        };
        let is_next =
            |spec: &Option<Spec>| spec.as_ref().is_some_and(|spec| !has_pending_upstream(&spec.parsed.job));
        let Some(next) = remaining.iter().position(is_next) else {
            let names: Vec<&str> = jobs().map(|job| job.name.as_str()).collect();
            let message = format!("dependency cycle between jobs: {}", names.join(", "));
            return Err(Failure::new(Exit::InvalidSpec, None, message));
        };
        sorted.extend(remaining[next].take());
    }
    Ok(sorted)
}

/// The JSON output: the single result if one file was given, or else a list under the key `name`.
pub(crate) fn document(mut results: Vec<Value>, is_one_file: bool, name: &str) -> Value {
    if is_one_file && results.len() == 1 { results.remove(0) } else { json!({ name: results }) }
}

/// Converts a server error to a spec failure. Field violations are shown at their positions in the source.
fn to_spec_failure(parsed: Parsed, error: Error) -> Failure {
    match error {
        Error::Invalid { ref violations, .. } if !violations.is_empty() => {
            Failure::spec(spec_file::report(parsed, violations))
        }
        other => other.into(),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    fn write(dir: &Path, name: &str, after: &str) {
        let text = format!(
            "apiVersion: berth/v1\nkind: Job\nname: {name}\ntenant: acme\n{after}tasks:\n  - name: work\n    \
             exec: {{ command: [\"true\"] }}\n    resources: {{ cpu: 100m, memory: 16Mi }}\n"
        );
        fs::write(dir.join(format!("{name}.yaml")), text).unwrap();
    }

    #[test]
    fn sorts_upstream_jobs_first() {
        let home = tempfile::tempdir().unwrap();
        let sorted = |total: [(&str, &str); 3]| {
            let read = |(name, after): (&str, &str)| {
                write(home.path(), name, after);
                let file = home.path().join(format!("{name}.yaml")).display().to_string();
                Spec::read(&file, None, &UploadArgs::default()).unwrap()
            };
            sort_by_dependencies(total.map(read).into())
        };
        let specs =
            sorted([("a", "after: { jobs: [c] }\n"), ("b", ""), ("c", "after: { jobs: [b, other] }\n")]);
        let specs = specs.unwrap();
        let names: Vec<&str> = specs.iter().map(|spec| spec.parsed.job.name.as_str()).collect();
        assert_eq!(names, ["b", "c", "a"]);
        let batch = super::names(&specs);
        assert_eq!(without_batch_dependencies(&specs[0].parsed.job, &batch), None);
        let rest = without_batch_dependencies(&specs[1].parsed.job, &batch).unwrap();
        assert_eq!(rest.after.unwrap().jobs, ["other"]);
        assert_eq!(without_batch_dependencies(&specs[2].parsed.job, &batch).unwrap().after, None);

        let cycle = sorted([("a", "after: { jobs: [c] }\n"), ("b", ""), ("c", "after: { jobs: [a] }\n")]);
        assert!(cycle.unwrap_err().render(false).contains("cycle between jobs: a, c"));
    }
}
