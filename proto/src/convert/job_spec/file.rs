//! Conversions of the files staged into a task's working directory.

use berth_types::job_spec::{FileContent, TaskFile};

use super::parse_template;
use crate::convert::Error;
use crate::convert::field::{convert_each, required};
use crate::v1;

pub(super) fn from_proto(files: Vec<v1::TaskFile>) -> Result<Vec<TaskFile>, Error> {
    convert_each(files, "files", |file| {
        let content = match required(file.content, "content")? {
            v1::task_file::Content::Text(text) => FileContent::Text(parse_template(&text, "text")?),
            v1::task_file::Content::Download(download) => {
                let url = parse_template(&download.url, "download.url")?;
                FileContent::Download { url, sha256: download.sha256, unpack: download.unpack }
            }
            v1::task_file::Content::Output(text) => {
                let reference = parse_template(&text, "output")?;
                FileContent::Output { reference, directory: false, unpack: false }
            }
            v1::task_file::Content::Outputs(text) => {
                let reference = parse_template(&text, "outputs")?;
                FileContent::Output { reference, directory: true, unpack: false }
            }
            v1::task_file::Content::UnpackedOutput(text) => {
                let reference = parse_template(&text, "unpacked_output")?;
                FileContent::Output { reference, directory: false, unpack: true }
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
        FileContent::Output { reference, directory: false, unpack: true } => {
            v1::task_file::Content::UnpackedOutput(reference.to_string())
        }
        FileContent::Output { reference, directory: false, unpack: false } => {
            v1::task_file::Content::Output(reference.to_string())
        }
        FileContent::Output { reference, directory: true, .. } => {
            v1::task_file::Content::Outputs(reference.to_string())
        }
    };
    v1::TaskFile { path: file.path.clone(), executable: file.executable, content: Some(content) }
}
