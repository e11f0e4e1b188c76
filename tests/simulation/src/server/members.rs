//! The formation of the cluster, and the replacement of members. The host of a removed member joins again with empty disks and a new Raft ID.
//!
//! A simulated host keeps its server ID, but its `member_id` in Raft changes with each replacement. A fault
//! calls `remove_member`. The periodic `replace_members` then acts as an operator would: it wipes the host,
//! asks the leader to add its address, and starts it once the membership lists the new ID.

use berth_raft::driver::{ChangeRequest, Input, Status};
use berth_raft::sim::disk::SimDisk;
use berth_raft::storage::recovery::StartMode;

use super::{FOUNDER, SERVERS, identity, peer_address};
use crate::runtime::events::Event;
use crate::simulation::Simulation;

const FORMATION_INTERVAL_MS: u64 = 50;

impl Simulation {
    /// Returns the server that has this Raft ID.
    pub(super) fn host_of(&self, member: u64) -> Option<u64> {
        self.servers.iter().find(|server| server.member_id == member).map(|server| server.id)
    }

    pub(crate) fn request_change(&mut self, leader: u64, change: ChangeRequest) {
        self.history.lock().log_event(|| format!("operator: {change:?}"));
        if let Some(running) = &mut self.server(leader).up {
            running.member.step(Input::Change { request: 0, change });
        }
        self.drive(leader);
    }

    /// Has the founder add the next server, until the first site has all of its members.
    pub(crate) fn form_cluster(&mut self) {
        let now = self.now;
        let founder = self.server(FOUNDER);
        let awake = founder.up.as_ref().filter(|_| founder.paused_until <= now);
        match awake.map(|running| running.member.status().membership.next_id()) {
            Some(next) if next > SERVERS => return,
            Some(next) => self.request_change(FOUNDER, ChangeRequest::Add { address: peer_address(next) }),
            None => {}
        }
        self.events.schedule(now + FORMATION_INTERVAL_MS, Event::Formation);
    }

    /// Asks the leader to remove a server, or the next one if that is the leader, unless a replacement is in progress.
    pub(crate) fn remove_member(&mut self, server: u64) {
        if let Some((leader, Status { membership, .. })) = self.serving_leader()
            && self.servers.iter().all(|server| membership.is_voter(server.member_id))
        {
            let server = if server == leader { server % SERVERS + 1 } else { server };
            let id = self.server(server).member_id;
            self.request_change(leader, ChangeRequest::Remove { id });
        }
    }

    /// Stops a server and replaces its disks. It stays down until it is given a new start mode.
    pub(crate) fn wipe_server(&mut self, id: u64) {
        self.history.lock().log_event(|| format!("server {id} is wiped"));
        if self.server(id).up.is_some() {
            self.kill_server(id);
        }

        let seed = self.options.seed ^ self.now;
        let server = self.server(id);
        server.start_mode = None;
        server.log = SimDisk::new(seed ^ (id << 32));
        server.snapshots = SimDisk::new(seed ^ (id << 40));
    }

    /// Takes the next step toward a cluster in which every host is a member.
    pub(crate) fn replace_members(&mut self) {
        let Some((leader, Status { membership, .. })) = self.serving_leader() else { return };
        for id in 1..=SERVERS {
            let server = self.server(id);
            if server.start_mode.is_some() {
                // A member does not always learn of its own removal.
                if membership.was_removed(server.member_id) {
                    self.wipe_server(id);
                }
                continue;
            }

            // A wiped host starts once the leader has added it under a new ID.
            let address = peer_address(id);
            let added =
                membership.members().find(|member| member.address == address && member.id > server.member_id);
            let Some(added) = added else {
                return self.request_change(leader, ChangeRequest::Add { address });
            };

            server.member_id = added.id;
            server.start_mode = Some(StartMode::Join { identity: identity(added.id) });
            self.counts.replaced_members += 1;
            self.start_server(id);
        }
    }
}
