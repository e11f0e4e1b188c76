//! Handles the leader's messages, and builds the agent's `Hello`.
//!
//! A session begins with `Hello`, which a server either rejects or answers with `Welcome`. The leader then
//! sends the *desired state*, the attempts that this node should run: first in full, and later as changes.
//! Each version of it has a *generation* number.
//!
//! Every message from a leader carries a fencing token (`Fence`), with the cluster's epoch, the Raft term and
//! the node's epoch. The agent remembers the highest token and closes a session that presents an older one,
//! so a deposed leader cannot start or stop anything.

use std::collections::BTreeSet;

use berth_executors::executor::Registration;
use berth_types::time::Millis;

use super::{Output, Supervisor};
use crate::clock::Now;
use crate::effect::Effect;
use crate::protocol::fence::{self, RegistrationKind};
use crate::protocol::{Desired, Fence, Hello, Intent, LeaderMessage, RefusalCode, Rejection};
use crate::supervisor::reconcile::{reconcile, stop_all};
use crate::supervisor::session::SessionId;

impl Supervisor {
    pub(super) fn hello(&self) -> Hello {
        Hello {
            node: self.config.node.clone(),
            fence: self.fence,
            journal: self.journal,
            incarnation: self.config.incarnation,
            facts: self.config.facts.clone(),
            version: self.config.version.clone(),
            reported: self.reported,
        }
    }

    pub(super) fn on_rejected(
        &mut self,
        session: SessionId,
        rejection: &Rejection,
        now: Now,
        out: &mut Vec<Output>,
    ) {
        // The agent keeps reconnecting, so it warns only when the reason changes.
        if rejection.is_permanent() && self.rejection.replace(rejection.code) != Some(rejection.code) {
            tracing::warn!(node = self.config.node, code = ?rejection.code, reason = rejection.message, "the server rejected this node");
        } else {
            tracing::debug!(code = ?rejection.code, reason = rejection.message, "session closed by the server");
        }

        self.session.on_closed(session, Some(rejection), now.boot);
        out.push(Output::Close { session });

        if rejection.code == RefusalCode::Removed {
            self.apply(stop_all(&self.attempts), now, out);
        }
    }

    pub(super) fn on_message(
        &mut self,
        session: SessionId,
        fence: &Fence,
        message: LeaderMessage,
        now: Now,
        out: &mut Vec<Output>,
    ) {
        let welcome = matches!(message, LeaderMessage::Welcome { .. });
        // A `Welcome` is also valid in an open session: it means that the node was re-registered because its
        // facts, such as capacity or health, changed.
        let expected = if welcome { self.session.accepts_welcome() } else { !self.session.is_handshaking() };
        if !expected {
            return;
        }

        let registration = if welcome { RegistrationKind::Renewed } else { RegistrationKind::Same };
        let highest = match fence::check(&self.fence, fence, registration) {
            Ok(highest) => highest,
            Err(error) => {
                self.rejected += 1;
                tracing::warn!(%error, "rejected a server message because of its fencing token");
                return self.close_session(session, now, out);
            }
        };

        // Generations are positions in the Raft log, which a restore from a backup rewinds. Forget the last
        // applied one, or the restored cluster's desired state would be ignored as stale.
        if highest.cluster_epoch != self.fence.cluster_epoch {
            self.session.reset_generation();
        }
        if highest != self.fence {
            self.fence = highest;
            // Persist the new fencing token before acting on the message, so that older tokens are still
            // rejected after a crash.
            out.push(Output::Effect(Effect::PersistFence(highest)));
        }

        self.session.on_message(now.boot);
        self.act_on_message(session, fence, message, now, out);
    }

    /// Acts on a message whose fencing token has been accepted.
    fn act_on_message(
        &mut self,
        session: SessionId,
        fence: &Fence,
        message: LeaderMessage,
        now: Now,
        out: &mut Vec<Output>,
    ) {
        match message {
            LeaderMessage::Welcome { lease, heartbeat, reported, maintenance, servers } => {
                self.rejection = None;
                self.session.on_welcome(lease, heartbeat, maintenance, now.boot);
                self.session.update_servers(servers);

                self.log_reports(self.reports.sent_up_to(reported), "report acknowledged");
                self.reports.on_welcome(reported);
                self.readiness.repeat_all();
                self.sessions += 1;
                self.record_ack(reported, out);

                let home = Registration {
                    cluster: fence.cluster,
                    cluster_epoch: self.fence.cluster_epoch,
                    epoch: self.fence.epoch,
                };
                out.push(Output::Effect(Effect::SetHome(home)));
                out.push(Output::Welcomed { session, fence: self.fence });
            }
            LeaderMessage::HeartbeatAck { boot, lease, maintenance, servers, idle_interval } => {
                self.session.on_heartbeat_ack(boot, lease, maintenance, now.boot);
                if idle_interval > Millis(0) && self.is_idle() {
                    self.session.extend_idle(idle_interval);
                }
                self.session.update_servers(servers);
            }
            LeaderMessage::ReportsAck { up_to } => {
                self.log_reports(self.reports.sent_up_to(up_to), "report acknowledged");
                self.reports.acknowledge(up_to);
                self.record_ack(up_to.max(self.reported), out);
            }
            LeaderMessage::EraseTenants { tenants, through } => self.erase(tenants, through, now, out),
            LeaderMessage::Desired(part) => match self.session.receive_part(part) {
                Ok(None) => {}
                Ok(Some(desired)) => self.on_desired_state(desired, now, out),
                Err(error) => {
                    tracing::warn!(%error, "invalid desired state from the leader");
                    self.close_session(session, now, out);
                }
            },
        }
    }

    fn on_desired_state(&mut self, mut desired: Desired, now: Now, out: &mut Vec<Output>) {
        if desired.full {
            // When a node announces its shutdown, the leader answers with the full state, which the agent
            // waits for.
            self.awaits_last_assignments = false;
            let volumes = std::mem::take(&mut desired.volumes);
            out.push(Output::Effect(Effect::RetainVolumes(volumes)));
        }

        if tracing::event_enabled!(tracing::Level::DEBUG) {
            self.log_stop_requests(&desired);
        }

        let actions = reconcile(&self.attempts, |attempt| self.reports.has_result(attempt), desired);
        self.apply(actions, now, out);
    }

    /// Logs each stop assignment, with the run ID if this node has the attempt's start assignment.
    fn log_stop_requests(&self, desired: &Desired) {
        let stops = desired.set.iter().filter(|assignment| matches!(assignment.intent, Intent::Stop { .. }));
        for stop in stops {
            let launch = self.attempts.get(stop.attempt).and_then(|attempt| attempt.launch.as_ref());
            let run = launch.map(|launch| tracing::field::display(&launch.labels.run));
            tracing::debug!(run, name = stop.name, attempt.id = stop.attempt.0, "stop request received");
        }
    }

    /// Returns the names of the uploaded directories that live attempts need.
    pub(super) fn needed_uploads(&self) -> BTreeSet<String> {
        self.attempts.iter_live().filter_map(|(_, attempt)| attempt.launch.as_ref()?.upload.clone()).collect()
    }

    fn record_ack(&mut self, up_to: u64, out: &mut Vec<Output>) {
        if self.reported != up_to {
            self.reported = up_to;
            out.push(Output::Effect(Effect::RecordAck(up_to)));
        }
    }

    fn close_session(&mut self, session: SessionId, now: Now, out: &mut Vec<Output>) {
        self.session.on_closed(session, None, now.boot);
        out.push(Output::Close { session });
    }
}
