//! What the command line says about files with specs, and the folders that come along with them.

use std::fs;
use std::path::{Path, PathBuf};

use clap::{Args, ValueHint};

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::spec_file::cannot_read;

/// Files with specs.
#[derive(Debug, Args)]
pub(crate) struct SpecFiles {
    /// Specs, or folders with all *.yaml and *.yml files below them that are not hidden; - reads standard input
    #[arg(value_name = "FILE|DIR", required = true, value_hint = ValueHint::AnyPath)]
    named: Vec<String>,
    /// The tenant of specs that name none [default: default]
    #[arg(long, env = "BERTH_TENANT")]
    pub(crate) tenant: Option<String>,
}

impl SpecFiles {
    /// The files. Those of a folder are in the order of their names.
    pub(crate) fn find(&self) -> Result<Vec<String>, Failure> {
        let mut files = Vec::new();
        for name in &self.named {
            let known = files.len();
            if Path::new(name).is_dir() {
                below(Path::new(name), &mut files)?;
                if files.len() == known {
                    let message = format!("there is no *.yaml or *.yml file below `{name}`");
                    return Err(Failure::new(Exit::NotFound, None, message));
                }
            } else {
                files.push(name.clone());
            }
        }
        Ok(files)
    }

    /// Whether one file is named. The answer for programs is then about this file, and otherwise a list.
    pub(crate) fn is_one_file(&self) -> bool {
        matches!(self.named.as_slice(), [only] if !Path::new(only).is_dir())
    }
}

fn below(dir: &Path, files: &mut Vec<String>) -> Result<(), Failure> {
    let cannot = |error| cannot_read(&dir.display().to_string(), &error);
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<Result<Vec<_>, _>>).map_err(cannot)?;
    let mut paths: Vec<PathBuf> = entries.iter().map(fs::DirEntry::path).collect();
    paths.sort();
    for path in paths {
        let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        let is_yaml = path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml");
        if is_hidden {
            continue;
        }
        // A link to a folder is left out, because it may lead back up.
        if path.is_dir() && !path.is_symlink() {
            below(&path, files)?;
        } else if is_yaml && path.is_file() {
            files.push(path.display().to_string());
        }
    }
    Ok(())
}

/// A folder that comes along with a spec.
#[derive(Debug, Args, Default)]
pub(crate) struct Upload {
    /// Bring a folder along with the spec, by default that of its file, so that its files need not be on the nodes: tasks find
    /// it in ${spec.dir}. Write this after the file
    #[arg(long = "upload", value_name = "DIR", num_args = 0..=1)]
    dir: Option<Option<PathBuf>>,
}

impl Upload {
    /// Whether a folder comes along.
    pub(crate) fn is_wanted(&self) -> bool {
        self.dir.is_some()
    }

    pub(super) fn folder(&self, file: &str) -> Option<PathBuf> {
        let above = || Path::new(file).parent().filter(|dir| !dir.as_os_str().is_empty());
        let usual = || above().unwrap_or(Path::new(".")).to_owned();
        self.dir.as_ref().map(|dir| dir.clone().unwrap_or_else(usual))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(dir: &Path) -> Vec<String> {
        let files = SpecFiles { named: vec![dir.display().to_string()], tenant: None }.find().unwrap();
        files.iter().map(|file| file.strip_prefix(&dir.display().to_string()).unwrap().to_owned()).collect()
    }

    #[test]
    fn of_a_folder_the_visible_specs_count() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        let empty = SpecFiles { named: vec![dir.display().to_string()], tenant: None };
        assert_eq!(empty.find().unwrap_err().exit(), Exit::NotFound);
        for name in ["b.yaml", "a/c.yml", "a/notes.txt", ".git/x.yaml", ".hidden.yaml"] {
            fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
            fs::write(dir.join(name), "").unwrap();
        }
        std::os::unix::fs::symlink(dir, dir.join("a/up")).unwrap();
        assert_eq!(found(dir), ["/a/c.yml", "/b.yaml"]);
    }
}
