//! Data lineage and repairs.

use berth_proto::v1::lineage_client::LineageClient;
use berth_proto::v1::{self, RepairReply, RepairView, StageView, TraceReply};

use crate::client::request_key::RequestKey;
use crate::client::{Client, call};
use crate::error::Error;

pub use berth_types::command::Steer;

/// Which windows of a job a repair begins with.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Repair {
    pub tenant: String,
    pub job: String,
    /// `2026-03-01T05`, `2026-03-01`, `2026-03`, or `FIRST..LAST`. With `only_stale` it may be empty.
    pub window: String,
    /// Of the job itself, only stale windows are made again.
    pub only_stale: bool,
    /// How many runs may be active at the same time; 0 for the default.
    pub max_parallel: u32,
}

impl Client {
    /// The jobs that declare data, each after those that it reads. An empty `tenant` means all.
    ///
    /// # Errors
    /// Those of every read.
    pub async fn stages(&self, tenant: &str) -> Result<Vec<StageView>, Error> {
        let request = v1::ListStagesRequest { tenant: tenant.to_owned(), stale_ok: self.stale_ok() };
        Ok(self.read(call!(LineageClient::list_stages, request)).await?.stages)
    }

    /// Finds what some windows were made from, and what was made from them. `subject` is a URI, the id of a run, or a job
    /// of `tenant`. For a job, an empty `window` means its newest.
    ///
    /// # Errors
    /// Those of every read; also [`Error::NotFound`] and [`Error::Invalid`].
    pub async fn lineage(&self, tenant: &str, subject: &str, window: &str) -> Result<TraceReply, Error> {
        let (tenant, subject, window) = (tenant.to_owned(), subject.to_owned(), window.to_owned());
        let request = v1::TraceRequest { tenant, subject, window, stale_ok: self.stale_ok() };
        self.read(call!(LineageClient::trace, request)).await
    }

    /// Says what [`Client::repair`] would do.
    ///
    /// # Errors
    /// Those of every read; also [`Error::NotFound`] and [`Error::Invalid`].
    pub async fn plan_repair(&self, repair: Repair) -> Result<RepairView, Error> {
        let (Repair { tenant, job, window, only_stale, max_parallel }, stale_ok) = (repair, self.stale_ok());
        let request = v1::PlanRepairRequest { tenant, job, window, only_stale, max_parallel, stale_ok };
        view(self.read(call!(LineageClient::plan_repair, request)).await?)
    }

    /// Begins to make windows again, and then all that stands on them. The same key gives the same repair.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`] and [`Error::Invalid`].
    pub async fn repair(&self, repair: Repair, key: RequestKey) -> Result<RepairView, Error> {
        let Repair { tenant, job, window, only_stale, max_parallel } = repair;
        let request = v1::RepairRequest { tenant, job, window, only_stale, max_parallel, key: key.wire() };
        view(self.write(key, call!(LineageClient::repair, request)).await?)
    }

    /// # Errors
    /// Those of every read; also [`Error::NotFound`].
    pub async fn repair_with_id(&self, id: u64) -> Result<RepairView, Error> {
        let request = v1::GetRepairRequest { id, stale_ok: self.stale_ok() };
        view(self.read(call!(LineageClient::get_repair, request)).await?)
    }

    /// The newest first, without their jobs. An empty `tenant` means all.
    ///
    /// # Errors
    /// Those of every read.
    pub async fn repairs(&self, tenant: &str) -> Result<Vec<RepairView>, Error> {
        let request = v1::ListRepairsRequest { tenant: tenant.to_owned(), stale_ok: self.stale_ok() };
        Ok(self.read(call!(LineageClient::list_repairs, request)).await?.repairs)
    }

    /// # Errors
    /// Those of every write; also [`Error::NotFound`], and [`Error::Invalid`] if the repair has ended.
    pub async fn steer_repair(&self, id: u64, steer: Steer) -> Result<RepairView, Error> {
        let key = RequestKey::random();
        let request = v1::SteerRepairRequest { id, action: steer.word().to_owned(), key: key.wire() };
        view(self.write(key, call!(LineageClient::steer_repair, request)).await?)
    }

    /// Counts missing and stale windows of a job as made, without a run.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`] and [`Error::Invalid`].
    pub async fn accept_windows(&self, tenant: &str, job: &str, window: &str) -> Result<(), Error> {
        let (tenant, job, window, key) =
            (tenant.to_owned(), job.to_owned(), window.to_owned(), RequestKey::random());
        let request = v1::AcceptRequest { tenant, job, window, key: key.wire() };
        self.write(key, call!(LineageClient::accept, request)).await.map(drop)
    }
}

fn view(reply: RepairReply) -> Result<RepairView, Error> {
    reply.repair.ok_or(Error::Malformed { what: "the repair" })
}
