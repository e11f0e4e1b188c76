//! Determines a container's command, and checks that its executable exists.
//!
//! The container's init process exits with code 127 if it cannot find the command. Checking first lets a
//! missing command be reported as a start failure.

use berth_shim::{DEFAULT_PATH, WORK_DIR};
use bollard::models::ImageConfig;

use crate::docker::engine::{Engine, Error};
use crate::executor::Launch;

/// Execute permission bits.
const EXECUTABLE: u32 = 0o111;
/// Maximum length of a symlink chain.
const LINKS_MAX: usize = 16;

/// Looks for the executable in a created container. The error is a user-facing message.
pub(crate) async fn check(
    engine: &Engine,
    container: &str,
    launch: &Launch,
    image_name: &str,
    command: &[String],
    image: &ImageConfig,
) -> Result<(), String> {
    let Some(program) = command_line(command, image).next() else {
        return Err(format!("no command is set in the task or in image `{image_name}`"));
    };
    let mut found = Ok(Lookup::NotFound);
    for path in candidates(program, launch, image) {
        found = look_up(engine, container, path).await;
        if !matches!(found, Ok(Lookup::NotFound)) {
            break;
        }
    }
    match found {
        Ok(Lookup::Executable) => Ok(()),
        Ok(Lookup::NotFound) => Err(format!("command `{program}` not found in image `{image_name}`")),
        Ok(Lookup::NotExecutable) => {
            Err(format!("`{program}` in image `{image_name}` is not an executable file"))
        }
        // Not fatal: the start fails anyway if the executable is missing.
        Err(error) => {
            tracing::debug!(container, %error, "cannot check whether the executable exists in the container");
            Ok(())
        }
    }
}

/// Returns the entrypoint, followed by the task's `command` or else the image's.
pub(super) fn command_line<'a>(
    command: &'a [String],
    image: &'a ImageConfig,
) -> impl Iterator<Item = &'a String> {
    let args = if command.is_empty() { image.cmd.as_deref().unwrap_or_default() } else { command };
    image.entrypoint.iter().flatten().chain(args)
}

/// Returns the paths to inspect, with a relative path resolved against the working directory.
fn candidates(program: &str, launch: &Launch, image: &ImageConfig) -> Vec<String> {
    if program.contains('/') && !program.starts_with('/') {
        let dir = image.working_dir.as_deref().unwrap_or_default().trim_end_matches('/');
        return match dir {
            // The executable is in the task's working directory, not in the image.
            "" => Vec::from([launch.dir.join(WORK_DIR).join(program).display().to_string()]),
            dir => vec![format!("{dir}/{program}")],
        };
    }
    search_paths(program, launch, image)
}

/// `NAME_MAX` on Linux.
const NAME_BYTES_MAX: usize = 255;

/// Returns the paths that execvp(3) would try for `program`.
pub(super) fn search_paths(program: &str, launch: &Launch, image: &ImageConfig) -> Vec<String> {
    // No file has a longer name, and repeating it for every directory would multiply its size.
    if program.contains('/') || program.len() > NAME_BYTES_MAX {
        return vec![program.to_owned()];
    }
    let task_path = launch.params.env.iter().find(|(key, _)| key == "PATH").map(|(_, value)| value.as_str());
    let image_path = || image.env.iter().flatten().find_map(|variable| variable.strip_prefix("PATH="));
    let path = task_path.or_else(image_path).unwrap_or(DEFAULT_PATH);
    path.split(':').filter(|dir| !dir.is_empty()).map(|dir| format!("{dir}/{program}")).collect()
}

#[derive(Debug)]
enum Lookup {
    Executable,
    NotExecutable,
    NotFound,
}

async fn look_up(engine: &Engine, container: &str, mut path: String) -> Result<Lookup, Error> {
    for _ in 0..LINKS_MAX {
        match engine.stat(container, &path).await? {
            None => return Ok(Lookup::NotFound),
            Some(stat) if !stat.link.is_empty() => path = stat.link,
            Some(stat) if stat.mode & EXECUTABLE != 0 && !stat.is_dir() => {
                return Ok(Lookup::Executable);
            }
            Some(_) => return Ok(Lookup::NotExecutable),
        }
    }
    Ok(Lookup::NotFound)
}
