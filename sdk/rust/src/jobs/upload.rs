//! Directories that are uploaded with a spec.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use berth_proto::v1::UploadRequest;
use berth_proto::v1::jobs_client::JobsClient;
use berth_types::job_spec::upload::{
    self, Bytes, PART_BYTES_MAX, UPLOAD_BYTES_MAX, UPLOAD_DIR, UploadedFile,
};

use crate::client::request_key::RequestKey;
use crate::client::{Client, call};
use crate::error::Error;

/// Directories that no task needs.
const LEFT_OUT: [&str; 4] = [".git", ".venv", "__pycache__", "node_modules"];

/// A folder as it is sent to the servers.
#[derive(Debug, Clone)]
pub struct Folder {
    packed: Vec<u8>,
}

impl Folder {
    /// Where tasks see the folder.
    pub const SEEN_AT: &str = UPLOAD_DIR;

    /// Reads a folder with all files in it, except for `.git`, `.env` and what tools install. Links to files count as files.
    ///
    /// # Errors
    /// [`Error::Invalid`] when a file cannot be read, or when the folder is too large.
    pub fn read(dir: &Path) -> Result<Folder, Error> {
        let invalid = |message: String| Error::Invalid { message, violations: Vec::new() };
        let (mut files, mut bytes) = (Vec::new(), 0);
        collect(dir, "", &mut files, &mut bytes)
            .map_err(|(path, error)| invalid(format!("cannot upload {path}: {error}")))?;
        if bytes > UPLOAD_BYTES_MAX as u64 {
            let size =
                |file: &&UploadedFile| fs::metadata(dir.join(&file.path)).map_or(0, |found| found.len());
            let largest = files.iter().max_by_key(size);
            let largest =
                largest.map_or_else(String::new, |file| format!("; its largest file is {}", file.path));
            return Err(invalid(format!(
                "the folder {} has more than {} MiB, which is the most{largest}",
                dir.display(),
                UPLOAD_BYTES_MAX >> 20
            )));
        }
        Ok(Folder { packed: upload::pack(&files) })
    }

    /// The name that the folder gets in the cluster, for [`JobSpec::upload`](berth_types::job_spec::JobSpec::upload).
    pub fn name(&self, tenant: &str) -> String {
        upload::name(tenant, &self.packed)
    }
}

/// Adds the files of a directory in the order of their names. Stops when they are too many bytes.
fn collect(
    dir: &Path,
    prefix: &str,
    files: &mut Vec<UploadedFile>,
    bytes: &mut u64,
) -> Result<(), (String, io::Error)> {
    let at = |path: &Path| path.display().to_string();
    let cannot = |error: io::Error| (at(dir), error);
    let mut entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(cannot)?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let cannot = |error: io::Error| (at(&entry.path()), error);
        let not_text = || cannot(io::Error::other("its name is no text"));
        let name = entry.file_name().into_string().map_err(|_| not_text())?;
        let path = format!("{prefix}{name}");
        if LEFT_OUT.contains(&name.as_str()) && entry.path().is_dir() {
            continue;
        }
        if entry.file_type().map_err(cannot)?.is_dir() {
            collect(&entry.path(), &format!("{path}/"), files, bytes)?;
            continue;
        }
        // Such files usually have passwords.
        if name == ".env" || name.starts_with(".env.") {
            continue;
        }
        let metadata = fs::metadata(entry.path()).map_err(cannot)?;
        if metadata.is_dir() {
            return Err(cannot(io::Error::other(
                "it is a link to a directory, and only links to files come along",
            )));
        }
        if !metadata.is_file() {
            continue;
        }
        *bytes += metadata.len() + path.len() as u64;
        if *bytes > UPLOAD_BYTES_MAX as u64 {
            files.push(UploadedFile { path, executable: false, content: Bytes::default() });
            return Ok(());
        }
        let content = Bytes(fs::read(entry.path()).map_err(cannot)?);
        files.push(UploadedFile { path, executable: metadata.permissions().mode() & 0o111 != 0, content });
    }
    Ok(())
}

impl Client {
    /// Sends a folder to the servers. Returns its name.
    ///
    /// # Errors
    /// Those of every write; also [`Error::Full`] when the tenant has too many folders.
    pub async fn upload(&self, tenant: &str, folder: &Folder) -> Result<String, Error> {
        let name = folder.name(tenant);
        let parts = u32::try_from(folder.packed.chunks(PART_BYTES_MAX).len()).unwrap_or(u32::MAX);
        for (part, data) in (0u32..).zip(folder.packed.chunks(PART_BYTES_MAX)) {
            let key = RequestKey::random();
            let request = UploadRequest {
                tenant: tenant.to_owned(),
                name: name.clone(),
                parts,
                part,
                data: data.to_vec().into(),
            };
            self.write(key, call!(JobsClient::upload, request)).await?;
        }
        Ok(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_with_passwords_stay_behind() {
        let dir = tempfile::tempdir().unwrap();
        for name in [".env", ".env.local", ".environment"] {
            fs::write(dir.path().join(name), "x").unwrap();
        }
        let mut files = Vec::new();
        collect(dir.path(), "", &mut files, &mut 0).unwrap();
        assert_eq!(files.iter().map(|file| &file.path).collect::<Vec<_>>(), [".environment"]);
    }
}
