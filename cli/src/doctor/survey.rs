//! Asks a cluster how it is. This also works without a leader, and while some servers are silent.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_client::api::{
    MemberView, NodeView, NoticeView, PoolView, StatusReply, TokenView, UpgradeStatusReply,
};
use berth_client::{Client, Config, Error, NoticeFilter, Pages};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt};

/// How long one question may take.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// Of a list that can be very long, only so many items are read.
const ITEMS_MAX: usize = 1_000;

#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// The servers that have answered, each once.
    pub(crate) servers: Vec<Server>,
    pub(crate) members: Vec<MemberView>,
    /// False if no leader was found.
    pub(crate) is_led: bool,
    pub(crate) nodes: Option<Vec<NodeView>>,
    /// Empty if the request failed.
    pub(crate) pools: Vec<PoolView>,
    pub(crate) upgrade: Option<UpgradeStatusReply>,
    pub(crate) failed_notices: Vec<NoticeView>,
    pub(crate) tokens: Vec<TokenView>,
    /// What could not be read, and why.
    pub(crate) gaps: BTreeMap<String, Gap>,
}

#[derive(Debug)]
pub(crate) enum Gap {
    /// The caller lacks the right.
    Refused,
    /// One server does not answer this machine. The leader says whether it is well.
    OutOfReach(String),
    /// The cluster should have answered.
    Failed(String),
}

impl Gap {
    pub(crate) fn why(&self) -> &str {
        match self {
            Gap::Refused => "it asks for a valid token of an operator",
            Gap::OutOfReach(why) | Gap::Failed(why) => why,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Server {
    pub(crate) address: String,
    pub(crate) status: StatusReply,
    /// `None` if the request failed.
    pub(crate) metrics: Option<String>,
}

impl Server {
    /// The value of a metric that is a whole number and has no labels; 0 if the server has not sent it.
    pub(crate) fn metric(&self, name: &str) -> u64 {
        let mut lines = self.metrics.iter().flat_map(|text| text.lines());
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok()).unwrap_or(0)
    }
}

impl Survey {
    /// Fails only if no server answers, or if the caller may not see the cluster.
    pub(crate) async fn take(client: &Client) -> Result<Survey, Error> {
        let (config, known) = (client.config(), client.reading_stale().members().await?);
        let client = Client::connect(config.clone().deadline(config.deadline.min(ANSWER_WITHIN)))?;
        let mut survey = Survey { is_led: true, members: known, ..Survey::default() };
        match client.members().await {
            Ok(members) => survey.members = members,
            Err(Error::NoLeader { .. } | Error::Unreachable { .. }) => survey.is_led = false,
            Err(error) => survey.note_gap("the members", &error, Gap::Failed),
        }
        survey.ask(client.config(), config.endpoints.clone()).await;
        let others = survey.members.iter().filter(|member| !survey.has_answer_of(member.id));
        let others = others
            .filter(|member| member.reachable != Some(false))
            .map(|member| member.client_address.clone());
        let others =
            others.filter(|address| !address.is_empty() && !config.endpoints.contains(address)).collect();
        survey.ask(client.config(), others).await;
        survey.servers.sort_by_key(|server| server.status.member_id);

        if survey.is_led {
            survey.upgrade = survey.or_gap("the releases", client.upgrade_status().await);
        }
        let reader = if survey.is_led { client } else { client.reading_stale() };
        survey.nodes = survey.or_gap("the nodes", reader.nodes().collect().await);
        survey.pools = reader.pools().await.unwrap_or_default();
        survey.tokens = survey.or_gap("the tokens", reader.tokens("").await).unwrap_or_default();
        let failed = reader.notices(NoticeFilter { failed_only: true, ..NoticeFilter::default() });
        survey.failed_notices = survey.first_of("the notices", failed).await;
        Ok(survey)
    }

    /// The status of the server whose state is the newest.
    pub(crate) fn newest(&self) -> Option<&StatusReply> {
        self.servers.iter().map(|server| &server.status).max_by_key(|status| status.applied_index)
    }

    pub(crate) fn has_answer_of(&self, member: u64) -> bool {
        self.servers.iter().any(|server| server.status.member_id == member)
    }

    /// Reads the beginning of a list, or notes a gap.
    pub(crate) async fn first_of<T>(&mut self, what: &str, list: Pages<T>) -> Vec<T> {
        self.or_gap(what, list.take(ITEMS_MAX).try_collect().await).unwrap_or_default()
    }

    fn or_gap<T>(&mut self, what: &str, answer: Result<T, Error>) -> Option<T> {
        answer.inspect_err(|error| self.note_gap(what, error, Gap::Failed)).ok()
    }

    fn note_gap(&mut self, what: &str, error: &Error, unless_refused: fn(String) -> Gap) {
        let gap = match error {
            Error::Token(_) | Error::Denied(_) => Gap::Refused,
            other => unless_refused(other.to_string()),
        };
        self.gaps.insert(what.to_owned(), gap);
    }

    async fn ask(&mut self, config: &Config, addresses: Vec<String>) {
        let answers = join_all(addresses.iter().map(|address| ask_server(config, address))).await;
        for (address, answer) in addresses.iter().zip(answers) {
            match answer {
                Ok(server) if self.has_answer_of(server.status.member_id) => {}
                Ok(server) => self.servers.push(server),
                Err(error) => self.note_gap(&format!("the server at {address}"), &error, Gap::OutOfReach),
            }
        }
    }
}

async fn ask_server(config: &Config, address: &str) -> Result<Server, Error> {
    let client = Client::connect(Config { endpoints: vec![address.to_owned()], ..config.clone() })?;
    let (_, status) = client.status_of_each().await.pop().expect("the client has one server");
    Ok(Server { address: address.to_owned(), status: status?, metrics: client.metrics().await.ok() })
}
