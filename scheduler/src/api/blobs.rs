//! The `Blobs` service for clients, and the `AttemptBlobs` service for agents.
//!
//! A *blob* is an uploaded file or a large task output, named by its SHA-256 digest. Its contents are on the
//! servers' disks, and only a record of it goes through the Raft log. Storing blobs takes three calls:
//!
//! 1. `Reserve` creates the records, with a lease that protects them from garbage collection. It returns the
//!    blobs whose contents the servers lack.
//! 2. `Write` sends those contents, in parts.
//! 3. `Commit` makes the blobs readable if a majority of the servers has them, and otherwise returns the
//!    missing ones.
//!
//! An *upload* is a set of files with a *manifest*, which is a blob that lists their paths and digests. The
//! two services share `TenantBlobs`: a client names the tenant, and an agent names an attempt that runs on
//! its node.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_mask::CONTAINS_SECRET;
use berth_proto::agent;
use berth_proto::agent::attempt_blobs_server::AttemptBlobs;
use berth_proto::convert::blob as convert;
use berth_proto::v1::blobs_server::Blobs;
use berth_proto::v1::{self, ErrorCode};
use berth_types::blob::{Blob, Digest};
use berth_types::command::{Command, CommitBlobs};
use berth_types::id::{AttemptHandle, RunHandle, TenantHandle};
use berth_types::job_spec::upload::{self, MANIFEST_BYTES_MAX, Manifest, PINS_DIR};
use berth_types::model::{BlobHolder, BlobRecord};
use berth_types::time::Millis;
use tokio::task::spawn_blocking;
use tonic::{Request, Response, Status};

use super::agents::own_attempt;
use super::authorize::Authorized;
use super::{Api, error_status, find_tenant, invalid, malformed};
use crate::auth::vault::{Mask, Origin};
use crate::auth::{Action, Resource};
use crate::blobs::Error;
use crate::raft_log::views::View;

/// A lease that is younger than this is not renewed, so that repeating an upload writes nothing to the log.
const RENEW_AFTER: Millis = Millis::from_secs(600);

/// An authorized request's access to the blobs of one tenant.
struct TenantBlobs<'a> {
    admitted: Authorized<'a>,
    view: Arc<View>,
    tenant: TenantHandle,
    /// The run of the attempt that an agent acts for.
    run: Option<RunHandle>,
}

