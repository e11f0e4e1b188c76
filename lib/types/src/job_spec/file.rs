//! Files that a task finds in its working directory.

use std::collections::BTreeSet;

use super::ExecutorKind;
use crate::encoding::canonical::canonical;
use crate::job_spec::template::Template;

/// The most files of one task.
pub const FILES_MAX: usize = 64;
/// The longest path of a file, in bytes.
pub const FILE_PATH_BYTES_MAX: usize = 1_024;
/// The longest name of a file or directory, in bytes.
const NAME_BYTES_MAX: usize = 255;

/// A file that is there when the task begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskFile {
    /// From the working directory on.
    pub path: String,
    pub executable: bool,
    pub content: FileContent,
}

canonical!(TaskFile { 1: path, 2: executable, 3: content });

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileContent {
    /// This text, in which variables are replaced.
    Text(Template),
    /// What the node finds at an address.
    Download {
        url: Template,
        /// The SHA-256 of what is there, in hexadecimal digits.
        sha256: String,
        /// It is an archive, and the path a directory with what is in it.
        unpack: bool,
    },
}

canonical!(enum FileContent { 1: Text(text), 2: Download { 1: url, 2: sha256, 3: unpack } });

impl TaskFile {
    pub fn template(&self) -> &Template {
        match &self.content {
            FileContent::Text(text) => text,
            FileContent::Download { url, .. } => url,
        }
    }

    /// Says what is wrong with a path. `None` if it is good.
    pub fn path_mistake(path: &str) -> Option<&'static str> {
        if path.len() > FILE_PATH_BYTES_MAX || path.split('/').any(|name| name.len() > NAME_BYTES_MAX) {
            Some("is too long")
        } else if path.starts_with('/') {
            Some("is a full path: files are below the working directory of the task")
        } else if path.split('/').any(|part| matches!(part, "" | "." | "..") || part.contains('\0')) {
            Some("is not in its plain form, such as conf/app.ini")
        } else {
            None
        }
    }

    /// Says why a task of this kind cannot have these files together. `None` if it can.
    pub fn list_mistake(files: &[TaskFile], kind: ExecutorKind) -> Option<String> {
        let mut paths = BTreeSet::new();
        if let Some(twice) = files.iter().find(|file| !paths.insert(file.path.as_str())) {
            return Some(format!("`{}` is there twice", twice.path));
        }
        for TaskFile { path, content, .. } in files {
            if let Some((end, _)) = path.match_indices('/').find(|(end, _)| paths.contains(&path[..*end])) {
                return Some(format!("`{path}` cannot be below the file `{}`", &path[..end]));
            }
            if kind == ExecutorKind::Docker && matches!(content, FileContent::Download { .. }) {
                return Some(format!(
                    "`{path}` cannot be fetched for a container: put it in the image, or have an `exec` task before this \
                     one leave it in `${{run.dir}}`"
                ));
            }
        }
        None
    }

    /// True if a text is the SHA-256 of something, in hexadecimal digits.
    pub fn is_sha256(text: &str) -> bool {
        text.len() == 64 && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_exclude_each_other_are_refused() {
        let content = |fetched| match fetched {
            false => FileContent::Text(Template::parse("x").unwrap()),
            true => FileContent::Download {
                url: Template::parse("https://x").unwrap(),
                sha256: "0".repeat(64),
                unpack: false,
            },
        };
        let mistake = |paths: &[&str], kind, fetched| {
            let file = |path: &&str| TaskFile {
                path: (*path).to_owned(),
                executable: false,
                content: content(fetched),
            };
            TaskFile::list_mistake(&paths.iter().map(file).collect::<Vec<_>>(), kind)
        };
        assert_eq!(mistake(&["a", "a-b", "b/a", "b/c"], ExecutorKind::Exec, true), None);
        assert!(mistake(&["a", "b", "a"], ExecutorKind::Exec, false).unwrap().contains("twice"));
        let below = mistake(&["a/b/c", "a-b", "a/b"], ExecutorKind::Exec, false).unwrap();
        assert_eq!(below, "`a/b/c` cannot be below the file `a/b`");
        assert_eq!(mistake(&["a"], ExecutorKind::Docker, false), None);
        assert!(mistake(&["a"], ExecutorKind::Docker, true).unwrap().contains("image"));
        assert!(TaskFile::path_mistake(&format!("a/{}", "n".repeat(256))).is_some());
    }
}
