//! Parses job specs, and validates them against a cluster without changing it.

use berth_api::v1::jobs_client::JobsClient;
use berth_api::v1::{JobSpec, JobTriggers, ParseRequest, ValidateRequest};
use prost::Message as _;

use crate::client::{Client, call};
use crate::error::{Error, Violation};

/// The largest message that a server accepts.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// An upper bound for the tag and the length that precede a spec in a request.
const FIELD_BYTES: usize = 8;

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
        let request = ValidateRequest {
            spec: Some(spec.clone()),
            stale_ok: self.stale_ok(),
            batch: batch.to_vec(),
            preceding: Vec::new(),
        };
        let reply = self.read(call!(JobsClient::validate, request)).await?;
        let violations = reply.violations.into_iter().map(Violation::from).collect();
        Ok(Validation { violations, changes: reply.changes })
    }

    /// Checks that specs which are valid one by one can all be applied in this order, without changing anything.
    /// Returns the position of the first that would be rejected, and the reason. Only as many are checked as fit into
    /// one request of 4 MiB.
    pub async fn validate_together(
        &self,
        mut specs: Vec<JobSpec>,
    ) -> Result<Option<(usize, Violation)>, Error> {
        let mut bytes = 0;
        specs.retain(|spec| {
            bytes += spec.encoded_len() + FIELD_BYTES;
            bytes <= REQUEST_BYTES_MAX
        });
        if specs.len() < 2 {
            return Ok(None);
        }

        let request = ValidateRequest {
            spec: specs.pop(),
            stale_ok: self.stale_ok(),
            batch: Vec::new(),
            preceding: specs,
        };
        let reply = self.read(call!(JobsClient::validate, request)).await?;
        Ok(reply
            .violations
            .into_iter()
            .find_map(|found| Some((found.path.parse().ok()?, Violation::from(found)))))
    }
}