impl<'a> TenantBlobs<'a> {
    async fn of_tenant(admitted: Authorized<'a>, name: &str) -> Result<TenantBlobs<'a>, Status> {
        let view = admitted.read(false).await?;
        Ok(TenantBlobs { tenant: find_tenant(&view.state, name)?, admitted, view, run: None })
    }

    async fn of_attempt(admitted: Authorized<'a>, attempt: u64) -> Result<TenantBlobs<'a>, Status> {
        let view = admitted.read(false).await?;
        let step = own_attempt(&admitted, &view.state, AttemptHandle(attempt))?;
        let tenant = view.state.tenant_of_step(step);
        let run = Some(step.run);
        Ok(TenantBlobs { admitted, view, tenant, run })
    }

    async fn reserve(&self, blobs: &[v1::Blob]) -> Result<v1::MissingBlobs, Status> {
        let blobs = convert::from_proto(blobs).map_err(malformed)?;
        let server = self.admitted.server;
        let now = server.log.clocks().cluster_time(&self.view.state);

        let mut unleased = blobs.clone();
        unleased.retain(|blob| self.record(*blob).is_none_or(|record| record.leased + RENEW_AFTER <= now));

        let mut index = self.view.applied.index;
        if !unleased.is_empty() {
            let command = Command::ReserveBlobs { tenant: self.tenant_name(), blobs: unleased };
            (index, _) = self.admitted.write(None, command).await?;
        }

        // Ask the disks even about committed blobs, so that uploading again replaces lost ones.
        let missing = server.blobs.missing(self.tenant, index, &blobs).await?;
        Ok(v1::MissingBlobs { blobs: convert::to_proto(&missing) })
    }

    async fn write(&self, parts: Vec<v1::BlobPart>) -> Result<v1::WriteBlobsReply, Status> {
        self.admitted.server.blobs.write(self.tenant, self.view.applied.index, parts).await?;
        Ok(v1::WriteBlobsReply {})
    }

    async fn commit(&self, blobs: &[v1::Blob], manifest: Option<Digest>) -> Result<v1::MissingBlobs, Status> {
        let blobs = convert::from_proto(blobs).map_err(malformed)?;
        let confirmed_index = self.view.applied.index;
        if let Some(blob) = blobs.iter().find(|blob| self.record(**blob).is_none()) {
            return Err(Error::NotReserved(blob.digest).into());
        }

        let missing = self.admitted.server.blobs.missing(self.tenant, confirmed_index, &blobs).await?;
        if missing.is_empty() && !self.is_committed(&blobs, manifest) {
            if let Some(manifest) = manifest {
                self.check_manifest(manifest, &blobs).await?;
            }
            if let Some(run) = self.run {
                self.check_for_secrets(run, &blobs).await?;
            }

            let digests = blobs.iter().map(|blob| blob.digest).collect();
            let commit =
                CommitBlobs { tenant: self.tenant_name(), digests, confirmed_index, manifest, run: self.run };
            self.admitted.write(None, Command::CommitBlobs(commit)).await?;
        }

        Ok(v1::MissingBlobs { blobs: convert::to_proto(&missing) })
    }

    /// Returns true if committing would change nothing.
    fn is_committed(&self, blobs: &[Blob], manifest: Option<Digest>) -> bool {
        let state = &self.view.state;
        let is_committed = |key| match self.run {
            Some(run) => state.holds_blob(BlobHolder::Run(run), key),
            None => state.stored_blob(key).is_some(),
        };

        let has_manifest = manifest
            .is_none_or(|manifest| state.tables().manifests().get(&(self.tenant, manifest)).is_some());
        has_manifest && blobs.iter().all(|blob| is_committed((self.tenant, blob.digest)))
    }

    /// Rejects outputs that contain a secret of their run. No client can read them before they are committed.
    async fn check_for_secrets(&self, run: RunHandle, blobs: &[Blob]) -> Result<(), Status> {
        let view = Arc::clone(&self.view);
        let vault = self.admitted.server.vault.clone();
        let busy = || Status::unavailable("cannot check the outputs for secrets now");

        let mask =
            spawn_blocking(move || Mask::for_stream(&view.state, Origin::Run(run), vault.as_deref())).await;
        let mask = mask.ok().flatten().ok_or_else(busy)?;
        if mask.is_empty() {
            return Ok(());
        }

        for blob in blobs {
            let key = (self.tenant, blob.digest);
            let mask = mask.clone();
            if self.admitted.server.blobs.with_file(key, move |file| mask.is_found_in(file)).await? {
                return Err(error_status(ErrorCode::Invalid, format!("a file or list {CONTAINS_SECRET}")));
            }
        }
        Ok(())
    }

    /// Checks that nodes can unpack an upload, and that it consists of exactly these blobs.
    async fn check_manifest(&self, digest: Digest, blobs: &[Blob]) -> Result<(), Status> {
        let mismatch = || invalid("blobs", "must be the manifest and the files that it lists");
        let manifest = *blobs.iter().find(|blob| blob.digest == digest).ok_or_else(mismatch)?;
        if manifest.size > MANIFEST_BYTES_MAX {
            return Err(rejected(&upload::Error::ManifestTooLarge));
        }

        let mut listed = read_manifest(&self.admitted, (self.tenant, digest)).await?.blobs();
        listed.insert(manifest);
        let given: BTreeSet<_> = blobs.iter().copied().collect();
        if listed != given {
            return Err(mismatch());
        }
        Ok(())
    }

    fn record(&self, blob: Blob) -> Option<&BlobRecord> {
        let record = self.view.state.tables().blobs().get(&(self.tenant, blob.digest));
        record.filter(|record| record.size == blob.size)
    }

    fn tenant_name(&self) -> String {
        self.view.state.tenant(self.tenant).name.clone()
    }
}

/// Decodes a manifest whose size has been checked.
pub(super) async fn read_manifest(
    admitted: &Authorized<'_>,
    key: (TenantHandle, Digest),
) -> Result<Manifest, Status> {
    let file = admitted.server.blobs.open_verified(key).await?;

    // Blocking is fine here, because clients' handlers run on a few blocking threads per tenant. The same
    // limit bounds how many manifests a tenant can have the server decode at once.
    let text = std::io::read_to_string(file).map_err(|error| match error.kind() {
        std::io::ErrorKind::InvalidData => rejected(&upload::Error::Encoding),
        _ => error_status(ErrorCode::Internal, format!("cannot read the upload's manifest: {error}")),
    })?;
    Manifest::decode(text.as_bytes()).map_err(|error| rejected(&error))
}

fn rejected(error: &upload::Error) -> Status {
    error_status(ErrorCode::Invalid, format!("cannot store the upload: {error}"))
}

#[tonic::async_trait]
impl Blobs for Api {
    async fn reserve(
        &self,
        request: Request<v1::ReserveBlobsRequest>,
    ) -> Result<Response<v1::MissingBlobs>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let blobs = TenantBlobs::of_tenant(admitted, &request.tenant).await?;
        blobs.reserve(&request.blobs).await.map(Response::new)
    }

    async fn write(
        &self,
        request: Request<v1::WriteBlobsRequest>,
    ) -> Result<Response<v1::WriteBlobsReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let blobs = TenantBlobs::of_tenant(admitted, &request.tenant).await?;
        blobs.write(request.parts).await.map(Response::new)
    }

