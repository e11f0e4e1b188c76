//! Determines a container's command and working directory, and checks them against the image.
//!
//! The init would fail with exit code 126 or 127. Checking first turns such an error into a start failure.
//! Paths inside mounts are left to the init, because the engine would look them up as root.

use std::path::{Path, PathBuf};

use berth_shim::DEFAULT_PATH;
use bollard::models::ImageConfig;

use super::image_files::{self, Entry, ImageFiles};
use crate::executor::Launch;

/// Maximum number of directories in `PATH` to search. The init searches the rest.
const SEARCHED_DIRS_MAX: usize = 32;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    Image(#[from] image_files::Error),
    #[error("no command is set in the task or in its image")]
    NoCommand,
    #[error("command `{0}` not found in the image")]
    NotFound(String),
    #[error("`{0}` in the image is not an executable file")]
    NotExecutable(String),
    #[error("cannot enter the working directory {0}: it is not a directory in the image")]
    NoDir(PathBuf),
}

/// What a container runs, and where.
#[derive(Debug)]
pub(crate) struct Command {
    pub(crate) words: Vec<String>,
    /// The working directory that the spec or the image sets, as an absolute path.
    pub(crate) work_dir: Option<PathBuf>,
    search_path: String,
}

impl Command {
    /// Combines the task's `command` and options with the image's defaults.
    pub(crate) fn new(launch: &Launch, command: &[String], image: &ImageConfig) -> Command {
        let options = &launch.params.container;
        let words = if let Some(entrypoint) = &options.entrypoint {
            [entrypoint.as_slice(), command].concat()
        } else {
            let arguments =
                if command.is_empty() { image.cmd.as_deref().unwrap_or_default() } else { command };
            [image.entrypoint.as_deref().unwrap_or_default(), arguments].concat()
        };
        let image_dir = image.working_dir.as_deref().filter(|dir| !matches!(*dir, "" | "/"));
        let task_path =
            launch.params.env.iter().find(|(key, _)| key == "PATH").map(|(_, value)| value.as_str());
        let image_path = || image.env.iter().flatten().find_map(|variable| variable.strip_prefix("PATH="));
        Command {
            words,
            work_dir: options.work_dir.as_deref().or(image_dir).map(|dir| Path::new("/").join(dir)),
            search_path: task_path.or_else(image_path).unwrap_or(DEFAULT_PATH).to_owned(),
        }
    }

    /// Returns the working directory if it exists neither in the image nor because of one of the `mounts`.
    pub(crate) async fn missing_work_dir(
        &self,
        image: &mut impl ImageFiles,
        mounts: &[PathBuf],
    ) -> Result<Option<PathBuf>, Error> {
        let Some(dir) = &self.work_dir else { return Ok(None) };
        let found = image.resolve(dir).await?;
        match found.entry {
            _ if mounts.iter().any(|mount| found.enters(mount) || mount.starts_with(&found.path)) => Ok(None),
            Entry::Dir => Ok(None),
            Entry::Absent => Ok(Some(found.path)),
            Entry::File { .. } | Entry::Link(_) | Entry::Other => Err(Error::NoDir(dir.clone())),
        }
    }

    /// Looks for the executable like execvp(3).
    pub(crate) async fn check_executable(
        &self,
        image: &mut impl ImageFiles,
        mounts: &[PathBuf],
    ) -> Result<(), Error> {
        let program = self.words.first().ok_or(Error::NoCommand)?;
        let search_path = if program.contains('/') { "." } else { &self.search_path };
        let mut error = Error::NotFound(program.clone());
        let dirs: Vec<&str> =
            search_path.split(':').filter(|dir| !dir.is_empty()).take(SEARCHED_DIRS_MAX + 1).collect();
        for (position, dir) in dirs.into_iter().enumerate() {
            let path = self.work_dir.clone().unwrap_or_default().join(dir).join(program);
            // A relative path is in the task's own directory.
            if position == SEARCHED_DIRS_MAX || path.is_relative() {
                return Ok(());
            }
            let found = image.resolve(&path).await?;
            match found.entry {
                _ if mounts.iter().any(|mount| found.enters(mount)) => return Ok(()),
                Entry::File { is_executable: true } => return Ok(()),
                Entry::Absent => {}
                _ => error = Error::NotExecutable(program.clone()),
            }
        }
        Err(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(program: &str, work_dir: &str) -> Command {
        Command {
            words: vec![program.into()],
            work_dir: Some(work_dir.into()),
            search_path: "/sbin:/bin".into(),
        }
    }

    fn image() -> Vec<(&'static str, Entry)> {
        let file = |is_executable| Entry::File { is_executable };
        vec![("/bin", Entry::Link("usr/bin".into())), ("/usr/bin/sh", file(true)), ("/app/data", file(false))]
    }

    #[tokio::test]
    async fn checks_the_executable_only_outside_mounts() {
        let check =
            async |program| command(program, "/app").check_executable(&mut image(), &["/share".into()]).await;
        for program in ["sh", "/bin/sh", "../bin/sh", "/share/private/file"] {
            assert!(check(program).await.is_ok(), "{program}");
        }
        assert!(matches!(check("data").await, Err(Error::NotFound(_))));
        assert!(matches!(check("./data").await, Err(Error::NotExecutable(_))));
    }

    #[tokio::test]
    async fn working_directory_is_missing_only_if_no_mount_provides_it() {
        let missing =
            async |dir| command("sh", dir).missing_work_dir(&mut image(), &["/srv/share".into()]).await;
        for dir in ["/app", "/srv", "/srv/share/new"] {
            assert_eq!(missing(dir).await.unwrap(), None, "{dir}");
        }
        assert_eq!(missing("/bin/new").await.unwrap(), Some("/usr/bin/new".into()));
        assert!(matches!(missing("/bin/sh/below").await, Err(Error::NoDir(_))));
    }
}
