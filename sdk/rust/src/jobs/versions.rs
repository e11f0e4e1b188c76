//! Lists, reads and restores the versions of a job.

use berth_api::v1::jobs_client::JobsClient;
use berth_api::v1::{
    GetJobVersionRequest, JobSpec, JobVersionView, ListJobVersionsRequest, RollbackJobRequest,
};

use super::Submitted;
use crate::client::idempotency_key::IdempotencyKey;
use crate::client::{Client, call};
use crate::error::Error;

impl Client {
    /// Returns a job's current version and the earlier ones that are retained, newest first.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the job does not exist.
    pub async fn job_versions(&self, tenant: &str, job: &str) -> Result<Vec<JobVersionView>, Error> {
        let tenant = tenant.to_owned();
        let job = job.to_owned();
        let request = ListJobVersionsRequest { tenant, job, stale_ok: self.stale_ok() };
        Ok(self.read(call!(JobsClient::list_versions, request)).await?.versions)
    }

    /// Returns the spec of one version of a job.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the job does not exist or the version is not retained.
    pub async fn job_version(&self, tenant: &str, job: &str, version: u64) -> Result<JobSpec, Error> {
        let tenant = tenant.to_owned();
        let job = job.to_owned();
        let request = GetJobVersionRequest { tenant, job, version, stale_ok: self.stale_ok() };
        let spec = self.read(call!(JobsClient::get_version, request)).await?.spec;
        spec.ok_or(Error::Malformed { what: "the spec" })
    }

    /// Registers the spec of an earlier version, with its uploaded files, as a new version.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the version is not retained, and otherwise fails as [`Client::submit`] does.
    pub async fn rollback_job(&self, tenant: &str, job: &str, version: u64) -> Result<Submitted, Error> {
        let key = IdempotencyKey::random();
        let tenant = tenant.to_owned();
        let job = job.to_owned();
        let request = RollbackJobRequest { tenant, job, version, idempotency_key: key.wire() };

        let reply = self.write(key, call!(JobsClient::rollback, request)).await?;
        Ok(Submitted {
            version: reply.version,
            changed: reply.changed,
            run: None,
            index: reply.index,
            date_notes: reply.date_notes,
            triggers_inactive: false,
        })
    }
}
