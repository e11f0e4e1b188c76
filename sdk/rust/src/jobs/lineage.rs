//! Data lineage.

use std::collections::BTreeMap;

use berth_api::v1::lineage_client::LineageClient;
use berth_api::v1::{self, DatasetView, TraceReply};

use crate::client::idempotency_key::IdempotencyKey;
use crate::client::pagination::{PAGE_SIZE_MAX, Pages};
use crate::client::{Client, call};
use crate::error::Error;

impl Client {
    /// Lists the datasets (jobs that declare data) in topological order. An empty `tenant` selects all
    /// tenants.
    pub async fn datasets(&self, tenant: &str) -> Result<Vec<DatasetView>, Error> {
        let pages = Pages::new(self, tenant.to_owned(), |client, tenant, page_token| async move {
            let request = v1::ListDatasetsRequest {
                tenant,
                page_size: PAGE_SIZE_MAX,
                page_token,
                stale_ok: client.stale_ok(),
            };
            let reply = client.read(call!(LineageClient::list_datasets, request)).await?;
            Ok((reply.datasets, reply.next_page_token))
        });
        pages.collect().await.map(producers_first)
    }

    /// Traces the upstream and downstream lineage of `subject`, which is a URI, a run ID or a job in
    /// `tenant`. For a job, `window` selects the time windows to trace; if it is empty, the newest one is
    /// used.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the subject does not exist, or [`Error::Invalid`] if the window is
    /// invalid.
    pub async fn lineage(&self, tenant: &str, subject: &str, window: &str) -> Result<TraceReply, Error> {
        let tenant = tenant.to_owned();
        let subject = subject.to_owned();
        let window = window.to_owned();
        let request = v1::TraceRequest { tenant, subject, window, stale_ok: self.stale_ok() };
        self.read(call!(LineageClient::trace, request)).await
    }

    /// Marks a job's missing and stale time windows as materialized, without running the job.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the job does not exist, or [`Error::Invalid`] if the window is invalid.
    pub async fn accept_windows(&self, tenant: &str, job: &str, window: &str) -> Result<(), Error> {
        let tenant = tenant.to_owned();
        let job = job.to_owned();
        let window = window.to_owned();
        let key = IdempotencyKey::random();
        let request = v1::AcceptRequest { tenant, job, window, idempotency_key: key.wire() };
        self.write(key, call!(LineageClient::accept, request)).await.map(drop)
    }
}

/// Sorts datasets topologically, by depth-first search.
fn producers_first(datasets: Vec<DatasetView>) -> Vec<DatasetView> {
    enum Visit {
        Enter(String),
        Leave(Box<DatasetView>),
    }

    let name = |dataset: &DatasetView| format!("{}/{}", dataset.tenant, dataset.job);
    let mut stack: Vec<Visit> = datasets.iter().rev().map(name).map(Visit::Enter).collect();
    let mut unvisited: BTreeMap<_, _> =
        datasets.into_iter().map(|dataset| (name(&dataset), dataset)).collect();

    let mut sorted = Vec::new();
    while let Some(visit) = stack.pop() {
        match visit {
            Visit::Enter(name) => {
                let Some(dataset) = unvisited.remove(&name) else { continue };
                let inputs = dataset.inputs.clone();
                stack.push(Visit::Leave(Box::new(dataset)));
                stack.extend(inputs.into_iter().flat_map(|input| input.producers).map(Visit::Enter));
            }
            Visit::Leave(dataset) => sorted.push(*dataset),
        }
    }
    sorted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn producers_precede_their_consumers() {
        let dataset = |job: &str, producer: &str| DatasetView {
            tenant: "t".into(),
            job: job.into(),
            inputs: vec![v1::InputView { uri: String::new(), producers: vec![producer.into()] }],
            ..DatasetView::default()
        };

        let sorted =
            producers_first(vec![dataset("a", "t/c"), dataset("b", "t/b"), dataset("c", "hidden/a")]);
        let jobs: Vec<&str> = sorted.iter().map(|dataset| dataset.job.as_str()).collect();
        assert_eq!(jobs, ["c", "a", "b"]);
    }
}
