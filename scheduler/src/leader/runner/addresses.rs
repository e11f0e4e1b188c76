//! Discovers the client address of every server, so that an agent that knows one server can fail over to the others.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_raft::membership::MemberId;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::raft_log::Log;

/// The interval between two rounds if every member has answered.
const EVERY: Duration = Duration::from_secs(10);
/// The interval if a member has not answered.
const AGAIN_AFTER: Duration = Duration::from_secs(1);

/// Asks the other members for their addresses, again and again.
#[derive(Debug)]
pub(crate) struct Addresses {
    log: Log,
    known: BTreeMap<MemberId, String>,
    news: watch::Sender<Vec<String>>,
}

impl Addresses {
    /// `own` is the address of this member. Also returns the known addresses, which change over time.
    pub(crate) fn new(log: Log, own: String) -> (Addresses, watch::Receiver<Vec<String>>) {
        let (news, addresses) = watch::channel(vec![own.clone()]);
        let known = [(log.node().identity().member, own)].into();
        (Addresses { log, known, news }, addresses)
    }

    /// Runs until the server stops.
    pub(crate) async fn run(mut self) {
        loop {
            let all = self.ask().await;
            sleep(if all { EVERY } else { AGAIN_AFTER }).await;
        }
    }

    /// Asks every other member; `true` if all have answered. An address stays known until the member gives
    /// another one.
    async fn ask(&mut self) -> bool {
        let own = self.log.node().identity().member;
        let members = self.log.members();
        let others = || members.iter().copied().filter(|member| *member != own);
        let answers = join_all(others().map(|member| self.log.address_of(member))).await;
        let all = answers.iter().all(Option::is_some);
        self.known.retain(|member, _| *member == own || members.contains(member));
        self.known.extend(others().zip(answers).filter_map(|(member, address)| Some((member, address?))));
        let addresses: Vec<String> = self.known.values().cloned().collect();
        self.news.send_if_modified(|before| std::mem::replace(before, addresses.clone()) != addresses);
        all
    }
}
