//! Names a directory in a way that is the same in every checkout of its repository (`docs/design/jobs.md#deployment`).

use std::path::{Path, PathBuf};

use berth_client::api::JobSource;
use berth_client::git_command;

use crate::failure::Failure;
use crate::host::host_name;
use crate::spec_file::{Spec, cannot_read, work_tree};

/// The mode of a submodule in the output of `git ls-files --stage`, with its separators.
const SUBMODULE_MODE: &str = " 160000 ";

/// A local directory and its place in a repository.
#[derive(Debug)]
pub(super) struct Checkout {
    /// The directory as the user named it.
    dir: PathBuf,
    pub(super) repository: String,
    /// The directory's path within the repository.
    prefix: PathBuf,
    /// The commit that is checked out, followed by `-dirty` if tracked files were modified.
    pub(super) commit: Option<String>,
}

impl Checkout {
    /// Identifies a directory. With a `name`, the directory counts as the root of a repository of that name.
    pub(super) fn identify(dir: &Path, name: Option<&str>) -> Result<Checkout, Failure> {
        let absolute = dir.canonicalize().map_err(|error| cannot_read(&dir.display().to_string(), &error))?;
        let tree = work_tree(&absolute);
        let (repository, root) = match (name, tree) {
            (Some(name), _) => (name.to_owned(), absolute.as_path()),
            (None, Some(tree)) => (normalize(&origin(tree)?, &host_name()?), tree),
            (None, None) => (format!("{}:", host_name()?), Path::new("/")),
        };
        let prefix = absolute.strip_prefix(root).unwrap_or(&absolute).to_owned();

        let commit = tree.and_then(describe_commit);
        Ok(Checkout { dir: dir.to_owned(), repository, prefix, commit })
    }

    /// Returns the source of a spec, if its file is in this directory.
    pub(super) fn source_of(&self, spec: &Spec) -> Option<JobSource> {
        let path = self.prefix.join(Path::new(&spec.file).strip_prefix(&self.dir).ok()?);
        Some(JobSource {
            repository: self.repository.clone(),
            path: path.display().to_string(),
            sets_tenant: spec.parsed.has_field("tenant"),
        })
    }

    /// Returns the local path of a source, if it is in this directory. The file need not exist.
    pub(super) fn file_of(&self, source: &JobSource) -> Option<PathBuf> {
        let relative = Path::new(&source.path).strip_prefix(&self.prefix).ok()?;
        (source.repository == self.repository).then(|| self.dir.join(relative))
    }

    /// Returns the paths that Git tracks but has not checked out: uninitialized submodules, and files outside a
    /// sparse checkout.
    pub(super) fn omitted_paths(&self) -> Vec<PathBuf> {
        // This fails outside a work tree, where nothing is tracked.
        let index = git(&self.dir, &["ls-files", "-t", "--stage", "-z"]).unwrap_or_default();

        let mut omitted = Vec::new();
        for entry in index.split('\0') {
            let Some((attributes, path)) = entry.split_once('\t') else { continue };
            let path = self.dir.join(path);
            let is_sparse = attributes.starts_with("S ") && !path.exists();
            let is_empty_submodule = attributes.contains(SUBMODULE_MODE) && !path.join(".git").exists();
            if is_sparse || is_empty_submodule {
                omitted.push(path);
            }
        }
        omitted
    }
}

/// Returns the commit that is checked out, followed by `-dirty` if tracked files may have been modified.
fn describe_commit(tree: &Path) -> Option<String> {
    let commit = git(tree, &["rev-parse", "--verify", "--short=12", "HEAD"]).ok()?;
    Some(if is_clean(tree) { commit } else { format!("{commit}-dirty") })
}

/// Returns true if no tracked file was modified. Unlike `git describe --dirty`, it runs no filter and no hook, and does
/// not enter submodules, which have filters of their own (`docs/design/python.md#untrusted-directories`).
fn is_clean(tree: &Path) -> bool {
    let Ok(settings) = git(tree, &["config", "--list", "--name-only", "-z"]) else { return false };

    let mut overrides = Vec::new();
    for name in settings.split('\0').filter(|name| name.starts_with("filter.")) {
        // `-c` cannot spell such a name, so the filter would stay in effect.
        if name.contains(['=', char::REPLACEMENT_CHARACTER]) {
            return false;
        }
        overrides.push(format!("{name}="));
    }

    let mut arguments: Vec<&str> = overrides.iter().flat_map(|setting| ["-c", setting.as_str()]).collect();
    arguments.extend(["--no-optional-locks", "status", "--porcelain", "-uno", "--ignore-submodules=dirty"]);
    git(tree, &arguments).is_ok_and(|changes| changes.is_empty())
}

