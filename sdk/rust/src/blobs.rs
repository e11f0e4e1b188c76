//! Reads and writes the blob store, which holds uploads and large outputs.

use berth_proto::convert::blob as convert;
use berth_proto::v1::blobs_client::BlobsClient;
use berth_proto::v1::{
    CommitBlobsRequest, MissingBlobs, ReadBlobRequest, ReserveBlobsRequest, TaskView, WriteBlobsRequest,
};
use berth_types::blob::{BLOB_BYTES_MAX, Blob, BlobRange, Digest, batches};
use berth_types::job_spec::upload::parse_name;

use crate::client::{Client, call};
use crate::error::{Error, ServerFailure};

/// The number of times that a blob is written before giving up. A second time is needed if a server fails meanwhile.
const ROUNDS_MAX: usize = 3;

impl Client {
    /// Downloads and verifies one of a tenant's blobs, such as a large output.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the tenant has no such blob.
    pub async fn read_blob(&self, tenant: &str, digest: Digest) -> Result<Vec<u8>, Error> {
        let content = self.download(tenant, digest, "").await?;
        if Digest::of(&content) == digest {
            Ok(content)
        } else {
            Err(Error::Malformed { what: "an intact copy of the blob" })
        }
    }

    /// Downloads one file of an upload. `upload` is the name that a spec has in its field of that name.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if there is no such upload or file.
    pub async fn read_uploaded_file(&self, upload: &str, path: &str) -> Result<Vec<u8>, Error> {
        let (tenant, manifest) =
            parse_name(upload).ok_or(Error::Malformed { what: "the name of an upload" })?;
        self.download(tenant, manifest, path).await
    }

    async fn download(&self, tenant: &str, digest: Digest, path: &str) -> Result<Vec<u8>, Error> {
        let mut content = Vec::new();
        loop {
            let request = ReadBlobRequest {
                tenant: tenant.to_owned(),
                digest: digest.to_string(),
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
    /// See [`Client::read_blob`].
    pub async fn output(
        &self,
        tenant: &str,
        task: &TaskView,
        key: &str,
    ) -> Result<Option<Vec<String>>, Error> {
        let Some(large) = task.large_outputs.get(key) else {
            // `key=` on its own is an empty list.
            let inline = task.outputs.get(key).map(|output| output.values.clone());
            return Ok(inline.map(|values| if values == [""] { Vec::new() } else { values }));
        };
        let malformed = || Error::Malformed { what: "a page of values" };
        let mut values = Vec::new();
        for page in &large.pages {
            let digest = page.parse().map_err(|_| malformed())?;
            let text = String::from_utf8(self.read_blob(tenant, digest).await?).map_err(|_| malformed())?;
            values.extend(text.split_terminator('\n').map(str::to_owned));
        }
        Ok(Some(values))
    }

    /// Stores a manifest and its files. `read` is called only for what the servers do not have yet.
    pub(crate) async fn store_blobs(
        &self,
        tenant: &str,
        blobs: &[Blob],
        manifest: Digest,
        read: impl Fn(BlobRange) -> Result<Vec<u8>, Error>,
    ) -> Result<(), Error> {
        let tenant = tenant.to_owned();
        let blobs = convert::to_proto(blobs);
        let reserve = ReserveBlobsRequest { tenant: tenant.clone(), blobs: blobs.clone() };
        let commit = CommitBlobsRequest { tenant: tenant.clone(), blobs, manifest: manifest.to_string() };
        // These calls are idempotent, so they are retried like reads.
        let mut missing: MissingBlobs = self.read(call!(BlobsClient::reserve, reserve)).await?;
        for _ in 0..ROUNDS_MAX {
            let wanted = convert::from_proto(&missing.blobs)
                .map_err(|_| Error::Malformed { what: "a valid list of blobs" })?;
            for ranges in batches(&wanted) {
                let mut write = WriteBlobsRequest { tenant: tenant.clone(), parts: Vec::new() };
                for range in ranges {
                    write.parts.push(convert::part_to_proto(range, read(range)?));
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
