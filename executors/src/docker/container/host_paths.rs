//! Read-only bind mounts of the host paths that the node's policy allows.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use bollard::models::{Mount, MountBindOptions};

use super::volumes::bind;

/// Directories in which a container has only what its image and the engine put there.
const SYSTEM: [&str; 12] = [
    "/bin", "/berth", "/dev", "/etc", "/lib", "/lib64", "/proc", "/run", "/sbin", "/sys", "/usr", "/var/run",
];

/// The mounts for those `paths` that hide nothing which the container needs: its system, the `work_dir` of its image, or a place that is `taken`.
/// None of them shows the agent's data, in which the attempt has its `dir`. Any path may be on a mount that does not answer.
pub(crate) fn mounts(paths: &[PathBuf], dir: &Path, work_dir: &Path, taken: &[PathBuf]) -> Vec<Mount> {
    let Ok(dir) = dir.canonicalize() else { return Vec::new() };
    let hides = |path: &PathBuf| {
        let is_system = |system: &&str| path.starts_with(system) || Path::new(system).starts_with(path);
        SYSTEM.iter().any(is_system) || work_dir.starts_with(path) || taken.contains(path)
    };
    let is_harmless =
        |path: &&PathBuf| !hides(path) && path.canonicalize().is_ok_and(|real| !dir.starts_with(real));
    // Older engines would leave the mounts below a path writable.
    let alone = || Some(MountBindOptions { non_recursive: Some(true), ..Default::default() });
    let paths = BTreeSet::from_iter(paths).into_iter().filter(is_harmless);
    paths.map(|path| Mount { bind_options: alone(), ..bind(path, path, true) }).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_path_is_shown_once_and_only_if_it_does_no_harm() {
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
        let shown = mounts(&all.map(PathBuf::clone), &link.join("attempt"), &app.join("bin"), &[volume]);
        assert_eq!(
            Vec::from_iter(shown.into_iter().filter_map(|mount| mount.target)),
            [scripts.display().to_string()]
        );
    }
}
