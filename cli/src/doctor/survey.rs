//! Collects the cluster's status. Works without a leader and with some servers down.
//!
//! The `Survey` is the input of the checks of `berth operator doctor`. Without a leader it uses *stale
//! reads*, which any server answers from its own copy of the state. Most failed requests are recorded in
//! `errors` instead of ending the survey, so that the doctor can say what it could not check.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_client::api::{
    ErasureView, JobView, MemberView, NodeView, NotificationView, PoolView, RunStatus, RunView,
    ServiceStatus, ServiceView, StatusReply, TokenView, UpgradeStatusReply,
};
use berth_client::{Client, Config, Error, NotificationFilter, Pages, RunFilter, time};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt};

use crate::session::rights;

/// Timeout for each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of items read from an unbounded list.
const ITEMS_MAX: usize = 1_000;
/// Maximum number of runs that are examined for repeated preemptions, each with a request.
const PREEMPTED_RUNS_MAX: usize = 100;

#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// The servers that responded, without duplicates.
    pub(crate) servers: Vec<Server>,
    pub(crate) members: Vec<MemberView>,
    /// False if no leader was found.
    pub(crate) has_leader: bool,
    pub(crate) nodes: Option<Vec<NodeView>>,
    /// The node pools, or an empty list if the request failed.
    pub(crate) pools: Vec<PoolView>,
    /// The unhealthy services that have a leader lock, with their instances.
    pub(crate) leader_services: Vec<ServiceView>,
    /// The jobs that are stalled or blocked.
    pub(crate) unhealthy_jobs: Vec<JobView>,
    /// The runs with a task that keeps being preempted, each with a description.
    pub(crate) preempted_runs: Vec<(RunView, String)>,
    pub(crate) erasures: Vec<ErasureView>,
    pub(crate) upgrade: Option<UpgradeStatusReply>,
    pub(crate) failed_notifications: Vec<NotificationView>,
    pub(crate) tokens: Vec<TokenView>,
    /// Errors, keyed by the data that could not be read.
    pub(crate) errors: BTreeMap<String, CollectError>,
}

#[derive(Debug)]
pub(crate) enum CollectError {
    /// The caller lacks permission.
    Denied,
    /// One server is unreachable from this host. It may still be healthy if the leader can reach it.
    Unreachable(String),
    /// There are too many items to examine all of them.
    Truncated,
    /// The request failed unexpectedly.
    Failed(String),
}

