//! Sorts loaded specs in dependency order, validates them against the cluster, and submits them.
//!
//! A *batch* is the set of specs that one command has loaded. Jobs can depend on each other in two ways: a
//! job runs `after` its *upstream* jobs, and a *caller* has a task that runs another job as a child or waits
//! for it.
//!
//! The whole batch is validated before any of it is submitted, but the servers check each spec against the
//! jobs that are registered now. Complaints that the batch itself will resolve, such as a missing upstream
//! job that is about to be created, are therefore filtered out here. A last request then tries all changed specs in
//! order, which finds the limits that they exceed only together.

use std::collections::{BTreeMap, BTreeSet};

use berth_client::{Client, Error, Submit, Submitted, Validation, Violation};
use berth_proto::convert::job_spec;
use berth_spec::{Code, Parsed};
use berth_types::job_spec::{CALLED_BY_PATH, JobSpec, JobTriggers, UpstreamJobs};
use serde_json::Value;

use crate::commands::jobs::job::largest_node;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::color;
use crate::session::Session;
use crate::spec_file::{self, Pinner, Spec};

impl Spec {
    /// Validates the spec against the cluster and the other jobs in `batch`, which do not have to be registered yet.
    pub(crate) async fn check(&self, client: &Client, batch: &BatchTriggers) -> Result<Validation, Error> {
        let mut validation = self.check_on_server(client, batch).await?;
        validation.violations.extend(child_job_warning(&self.parsed.job, batch));
        Ok(validation)
    }

    async fn check_on_server(&self, client: &Client, batch: &BatchTriggers) -> Result<Validation, Error> {
        let triggers = job_spec::batch_to_proto(batch.in_tenant(&self.parsed.job.tenant));
        let validation =
            Box::pin(client.validate_in_batch(&job_spec::to_proto(&self.parsed.job), &triggers)).await?;
        let missing_upstream = validation.violations.iter().any(|found| found.path.starts_with("after.jobs"));
        if !missing_upstream {
            return Ok(validation);
        }

        // The missing jobs may be in the batch, so validate again without those. Keep `changes` from the
        // first answer, which was about the real spec.
        let Some(spec) = without_batch_dependencies(&self.parsed.job, batch) else { return Ok(validation) };
        let revalidated = Box::pin(client.validate_in_batch(&job_spec::to_proto(&spec), &triggers)).await?;
        Ok(Validation { changes: validation.changes, ..revalidated })
    }

    /// Prints the warnings about a validated spec, and also returns them as JSON.
    pub(crate) fn print_warnings(self, session: &Session, validation: &Validation) -> Vec<Value> {
        let mut warnings = self.print_project_warnings(session.output);
        let report = spec_file::report(self.parsed, &validation.violations);
        if !report.diagnostics.is_empty() {
            session.output.info(&report.render(color()));
        }
        warnings.extend(report.diagnostics_to_json());
        warnings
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
        if let Some(upload) = &self.upload {
            client.upload(&job.tenant, upload).await?;
        }

        let request = configure(Submit::spec(job_spec::to_proto(job)));
        match client.submit(request).await {
            Ok(submitted) => Ok((submitted, self.print_warnings(session, validation))),
            Err(error) => Err(to_spec_failure(self.parsed, error)),
        }
    }
}

/// What the jobs that are applied together need to know of each other.
#[derive(Debug, Default)]
pub(crate) struct BatchTriggers {
    by_tenant: BTreeMap<String, Vec<JobTriggers>>,
    /// The specs of the jobs that the batch's tasks run or wait for, by tenant and name.
    called: BTreeMap<(String, String), JobSpec>,
}

impl BatchTriggers {
    pub(super) fn of(specs: &[Spec]) -> BatchTriggers {
        let jobs = || specs.iter().map(|spec| &spec.parsed.job);
        let called: BTreeSet<(&String, &String)> =
            jobs().flat_map(|job| job.called_jobs().map(move |name| (&job.tenant, name))).collect();

        let mut batch = BatchTriggers::default();
        for job in jobs() {
            batch.by_tenant.entry(job.tenant.clone()).or_default().push(JobTriggers::from(job));
            if called.contains(&(&job.tenant, &job.name)) {
                batch.called.insert((job.tenant.clone(), job.name.clone()), job.clone());
            }
        }
        batch
    }

    fn in_tenant(&self, tenant: &str) -> &[JobTriggers] {
        self.by_tenant.get(tenant).map(Vec::as_slice).unwrap_or_default()
    }

    fn contains(&self, tenant: &str, name: &str) -> bool {
        self.in_tenant(tenant).iter().any(|job| job.name == name)
    }
}

/// A set of (tenant, job name) pairs.
pub(crate) type JobNames = BTreeSet<(String, String)>;

pub(crate) fn names(specs: &[Spec]) -> JobNames {
    specs.iter().map(|spec| (spec.parsed.job.tenant.clone(), spec.parsed.job.name.clone())).collect()
}

