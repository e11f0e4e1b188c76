//! What a `container` task means, whichever runtime runs it: the rules of `docker run` for combining an image's
//! defaults with the task's settings (`docs/design/sandbox.md#containers-in-the-sandbox`).

use std::path::{Path, PathBuf};

use berth_shim::image::ImageConfig;
use berth_shim::record::FileMount;
use berth_shim::{DEFAULT_PATH, WORK_DIR};
use berth_types::assignment::FileSource;
use berth_types::job_spec::upload::UPLOAD_DIR;
use berth_types::job_spec::{Container, TaskFile, VolumeMount};
use berth_types::name::NameKind;
use nix::sys::signal::Signal;

use crate::executor::{Kind, Launch, Program};
use crate::staging;

pub(crate) mod host_paths;
pub(crate) mod init;
pub(crate) mod ports;
pub(crate) mod users;

/// Docker's default capabilities, except for `NET_RAW` and `MKNOD`, which always need a grant.
pub(crate) const DEFAULT_CAPABILITIES: [&str; 12] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// The real-time signals, as glibc and Docker number them.
const SIGRTMIN: i32 = 34;
const SIGRTMAX: i32 = 64;

/// Reasons why a task does not fit its image. The messages are shown to users.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot create the container: {what} {problem}")]
    Invalid { what: &'static str, problem: String },
    #[error("no command is set in the task or in its image")]
    NoCommand,
    #[error("the image's STOPSIGNAL `{0:.40}` is not a signal; set the task's `stop_signal`")]
    StopSignal(String),
    #[error("cannot find `{name:.100}` in the image's {file}; correct the image's USER")]
    UnknownName { name: String, file: &'static str },
    #[error("cannot read the image's users from the node's cache: {0}")]
    Cache(#[source] std::io::Error),
    #[error(transparent)]
    Id(#[from] berth_shim::UnusableId),
    #[error(transparent)]
    Substitution(#[from] berth_substitution::Error),
}

/// What a container runs, and where.
#[derive(Debug, Default)]
pub(crate) struct Command {
    /// The program and its arguments; never empty.
    pub(crate) words: Vec<String>,
    /// An absolute path.
    pub(crate) work_dir: PathBuf,
    pub(crate) search_path: String,
    pub(crate) stop_signal: i32,
    /// The task's files, except for those that are already in place.
    pub(crate) files: Vec<FileMount>,
}

impl Command {
    /// Combines the task's settings with the image's defaults. `has_project` is true if the job has an upload.
    pub(crate) fn new(launch: &Launch, image: &ImageConfig, has_project: bool) -> Result<Command, Error> {
        let params = &launch.params;
        let arguments = task_command(launch);
        // The task's command replaces the image's `CMD`. An entrypoint in the task discards both the image's
        // `ENTRYPOINT` and its `CMD`.
        let words = match &params.container.entrypoint {
            Some(entrypoint) => [entrypoint, arguments].concat(),
            None if arguments.is_empty() => [image.entrypoint.as_slice(), &image.command].concat(),
            None if params.unescaped_command.is_empty() => [&image.entrypoint, arguments].concat(),
            // The servers do not know the entrypoint, which may be a shell.
            None => {
                let arguments = berth_substitution::command::substitute_all(
                    &image.entrypoint,
                    &params.unescaped_command,
                )?;
                [image.entrypoint.clone(), arguments].concat()
            }
        };
        if words.is_empty() {
            return Err(Error::NoCommand);
        }

        // The task's working directory takes precedence over the image's. If neither sets one, start where
        // the task's files are: in the uploaded project, or in the attempt's own directory.
        let image_dir = Some(image.work_dir.as_str()).filter(|dir| !matches!(*dir, "" | "/"));
        let chosen_dir =
            params.container.work_dir.as_deref().or(image_dir).map(|dir| Path::new("/").join(dir));
        let own_dir = std::path::absolute(&launch.dir).unwrap_or_default().join(WORK_DIR);
        let files = file_mounts(launch, &own_dir, chosen_dir.as_deref());
        let work_dir = match chosen_dir {
            Some(dir) => dir,
            None if has_project => UPLOAD_DIR.into(),
            None if params.files.iter().any(|file| !file.path.starts_with('/')) => own_dir,
            None => "/".into(),
        };

        let stop_signal = if params.runtime.stop.signal.is_some() || image.stop_signal.is_empty() {
            launch.stop_spec().signal as i32
        } else {
            parse_signal(&image.stop_signal).ok_or_else(|| Error::StopSignal(image.stop_signal.clone()))?
        };

        let task_path = params.env.iter().find(|(name, _)| name == "PATH").map(|(_, value)| value.as_str());
        let image_path = || image.env.iter().rev().find_map(|variable| variable.strip_prefix("PATH="));
        let search_path = task_path.or_else(image_path).unwrap_or(DEFAULT_PATH).to_owned();

        Ok(Command { words, work_dir, search_path, stop_signal, files })
    }
}

fn task_command(launch: &Launch) -> &[String] {
    match &launch.params.program {
        Program::Container { command, .. } => command,
        Program::Exec { .. } | Program::Fake { .. } | Program::Transfer | Program::Python { .. } => &[],
    }
}

/// Returns the mounts that take the task's files from `own_dir`, where they are written, to their paths.
///
/// A relative path is resolved in `work_dir`. If that is `None`, the task starts in the directory that holds
/// the file, so no mount is needed.
fn file_mounts(launch: &Launch, own_dir: &Path, work_dir: Option<&Path>) -> Vec<FileMount> {
    let mut mounts = Vec::new();
    for (number, file) in launch.params.files.iter().enumerate() {
        let target = match work_dir {
            _ if file.path.starts_with('/') => PathBuf::from(&file.path),
            Some(dir) => dir.join(&file.path),
            None => continue,
        };

        // A file with secrets is stored in a tmpfs that all tenants share, so the task must not write to it.
        let read_only = matches!(file.source, FileSource::SecretText(_));
        mounts.push(FileMount {
            source: own_dir.join(staging::stored_path(number, file)),
            target,
            read_only,
        });
    }
    mounts
}

/// Parses a signal as a Dockerfile's `STOPSIGNAL` has it: `SIGQUIT`, `quit`, `3` or `SIGRTMIN+3`.
fn parse_signal(text: &str) -> Option<i32> {
    let text = text.to_ascii_uppercase();
    let name = text.strip_prefix("SIG").unwrap_or(&text);
    let relative = |base: i32, offset: &str| {
        if offset.is_empty() { Some(base) } else { base.checked_add(offset.parse().ok()?) }
    };

    let number = if let Some(offset) = name.strip_prefix("RTMIN") {
        relative(SIGRTMIN, offset)?
    } else if let Some(offset) = name.strip_prefix("RTMAX") {
        relative(SIGRTMAX, offset)?
    } else if let Ok(signal) = format!("SIG{name}").parse::<Signal>() {
        signal as i32
    } else {
        name.parse().ok()?
    };
    (1..=SIGRTMAX).contains(&number).then_some(number)
}

/// Checks the text that a launch contributes to the container's configuration. The servers check specs too,
/// but not rendered templates, and only the node's policy may widen what a task can do on the node.
pub(crate) fn validate(launch: &Launch) -> Result<(), Error> {
    let params = &launch.params;
    let options = &params.container;
    let invalid = |what, problem: &str| Err(Error::Invalid { what, problem: problem.to_owned() });

    if let Some(problem) = options.work_dir.as_deref().and_then(Container::work_dir_error) {
        return invalid("its `work_dir`", problem);
    }
    let mut mount_points = options.tmpfs.iter().chain(params.volumes.iter().map(|volume| &volume.path));
    if let Some(problem) = mount_points.find_map(|path| VolumeMount::path_error(path)) {
        return invalid("a `tmpfs` or volume path", problem);
    }
    if let Some(problem) =
        params.files.iter().find_map(|file| TaskFile::path_error(&file.path, Kind::Container))
    {
        return invalid("the path of a file", problem);
    }
    // An archive that is unpacked there could replace the source of another file's mount with a symlink.
    if params.files.iter().any(|file| Path::new(&file.path).starts_with(staging::ABSOLUTE_FILES_DIR)) {
        return invalid("the path of a file", "is reserved for the system");
    }
    if options.ports.iter().any(|port| !NameKind::Object.is_valid(&port.name)) {
        return invalid("a port", "has an invalid name");
    }

    let mut names =
        params.env.iter().map(|(name, _)| name).chain(params.secret_env.iter().map(|(name, _)| name));
    if names.any(|name| name.is_empty() || name.contains(['=', '\0'])) {
        return invalid("an environment variable", "has an invalid name");
    }

    let words = task_command(launch).iter().chain(options.entrypoint.iter().flatten());
    if words.chain(params.env.iter().map(|(_, value)| value)).any(|text| text.contains('\0')) {
        return invalid("its command or environment", "contains a NUL byte");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use berth_types::assignment;
    use berth_types::fixtures::test_launch;
    use berth_types::id::AttemptHandle;

    use super::*;

    #[test]
    fn parses_every_spelling_of_a_stop_signal() {
        for (text, number) in [("SIGQUIT", 3), ("quit", 3), ("9", 9), ("SIGRTMIN+3", 37), ("RTMAX-1", 63)] {
            assert_eq!(parse_signal(text), Some(number), "{text}");
        }
        for text in ["0", "65", "SIGNONE", "SIGRTMIN+2147483647"] {
            assert_eq!(parse_signal(text), None, "{text}");
        }
    }

    #[test]
    fn rejects_text_that_the_engine_would_interpret() {
        let is_valid = |change: fn(&mut assignment::Launch)| {
            let mut params = test_launch(Program::Container { image: "a".to_owned(), command: Vec::new() });
            change(&mut params);
            let (name, boot_id, dir, contact) = Default::default();
            validate(&Launch { attempt: AttemptHandle(1), name, boot_id, dir, contact, restarts: 0, params })
                .is_ok()
        };
        assert!(is_valid(|params| params.container.tmpfs.push("/run".to_owned())));
        assert!(!is_valid(|params| params.container.tmpfs.push("/a/../proc".to_owned())));
        assert!(!is_valid(|params| params.container.work_dir = Some("/proc/self/fd/7".to_owned())));
        assert!(!is_valid(|params| params.container.entrypoint = Some(vec!["a\0".to_owned()])));
        assert!(!is_valid(|params| params.env.push(("A=B".to_owned(), String::new()))));
    }
}
