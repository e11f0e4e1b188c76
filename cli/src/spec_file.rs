//! Loads specs from YAML, JSON and Python files and from stdin, together with the directories to upload.
//!
//! A spec is the definition of a job. Its upload is a copy of a local directory, which tasks find at
//! `Upload::MOUNT_PATH` on any node. This module only reads the upload, and records its name in the spec; the
//! caller sends both to the cluster.
//!
//! A YAML or JSON file defines one job. It has an upload if `--upload` is given, or if a `python` task refers
//! to files next to the spec. `${spec.dir}` is a path in the mounted upload if
//! there is one, and otherwise the file's local directory. A Python file is executed, may define several
//! jobs, and is always uploaded with its project.
#![allow(clippy::disallowed_methods, reason = "this is not a daemon, and its user sees the outcome")]

mod pins;
mod python;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_client::{Error, Upload, Violation, api};
use berth_proto::convert::job_spec;
use berth_spec::limits::TEXT_BYTES_MAX;
use berth_spec::{Code, Diagnostic, Parsed, Report, SPEC_DIR, Severity};
use berth_types::job_spec::JobSpec;
use berth_types::job_spec::upload::Manifest;
use berth_types::name::pluralize;

pub(crate) use self::pins::Pinner;
use self::python::Python;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::{Output, units};
use crate::session::contexts::{default_tenant, split_qualified};

/// The file name that means stdin.
pub(crate) const STDIN: &str = "-";
/// Maximum number of files that a message names.
const FILES_SHOWN: usize = 8;

/// Returns true if an argument names a file rather than a job.
pub(crate) fn is_file(argument: &str) -> bool {
    argument == STDIN
        || argument.ends_with(".yaml")
        || argument.ends_with(".yml")
        || argument.ends_with(".json")
        || is_python(argument)
        || argument.starts_with(['.', '/'])
        || Path::new(argument).is_file()
}

pub(crate) fn is_python(file: &str) -> bool {
    file.ends_with(".py")
}

/// Returns the root of the Git work tree that contains an absolute path.
pub(crate) fn work_tree(path: &Path) -> Option<&Path> {
    path.ancestors().find(|dir| dir.join(".git").exists())
}

/// A job that a file defines.
#[derive(Debug)]
pub(crate) struct Spec {
    pub(crate) file: String,
    pub(crate) parsed: Parsed,
    /// The files to upload before the spec is submitted.
    pub(crate) upload: Option<Arc<Upload>>,
    /// The directory that the upload was read from.
    pub(crate) root: Option<PathBuf>,
    /// Warnings about the project, which have no position in the spec.
    pub(crate) warnings: Vec<String>,
}

/// The directory to upload with a spec.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct UploadArgs {
    /// Upload a directory with the spec (by default, the spec file's directory); tasks find it at ${spec.dir}
    /// on any node. Python projects are always uploaded. Put this flag after the spec file argument
    // This is how clap represents an optional value: `Some(None)` is the flag without a directory.
    #[arg(long = "upload", value_name = "DIR", num_args = 0..=1)]
    dir: Option<Option<PathBuf>>,
}

impl UploadArgs {
    pub(crate) fn is_enabled(&self) -> bool {
        self.dir.is_some()
    }

    fn explicit_dir(&self) -> Result<Option<PathBuf>, Failure> {
        self.dir.as_ref().and_then(Option::as_deref).map(canonicalize).transpose()
    }
}

/// Loads the spec files of one command. Files of the same project share its environment and its upload.
#[derive(Debug)]
pub(crate) struct Loader {
    output: Output,
    /// The tenant from the command line or the environment.
    tenant: Option<String>,
    upload: UploadArgs,
    python: Python,
    directories: BTreeMap<PathBuf, Arc<Upload>>,
}

impl Loader {
    pub(crate) fn new(output: Output, tenant: Option<String>, upload: UploadArgs) -> Loader {
        Loader { output, tenant, upload, python: Python::default(), directories: BTreeMap::new() }
    }

    /// Returns true if a file that was found in a directory is meant to define jobs. It does not execute the file.
    pub(crate) fn is_job_file(&mut self, file: &str) -> Result<bool, Failure> {
        if is_python(file) {
            self.python.defines_jobs(file)
        } else {
            Ok(berth_spec::is_spec(&read_start(file)?))
        }
    }

    /// Loads all jobs of a file. The results include warnings.
    pub(crate) fn load(&mut self, file: &str) -> Result<Vec<Spec>, Failure> {
        if is_python(file) { self.load_python(file) } else { Ok(vec![self.load_text(file)?]) }
    }