/// The spec without its dependencies on jobs in `batch`, or `None` if it has no such dependency.
fn without_batch_dependencies(spec: &JobSpec, batch: &BatchTriggers) -> Option<JobSpec> {
    let after = spec.after.as_ref()?;
    let in_batch = |job: &String| batch.contains(&spec.tenant, job);
    let jobs: Vec<String> = after.jobs.iter().filter(|job| !in_batch(job)).cloned().collect();
    if jobs.len() == after.jobs.len() {
        return None;
    }

    let after = if jobs.is_empty() { None } else { Some(UpstreamJobs { jobs, ..after.clone() }) };
    Some(JobSpec { depends_on_past: false, after, ..spec.clone() })
}

/// Warns about the first `job` task that does not match its child's spec in `batch`.
fn child_job_warning(spec: &JobSpec, batch: &BatchTriggers) -> Option<Violation> {
    spec.tasks.iter().enumerate().find_map(|(index, task)| {
        let child = task.child_job()?;
        let key = (spec.tenant.clone(), child.name.clone());
        let called = if child.name == spec.name { spec } else { batch.called.get(&key)? };
        let cause = child.mismatch(called)?;
        Some(Violation {
            path: format!("tasks[{index}].job"),
            code: Code::NotVisible.to_string(),
            message: format!("task {} cannot run job `{}`: {cause}", task.name, child.name),
            help: Some("correct the task, or that job".to_owned()),
            warning: true,
        })
    })
}

/// Removes the violations that say that `spec` would break a registered caller, if the batch replaces that
/// caller too. Returns true if there were any.
fn drop_batch_callers(validation: &mut Validation, spec: &JobSpec, batch: &BatchTriggers) -> bool {
    let before = validation.violations.len();
    validation.violations.retain(|violation| {
        let job = violation.path.strip_prefix(CALLED_BY_PATH);
        !job.is_some_and(|job| batch.contains(&spec.tenant, job))
    });
    validation.violations.len() < before
}

/// The result of loading a command's files.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) specs: Vec<Spec>,
    /// One failure for each file that could not be loaded.
    pub(super) failures: Vec<Failure>,
    /// The files that define no jobs.
    pub(super) skipped: Vec<String>,
}

impl Batch {
    /// Returns the number of specs, valid or not.
    pub(super) fn count(&self) -> usize {
        self.specs.len() + self.failures.len()
    }

    /// Puts upstream jobs first. Fails if a job is defined twice.
    pub(super) fn sorted(self) -> Result<Batch, Failure> {
        let mut files: BTreeMap<(&str, &str), &str> = BTreeMap::new();
        for Spec { file, parsed, .. } in &self.specs {
            let tenant = &parsed.job.tenant;
            let name = &parsed.job.name;
            if let Some(other) = files.insert((tenant, name), file) {
                let message = format!("`{other}` and `{file}` both define job {tenant}/{name}");
                return Err(Failure::new(Exit::InvalidSpec, None, message));
            }
        }

        let specs = sort_by_dependencies(self.specs, |spec| &spec.parsed.job)?;
        Ok(Batch { specs, ..self })
    }

    /// Resolves the dependencies of the Python tasks. A spec for which that fails becomes a failure.
    pub(super) async fn pinned(mut self, client: &Client) -> Batch {
        let mut pinner = Pinner::default();
        for mut spec in std::mem::take(&mut self.specs) {
            match Box::pin(pinner.pin(client, &mut spec)).await {
                Ok(()) => self.specs.push(spec),
                Err(failure) => self.failures.push(failure),
            }
        }
        self
    }

    /// Pins the specs and validates them against the cluster. If any is invalid or failed to load, returns all failures combined.
    pub(super) async fn validate(
        self,
        session: &Session,
        client: &Client,
    ) -> Result<Vec<(Spec, Validation)>, Failure> {
        let total = self.count();
        let Batch { specs, mut failures, .. } = self.pinned(client).await;
        largest_node::annotate(session, &mut failures).await;

        let batch = BatchTriggers::of(&specs);
        let mut results = Vec::new();
        // The servers would reject these specs until their callers have been updated. They go at the end, in
        // reverse dependency order, so that callers come first among them too.
        let mut last = Vec::new();
        for spec in specs {
            let mut checked = spec.check(client, &batch).await;
            let waits_for_callers =
                checked.as_mut().is_ok_and(|found| drop_batch_callers(found, &spec.parsed.job, &batch));

            match checked {
                Ok(validation) if validation.violations.iter().all(|violation| violation.warning) => {
                    if waits_for_callers {
                        last.push((spec, validation));
                    } else {
                        results.push((spec, validation));
                    }
                }
                Ok(validation) => {
                    let report = spec_file::report(spec.parsed, &validation.violations);
                    failures.push(Failure::rejected_spec(report));
                }
                Err(error @ Error::Invalid { .. }) => failures.push(to_spec_failure(spec.parsed, error)),
                Err(error) => return Err(error.into()),
            }
        }

        if failures.is_empty() {
            results.extend(last.into_iter().rev());
            let changed = results.iter().map(|(spec, validation)| (spec, validation.changes));
            let Some((position, violation)) = find_rejected(client, changed).await? else {
                return Ok(results);
            };

            let (spec, _) = results.swap_remove(position);
            failures.push(Failure::rejected_spec(spec_file::report(spec.parsed, &[violation])));
        }

        let message = format!("{} of {total} specs are invalid; none were applied", failures.len());
        Err(Failure::several(failures, total, message))
    }
}

