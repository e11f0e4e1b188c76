//! Reads and writes the blob store, which holds uploads and large outputs.
//!
//! A blob is named by the SHA-256 digest of its content. An upload is one blob for each file, plus a manifest
//! blob that lists them. Storing it takes three steps:
//!
//! 1. `reserve` announces all blobs, and returns those that the servers lack.
//! 2. `write` sends the missing ones. Large blobs are split, and small ones share a request.
//! 3. `commit` completes the upload, or returns the blobs that are still missing, which are then written
//!    again.

use std::collections::BTreeMap;
use std::io;

use berth_api::upload::{BATCH_BYTES_MAX, BATCH_RANGES_MAX, BLOB_BYTES_MAX};
use berth_api::v1::blobs_client::BlobsClient;
use berth_api::v1::{
    Blob, BlobPart, CommitBlobsRequest, MissingBlobs, ReadBlobRequest, ReserveBlobsRequest, TaskView,
    WriteBlobsRequest,
};
use ring::digest::{Context, SHA256};

use crate::client::{Client, call};
use crate::error::{Error, ServerFailure};

/// The number of times that a blob is written before giving up. A second time is needed if a server fails meanwhile.
const ROUNDS_MAX: usize = 3;

/// A part of a blob, in bytes.
#[derive(Debug, Clone)]
pub(crate) struct BlobRange {
    pub(crate) digest: String,
    pub(crate) offset: u64,
    pub(crate) length: u32,
}

impl Client {
    /// Downloads and verifies one of a tenant's blobs, such as a large output. `digest` is its SHA-256 hash in
    /// lowercase hex.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the tenant has no such blob.
    pub async fn read_blob(&self, tenant: &str, digest: &str) -> Result<Vec<u8>, Error> {
        let content = self.download(tenant, digest, "").await?;
        if hash(&content).digest != digest {
            return Err(Error::Malformed { what: "an intact copy of the blob" });
        }
        Ok(content)
    }

    /// Downloads one file of an upload. `upload` is the name that a spec has in its field of that name.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if there is no such upload or file.
    pub async fn read_uploaded_file(&self, upload: &str, path: &str) -> Result<Vec<u8>, Error> {
        let (tenant, manifest) =
            upload.rsplit_once('.').ok_or(Error::Malformed { what: "the name of an upload" })?;
        self.download(tenant, manifest, path).await
    }

    /// Downloads a blob in chunks. If `path` is not empty, `digest` names a manifest, and the result is that
    /// file of it.
    async fn download(&self, tenant: &str, digest: &str, path: &str) -> Result<Vec<u8>, Error> {
        let mut content = Vec::new();
        loop {
            let request = ReadBlobRequest {
                tenant: tenant.to_owned(),
                digest: digest.to_owned(),
                offset: content.len() as u64,
                path: path.to_owned(),
            };
            let reply = self.read(call!(BlobsClient::read, request)).await?;
            content.extend_from_slice(&reply.data);

            if reply.data.is_empty() || content.len() as u64 >= reply.size.min(BLOB_BYTES_MAX) {
                return Ok(content);
            }
        }
    }

    /// Returns the values of a task's output, including those of a large list, or `None` if it has no such key. The
    /// task must have been listed with its outputs.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the task was marked as succeeded without outputs. See also [`Client::read_blob`].
    pub async fn output(
        &self,
        tenant: &str,
        task: &TaskView,
        key: &str,
    ) -> Result<Option<Vec<String>>, Error> {
        if task.outputs_unknown {
            let index = if task.array { format!("[{}]", task.index) } else { String::new() };
            let message = format!(
                "the outputs of task `{}{index}` are unknown, because it was marked as succeeded",
                task.name
            );
            return Err(Error::Invalid { message, violations: Vec::new() });
        }

        let Some(large) = task.large_outputs.get(key) else {
            // `key=` on its own is an empty list.
            let inline = task.outputs.get(key).map(|output| output.values.clone());
            return Ok(inline.map(|values| if values == [""] { Vec::new() } else { values }));
        };

        let malformed = || Error::Malformed { what: "a page of values" };
        let mut values = Vec::new();
        for page in &large.pages {
            let content = self.read_blob(tenant, page).await?;
            let text = String::from_utf8(content).map_err(|_| malformed())?;
            values.extend(text.split_terminator('\n').map(str::to_owned));
        }
        Ok(Some(values))
    }