    async fn commit(
        &self,
        request: Request<v1::CommitBlobsRequest>,
    ) -> Result<Response<v1::MissingBlobs>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let blobs = TenantBlobs::of_tenant(admitted, &request.tenant).await?;
        let manifest = match request.manifest.as_str() {
            "" => None,
            digest => Some(convert::digest_from_proto(digest, "manifest").map_err(malformed)?),
        };
        blobs.commit(&request.blobs, manifest).await.map(Response::new)
    }

    async fn read(
        &self,
        request: Request<v1::ReadBlobRequest>,
    ) -> Result<Response<v1::ReadBlobReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let TenantBlobs { admitted, view, tenant, .. } =
            TenantBlobs::of_tenant(admitted, &request.tenant).await?;

        let digest = convert::digest_from_proto(&request.digest, "digest").map_err(malformed)?;
        let mut blob = view.state.stored_blob((tenant, digest)).ok_or(Error::NotFound(digest))?;
        let is_manifest = view.state.tables().manifests().get(&(tenant, digest)).is_some();

        // Knowing a digest is enough to read a tenant's blob. Viewers find the manifest's digest in the job's
        // spec, and the manifest would give them the digests of all uploaded files, so reading it takes a
        // higher role. The files that pin Python package versions are exempt, because viewers need them to
        // plan a deployment.
        let is_pins = request.path.split_once('/').is_some_and(|(dir, _)| dir == PINS_DIR);
        if is_manifest && !is_pins && !admitted.may(Action::Submit) {
            return Err(error_status(ErrorCode::Denied, "reading an upload requires the submitter role"));
        }

        if !request.path.is_empty() {
            if !is_manifest {
                return Err(invalid("path", "requires the digest of an upload's manifest"));
            }
            let manifest = read_manifest(&admitted, (tenant, digest)).await?;
            let Some(file) = manifest.files().iter().find(|file| file.path == request.path) else {
                return Err(error_status(ErrorCode::UnknownBlob, "the upload has no such file"));
            };
            blob = file.content;
        }

        let data = admitted.server.blobs.download(tenant, blob, request.offset).await?;
        Ok(Response::new(v1::ReadBlobReply { data, size: blob.size }))
    }
}

#[tonic::async_trait]
impl AttemptBlobs for Api {
    async fn reserve(
        &self,
        request: Request<agent::AttemptBlobsRequest>,
    ) -> Result<Response<v1::MissingBlobs>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let blobs = TenantBlobs::of_attempt(admitted, request.attempt).await?;
        blobs.reserve(&request.blobs).await.map(Response::new)
    }

    async fn write(
        &self,
        request: Request<agent::WriteAttemptBlobsRequest>,
    ) -> Result<Response<v1::WriteBlobsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let blobs = TenantBlobs::of_attempt(admitted, request.attempt).await?;
        blobs.write(request.parts).await.map(Response::new)
    }

    async fn commit(
        &self,
        request: Request<agent::AttemptBlobsRequest>,
    ) -> Result<Response<v1::MissingBlobs>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let blobs = TenantBlobs::of_attempt(admitted, request.attempt).await?;
        blobs.commit(&request.blobs, None).await.map(Response::new)
    }

    async fn read_upload(
        &self,
        request: Request<agent::ReadUploadRequest>,
    ) -> Result<Response<agent::BlobData>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let state = &admitted.read(false).await?.state;
        let run = own_attempt(&admitted, state, AttemptHandle(request.attempt))?.run;
        let ranges = convert::ranges_from_proto(&request.ranges).map_err(malformed)?;

        let Some((owner, manifest)) = state.manifest_of(state.spec(state.run(run).spec)) else {
            return Err(error_status(ErrorCode::UnknownBlob, "the run has no upload"));
        };

        // An attempt may read only its own run's manifest, and the files that it lists.
        let files = state.tables().manifests().get(&(owner, manifest)).cloned().unwrap_or_default();
        if let Some(other) = ranges
            .iter()
            .find(|range| range.digest != manifest && files.binary_search(&range.digest).is_err())
        {
            return Err(Error::NotFound(other.digest).into());
        }

        let data = admitted.server.blobs.read(owner, &ranges, request.verify).await?;
        Ok(Response::new(agent::BlobData { data }))
    }
}
