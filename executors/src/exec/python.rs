//! Turns a `python` task into a command and, if it has dependencies, a cached environment (`docs/design/python.md`).
//!
//! This module computes the cache key and describes the build. The shim runs `python/build.py` on a cache miss. The
//! launcher runs as root and outside the task's limits, so it parses none of the project's files.
//!
//! The *upload* is the directory of project files that the client sent with the job. It may include *pins*, a
//! file with the exact package versions that the client has resolved. With pins, the cache key normally does
//! not depend on the rest of the upload, so editing the code keeps the environment. Without them, the
//! *builder* (`build.py`) resolves the dependencies, and every new upload needs a new build.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use berth_egress::Proxies;
use berth_shim::VENV_IN_SANDBOX;
use berth_shim::fault::{self, if_available, if_visible};
use berth_shim::record::{BuildSpec, FailureSource, FileSource, FileSpec, LaunchSpec, Part};
use berth_shim::venv::{BUILD_DIR, BUILDER_DIR, ERROR_FILE, VENV_DIR};
use berth_types::blob::Digest;
use berth_types::job_spec::upload::UPLOAD_DIR;
use berth_types::job_spec::{Python, PythonEntry};
use serde::Serialize;

use super::egress::Egress;
use crate::executor::{Launch, Program};

pub(super) const INTERPRETER: &str = "python3";
const BUILDER: &str = include_str!("python/build.py");
const PRELOADER: &str = include_str!("python/preload.py");
/// The module with which clients resolve dependencies. The builder needs it to install them, and for specs without pins.
const DEPENDENCIES: &str = include_str!("../../../sdk/python/src/berth/_dependencies.py");
/// The first line of a script's inline metadata (PEP 723).
const METADATA_START: &str = "# /// script";
/// The maximum size of a script or of pins, in bytes.
const FILE_BYTES_MAX: u64 = 16 << 20;
const INDEX_VARIABLE: &str = "UV_DEFAULT_INDEX";
/// Holds the node's [`Indexes`] with their credentials, which other users could see in the builder's arguments.
const CREDENTIALS_VARIABLE: &str = "BERTH_NODE_INDEXES";

/// Environment variables that may contain secrets.
type Variables = BTreeMap<String, Vec<Part>>;

/// The node's settings for `python` tasks.
#[derive(Debug, Clone, Default)]
pub struct PythonConfig {
    /// The directory of cached environments, on the same file system as the attempts.
    pub cache: PathBuf,
    /// The directories in which to look for uv.
    pub search_path: Vec<PathBuf>,
    /// The directory of the interpreters that `uv python install` has installed.
    pub interpreters: Option<PathBuf>,
    /// The URL of the default package index.
    pub index: Option<String>,
    /// The URLs of indexes that take precedence over the default one.
    pub extra_indexes: Vec<String>,
    /// Directories or URLs that contain wheels.
    pub find_links: Vec<String>,
    /// The CA certificates to trust instead of the system's.
    pub ca_file: Option<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(
        "cannot find `{0}` among the job's uploaded files; check the path, and if Git ignores the file, add `!{0}` to \
         .berthignore"
    )]
    NotUploaded(String),
    #[error("cannot read `{path}`: {source}")]
    Read { path: String, source: io::Error },
    #[error("cannot read `{0}`: it is larger than {FILE_BYTES_MAX} bytes")]
    TooLarge(String),
    #[error(
        "cannot install the task's dependencies: `uv` is not in the agent's PATH; install it on the node"
    )]
    NoUv,
    #[error("cannot look for uv and the Python interpreters: {0}")]
    Lookup(#[from] io::Error),
    #[error("cannot describe the build of the Python environment: {0}")]
    Encode(#[from] serde_json::Error),
}

impl Error {
    pub(super) fn suspect(&self) -> FailureSource {
        match self {
            Error::NoUv | Error::Lookup(_) | Error::Encode(_) => FailureSource::MissingProgram,
            Error::Read { source, .. } => fault::suspect_for_files(source),
            Error::NotUploaded(_) | Error::TooLarge(_) => FailureSource::Task,
        }
    }
}

/// The argument of the builder.
#[derive(Serialize)]
struct Request<'a> {
    plan: &'a Plan<'a>,
    uv: &'a Path,
    /// The builder's copy of the upload, if there is one.
    root: Option<PathBuf>,
    /// Whether tasks find the project at the same path as the builder, so that it can be installed as editable.
    has_fixed_root: bool,
    /// The path of the pins in the upload. If `None`, the builder resolves the dependencies.
    pins: Option<&'a str>,
    output: PathBuf,
    error_file: PathBuf,
    withholds_proxy_password: bool,
    withholds_index_password: bool,
    /// What never uses a proxy, in the format of `NO_PROXY`.
    local_destinations: String,
}