    /// Stores a manifest and its files, given their sizes by digest. `read` is called only for
    /// what the servers do not have yet.
    pub(crate) async fn store_blobs(
        &self,
        tenant: &str,
        sizes: &BTreeMap<String, u64>,
        manifest: &str,
        read: impl Fn(&BlobRange) -> Result<Vec<u8>, Error>,
    ) -> Result<(), Error> {
        let tenant = tenant.to_owned();
        let blobs: Vec<Blob> =
            sizes.iter().map(|(digest, &size)| Blob { digest: digest.clone(), size }).collect();
        let reserve = ReserveBlobsRequest { tenant: tenant.clone(), blobs: blobs.clone() };
        let commit = CommitBlobsRequest { tenant: tenant.clone(), blobs, manifest: manifest.to_owned() };

        // These calls are idempotent, so they are retried like reads.
        let mut missing: MissingBlobs = self.read(call!(BlobsClient::reserve, reserve)).await?;
        for _ in 0..ROUNDS_MAX {
            let batches = plan_writes(&missing.blobs, sizes)?;
            for ranges in batches {
                let mut write = WriteBlobsRequest { tenant: tenant.clone(), parts: Vec::new() };
                for range in ranges {
                    let data = read(&range)?.into();
                    write.parts.push(BlobPart { digest: range.digest, offset: range.offset, data });
                }
                self.read(call!(BlobsClient::write, write)).await?;
            }

            missing = self.read(call!(BlobsClient::commit, commit)).await?;
            if missing.blobs.is_empty() {
                return Ok(());
            }
        }

        let reason = "too few servers stayed up during the upload; try again".to_owned();
        Err(Error::Unreachable { tried: vec![ServerFailure { endpoint: self.preferred(), reason }] })
    }
}

/// Splits the missing blobs into ranges, grouped by request. Their sizes come from `offered`, not from the server.
fn plan_writes(missing: &[Blob], offered: &BTreeMap<String, u64>) -> Result<Vec<Vec<BlobRange>>, Error> {
    let mut unplanned = offered.clone();
    let mut batches: Vec<Vec<BlobRange>> = Vec::new();
    let mut batch_bytes = 0;

    for blob in missing {
        let size =
            unplanned.remove(&blob.digest).ok_or(Error::Malformed { what: "a valid list of blobs" })?;

        // An empty blob is written as one empty part.
        for offset in (0..size.max(1)).step_by(BATCH_BYTES_MAX as usize) {
            let length = u32::try_from(size - offset).unwrap_or(u32::MAX).min(BATCH_BYTES_MAX);
            let range = BlobRange { digest: blob.digest.clone(), offset, length };

            batch_bytes += length;
            match batches.last_mut() {
                Some(batch) if batch_bytes <= BATCH_BYTES_MAX && batch.len() < BATCH_RANGES_MAX => {
                    batch.push(range)
                }
                Some(_) | None => {
                    batches.push(vec![range]);
                    batch_bytes = length;
                }
            }
        }
    }
    Ok(batches)
}

/// Returns the digest and size of `content`.
pub(crate) fn hash(content: &[u8]) -> Blob {
    hash_reader(content).expect("reading from memory cannot fail")
}

pub(crate) fn hash_reader(mut reader: impl io::Read) -> io::Result<Blob> {
    let mut hasher = Hasher(Context::new(&SHA256));
    let size = io::copy(&mut reader, &mut hasher)?;
    let digest = hasher.0.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(Blob { digest, size })
}

struct Hasher(Context);

impl io::Write for Hasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lengths of the parts of each request.
    fn planned(sizes: &[u32]) -> Vec<Vec<u32>> {
        let mut offered = BTreeMap::new();
        let mut missing = Vec::new();
        for (index, &size) in sizes.iter().enumerate() {
            offered.insert(index.to_string(), u64::from(size));
            missing.push(Blob { digest: index.to_string(), size: u64::MAX });
        }

        let batches = plan_writes(&missing, &offered).unwrap();
        batches.iter().map(|batch| batch.iter().map(|range| range.length).collect()).collect()
    }

    #[test]
    fn writes_stay_within_the_limits_of_a_request() {
        assert_eq!(planned(&[BATCH_BYTES_MAX + 1, 0, 5]), [vec![BATCH_BYTES_MAX], vec![1, 0, 5]]);
        assert_eq!(planned(&[1; BATCH_RANGES_MAX + 1]), [vec![1; BATCH_RANGES_MAX], vec![1]]);
    }

    #[test]
    fn server_cannot_request_a_blob_that_was_not_offered() {
        assert!(matches!(plan_writes(&[hash(b"x")], &BTreeMap::new()), Err(Error::Malformed { .. })));
    }
}
