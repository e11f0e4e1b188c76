//! Specs on their way to the cluster: found, read, checked, and in an order in which they can be applied.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use berth_client::{Client, Error, Folder, JobSpec, Submit, Submitted, Validation};
use berth_spec::{Diagnostic, Parsed};
use berth_types::job_spec::After;
use serde_json::{Value, json};

use super::files::Upload;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::failure::largest_node;
use crate::output::color;
use crate::session::Session;
use crate::spec_file;

/// A spec that was read.
#[derive(Debug)]
pub(crate) struct Spec {
    pub(crate) file: String,
    pub(crate) parsed: Parsed,
    /// The folder that comes along.
    folder: Option<PathBuf>,
}

impl Spec {
    /// Reads a spec. `tenant` is that of the command line.
    pub(crate) fn read(file: &str, tenant: Option<&str>, upload: &Upload) -> Result<Spec, Failure> {
        let folder = upload.folder(file);
        let mut parsed = spec_file::read(spec_file::Wanted { file, upload: folder.as_deref(), tenant })?;
        if let Some(folder) = &folder {
            parsed.job.upload = Some(Folder::read(folder)?.name(&parsed.job.tenant));
        }
        Ok(Spec { file: file.to_owned(), parsed, folder })
    }

    /// Asks the cluster what is wrong with the spec. Jobs that come with it need not be registered yet.
    pub(crate) async fn check(&self, client: &Client, coming: &Names) -> Result<Validation, Error> {
        let answer = client.validate(&self.parsed.job).await?;
        let lacks_a_job = answer.violations.iter().any(|found| found.path.starts_with("after.jobs"));
        match without(&self.parsed.job, coming).filter(|_| lacks_a_job) {
            Some(spec) => Ok(Validation { changes: answer.changes, ..client.validate(&spec).await? }),
            None => Ok(answer),
        }
    }

    /// Submits a spec that was checked, as `how` says. Prints warnings for people, and returns them for programs.
    pub(crate) async fn submit(
        self,
        session: &Session,
        client: &Client,
        answer: &Validation,
        how: impl FnOnce(Submit) -> Submit,
    ) -> Result<(Submitted, Vec<Value>), Failure> {
        let job = &self.parsed.job;
        if let Some(folder) = &self.folder {
            client.upload(&job.tenant, &Folder::read(folder)?).await?;
        }
        match client.submit(how(Submit::spec(job.clone()))).await {
            Ok(submitted) => {
                let report = spec_file::report(self.parsed, &answer.violations);
                if !report.diagnostics.is_empty() {
                    session.output.say(&report.render(color()));
                }
                Ok((submitted, report.diagnostics.iter().map(Diagnostic::to_json).collect()))
            }
            Err(error) => Err(refused(self.parsed, error)),
        }
    }
}

/// The tenants and names of jobs.
pub(crate) type Names = BTreeSet<(String, String)>;

pub(crate) fn names(specs: &[Spec]) -> Names {
    specs.iter().map(|spec| (spec.parsed.job.tenant.clone(), spec.parsed.job.name.clone())).collect()
}

/// The spec without following the jobs that come with it; `None` if it follows none of them.
fn without(spec: &JobSpec, coming: &Names) -> Option<JobSpec> {
    let after = spec.after.as_ref()?;
    let comes = |job: &String| coming.contains(&(spec.tenant.clone(), job.clone()));
    let jobs: Vec<String> = after.jobs.iter().filter(|job| !comes(job)).cloned().collect();
    if jobs.len() == after.jobs.len() {
        return None;
    }
    let rest = After { jobs, ..after.clone() };
    Some(JobSpec { after: Some(rest).filter(|after| !after.jobs.is_empty()), ..spec.clone() })
}

/// Which files to read, for which tenant, and with which folder.
pub(crate) type Wanted<'a> = (&'a [String], Option<&'a str>, &'a Upload);

/// Reads these files. They come in an order in which each job is behind those that it follows.
pub(crate) fn read((files, tenant, upload): Wanted<'_>) -> Result<(Vec<Spec>, Vec<Failure>), Failure> {
    let (mut specs, mut failures) = (Vec::new(), Vec::new());
    for file in files {
        match Spec::read(file, tenant, upload) {
            Ok(spec) => specs.push(spec),
            Err(failure) => failures.push(failure),
        }
    }
    Ok((in_order(specs)?, failures))
}

