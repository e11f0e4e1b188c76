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

use crate::client::idempotency_key::IdempotencyKey;
use crate::client::{Client, call};
use crate::error::Error;

/// Directories that are never uploaded.
const EXCLUDED_DIRS: [&str; 4] = [".git", ".venv", "__pycache__", "node_modules"];

/// A directory packed for upload.
#[derive(Debug, Clone)]
pub struct Upload {
    packed: Vec<u8>,
}

impl Upload {
    /// The path at which tasks see the uploaded directory.
    pub const MOUNT_PATH: &str = UPLOAD_DIR;

    /// Reads a directory recursively, skipping `.git`, `.env` files and dependency directories. Symlinks to
    /// files are followed.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if a file cannot be read or the directory is too large.
    pub fn read(dir: &Path) -> Result<Upload, Error> {
        let invalid = |message: String| Error::Invalid { message, violations: Vec::new() };
        let (mut files, mut bytes) = (Vec::new(), 0);
        collect(dir, "", &mut files, &mut bytes)
            .map_err(|(path, error)| invalid(format!("cannot upload {path}: {error}")))?;
        if bytes > UPLOAD_BYTES_MAX as u64 {
            let size = |file: &&UploadedFile| {
                fs::metadata(dir.join(&file.path)).map_or(0, |metadata| metadata.len())
            };
            let largest = files.iter().max_by_key(size);
            let largest =
                largest.map_or_else(String::new, |file| format!("; its largest file is {}", file.path));
            return Err(invalid(format!(
                "cannot upload {}: the directory exceeds the limit of {} MiB{largest}",
                dir.display(),
                UPLOAD_BYTES_MAX >> 20
            )));
        }
        upload::validate(&files)
            .map_err(|error| invalid(format!("cannot upload {}: {error}", dir.display())))?;
        Ok(Upload { packed: upload::pack(&files) })
    }

    /// Returns the upload's name in the cluster, for
    /// [`JobSpec::upload`](berth_types::job_spec::JobSpec::upload).
    pub fn name(&self, tenant: &str) -> String {
        upload::name(tenant, &self.packed)
    }
}

/// Collects a directory's files in name order. Stops once the size limit is exceeded.
fn collect(
    dir: &Path,
    prefix: &str,
    files: &mut Vec<UploadedFile>,
    bytes: &mut u64,
) -> Result<(), (String, io::Error)> {
    let at = |path: &Path| path.display().to_string();
    let with_path = |error: io::Error| (at(dir), error);
    let mut entries =
        fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(with_path)?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let with_path = |error: io::Error| (at(&entry.path()), error);
        let not_utf8 = || with_path(io::Error::other("the file name is not valid UTF-8"));
        let name = entry.file_name().into_string().map_err(|_| not_utf8())?;
        let path = format!("{prefix}{name}");
        if EXCLUDED_DIRS.contains(&name.as_str()) && entry.path().is_dir() {
            continue;
        }
        if entry.file_type().map_err(with_path)?.is_dir() {
            collect(&entry.path(), &format!("{path}/"), files, bytes)?;
            continue;
        }
        // These files usually contain credentials.
        if name == ".env" || name.starts_with(".env.") {
            continue;
        }
        let metadata = fs::metadata(entry.path()).map_err(with_path)?;
        if metadata.is_dir() {
            return Err(with_path(io::Error::other("symlinks to directories are not supported")));
        }
        if !metadata.is_file() {
            continue;
        }
        *bytes += metadata.len() + path.len() as u64;
        if *bytes > UPLOAD_BYTES_MAX as u64 {
            files.push(UploadedFile { path, executable: false, content: Bytes::default() });
            return Ok(());
        }
        let content = Bytes(fs::read(entry.path()).map_err(with_path)?);
        files.push(UploadedFile { path, executable: metadata.permissions().mode() & 0o111 != 0, content });
    }
    Ok(())
}

impl Client {
    /// Uploads a directory to the servers and returns its name.
    ///
    /// # Errors
    /// Returns [`Error::Full`] if the tenant has too many uploads.
    pub async fn upload(&self, tenant: &str, dir: &Upload) -> Result<String, Error> {
        let name = dir.name(tenant);
        let parts = u32::try_from(dir.packed.chunks(PART_BYTES_MAX).len()).unwrap_or(u32::MAX);
        for (part, data) in (0u32..).zip(dir.packed.chunks(PART_BYTES_MAX)) {
            let key = IdempotencyKey::random();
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
    fn skips_env_files() {
        let dir = tempfile::tempdir().unwrap();
        for name in [".env", ".env.local", ".environment"] {
            fs::write(dir.path().join(name), "x").unwrap();
        }
        let mut files = Vec::new();
        collect(dir.path(), "", &mut files, &mut 0).unwrap();
        assert_eq!(files.iter().map(|file| &file.path).collect::<Vec<_>>(), [".environment"]);
    }
}