/// Returns the position of the first spec that would be rejected if all were applied in this order, and the reason.
/// Each spec comes with whether it changes its job.
pub(super) async fn find_rejected<'a>(
    client: &Client,
    specs: impl Iterator<Item = (&'a Spec, bool)>,
) -> Result<Option<(usize, Violation)>, Error> {
    let changed = specs.enumerate().filter(|(_, (_, changes))| *changes);
    let (positions, specs): (Vec<usize>, Vec<_>) =
        changed.map(|(position, (spec, _))| (position, job_spec::to_proto(&spec.parsed.job))).unzip();

    let rejected = Box::pin(client.validate_together(specs)).await?;
    Ok(rejected
        .and_then(|(at, found)| Some((*positions.get(at)?, Violation { path: "name".into(), ..found }))))
}

/// Stores the files of all specs, so that a lack of space for them is found before the first job is registered.
pub(super) async fn upload_all(client: &Client, specs: &mut [Spec]) -> Result<(), Error> {
    for spec in specs {
        if let Some(upload) = spec.upload.take() {
            client.upload(&spec.parsed.job.tenant, &upload).await?;
        }
    }
    Ok(())
}

/// Returns true if `job` lists `upstream` in its `after`.
fn is_upstream(upstream: &JobSpec, job: &JobSpec) -> bool {
    upstream.tenant == job.tenant
        && job.after.as_ref().is_some_and(|after| after.jobs.contains(&upstream.name))
}

/// Returns true if `job` runs after `other`, runs it as a child, or waits for it.
pub(super) fn is_needed_by(other: &JobSpec, job: &JobSpec) -> bool {
    is_upstream(other, job)
        || (other.tenant == job.tenant && job.called_jobs().any(|name| *name == other.name))
}

/// Stable topological sort: each job comes after its upstream jobs and after the jobs that it calls. If no
/// job can go next under both rules, calls are ignored for that pick. Only a cycle of upstream jobs is an
/// error.
pub(super) fn sort_by_dependencies<T>(
    mut remaining: Vec<T>,
    job: fn(&T) -> &JobSpec,
) -> Result<Vec<T>, Failure> {
    let mut sorted = Vec::new();
    while !remaining.is_empty() {
        let jobs = || remaining.iter().map(job);
        let first_without = |needs: fn(&JobSpec, &JobSpec) -> bool| {
            jobs().position(|next| !jobs().any(|other| needs(other, next)))
        };

        let Some(next) = first_without(is_needed_by).or_else(|| first_without(is_upstream)) else {
            let names: Vec<&str> = jobs().map(|job| job.name.as_str()).collect();
            let message = format!("dependency cycle between jobs: {}", names.join(", "));
            return Err(Failure::new(Exit::InvalidSpec, None, message));
        };
        sorted.push(remaining.remove(next));
    }
    Ok(sorted)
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
    use super::*;

    fn spec(name: &str, after: &str) -> Spec {
        let text = format!(
            "apiVersion: berth/v1\nkind: Job\nname: {name}\ntenant: acme\n{after}tasks:\n  - name: work\n    \
             exec: {{ command: [\"true\"] }}\n    resources: {{ cpu: 100m, memory: 16Mi }}\n"
        );
        Spec {
            file: name.to_owned(),
            parsed: berth_spec::parse(text.as_bytes(), name).unwrap(),
            upload: None,
            root: None,
            warnings: Vec::new(),
        }
    }

    #[test]
    fn sorts_upstream_jobs_first() {
        let sorted = |jobs: [(&str, &str); 3]| {
            sort_by_dependencies(Vec::from(jobs.map(|(name, after)| spec(name, after))), |spec| {
                &spec.parsed.job
            })
        };
        let specs =
            sorted([("a", "after: { jobs: [c] }\n"), ("b", ""), ("c", "after: { jobs: [b, other] }\n")]);
        let specs = specs.unwrap();
        let names: Vec<&str> = specs.iter().map(|spec| spec.parsed.job.name.as_str()).collect();
        assert_eq!(names, ["b", "c", "a"]);
        let batch = BatchTriggers::of(&specs);
        assert_eq!(without_batch_dependencies(&specs[0].parsed.job, &batch), None);
        let rest = without_batch_dependencies(&specs[1].parsed.job, &batch).unwrap();
        assert_eq!(rest.after.unwrap().jobs, ["other"]);
        assert_eq!(without_batch_dependencies(&specs[2].parsed.job, &batch).unwrap().after, None);

        let cycle = sorted([("a", "after: { jobs: [c] }\n"), ("b", ""), ("c", "after: { jobs: [a] }\n")]);
        assert!(cycle.unwrap_err().render(false).contains("cycle between jobs: a, c"));
    }
}