    /// Loads the job with this name, or the file's only job.
    pub(crate) fn load_one(&mut self, file: &str, name: Option<&str>) -> Result<Spec, Failure> {
        let mut specs = self.load(file)?;
        if specs.is_empty() {
            return Err(no_jobs(file));
        }

        if let Some(name) = name {
            select(&mut specs, &[name.to_owned()])?;
        }
        if specs.len() > 1 {
            let message = format!("`{file}` defines several jobs: {}", list_names(&specs));
            return Err(Failure::usage(message).help("choose one with --job NAME or --job TENANT/NAME"));
        }

        Ok(specs.remove(0))
    }

    fn load_text(&mut self, file: &str) -> Result<Spec, Failure> {
        let text = read_start(file)?;
        let (name, dir) = if file == STDIN {
            ("<stdin>", std::env::current_dir()?)
        } else {
            (file, canonicalize(Path::new(file))?.parent().map(Path::to_owned).unwrap_or_default())
        };

        if text.len() > TEXT_BYTES_MAX {
            let length = fs::metadata(file).ok().filter(fs::Metadata::is_file).map(|metadata| metadata.len());
            return Err(Failure::spec(berth_spec::too_long(name, length)));
        }

        // Only the parsed spec shows whether it needs an upload anyway. If it does, it is parsed again below,
        // because `${spec.dir}` then has another value, and a local path that was rejected does not matter.
        if !self.upload.is_enabled() {
            let needs_upload = |parsed: &Parsed| parsed.job.needs_upload();
            let in_upload = || parse(&text, name, Path::new(Upload::MOUNT_PATH));
            match parse(&text, name, &dir) {
                Ok(parsed) if !needs_upload(&parsed) => return self.assign_tenant(file, parsed),
                Err(failure) if !in_upload().as_ref().is_ok_and(needs_upload) => return Err(failure),
                Ok(_) | Err(_) => {}
            }
        }

        let root = self.upload.explicit_dir()?.unwrap_or_else(|| dir.clone());
        let dir_in_upload = dir.strip_prefix(&root).unwrap_or(Path::new(""));
        let mounted = Path::new(Upload::MOUNT_PATH).join(dir_in_upload);
        let spec = self.assign_tenant(file, parse(&text, name, &mounted)?)?;

        let mut upload = self.read_directory(&root)?;
        if spec.parsed.job.service.is_some() {
            self.leave_out_specs(&spec.parsed.job, &root, Arc::make_mut(&mut upload))?;
        }
        let text = berth_text::decode_lossy(&text).replace(SPEC_DIR, &mounted.to_string_lossy());
        Ok(spec.with_upload(&root, upload, &text))
    }

    /// Removes spec files from a service's upload, except those whose names appear in the service's spec.
    ///
    /// Any change to the upload replaces all instances of the service. If spec files were part of it, merely
    /// changing `replicas`, or editing another job in the same directory, would restart the service.
    fn leave_out_specs(&self, service: &JobSpec, root: &Path, upload: &mut Upload) -> Result<(), Failure> {
        let definition = berth_spec::to_yaml(service);
        let words =
            BTreeSet::from_iter(definition.split(|c: char| !c.is_alphanumeric() && !"._-".contains(c)));

        let mut specs = BTreeSet::new();
        for path in upload.paths() {
            let name = path.rsplit('/').next().unwrap_or(path);
            let has_spec_extension = [".yaml", ".yml", ".json"].iter().any(|end| name.ends_with(end));
            if !has_spec_extension || words.contains(name) {
                continue;
            }

            let text = read_start(&root.join(path).to_string_lossy())?;
            if berth_spec::is_spec(&text) {
                specs.insert(path.to_owned());
            }
        }

        if !specs.is_empty() {
            let names = Vec::from_iter(specs.iter().take(FILES_SHOWN).map(String::as_str)).join(", ");
            let note = format!(
                "note: service `{}` does not get the specs ({names}), so that editing them restarts nothing; \
                 to keep one, name it in `env`",
                service.name
            );
            self.output.info(&berth_spec::escape(&note));
        }

        upload.leave_out(&specs);
        Ok(())
    }