/// Reads these files and has the cluster check all of them. If one is wrong, all failures are returned as one.
pub(crate) async fn checked(
    session: &Session,
    client: &Client,
    wanted: Wanted<'_>,
) -> Result<Vec<(Spec, Validation)>, Failure> {
    let (specs, mut failures) = read(wanted)?;
    largest_node::add(session, &mut failures).await;
    let (coming, mut answers) = (names(&specs), Vec::new());
    for spec in specs {
        match spec.check(client, &coming).await {
            Ok(answer) if answer.violations.iter().all(|violation| violation.warning) => {
                answers.push((spec, answer));
            }
            Ok(answer) => {
                failures.push(Failure::refused_spec(spec_file::report(spec.parsed, &answer.violations)));
            }
            Err(error @ Error::Invalid { .. }) => failures.push(refused(spec.parsed, error)),
            Err(error) => return Err(error.into()),
        }
    }
    match failures.is_empty() {
        true => Ok(answers),
        false => {
            let (wrong, all) = (failures.len(), wanted.0.len());
            let message = format!("{wrong} of {all} specs cannot be used, so none was applied");
            Err(Failure::several(failures, all, message))
        }
    }
}

/// Puts each job behind those that it follows. Otherwise the order stays.
fn in_order(specs: Vec<Spec>) -> Result<Vec<Spec>, Failure> {
    let mut files: BTreeMap<(&str, &str), &str> = BTreeMap::new();
    for Spec { file, parsed, .. } in &specs {
        let (tenant, name) = (&parsed.job.tenant, &parsed.job.name);
        if let Some(other) = files.insert((tenant, name), file) {
            let message = format!("`{other}` and `{file}` are both for the job {tenant}/{name}");
            return Err(Failure::new(Exit::InvalidSpec, None, message));
        }
    }
    let mut left: Vec<Option<Spec>> = specs.into_iter().map(Some).collect();
    let mut sorted = Vec::new();
    while sorted.len() < left.len() {
        let jobs = || left.iter().flatten().map(|spec| &spec.parsed.job);
        let follows_one = |job: &JobSpec| {
            let after = job.after.as_ref();
            jobs().any(|first| {
                first.tenant == job.tenant && after.is_some_and(|after| after.jobs.contains(&first.name))
            })
        };
        let is_next = |spec: &Option<Spec>| spec.as_ref().is_some_and(|spec| !follows_one(&spec.parsed.job));
        let Some(next) = left.iter().position(is_next) else {
            let names: Vec<&str> = jobs().map(|job| job.name.as_str()).collect();
            let message = format!("these jobs follow each other in a circle: {}", names.join(", "));
            return Err(Failure::new(Exit::InvalidSpec, None, message));
        };
        sorted.extend(left[next].take());
    }
    Ok(sorted)
}

/// What to print for programs: the answer about the only file that was named, or else a list of this name.
pub(crate) fn document(mut answers: Vec<Value>, is_one_file: bool, name: &str) -> Value {
    if is_one_file && answers.len() == 1 { answers.remove(0) } else { json!({ name: answers }) }
}

/// Turns an error of the cluster into one about the spec. If the error names fields, their places in the text
/// are shown.
fn refused(parsed: Parsed, error: Error) -> Failure {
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
    fn a_job_comes_behind_those_that_it_follows() {
        let home = tempfile::tempdir().unwrap();
        let sorted = |all: [(&str, &str); 3]| {
            let read = |(name, after): (&str, &str)| {
                write(home.path(), name, after);
                let file = home.path().join(format!("{name}.yaml")).display().to_string();
                Spec::read(&file, None, &Upload::default()).unwrap()
            };
            in_order(all.map(read).into())
        };
        let specs =
            sorted([("a", "after: { jobs: [c] }\n"), ("b", ""), ("c", "after: { jobs: [b, other] }\n")]);
        let specs = specs.unwrap();
        let names: Vec<&str> = specs.iter().map(|spec| spec.parsed.job.name.as_str()).collect();
        assert_eq!(names, ["b", "c", "a"]);
        let coming = super::names(&specs);
        assert_eq!(without(&specs[0].parsed.job, &coming), None);
        let rest = without(&specs[1].parsed.job, &coming).unwrap();
        assert_eq!(rest.after.unwrap().jobs, ["other"]);
        assert_eq!(without(&specs[2].parsed.job, &coming).unwrap().after, None);

        let circle = sorted([("a", "after: { jobs: [c] }\n"), ("b", ""), ("c", "after: { jobs: [a] }\n")]);
        assert!(circle.unwrap_err().render(false).contains("in a circle: a, c"));
    }
}
