//! Checks a container's command and working directory against the image.
//!
//! The init would fail with exit code 126 or 127. Checking first turns such an error into a start failure.
//! Paths inside mounts are left to the init, because the engine would look them up as root.

use std::path::PathBuf;

use super::image_files::{self, Entry, ImageFiles};
use crate::container::Command;

/// Maximum number of directories in `PATH` to search. The init searches the rest.
const SEARCHED_DIRS_MAX: usize = 32;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    Image(#[from] image_files::Error),
    #[error("command `{0}` not found in the image")]
    NotFound(String),
    #[error("`{0}` in the image is not an executable file")]
    NotExecutable(String),
    #[error("cannot enter the working directory {0}: it is not a directory in the image")]
    NoDir(PathBuf),
}

impl Command {
    /// Returns the working directory if it exists neither in the image nor because of one of the `mounts`.
    pub(crate) async fn missing_work_dir(
        &self,
        image: &mut impl ImageFiles,
        mounts: &[PathBuf],
    ) -> Result<Option<PathBuf>, Error> {
        let dir = &self.work_dir;
        let found = image.resolve(dir).await?;
        if mounts.iter().any(|mount| found.enters(mount) || mount.starts_with(&found.path)) {
            return Ok(None);
        }

        match found.entry {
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
        let program = &self.words[0];
        let search_path = if program.contains('/') { "." } else { &self.search_path };
        let mut error = Error::NotFound(program.clone());
        let dirs: Vec<&str> =
            search_path.split(':').filter(|dir| !dir.is_empty()).take(SEARCHED_DIRS_MAX + 1).collect();

        for (position, dir) in dirs.into_iter().enumerate() {
            let path = self.work_dir.join(dir).join(program);
            if position == SEARCHED_DIRS_MAX {
                return Ok(());
            }

            let found = image.resolve(&path).await?;
            if mounts.iter().any(|mount| found.enters(mount)) {
                return Ok(());
            }

            match found.entry {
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
            work_dir: work_dir.into(),
            search_path: "/sbin:/bin".into(),
            ..Command::default()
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