    fn load_python(&mut self, file: &str) -> Result<Vec<Spec>, Failure> {
        let export = self.python.export(file)?;
        if !export.printed.is_empty() {
            self.output.info(&export.printed);
        }

        if self.upload.explicit_dir()?.is_some_and(|dir| dir != export.root) {
            let message = format!("`{file}` is uploaded with its project, {}", export.root.display());
            return Err(Failure::usage(message)
                .help("remove --upload; to upload another directory, use `@berth.job(upload=DIR)`"));
        }

        let mut upload = self.read_directory(&export.root)?;
        for (path, text) in export.extra_files {
            Arc::make_mut(&mut upload).add_file(&path, text.into_bytes())?;
        }

        let mut specs = Vec::new();
        for job in export.jobs {
            let text = format!("{:#}", job.spec);
            let dir = Some(Path::new(Upload::MOUNT_PATH));
            let parsed = berth_spec::parse_generated(text.as_bytes(), file, dir, job.origins_by_line())
                .map_err(Failure::spec)?;
            let spec = Spec { warnings: job.warnings, ..self.assign_tenant(file, check_size(parsed)?)? };
            specs.push(spec.with_upload(
                &export.root,
                Arc::clone(&upload),
                &text.replace(SPEC_DIR, Upload::MOUNT_PATH),
            ));
        }
        Ok(specs)
    }

    fn read_directory(&mut self, dir: &Path) -> Result<Arc<Upload>, Failure> {
        if !self.directories.contains_key(dir) {
            let upload = Upload::read(dir)?;
            // Apply the servers' rules for paths now, so that offline validation covers them too.
            Manifest::decode(&upload.manifest()).map_err(|error| Error::Invalid {
                message: format!("cannot upload {}: {error}", dir.display()),
                violations: Vec::new(),
            })?;

            self.describe(dir, &upload);
            self.directories.insert(dir.to_owned(), Arc::new(upload));
        }
        Ok(Arc::clone(&self.directories[dir]))
    }

    fn describe(&self, dir: &Path, upload: &Upload) {
        let count = pluralize(upload.paths().len(), "file");
        let size = units::bytes(upload.size_bytes());
        let left_out = left_out(upload).map(|names| format!("; left out: {names}")).unwrap_or_default();
        let summary = format!("upload of {}: {count}, {size}{left_out}", dir.display());
        self.output.info(&berth_spec::escape(&summary));

        if let Some(file) = upload.left_out_env_files().next() {
            self.output.info(&berth_spec::escape(&format!(
                "note: {} stays on this machine, so tasks do not have its variables; pass them with `env` or as secrets",
                file.display()
            )));
        }
    }

    /// Sets a spec's tenant if it names none. Fails if it names another than the requested one.
    fn assign_tenant(&self, file: &str, mut parsed: Parsed) -> Result<Spec, Failure> {
        if !parsed.has_field("tenant") {
            self.tenant.as_deref().unwrap_or(default_tenant()).clone_into(&mut parsed.job.tenant);
        } else if let Some(tenant) = &self.tenant
            && *tenant != parsed.job.tenant
        {
            let name = parsed.source.name();
            let specified = &parsed.job.tenant;
            let message = format!("{name} specifies tenant {specified}, but tenant {tenant} was requested");
            return Err(Failure::usage(message)
                .help("remove --tenant and BERTH_TENANT, or remove `tenant` from the spec"));
        }

        Ok(Spec { file: file.to_owned(), parsed, upload: None, root: None, warnings: Vec::new() })
    }
}

impl Spec {
    /// Adds the upload of `root`, and warns of the files that `text`, the spec, names but the upload leaves out.
    fn with_upload(mut self, root: &Path, upload: Arc<Upload>, text: &str) -> Spec {
        // This is a heuristic: every word of the spec is tried as a path relative to the upload's root.
        let words = text.split(|c: char| !c.is_alphanumeric() && !"._-/".contains(c)).map(Path::new);
        let paths = words
            .map(|word| word.strip_prefix(Upload::MOUNT_PATH).or(word.strip_prefix(".")).unwrap_or(word));
        let is_left_out = |path: &&Path| {
            path.ancestors().any(|dir| upload.left_out().contains(dir)) && root.join(path).is_file()
        };
        let missing_paths = BTreeSet::from_iter(paths.filter(is_left_out));

        for path in missing_paths {
            // As in Git, a file cannot be included while its directory is excluded.
            let excluded = path.ancestors().find(|dir| upload.left_out().contains(*dir)).unwrap_or(path);
            self.warnings.push(format!(
                "job `{}` names {}, which the upload leaves out; if a task reads it, add `!/{}` to .berthignore",
                self.parsed.job.name,
                path.display(),
                excluded.display()
            ));
        }

        self.parsed.job.upload = Some(upload.name(&self.parsed.job.tenant));
        Spec { upload: Some(upload), root: Some(root.to_owned()), ..self }
    }

    /// Prints the warnings about the project, and returns them as JSON.
    pub(crate) fn print_project_warnings(&self, output: Output) -> Vec<serde_json::Value> {
        for message in &self.warnings {
            output.warn(&berth_spec::escape(message));
        }

        self.warnings
            .iter()
            .map(|message| serde_json::json!({ "severity": "warning", "message": message }))
            .collect()
    }
}

