//! Parses job specs, and validates them against a cluster without changing it.

use berth_api::v1::jobs_client::JobsClient;
use berth_api::v1::{JobSpec, JobTriggers, ParseRequest, ValidateRequest};

use crate::client::{Client, call};
use crate::error::{Error, Violation};

/// The result of validating a spec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Validation {
    /// All errors and warnings. A spec without errors would be accepted.
    pub violations: Vec<Violation>,
    /// True if the spec differs from the registered one.
    pub changes: bool,
}

impl Client {
    /// Asks a server to parse a YAML or JSON spec. `name` identifies it in messages, and is usually a file name. A
    /// spec without a tenant gets the caller's.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the spec is invalid. Its message has the line and column of every error.
    pub async fn parse_spec(&self, name: &str, text: &str) -> Result<JobSpec, Error> {
        let request =
            ParseRequest { text: text.to_owned(), name: name.to_owned(), ..ParseRequest::default() };
        let reply = self.read(call!(JobsClient::parse, request)).await?;

        let violations = reply.violations.into_iter().map(Violation::from).collect();
        reply.spec.ok_or(Error::Invalid { message: reply.report, violations })
    }

    /// Validates a spec as [`Client::submit`] would, without changing anything.
    pub async fn validate(&self, spec: &JobSpec) -> Result<Validation, Error> {
        self.validate_in_batch(spec, &[]).await
    }

    /// Like [`Client::validate`], but the warnings about dependencies assume that the jobs in `batch`, which belong to
    /// the same tenant, have been applied.
    pub async fn validate_in_batch(
        &self,
        spec: &JobSpec,
        batch: &[JobTriggers],
    ) -> Result<Validation, Error> {
        let request =
            ValidateRequest { spec: Some(spec.clone()), stale_ok: self.stale_ok(), batch: batch.to_vec() };
        let reply = self.read(call!(JobsClient::validate, request)).await?;
        let violations = reply.violations.into_iter().map(Violation::from).collect();
        Ok(Validation { violations, changes: reply.changes })
    }
}
