//! Conversions of the files that a task gets before it begins.

use berth_types::job_spec::{FILES_MAX, FileContent, TaskFile};

use super::template;
use crate::convert::field::{each, length, required};
use crate::convert::{Error, Fault};
use crate::v1;

pub(super) fn from_proto(files: Vec<v1::TaskFile>) -> Result<Vec<TaskFile>, Error> {
    length(files.len(), FILES_MAX, "files")?;
    each(files, "files", |file| {
        if let Some(mistake) = TaskFile::path_mistake(&file.path) {
            return Err(Error::at("path", Fault::Wrong(mistake)));
        }
        let content = match required(file.content, "content")? {
            v1::task_file::Content::Text(text) => FileContent::Text(template(&text, "text")?),
            v1::task_file::Content::Download(download) => {
                if !TaskFile::is_sha256(&download.sha256) {
                    return Err(Error::at("download.sha256", Fault::Wrong("is not 64 hexadecimal digits")));
                }
                let url = template(&download.url, "download.url")?;
                FileContent::Download { url, sha256: download.sha256, unpack: download.unpack }
            }
        };
        Ok(TaskFile { path: file.path, executable: file.executable, content })
    })
}

pub(super) fn to_proto(file: &TaskFile) -> v1::TaskFile {
    let content = match &file.content {
        FileContent::Text(text) => v1::task_file::Content::Text(text.to_string()),
        FileContent::Download { url, sha256, unpack } => v1::task_file::Content::Download(v1::Download {
            url: url.to_string(),
            sha256: sha256.clone(),
            unpack: *unpack,
        }),
    };
    v1::TaskFile { path: file.path.clone(), executable: file.executable, content: Some(content) }
}