/// Names what an upload leaves out, or returns `None` if that is nothing.
pub(crate) fn left_out(upload: &Upload) -> Option<String> {
    let names =
        Vec::from_iter(upload.left_out().iter().take(FILES_SHOWN).map(|path| path.display().to_string()));
    if names.is_empty() {
        return None;
    }

    match upload.left_out().len() - names.len() {
        0 => Some(names.join(", ")),
        more => Some(format!("{} and {more} more", names.join(", "))),
    }
}

/// Keeps the jobs that `--job` names, each as `NAME` or `TENANT/NAME`. Fails if a name matches no job.
pub(crate) fn select(specs: &mut Vec<Spec>, names: &[String]) -> Result<(), Failure> {
    let matches = |spec: &Spec, name: &str| {
        let job = &spec.parsed.job;
        split_qualified(name, &job.tenant) == (job.tenant.as_str(), job.name.as_str())
    };
    let is_defined = |name: &str| specs.iter().any(|spec| matches(spec, name));
    if let Some(name) = names.iter().find(|name| !is_defined(name.as_str())) {
        let message = format!("no job is named `{name}`; the jobs are: {}", list_names(specs));
        return Err(Failure::new(Exit::NotFound, None, message));
    }

    specs.retain(|spec| names.iter().any(|name| matches(spec, name)));
    Ok(())
}

