//! The leader's side: invites the listed servers that wait for a cluster.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_raft::driver::{ChangeError, ChangeRequest, ChangeResult, Role, Status};
use berth_raft::membership::MemberId;
use berth_tls::{Credentials, SignedEpoch, Stream};
use berth_types::command::{Command, Origin};
use futures_util::future::join_all;
use tokio::time::sleep;

use super::Config;
use super::conversation::{self, Greeting, Invitation};
use super::rules::{self, Step};
use crate::raft_log::audit::audit_event;
use crate::raft_log::{Log, Request};

const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// How long to leave a name alone that has state. It logs each call as a failed handshake.
const QUIET_PERIOD: Duration = Duration::from_secs(3);
/// How long to wait for another membership change to end.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
const CHANGE_RETRY_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("its `server.peers` lacks this name")]
    NotListed,
    #[error(
        "it has no state, and may be the missing server {0}; if server {0} has lost its disk, run `berth operator remove {0}`"
    )]
    StillMember(MemberId),
    #[error("it is not a member, and does not answer as a new server: {0}")]
    NoGreeting(conversation::Error),
    #[error(
        "the cluster requires authentication; set `server.secret_file` on all servers, or use a join token"
    )]
    SecretRequired,
    #[error("its version would receive the cluster's keys in plaintext; upgrade it, or use a join token")]
    Outdated,
    #[error(transparent)]
    Change(#[from] ChangeError),
    #[error("cannot send the invitation: {0}")]
    Send(#[from] io::Error),
}

/// Runs on every member, and acts while it is the leader.
#[derive(Debug)]
pub(crate) struct Admitter {
    config: Config,
    log: Log,
    keys: Option<Arc<Credentials>>,
    /// When each name was last seen to have state.
    had_state: BTreeMap<String, Instant>,
    /// The last failure that was logged for each name.
    reported: BTreeMap<String, String>,
}

impl Admitter {
    /// Returns `None` if this server admits nobody: it has no list, or would have to send its keys to an
    /// unauthenticated server without being insecure.
    pub(crate) fn new(config: Config, log: Log, keys: Option<Arc<Credentials>>) -> Option<Admitter> {
        if config.peers.is_empty() {
            return None;
        }
        if keys.is_some() && config.secret.is_none() && !config.insecure {
            tracing::info!(
                "new servers need a join token, because the cluster has TLS and `server.secret_file` is not set"
            );
            return None;
        }
        Some(Admitter { config, log, keys, had_state: BTreeMap::new(), reported: BTreeMap::new() })
    }

    /// Runs until the server stops.
    pub(crate) async fn run(mut self) {
        let mut status = self.log.node().status();
        loop {
            let Ok(leading) = status.wait_for(|now| now.role == Role::Leader).await.map(|now| now.clone())
            else {
                return;
            };
            Box::pin(self.run_round(&leading)).await;
            sleep(ROUND_INTERVAL).await;
        }
    }

    /// Dials the names without a responding member. `status` predates their greetings, as [`rules::decide`] requires.
    async fn run_round(&mut self, status: &Status) {
        let own = self.log.node().identity().member;
        let is_live = |id: MemberId| id == own || status.peers.get(&id).is_some_and(|peer| peer.live);

        self.had_state.retain(|_, seen| seen.elapsed() < QUIET_PERIOD);
        let mut names = self.config.peers.clone();
        names.retain(|name| {
            let responds =
                status.membership.members().any(|member| member.address == *name && is_live(member.id));
            !responds && !self.had_state.contains_key(name)
        });

        let secret = self.config.secret.as_deref();
        let answers = join_all(names.iter().map(|name| conversation::call(name, secret))).await;

        // Handle the answers in order, so that the IDs of a new cluster follow its list.
        for (name, answer) in names.into_iter().zip(answers) {
            match answer {
                Ok((greeting, stream)) => {
                    let step = rules::decide(&name, &self.config.peers, &status.membership, is_live);
                    let result = self.take_step(step, &name, &greeting, stream).await;
                    self.report(name, result);
                }
                Err(error) => {
                    if matches!(error, conversation::Error::NotWaiting) {
                        self.had_state.insert(name.clone(), Instant::now());
                    }

                    // The transport reports the members that do not respond.
                    if status.membership.members().all(|member| member.address != name) {
                        self.report(name, Err(Error::NoGreeting(error)));
                    }
                }
            }
        }
    }

    async fn take_step(
        &mut self,
        step: Step,
        name: &str,
        greeting: &Greeting,
        stream: Stream,
    ) -> Result<(), Error> {
        // A stale name may lead to a server of another cluster that has the same secret.
        if !greeting.peers.iter().any(|listed| listed == name) {
            return Err(Error::NotListed);
        }

        // An insecure server gives anyone a join token, and thus its keys, but only until authentication is required.
        let exposes_keys = self.keys.is_some() && self.config.secret.is_none();
        if exposes_keys && self.log.latest().state.tables().header.auth_required {
            return Err(Error::SecretRequired);
        }
        if exposes_keys && !greeting.can_start_tls {
            return Err(Error::Outdated);
        }

        match step {
            Step::Refuse(id) => {
                conversation::refuse(stream, id).await?;
                Err(Error::StillMember(id))
            }
            Step::RemoveLearner(id) => {
                self.change(ChangeRequest::RemoveLearner { id }).await?;
                tracing::info!(name, member = id, "removed a learner that has no state");
                Ok(())
            }
            Step::Admit => {
                let added = self
                    .change(ChangeRequest::Admit { address: name.to_owned(), standby: greeting.standby })
                    .await?;
                Box::pin(conversation::invite(
                    stream,
                    self.config.secret.as_deref(),
                    self.invitation(&added),
                ))
                .await?;
                self.had_state.insert(name.to_owned(), Instant::now());

                tracing::info!(name, member = added.id, "admitted a listed server");
                self.audit(name).await;
                Ok(())
            }
        }
    }

    async fn change(&self, change: ChangeRequest) -> Result<ChangeResult, ChangeError> {
        let started = Instant::now();
        loop {
            match self.log.node().change_membership(change.clone()).await {
                Err(ChangeError::InProgress) if started.elapsed() < CHANGE_TIMEOUT => {
                    sleep(CHANGE_RETRY_INTERVAL).await;
                }
                done => return done,
            }
        }
    }

    fn invitation(&self, added: &ChangeResult) -> Invitation {
        let keys = self.keys.as_deref();
        Invitation {
            cluster: self.log.node().identity().cluster.to_string(),
            id: added.id,
            members: added.membership.members().map(|member| (member.id, member.address.clone())).collect(),
            keyring: keys.map(|keys| keys.keyring().encode()).unwrap_or_default(),
            signed_epoch: keys
                .and_then(Credentials::signed_epoch)
                .map(SignedEpoch::to_string)
                .unwrap_or_default(),
        }
    }

    /// Records an admission in the audit log, which accepts nothing while the cluster is forming.
    async fn audit(&self, name: &str) {
        let Some(term) = self.log.node().status().borrow().leader_ready_term else { return };

        let command = Command::RecordAudit(audit_event("", "add server", name, []));
        let request = Request { origin: Origin::Operator, ..Request::from_leader(command) };
        if let Err(error) = self.log.propose(term, request).await {
            tracing::warn!(name, %error, "cannot record an admission in the audit log");
        }
    }

    /// Logs a failure, unless it is the same as the last one for this name.
    fn report(&mut self, name: String, result: Result<(), Error>) {
        let Err(error) = result else {
            self.reported.remove(&name);
            return;
        };

        let reason = error.to_string();
        if self.reported.get(&name) != Some(&reason) {
            tracing::warn!(name, "cannot admit a listed server: {reason}");
            self.reported.insert(name, reason);
        }
    }
}