/// The inputs of a build. Their hash is the cache key.
#[derive(Serialize)]
struct Plan<'a> {
    source: &'a Source<'a>,
    /// The name of the upload, if any of its files can affect the result.
    upload: Option<&'a String>,
    #[serde(flatten)]
    indexes: Indexes,
    /// The builder's environment variables, with the names of secrets in place of their values.
    variables: Vec<String>,
    /// An environment links to its interpreter, and would break if that were replaced by another version.
    interpreters: Vec<PathBuf>,
}

/// The node's package sources, as in [`PythonConfig`].
#[derive(Default, PartialEq, Serialize)]
struct Indexes {
    index: Option<String>,
    extra_indexes: Vec<String>,
    find_links: Vec<String>,
}

impl Indexes {
    fn of(config: &PythonConfig) -> Indexes {
        let PythonConfig { index, extra_indexes, find_links, .. } = config.clone();
        Indexes { index, extra_indexes, find_links }
    }

    fn without_credentials(&self) -> Indexes {
        let all = |urls: &[String]| urls.iter().map(|url| without_userinfo(url)).collect();
        Indexes {
            index: self.index.as_deref().map(without_userinfo),
            extra_indexes: all(&self.extra_indexes),
            find_links: all(&self.find_links),
        }
    }

    /// Returns the package sources that are local directories, which the sandbox of the builder must see.
    fn local_sources(&self) -> Vec<PathBuf> {
        let urls = self.find_links.iter().chain(&self.extra_indexes).chain(&self.index);
        let paths = urls.map(|url| PathBuf::from(url.trim_start_matches("file://")));
        paths.filter(|path| path.is_absolute()).collect()
    }
}

/// Removes the user name and password from a URL (RFC 3986, section 3.2.1). Either can be a token.
fn without_userinfo(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let authority = rest.split('/').next().unwrap_or_default();
    let host_start = authority.rfind('@').map_or(0, |at| at + 1);
    format!("{scheme}://{}", &rest[host_start..])
}

/// Where the builder learns which packages to install.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Source<'a> {
    /// The client has resolved the dependencies.
    Pinned {
        /// Tasks with equal pins share an environment, whatever they have declared.
        #[serde(skip)]
        path: String,
        digest: String,
        /// Whether some packages are part of the upload.
        has_local_packages: bool,
    },
    /// The fields of a `Declaration` in [`DEPENDENCIES`].
    Declared {
        script: Option<&'a str>,
        /// The inline metadata of the task's `code`, and possibly some comments after it.
        code: Option<String>,
        dependencies: Option<&'a str>,
        requirements: &'a [String],
    },
}