impl CollectError {
    pub(crate) fn reason(&self) -> &str {
        match self {
            CollectError::Denied => "a valid operator token is required",
            CollectError::Truncated => "there are too many, so only the first were read",
            CollectError::Unreachable(reason) | CollectError::Failed(reason) => reason,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Server {
    pub(crate) address: String,
    pub(crate) status: StatusReply,
    /// The server's Prometheus metrics, or `None` if the request failed.
    pub(crate) metrics: Option<String>,
}

impl Server {
    /// The value of an unlabeled integer metric, or 0 if the server did not report it.
    pub(crate) fn metric(&self, name: &str) -> u64 {
        let mut lines = self.metrics.iter().flat_map(|text| text.lines());
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok()).unwrap_or(0)
    }

    /// The values of a metric's only label, `name`.
    pub(crate) fn names_in(&self, metric: &'static str) -> impl Iterator<Item = &str> {
        let lines = self.metrics.iter().flat_map(|text| text.lines());
        lines.filter_map(move |line| line.strip_prefix(metric)?.strip_prefix("{name=\"")?.split('"').next())
    }
}

impl Survey {
    /// Collects the cluster's status. Fails only if no server responds or the caller lacks read access to the
    /// cluster.
    pub(crate) async fn collect(client: &Client) -> Result<Survey, Error> {
        let config = client.config();
        let stale_members = client.with_stale_reads().members().await?;
        let client = Client::connect(config.clone().deadline(config.deadline.min(REQUEST_TIMEOUT)))?;

        let mut survey = Survey { has_leader: true, members: stale_members, ..Survey::default() };
        match client.members().await {
            Ok(members) => survey.members = members,
            Err(Error::NoLeader { .. } | Error::Unreachable { .. }) => survey.has_leader = false,
            Err(error) => survey.record_error("the servers", &error, CollectError::Failed),
        }

        // Ask the configured addresses first, and then the members that were not among them.
        survey.query_servers(client.config(), config.endpoints.clone()).await;
        let others = survey.other_addresses(&config.endpoints);
        survey.query_servers(client.config(), others).await;
        survey.servers.sort_by_key(|server| server.status.member_id);

        if survey.has_leader {
            survey.upgrade = survey.ok_or_record("the releases", client.upgrade_status().await);
        }

        let reader = if survey.has_leader { client } else { client.with_stale_reads() };
        survey.nodes = survey.ok_or_record("the nodes", reader.nodes().collect().await);
        survey.pools = survey.ok_or_record("the pools", reader.pools().await).unwrap_or_default();

        // The list omits the instances, which have the errors of failed terminations.
        for pool in survey.pools.iter_mut().filter(|pool| pool.terminating > 0) {
            if let Some(spec) = &pool.spec
                && let Ok(detailed) = reader.pool(&spec.name).await
            {
                pool.instances = detailed.instances;
            }
        }

        if rights::can_list_tokens(&reader).await {
            survey.tokens = survey.ok_or_record("the tokens", reader.tokens("").await).unwrap_or_default();
        } else {
            survey.errors.insert("the tokens".to_owned(), CollectError::Denied);
        }

        let failed =
            reader.notifications(NotificationFilter { failed_only: true, ..NotificationFilter::default() });
        survey.failed_notifications = survey.read_prefix("the notifications", failed).await;
        survey.unhealthy_jobs = Box::pin(survey.read_prefix("the jobs", reader.unhealthy_jobs())).await;
        survey.erasures =
            survey.ok_or_record("the erasures", reader.erasures().collect().await).unwrap_or_default();
        Box::pin(survey.query_leader_services(&reader)).await;
        Box::pin(survey.query_preempted_runs(&reader)).await;
        Ok(survey)
    }

    /// Returns the addresses of the members that may be up but have not responded, except those already `tried`.
    fn other_addresses(&self, tried: &[String]) -> Vec<String> {
        self.members
            .iter()
            .filter(|member| !self.has_responded(member.id) && member.reachable != Some(false))
            .map(|member| member.client_address.clone())
            .filter(|address| !address.is_empty() && !tried.contains(address))
            .collect()
    }

    async fn query_leader_services(&mut self, client: &Client) {
        for service in self.read_prefix("the services", client.services(None, None)).await {
            let is_unhealthy = matches!(
                service.status(),
                ServiceStatus::Degraded | ServiceStatus::Failing | ServiceStatus::Paused
            );
            if service.leader.is_some() && is_unhealthy {
                // The service may have been deleted since it was listed.
                self.leader_services.extend(client.service(&service.tenant, &service.name).await.ok());
            }
        }
    }

    /// Examines the oldest unfinished runs of the tenants that have had tasks preempted in the last week.
    async fn query_preempted_runs(&mut self, client: &Client) {
        let usage = self.ok_or_record("the preemptions", client.tenant_usage(None, None, None).await);
        let rows = usage.unwrap_or_default().rows.into_iter().filter(|row| row.preempted > 0);
        let tenants: BTreeSet<String> = rows.map(|row| row.tenant).collect();
        if tenants.is_empty() {
            return;
        }

        let running = client.runs(RunFilter { statuses: vec![RunStatus::Running], ..RunFilter::default() });
        let mut runs = self.read_prefix("the runs", running).await;
        runs.retain(|run| tenants.contains(&run.tenant));
        runs.sort_by_key(|run| time::timestamp_ms(run.created_at));
        self.truncate("the runs for repeated preemption", &mut runs, PREEMPTED_RUNS_MAX);

        for run in runs {
            let Some(why) = self.ok_or_record("the preemptions", client.why(&run.id, None).await) else {
                return;
            };
            self.preempted_runs.extend(why.losses.into_iter().next().map(|loss| (run, loss)));
        }
    }

    /// The status of the most up-to-date server.
    pub(crate) fn newest(&self) -> Option<&StatusReply> {
        self.servers.iter().map(|server| &server.status).max_by_key(|status| status.applied_index)
    }

    pub(crate) fn has_responded(&self, member: u64) -> bool {
        self.servers.iter().any(|server| server.status.member_id == member)
    }

    /// Reads the first items of a list, or records the error.
    pub(crate) async fn read_prefix<T>(&mut self, what: &str, list: Pages<T>) -> Vec<T> {
        let items = list.take(ITEMS_MAX + 1).try_collect().await;
        let mut items = self.ok_or_record(what, items).unwrap_or_default();
        self.truncate(what, &mut items, ITEMS_MAX);
        items
    }

    /// Keeps the first `max` items, and records it if there are more.
    fn truncate<T>(&mut self, what: &str, items: &mut Vec<T>, max: usize) {
        if items.len() > max {
            items.truncate(max);
            self.errors.insert(format!("all of {what}"), CollectError::Truncated);
        }
    }

    fn ok_or_record<T>(&mut self, what: &str, response: Result<T, Error>) -> Option<T> {
        response.inspect_err(|error| self.record_error(what, error, CollectError::Failed)).ok()
    }

    fn record_error(&mut self, what: &str, error: &Error, unless_denied: fn(String) -> CollectError) {
        let error_kind = match error {
            Error::Token(_) | Error::Denied(_) => CollectError::Denied,
            other => unless_denied(other.to_string()),
        };
        self.errors.insert(what.to_owned(), error_kind);
    }

    async fn query_servers(&mut self, config: &Config, addresses: Vec<String>) {
        let responses = join_all(addresses.iter().map(|address| query_server(config, address))).await;
        for (address, response) in addresses.iter().zip(responses) {
            match response {
                Ok(server) if self.has_responded(server.status.member_id) => {}
                Ok(server) => self.servers.push(server),
                Err(error) => {
                    self.record_error(&format!("the server at {address}"), &error, CollectError::Unreachable)
                }
            }
        }
    }
}

async fn query_server(config: &Config, address: &str) -> Result<Server, Error> {
    let client = Client::connect(Config { endpoints: vec![address.to_owned()], ..config.clone() })?;
    let (_, status) = client.server_statuses().await.pop().expect("the client has one server");
    Ok(Server { address: address.to_owned(), status: status?, metrics: client.metrics().await.ok() })
}
