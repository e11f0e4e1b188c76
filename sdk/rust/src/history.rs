//! A job's runs by its tasks, and resource usage over time.

use std::time::Duration;

use berth_api::time;
use berth_api::v1::history_client::HistoryClient;
use berth_api::v1::{
    GetGridReply, GetGridRequest, GetServiceUsageRequest, GetTaskUsageRequest, GetUsageHistoryRequest,
    TaskRef, UsageHistory,
};

use crate::client::pagination::Pages;
use crate::client::{Client, call};
use crate::error::Error;
use crate::tasks::AttemptRef;

impl Client {
    /// Lists the state and duration of every task in a job's runs, newest first. Each item has up to 100 runs, and
    /// the names of their tasks.
    pub fn grid(&self, tenant: &str, job: &str) -> Pages<GetGridReply> {
        let request = GetGridRequest {
            tenant: tenant.to_owned(),
            job: job.to_owned(),
            stale_ok: self.stale_ok(),
            ..GetGridRequest::default()
        };
        Pages::new(self, request, |client, request, page_token| async move {
            let request = GetGridRequest { page_token, ..request };
            let reply = client.read(call!(HistoryClient::get_grid, request)).await?;
            let next = reply.next_page_token.clone();
            Ok((vec![reply], next))
        })
    }

    /// Returns the CPU and memory usage of an attempt over its lifetime.
    ///
    /// # Errors
    /// Fails if the attempt does not exist, or if its run was compacted.
    pub async fn task_usage_history(&self, attempt: &AttemptRef) -> Result<UsageHistory, Error> {
        let TaskRef { run, tenant, task, index, attempt } = attempt.wire();
        let request = GetTaskUsageRequest { run, tenant, task, index, attempt };
        self.read(call!(HistoryClient::get_task_usage, request)).await
    }

    /// Returns the usage and the number of instances of a service during the last `period`, which is at most 7 days.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the service does not exist.
    pub async fn service_usage_history(
        &self,
        tenant: &str,
        service: &str,
        period: Duration,
    ) -> Result<UsageHistory, Error> {
        let GetUsageHistoryRequest { name, period } = usage_request(service, period);
        let request = GetServiceUsageRequest { tenant: tenant.to_owned(), name, period };
        self.read(call!(HistoryClient::get_service_usage, request)).await
    }

    /// Returns the CPU and memory usage of a node's tasks during the last `period`, which is at most 7 days.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the node does not exist.
    pub async fn node_usage_history(&self, node: &str, period: Duration) -> Result<UsageHistory, Error> {
        let request = usage_request(node, period);
        self.read(call!(HistoryClient::get_node_usage, request)).await
    }

    /// Returns the CPU and memory usage of a tenant and its descendants during the last `period`, which is at most 7 days.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the tenant does not exist.
    pub async fn tenant_usage_history(&self, tenant: &str, period: Duration) -> Result<UsageHistory, Error> {
        let request = usage_request(tenant, period);
        self.read(call!(HistoryClient::get_tenant_usage, request)).await
    }
}

fn usage_request(name: &str, period: Duration) -> GetUsageHistoryRequest {
    // Zero would select the server's default.
    let period = Some(time::from_std(period.max(Duration::from_millis(1))));
    GetUsageHistoryRequest { name: name.to_owned(), period }
}
