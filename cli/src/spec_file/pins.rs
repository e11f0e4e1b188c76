//! Resolves the dependencies of a job's `python` tasks, and adds the versions to its upload (`docs/design/python.md`).

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_client::{Client, Error};
use berth_types::job_spec::{JobSpec, PythonEntry};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Spec;
use super::python::Python;
use crate::failure::Failure;

/// The reply of `berth._cli.pin`.
#[derive(Debug, Clone, Deserialize)]
struct Pinned {
    /// The pins, by their path in the upload.
    files: BTreeMap<String, String>,
    warnings: Vec<String>,
}

/// Pins the jobs of one command.
#[derive(Debug, Default)]
pub(crate) struct Pinner {
    python: Python,
    /// The jobs of a project usually have the same dependencies.
    by_request: BTreeMap<String, Pinned>,
}

impl Pinner {
    /// Pins a job's packages. Those of the registered job keep their versions as long as they fit.
    pub(crate) async fn pin(&mut self, client: &Client, spec: &mut Spec) -> Result<(), Failure> {
        let mut declarations = declarations(&spec.parsed.job, spec.upload.is_some());
        if declarations.is_empty() {
            return Ok(());
        }

        let job = &mut spec.parsed.job;
        let registered = or_absent(client.job(&job.tenant, &job.name, 0).await)?.and_then(|job| job.spec);
        if let Some(upload) = registered.map(|spec| spec.upload).filter(|name| !name.is_empty()) {
            for (path, declaration) in &mut declarations {
                let previous = or_absent(client.read_uploaded_file(&upload, path).await)?.unwrap_or_default();
                declaration["previous"] = String::from_utf8_lossy(&previous).into();
            }
        }

        let request = json!({ "root": spec.root, "declarations": declarations });
        let cache_key = request.to_string();
        let pinned = match self.by_request.get(&cache_key) {
            Some(known) => known.clone(),
            None => self.python.pin(&request, &spec.file)?,
        };
        self.by_request.insert(cache_key, pinned.clone());

        spec.warnings.extend(pinned.warnings);
        for (path, text) in pinned.files {
            let upload = Arc::make_mut(spec.upload.get_or_insert_default());
            upload.add_file(&path, text.into_bytes())?;
            job.upload = Some(upload.name(&job.tenant));
        }
        Ok(())
    }
}

/// Returns what the job's tasks declare, by the path of their pins.
fn declarations(job: &JobSpec, has_upload: bool) -> BTreeMap<String, Value> {
    let mut found = BTreeMap::new();
    for task in &job.tasks {
        let Some(python) = task.python() else { continue };
        let (script, code) = match &python.entry {
            PythonEntry::Script(path) => (Some(path), None),
            PythonEntry::Code(text) => (None, Some(text)),
            PythonEntry::Module(_) => (None, None),
        };

        // Skip a task that has nothing to pin, so that its job can be applied from a machine without Python.
        let has_inline_metadata = code.is_some_and(|code| code.contains("# /// script"));
        if !has_upload && python.requirements.is_empty() && !has_inline_metadata {
            continue;
        }

        let uv_variables = task.env.iter().map(|(name, _)| name).filter(|name| name.starts_with("UV_"));
        let declaration = json!({
            "script": script,
            "code": code,
            "dependencies": python.dependencies,
            "requirements": python.requirements,
            "index_url": python.index.as_ref().map(|index| &index.url),
            "has_password": python.index_secret().is_some(),
            "variables": Vec::from_iter(uv_variables),
        });
        found.entry(python.pins_path()).or_insert(declaration);
    }
    found
}

fn or_absent<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::NotFound { .. }) => Ok(None),
        other => other.map(Some),
    }
}