impl<'a> Source<'a> {
    /// Returns `None` if the program needs no environment. `upload` is a host path, and contains no symlinks.
    fn find(python: &'a Python, upload: Option<&Path>) -> Result<Option<Source<'a>>, Error> {
        let require = |path: &str| read(upload, path)?.ok_or_else(|| Error::NotUploaded(path.to_owned()));
        let (script, text) = match &python.entry {
            PythonEntry::Script(path) => (Some(path.as_str()), require(path)?),
            PythonEntry::Code(text) => (None, text.clone()),
            PythonEntry::Module(_) => (None, String::new()),
        };

        // Pins from the client take precedence over anything that the project declares.
        let path = python.pins_path();
        if let Some(pins) = read(upload, &path)? {
            if pins.is_empty() {
                return Ok(None);
            }
            let has_local_packages = pins.lines().any(|line| line.starts_with("-e "));
            return Ok(Some(Source::Pinned { path, digest: sha256(&pins), has_local_packages }));
        }

        let dependencies = python.dependencies.as_deref();
        if let Some(path) = dependencies {
            require(path)?;
        }

        // Only the builder parses these files, so any sign of a declaration leads to a build.
        let metadata = inline_metadata(&text);
        let may_declare = dependencies.is_some()
            || !python.requirements.is_empty()
            || !metadata.is_empty()
            || is_in_project(upload, script)?;
        if !may_declare {
            return Ok(None);
        }

        let code = script.is_none().then_some(metadata);
        Ok(Some(Source::Declared { script, code, dependencies, requirements: &python.requirements }))
    }
}

/// Returns true if a project file is at the root of the upload, or in a directory that leads to the script.
fn is_in_project(upload: Option<&Path>, script: Option<&str>) -> Result<bool, Error> {
    let Some(root) = upload else { return Ok(false) };

    for dir in Path::new(script.unwrap_or_default()).ancestors() {
        for file in ["pyproject.toml", "requirements.txt"].map(|name| dir.join(name)) {
            let unreadable = |source| Error::Read { path: file.display().to_string(), source };
            if berth_durable::is_file(root.join(&file)).map_err(unreadable)? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Returns the block of comments that starts with [`METADATA_START`], or an empty string.
fn inline_metadata(script: &str) -> String {
    let lines = script.lines().skip_while(|line| *line != METADATA_START);
    lines.take_while(|line| line.starts_with('#')).flat_map(|line| [line, "\n"]).collect()
}

/// Reads an uploaded file, if it exists.
fn read(upload: Option<&Path>, path: &str) -> Result<Option<String>, Error> {
    let Some(dir) = upload else { return Ok(None) };
    let mut bytes = Vec::new();
    match File::open(dir.join(path)).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)) {
        Ok(length) if length as u64 > FILE_BYTES_MAX => Err(Error::TooLarge(path.to_owned())),
        Ok(_) => Ok(Some(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::Read { path: path.to_owned(), source }),
    }
}

/// Prepares `python` tasks.
#[derive(Debug)]
pub(super) struct PythonTasks {
    config: PythonConfig,
    /// The default `PATH` of tasks, in which the builder finds its interpreter.
    task_path: String,
    /// Set once uv has been found, so that it can be installed while the agent runs.
    uv: OnceLock<PathBuf>,
}

impl PythonTasks {
    pub(super) fn new(config: PythonConfig, task_path: &str) -> PythonTasks {
        PythonTasks { config, task_path: task_path.to_owned(), uv: OnceLock::new() }
    }

    /// Adds the script or module to run, the virtual environment and the preloader to a launch spec.
    ///
    /// On entry, the spec's command is [`INTERPRETER`] followed by the task's arguments. `upload` is a host
    /// path.
    pub(super) fn prepare(
        &self,
        launch: &Launch,
        python: &Python,
        upload: Option<&Path>,
        egress: &Egress,
        spec: &mut LaunchSpec,
    ) -> Result<(), Error> {
        let root = spec.project.as_ref().map(|_| spec.work_dir(&launch.dir));
        let entry = match &python.entry {
            PythonEntry::Script(path) => {
                let root = root.as_ref().ok_or_else(|| Error::NotUploaded(path.clone()))?;
                vec![root.join(path).display().to_string()]
            }
            PythonEntry::Module(name) => vec!["-m".to_owned(), name.clone()],
            PythonEntry::Code(text) => {
                let path = Python::CODE_FILE.to_owned();
                let source = FileSource::Text(text.clone());
                spec.files.push(FileSpec { path: path.clone(), executable: false, source });
                vec![path]
            }
        };

        // Unbuffered output reaches the log at once, and is not lost if the task is killed.
        spec.command.splice(1..1, ["-u".to_owned()].into_iter().chain(entry));
        if let Some(root) = root {
            prepend_path(spec, "PYTHONPATH", format!("{0}:{0}/src", root.display()));
        }

        self.add_environment(launch, python, upload, egress, spec)?;
        spec.preloader = preloader_arguments(python, &spec.command[0], &spec.work_dir(&launch.dir));
        Ok(())
    }

    fn cache_entry(&self, launch: &Launch, inputs: &impl Serialize) -> Result<PathBuf, Error> {
        let key = sha256(&serde_json::to_string(inputs)?);
        Ok(self.config.cache.join(format!("{}.{key}", launch.params.labels.tenant_key())))
    }

    /// Adds the environment with the program's dependencies, if it has any.
    fn add_environment(
        &self,
        launch: &Launch,
        python: &Python,
        upload: Option<&Path>,
        egress: &Egress,
        spec: &mut LaunchSpec,
    ) -> Result<(), Error> {
        let Some(source) = Source::find(python, upload)? else { return Ok(()) };

        // Find the path at which the builder sees the project: a fixed one in a sandbox, and otherwise its
        // own copy or the upload itself.
        let builder_root = upload.map(|dir| match (&spec.sandbox, &spec.project) {
            (Some(_), _) => PathBuf::from(UPLOAD_DIR),
            (None, Some(_)) => spec.work_dir(&launch.dir.join(BUILDER_DIR)),
            (None, None) => dir.to_owned(),
        });
        let builder_dir = launch.dir.join(BUILDER_DIR);
        let venv = self.venv(
            launch,
            &source,
            self.variables(python, spec),
            egress,
            builder_root,
            spec.attempt_dir(&builder_dir),
        )?;

        let mut dir = venv.entry.join(VENV_DIR);
        if let Some(sandbox) = &mut spec.sandbox {
            sandbox.venv = Some(dir);
            dir = PathBuf::from(VENV_IN_SANDBOX);
            sandbox.read_only_paths.extend(self.config.interpreters.clone());
        }
        spec.command[0] = format!("{}/bin/{INTERPRETER}", dir.display());
        prepend_path(spec, "PATH", format!("{}/bin", dir.display()));
        spec.venv = Some(venv);
        Ok(())
    }

    /// Describes how to build the environment, and names its entry in the cache.
    fn venv(
        &self,
        launch: &Launch,
        source: &Source<'_>,
        mut variables: Variables,
        egress: &Egress,
        root: Option<PathBuf>,
        builder_dir: &Path,
    ) -> Result<BuildSpec, Error> {
        let config = &self.config;
        let uv = self.uv()?.ok_or(Error::NoUv)?;

        // If the task names its own index, leave out all of the node's package sources. The node's extra
        // indexes would otherwise take precedence over it.
        let indexes =
            if variables.contains_key(INDEX_VARIABLE) { Indexes::default() } else { Indexes::of(config) };
        let settings: Vec<String> =
            variables.iter().map(|(name, parts)| format!("{name}={parts:?}")).collect();

        let has_fixed_root = root.as_deref() == Some(Path::new(UPLOAD_DIR));
        let (pins, uses_upload) = match source {
            // The upload is part of the cache key only if its files end up in the environment. With a fixed
            // root, local packages are installed as editable, which records just their path. Otherwise they
            // are copied.
            Source::Pinned { path, has_local_packages, .. } => {
                (Some(path.as_str()), *has_local_packages && !has_fixed_root)
            }
            Source::Declared { .. } => (None, true),
        };

        let plan = Plan {
            source,
            upload: if uses_upload { launch.params.upload.as_ref() } else { None },
            indexes: indexes.without_credentials(),
            variables: settings,
            interpreters: self.interpreters()?,
        };

        let has_credentials = plan.indexes != indexes;
        let output = builder_dir.join(BUILD_DIR);
        let error_file = builder_dir.join(ERROR_FILE);
        let request = serde_json::to_string(&Request {
            plan: &plan,
            uv,
            root,
            has_fixed_root,
            pins,
            output,
            error_file,
            withholds_proxy_password: egress.withholds_password,
            withholds_index_password: has_credentials && !egress.has_index_password,
            local_destinations: Proxies::local_destinations(),
        })?;

        let mut read_only_paths = plan.indexes.local_sources();
        read_only_paths.push(uv.to_owned());
        read_only_paths.extend(config.ca_file.clone());
        read_only_paths.extend(egress.ca_paths());

        // The node's route to the packages is not part of the cache key, so a new password causes no builds.
        let mut of_node = egress.proxy_variables();
        if config.ca_file.is_none() {
            of_node.extend(egress.ca_variables());
        }
        if has_credentials && egress.has_index_password {
            of_node.push((CREDENTIALS_VARIABLE.to_owned(), serde_json::to_string(&indexes)?));
        }
        variables.extend(of_node.into_iter().map(|(name, value)| (name, vec![Part::Text(value)])));

        Ok(BuildSpec {
            entry: self.cache_entry(launch, &plan)?,
            command: [INTERPRETER, "-I", "-Xutf8", "-c", BUILDER, DEPENDENCIES, request.as_str()]
                .map(str::to_owned)
                .into(),
            variables: variables.into_iter().collect(),
            read_only_paths,
        })
    }

    /// Returns the builder's environment. Of the task's variables, it has only those for uv and for proxies.
    fn variables(&self, python: &Python, task: &LaunchSpec) -> Variables {
        let plain =
            task.environment.iter().map(|(name, value)| (name.clone(), vec![Part::Text(value.clone())]));
        let mut variables: Variables = plain.chain(task.secret_environment.iter().cloned()).collect();
        variables.retain(|name, _| name.starts_with("UV_") || Proxies::is_variable(name));

        let index = python.index.as_ref();
        let path = |path: &PathBuf| Part::Text(path.display().to_string());
        let own = [
            ("PATH", Some(Part::Text(self.task_path.clone()))),
            ("SSL_CERT_FILE", self.config.ca_file.as_ref().map(path)),
            ("UV_PYTHON_INSTALL_DIR", self.config.interpreters.as_ref().map(path)),
            (INDEX_VARIABLE, index.map(|index| Part::Text(format!("berth={}", index.url)))),
            ("UV_INDEX_BERTH_USERNAME", index.and_then(|index| index.username.clone()).map(Part::Text)),
            ("UV_INDEX_BERTH_PASSWORD", python.index_secret().cloned().map(Part::Secret)),
        ];
        variables.extend(own.into_iter().filter_map(|(name, part)| Some((name.to_owned(), vec![part?]))));
        variables
    }

    /// Returns the system's interpreter and those that uv has installed. Their paths contain their versions.
    fn interpreters(&self) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        if let Some(dir) = &self.config.interpreters {
            for entry in if_visible(fs::read_dir(dir))?.into_iter().flatten() {
                paths.push(entry?.path());
            }
        }
        paths.extend(find_program(INTERPRETER, std::env::split_paths(&self.task_path))?);
        paths.sort();
        Ok(paths)
    }

    fn uv(&self) -> io::Result<Option<&Path>> {
        if let Some(uv) = self.uv.get() {
            return Ok(Some(uv));
        }

        let Some(in_path) = find_program("uv", self.config.search_path.iter().cloned())? else {
            return Ok(None);
        };
        let unwrapped = unwrap_uv(&in_path)
            .inspect_err(|error| tracing::warn!(path = %in_path.display(), %error, "cannot run uv"));
        Ok(if_available(unwrapped)?.map(|found| self.uv.get_or_init(|| found).as_path()))
    }
}

/// Returns the command line of the fork server that imports the task's `preload` modules, or `None` if the
/// task lists none.
fn preloader_arguments(python: &Python, interpreter: &str, work_dir: &Path) -> Option<Vec<String>> {
    if python.preload.is_empty() {
        return None;
    }

    let script_dir = match &python.entry {
        PythonEntry::Script(path) => work_dir.join(path).parent()?.display().to_string(),
        PythonEntry::Module(_) | PythonEntry::Code(_) => work_dir.display().to_string(),
    };
    let start = [interpreter, "-u", "-c", PRELOADER, &script_dir].map(str::to_owned);
    Some(start.into_iter().chain(python.preload.iter().cloned()).collect())
}

/// Returns a warning if a task has asked for `preload`, but will not be forked.
pub(super) fn preload_warning(launch: &Launch, spec: &LaunchSpec) -> Option<String> {
    let Program::Python { python, .. } = &launch.params.program else { return None };

    // The SDK adds these packages to `preload` by itself, so they deserve no warning. Keep them in sync with
    // `DEFAULT_PACKAGES` in `preload.py`.
    let is_default =
        |module: &String| matches!(module.split('.').next(), Some("berth" | "numpy" | "pandas" | "pyarrow"));
    if spec.preloader.is_some() || python.preload.iter().all(is_default) {
        return None;
    }

    Some(
        "`preload` has no effect on this task, because it cannot follow another one in a sandbox; that excludes \
         volumes, devices, downloads, `unpack`, cloud connections and `security` settings"
            .to_owned(),
    )
}

fn find_program(name: &str, dirs: impl Iterator<Item = PathBuf>) -> io::Result<Option<PathBuf>> {
    let is_executable = |file: fs::Metadata| file.is_file() && file.permissions().mode() & 0o111 != 0;
    for path in dirs.map(|dir| dir.join(name)) {
        if if_available(path.metadata())?.is_some_and(is_executable) {
            return path.canonicalize().map(Some);
        }
    }
    Ok(None)
}

/// Returns the binary behind a wrapper script, such as a pyenv shim, which would not work in a sandbox.
fn unwrap_uv(path: &Path) -> io::Result<PathBuf> {
    let mut magic = [0; 2];
    File::open(path)?.read_exact(&mut magic)?;
    if magic != *b"#!" {
        return Ok(path.to_owned());
    }

    // uv passes its own path to the commands that it runs.
    let arguments = ["run", "--no-project", "--no-config", "--no-cache", "--offline", "printenv", "UV"];
    let output = Command::new(path).args(arguments).output()?;
    fs::canonicalize(String::from_utf8_lossy(&output.stdout).trim_end())
}

/// Puts `dirs` at the start of a search path in the task's environment.
fn prepend_path(spec: &mut LaunchSpec, variable: &str, dirs: String) {
    if let Some((_, value)) = spec.environment.iter_mut().find(|(name, _)| name == variable) {
        *value = format!("{dirs}:{value}");
    } else if let Some((_, parts)) = spec.secret_environment.iter_mut().find(|(name, _)| name == variable) {
        parts.insert(0, Part::Text(dirs + ":"));
    } else {
        spec.environment.push((variable.to_owned(), dirs));
    }
}

fn sha256(text: &str) -> String {
    Digest::of(text.as_bytes()).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the script `jobs/main.py` needs an environment.
    fn needs_environment(files: &[(&str, &str)]) -> bool {
        let dir = tempfile::tempdir().unwrap();
        for (path, text) in [("jobs/main.py", "")].iter().chain(files) {
            fs::create_dir_all(dir.path().join(path).parent().unwrap()).unwrap();
            fs::write(dir.path().join(path), text).unwrap();
        }
        Source::find(&script(), Some(dir.path())).unwrap().is_some()
    }

    fn script() -> Python {
        let entry = PythonEntry::Script("jobs/main.py".to_owned());
        Python { entry, requirements: Vec::new(), dependencies: None, index: None, preload: Vec::new() }
    }

    #[test]
    fn pins_decide_if_there_are_any() {
        let pins = script().pins_path();
        assert!(!needs_environment(&[("other/pyproject.toml", "")]));
        assert!(
            needs_environment(&[("jobs/pyproject.toml", "")])
                && needs_environment(&[("requirements.txt", "")])
        );
        assert!(!needs_environment(&[("pyproject.toml", ""), (&pins, "")]));
        assert!(needs_environment(&[(&pins, "a==1")]));
    }

    #[test]
    fn hostile_files_cannot_crash_the_search() {
        berth_fuzz::check_parser(
            &["#!/bin/python\n# /// script\n# dependencies = ['a']\n# ///\nimport a\n"],
            |text| {
                needs_environment(&[(&script().pins_path(), text)])
                    && needs_environment(&[("jobs/main.py", text)])
            },
        );
    }
}
