//! Asks what placement decides, and why.

use berth_proto::convert::job_spec;
use berth_proto::v1::placement_client::PlacementClient;
use berth_proto::v1::{PlanReply, PlanRequest, WhyReply, WhyRequest};
use berth_types::job_spec::JobSpec;

use crate::client::{Client, call};
use crate::error::Error;

impl Client {
    /// Why one task of a run waits, or all of them, and what was preempted.
    ///
    /// # Errors
    /// Those of [`Client::run`].
    pub async fn why(&self, run: &str, task: Option<&str>) -> Result<WhyReply, Error> {
        let task = task.unwrap_or_default().to_owned();
        let request =
            WhyRequest { run: run.to_owned(), tenant: String::new(), task, stale_ok: self.stale_ok() };
        self.read(call!(PlacementClient::why, request)).await
    }

    /// What would happen if a job ran now. Nothing is changed.
    ///
    /// # Errors
    /// Those of every read; also [`Error::Invalid`].
    pub async fn plan(&self, spec: &JobSpec) -> Result<PlanReply, Error> {
        let request = PlanRequest { spec: Some(job_spec::to_proto(spec)), stale_ok: self.stale_ok() };
        self.read(call!(PlacementClient::plan, request)).await
    }
}
