//! Selects the read-only host paths of the node's policy that a container gets.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use berth_shim::fault::if_visible;

/// Container directories that host paths must not be mounted over. Only the image and the runtime provide
/// their contents.
const SYSTEM_DIRS: [&str; 12] = [
    "/bin", "/berth", "/dev", "/etc", "/lib", "/lib64", "/proc", "/run", "/sbin", "/sys", "/usr", "/var/run",
];

/// Returns the `paths` to mount. Skips any path that would shadow a system directory, the image's
/// `work_dir` or an `occupied` mount point, or that would expose the agent's data directory (which contains
/// `dir`). Can block on an unresponsive mount.
pub(crate) fn select(
    paths: &[PathBuf],
    dir: &Path,
    work_dir: &Path,
    occupied: &[PathBuf],
) -> io::Result<Vec<PathBuf>> {
    let dir = dir.canonicalize()?;
    let shadows = |path: &PathBuf| {
        let is_system = |system: &&str| path.starts_with(system) || Path::new(system).starts_with(path);
        SYSTEM_DIRS.iter().any(is_system) || work_dir.starts_with(path) || occupied.contains(path)
    };
    let mut selected = Vec::new();
    for path in BTreeSet::from_iter(paths).into_iter().filter(|path| !shadows(path)) {
        if if_visible(path.canonicalize())?.is_some_and(|real| !dir.starts_with(real)) {
            selected.push(path.clone());
        }
    }
    Ok(selected)
}

/// Fails if one of the `mounted` host paths contains one of the agent's private files. Can block on an unresponsive mount.
pub(crate) fn check_private_files(mounted: &[PathBuf], private_files: &[PathBuf]) -> io::Result<()> {
    for path in mounted {
        let Some(real_path) = if_visible(path.canonicalize())? else { continue };
        for file in private_files {
            if if_visible(file.canonicalize())?.is_some_and(|real_file| real_file.starts_with(&real_path)) {
                return Err(io::Error::other(format!(
                    "{} contains {}, which tasks must not read; move that file to /etc/berth",
                    path.display(),
                    file.display()
                )));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn rejects_a_path_that_contains_a_private_file() {
        let home = tempfile::tempdir().unwrap();
        let [tools, agent, link] = ["tools", "agent", "link"].map(|name| home.path().join(name));
        fs::create_dir(&tools).unwrap();
        fs::create_dir(&agent).unwrap();
        fs::write(agent.join("berth.toml"), "").unwrap();
        std::os::unix::fs::symlink(&agent, &link).unwrap();

        let private_files = [agent.join("berth.toml")];
        check_private_files(&[tools], &private_files).unwrap();
        for path in [agent, link, home.path().to_owned()] {
            check_private_files(&[path], &private_files).unwrap_err();
        }
    }

    #[test]
    fn mounts_each_safe_path_once() {
        let home = tempfile::tempdir().unwrap();
        let [scripts, data, link, app, volume] =
            ["scripts", "data", "link", "app", "volume"].map(|name| home.path().join(name));
        for dir in [&scripts, &data.join("attempt"), &app, &volume] {
            fs::create_dir_all(dir).unwrap();
        }
        std::os::unix::fs::symlink(&data, &link).unwrap();
        let all = [
            &scripts,
            &scripts,
            &data,
            &link,
            &app,
            &volume,
            &"/var".into(),
            &"/usr/share".into(),
            &"/absent".into(),
        ];
        let mounted = select(&all.map(PathBuf::clone), &link.join("attempt"), &app.join("bin"), &[volume]);
        assert_eq!(mounted.unwrap(), [scripts]);
    }
}
