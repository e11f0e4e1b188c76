//! Checks specs without a change to the cluster.

use berth_proto::convert;
use berth_proto::v1::ValidateRequest;
use berth_proto::v1::jobs_client::JobsClient;
use berth_types::job_spec::JobSpec;

use crate::client::{Client, call};
use crate::error::{Error, Violation};

/// The result of checking a spec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Validation {
    /// All errors and warnings. A spec without errors would be accepted.
    pub violations: Vec<Violation>,
    /// Whether the spec differs from the registered one.
    pub changes: bool,
}

/// Checks the size of a spec without a server. Returns the mistake if the cluster would not store the spec;
/// `None` if the size is allowed.
pub fn too_large(spec: &JobSpec) -> Option<Violation> {
    let error = convert::job_spec::check_size(spec).err()?;
    Some(Violation {
        path: String::new(),
        code: error.code().to_string(),
        message: error.to_string(),
        help: Some(error.help().to_owned()),
        warning: false,
    })
}

impl Client {
    /// Checks a spec as [`Client::submit`] does, but changes nothing.
    pub async fn validate(&self, spec: &JobSpec) -> Result<Validation, Error> {
        let request =
            ValidateRequest { spec: Some(convert::job_spec::to_proto(spec)), stale_ok: self.stale_ok() };
        let reply = self.read(call!(JobsClient::validate, request)).await?;
        let violations = reply.violations.into_iter().map(Violation::from).collect();
        Ok(Validation { violations, changes: reply.changes })
    }
}