/// Returns the URL of the remote `origin`, or else the work tree's path, which is the `origin` of its clones.
fn origin(tree: &Path) -> Result<String, Failure> {
    let path = tree.display().to_string();
    git(tree, &["config", "--local", "--default", &path, "--get", "remote.origin.url"])
}

/// Reduces the forms of a URL in git-clone(1) to `HOST/PATH`, without credentials, and a path to `LOCAL_HOST:PATH`.
fn normalize(url: &str, local_host: &str) -> String {
    let url = url.trim_end_matches("/.").trim_end_matches('/').trim_end_matches(".git").trim_end_matches('/');
    let url = url.strip_prefix("file://").unwrap_or(url);

    let remote = match url.split_once("://") {
        Some((_, rest)) => Some(rest.split_once('/').unwrap_or((rest, ""))),
        // Git recognizes the scp-like form, `HOST:PATH`, only if no slash precedes the colon.
        None => url.split_once(':').filter(|(authority, _)| !authority.contains('/')),
    };
    let Some((authority, path)) = remote else { return format!("{local_host}:{url}") };

    let host = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
    let host = match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => host,
    };
    format!("{}/{}", host.to_lowercase(), path.trim_start_matches('/'))
}

fn git(tree: &Path, arguments: &[&str]) -> Result<String, Failure> {
    let cause = match git_command(tree).args(arguments).output() {
        Ok(output) if output.status.success() => {
            return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
        }
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => format!("cannot start git: {error}"),
    };
    Err(Failure::other(format!("cannot identify the repository at {}: {cause}", tree.display()))
        .help("check that `git status` works there, or name the directory with --source"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn submodules_and_sparse_files_are_omitted_but_deleted_files_are_not() {
        let home = tempfile::tempdir().unwrap();
        let tree = home.path();
        let object = "1".repeat(40);
        git(tree, &["init", "--object-format=sha1"]).unwrap();
        std::fs::create_dir_all(tree.join("jobs/module")).unwrap();
        for (mode, name) in [("100644", "deleted.yaml"), ("160000", "module"), ("100644", "sparse.yaml")] {
            let entry = format!("{mode},{object},jobs/{name}");
            git(tree, &["update-index", "--add", "--cacheinfo", &entry]).unwrap();
        }
        git(tree, &["update-index", "--skip-worktree", "jobs/sparse.yaml"]).unwrap();
        let checkout = Checkout::identify(&tree.join("jobs"), None).unwrap();
        assert_eq!(checkout.omitted_paths(), [tree.join("jobs/module"), tree.join("jobs/sparse.yaml")]);
    }

    #[test]
    fn identifying_a_directory_runs_no_program_that_it_names() {
        let home = tempfile::tempdir().unwrap();
        let tree = home.path().join("p");
        let script = r#"git init -q p; cd p; echo a > a; echo '* filter=x' > .gitattributes; git add .
            git -c user.name=a -c user.email=a@example.com commit -qm a
            mkdir -p .git/hooks; hook=$PWD/.git/hooks/post-index-change
            printf '#!/bin/sh\ntouch %s/../ran\n' "$PWD" > "$hook"; chmod +x "$hook"
            for name in core.fsmonitor filter.x.clean filter.x.process; do git config $name "$hook"; done
            git config filter.x.required true; touch -t 200001010000 a"#;
        let status = std::process::Command::new("sh").args(["-ec", script]).current_dir(&home).status();
        assert!(status.unwrap().success());

        let checkout = Checkout::identify(&tree, None).unwrap();
        assert!(checkout.omitted_paths().is_empty());
        assert_eq!(checkout.commit.unwrap().len(), 12);

        std::fs::write(tree.join("a"), "b\n").unwrap();
        assert!(Checkout::identify(&tree, None).unwrap().commit.unwrap().ends_with("-dirty"));
        assert!(!home.path().join("ran").exists());
    }

    #[test]
    fn all_urls_of_a_repository_have_one_name() {
        for url in [
            "https://git.example.com/data/flows",
            "https://ci:s3cret@Git.Example.com:8443/data/flows.git/",
            "git@git.example.com:data/flows.git",
            "ssh://git@git.example.com:2222/data/flows.git",
        ] {
            assert_eq!(normalize(url, "here"), "git.example.com/data/flows", "{url}");
        }
        for path in ["/srv/a:b", "/srv/a:b/.git", "/srv/a:b/.", "file:///srv/a:b.git"] {
            assert_eq!(normalize(path, "here"), "here:/srv/a:b", "{path}");
        }
    }
}