fn list_names(specs: &[Spec]) -> String {
    specs.iter().map(|spec| spec.parsed.job.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// The error for a file or directory that was expected to define a job.
pub(crate) fn no_jobs(path: &str) -> Failure {
    Failure::new(Exit::NotFound, None, format!("`{path}` defines no jobs")).help(
        "a job is a YAML file with `apiVersion: berth/v1`, or a top-level `@berth.job` in a Python file",
    )
}

/// Reads a file or stdin, up to one byte more than a spec may have.
fn read_start(file: &str) -> Result<Vec<u8>, Failure> {
    let read = if file == STDIN {
        berth_text::read_start(io::stdin(), TEXT_BYTES_MAX)
    } else {
        File::open(file).and_then(|opened| berth_text::read_start(opened, TEXT_BYTES_MAX))
    };
    read.map_err(|error| cannot_read(file, &error))
}

fn canonicalize(path: &Path) -> Result<PathBuf, Failure> {
    path.canonicalize().map_err(|error| cannot_read(&path.display().to_string(), &error))
}

/// The error for an unreadable input file.
pub(crate) fn cannot_read(file: &str, error: &io::Error) -> Failure {
    let exit = if error.kind() == io::ErrorKind::NotFound { Exit::NotFound } else { Exit::Other };
    Failure::new(exit, None, format!("cannot read `{file}`: {error}"))
}

/// Parses a spec and runs the checks that need no cluster.
fn parse(text: &[u8], name: &str, dir: &Path) -> Result<Parsed, Failure> {
    check_size(berth_spec::parse_in(text, name, dir).map_err(Failure::spec)?)
}

fn check_size(parsed: Parsed) -> Result<Parsed, Failure> {
    match too_large(&parsed.job) {
        Some(violation) => Err(Failure::spec(report(parsed, &[violation]))),
        None => Ok(parsed),
    }
}

/// Checks a spec's size locally. Returns a violation if the cluster would reject it as too large.
fn too_large(spec: &JobSpec) -> Option<Violation> {
    let error = job_spec::check_size(spec).err()?;
    Some(Violation {
        path: String::new(),
        code: error.code().to_string(),
        message: error.to_string(),
        help: Some(error.help().to_owned()),
        warning: false,
    })
}

/// Converts a spec that a server has returned.
pub(crate) fn from_api(spec: api::JobSpec) -> Result<JobSpec, Failure> {
    job_spec::from_proto(spec).map_err(|error| {
        Failure::new(Exit::Other, Code::Internal, format!("cannot decode the registered spec: {error}"))
    })
}

/// Merges the cluster's errors and warnings with the parser's warnings.
pub(crate) fn report(parsed: Parsed, violations: &[Violation]) -> Report {
    let locate = |violation: &Violation| {
        let code = violation.code.parse().unwrap_or(Code::IllegalValue);
        let found = parsed.diagnostic_at(code, &path_in_text(&parsed, &violation.path), &violation.message);
        let severity = if violation.warning { Severity::Warning } else { Severity::Error };
        Diagnostic { severity, ..found.maybe_help(violation.help.clone()) }
    };

    let added: Vec<Diagnostic> = violations.iter().map(locate).collect();
    parsed.report(added)
}

/// Maps a field path from the server to the source text. Servers index tasks in dependency order, not source
/// order.
fn path_in_text(parsed: &Parsed, path: &str) -> String {
    let task = path.strip_prefix("tasks[").and_then(|rest| rest.split_once(']'));
    let found = task.and_then(|(index, field)| {
        let name = &parsed.job.tasks.get(index.parse::<usize>().ok()?)?.name;
        parsed.task_path(name, field.trim_start_matches('.'))
    });
    found.unwrap_or_else(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "\
apiVersion: berth/v1
kind: Job
name: two
tenant: acme
tasks:
  - name: late
    after: [early]
    exec: { command: [\"true\"] }
    resources: { cpu: 100m, memory: 1Gi }
  - name: early
    exec: { command: [\"true\"] }
    resources: { cpu: 100m, memory: 32Mi }
";

    #[test]
    fn server_violations_map_to_source_lines() {
        let parsed = berth_spec::parse(TEXT.as_bytes(), "two.yaml").unwrap();
        let violation = Violation {
            path: "tasks[1].resources.memory".into(),
            code: "E802".into(),
            message: "no node has 1Gi".into(),
            help: None,
            warning: false,
        };
        let found = report(parsed, &[violation]).diagnostics;
        assert_eq!((found[0].span.line, found[0].code.as_str()), (9, "E802"));
    }

    /// Returns the error for a job that calls a task from another file twice.
    fn python_error(task_fields: &str, job_fields: &str) -> String {
        let dir = tempfile::tempdir().unwrap();
        let tasks = format!("import berth\n@berth.task(\n{task_fields}\n)\ndef work(): pass\n");
        let flows =
            format!("import berth, lib\n@berth.job({job_fields})\ndef flow(): lib.work(), lib.work()\n");
        fs::write(dir.path().join("lib.py"), tasks).unwrap();
        fs::write(dir.path().join("flows.py"), flows).unwrap();

        let mut loader = Loader::new(Output { format: Default::default() }, None, UploadArgs::default());
        loader.load(dir.path().join("flows.py").to_str().unwrap()).unwrap_err().render(false)
    }

    #[test]
    fn errors_in_python_jobs_show_the_python_line() {
        let text = python_error("env={},\nretries=3", "");
        assert!(text.contains("lib.py:4:1") && text.contains("4 | retries=3"), "{text}");

        let text = python_error("", "\ntimeout='soon'");
        assert!(text.contains("flows.py:3:1"), "{text}");
    }

    #[test]
    fn errors_in_python_jobs_show_no_secret() {
        let text = python_error("retries=3, env={'DB_PASSWORD': 'hunter2hunter2'}", "");
        assert!(text.contains("lib.py:3:1") && !text.contains("hunter2"), "{text}");
        assert_eq!(text.matches("[E727]").count(), 1, "{text}");
    }

    #[test]
    fn oversized_file_error_reports_actual_size() {
        let file = tempfile::Builder::new().suffix(".yaml").tempfile().unwrap();
        file.as_file().set_len(40 << 20).unwrap();
        let text = Loader::new(Output { format: Default::default() }, None, UploadArgs::default())
            .load(file.path().to_str().unwrap())
            .unwrap_err()
            .render(false);
        assert!(text.contains("E705") && text.contains("41,943,040 bytes"), "{text}");
    }

    #[test]
    fn rejects_oversized_spec_offline() {
        let long = |bytes: usize| {
            let arguments = format!("\"{}\", ", "x".repeat(60_000)).repeat(bytes / 60_000);
            TEXT.replacen("[\"true\"]", &format!("[{arguments}\"true\"]"), 1)
        };
        assert!(parse(long(720_000).as_bytes(), "fits.yaml", Path::new("/")).is_ok());
        let failure = parse(long(840_000).as_bytes(), "long.yaml", Path::new("/")).unwrap_err();
        assert_eq!(failure.exit(), Exit::InvalidSpec);
        let text = failure.render(false);
        assert!(text.starts_with("error[E705]: the encoded spec is 840"), "{}", &text[..200]);
        assert!(text.contains("exceeds the limit of 786432"), "{}", &text[..200]);
    }

    #[test]
    fn distinguishes_file_arguments_from_job_names() {
        for file in ["-", "a.yaml", "./a", "/a", "x/y.yml", "a.json", "a.py"] {
            assert!(is_file(file), "{file}");
        }
        for job in ["nightly", "acme/nightly"] {
            assert!(!is_file(job), "{job}");
        }
    }
}
