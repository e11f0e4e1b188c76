//! Discovers the client address of every server, so that an agent that knows one server can fail over to the others.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_proto::agent::ServerAddress;
use berth_raft::membership::MemberId;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::raft_log::Log;

/// Polling interval when every member has responded.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Polling interval when some member has not responded.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Periodically queries the other members for their client addresses.
#[derive(Debug)]
pub(crate) struct AddressPoller {
    log: Log,
    known: BTreeMap<MemberId, String>,
    sender: watch::Sender<Vec<ServerAddress>>,
}

impl AddressPoller {
    /// Creates the poller and a receiver for the addresses that it finds. `own` is this member's address.
    pub(crate) fn new(log: Log, own: String) -> (AddressPoller, watch::Receiver<Vec<ServerAddress>>) {
        let (sender, addresses) =
            watch::channel(vec![ServerAddress { address: own.clone(), standby: false }]);
        let known = [(log.node().identity().member, own)].into();
        (AddressPoller { log, known, sender }, addresses)
    }

    /// Runs until the server stops.
    pub(crate) async fn run(mut self) {
        let mut status = self.log.node().status();
        loop {
            let membership = self.log.membership();
            let pause = if self.poll().await { POLL_INTERVAL } else { RETRY_INTERVAL };

            // A change of membership ends the pause early.
            let changed = async { status.wait_for(|status| status.membership != membership).await.is_ok() };
            tokio::select! {
                true = changed => {}
                () = sleep(pause) => {}
            }
        }
    }

    /// Queries every other member and returns `true` if all responded. An unresponsive member keeps its last
    /// known address.
    async fn poll(&mut self) -> bool {
        let own = self.log.node().identity().member;
        let members = self.log.members();
        let others = || members.iter().copied().filter(|member| *member != own);
        let responses = join_all(others().map(|member| self.log.address_of(member))).await;
        let have_all_responded = responses.iter().all(Option::is_some);

        self.known.retain(|member, _| *member == own || members.contains(member));
        for (member, response) in others().zip(responses) {
            if let Some(address) = response {
                self.known.insert(member, address);
            }
        }

        let membership = self.log.membership();
        let addresses: Vec<ServerAddress> = self
            .known
            .iter()
            .map(|(id, address)| ServerAddress {
                address: address.clone(),
                standby: membership.is_standby(*id),
            })
            .collect();
        self.sender.send_if_modified(|before| std::mem::replace(before, addresses.clone()) != addresses);

        have_all_responded
    }
}
