//! Handles the leader's messages, and builds the agent's `Hello`.

use std::collections::BTreeSet;

use berth_executors::executor::Home;
use berth_types::time::Millis;

use super::{Output, Supervisor};
use crate::clock::Now;
use crate::effect::Effect;
use crate::protocol::fence::{self, Registration};
use crate::protocol::{Desired, Fence, Hello, Refusal, RefusalCode, Said};
use crate::session::SessionId;
use crate::supervisor::reconcile::reconcile;

impl Supervisor {
    pub(super) fn hello(&self) -> Hello {
        Hello {
            node: self.config.node.clone(),
            known: self.known,
            journal: self.journal,
            incarnation: self.config.incarnation,
            facts: self.config.facts.clone(),
            version: self.config.version.clone(),
            reported: self.reported,
        }
    }

    pub(super) fn refused(&mut self, session: SessionId, refusal: &Refusal, now: Now, out: &mut Vec<Output>) {
        let lasting = refusal.is_lasting();
        if lasting && self.refusal.replace(refusal.code) != Some(refusal.code) {
            tracing::warn!(node = self.config.node, code = ?refusal.code, reason = refusal.message, "the server refuses this node");
        } else {
            tracing::debug!(code = ?refusal.code, reason = refusal.message, "the session ends");
        }
        self.session.closed(session, Some(refusal), now.boot);
        out.push(Output::HangUp { session });
        if refusal.code == RefusalCode::Removed {
            let let_go = reconcile(&self.attempts, |_| false, Desired { full: true, ..Desired::default() });
            self.act(let_go, now, out);
        }
    }

    pub(super) fn said(
        &mut self,
        session: SessionId,
        fence: &Fence,
        said: Said,
        now: Now,
        out: &mut Vec<Output>,
    ) {
        let welcome = matches!(said, Said::Welcome { .. });
        // A welcome in an open session means that the node was registered again, because its facts have
        // changed.
        let expected = if welcome { self.session.may_be_welcomed() } else { !self.session.is_greeting() };
        if !expected {
            return;
        }
        let registration = if welcome { Registration::Renewed } else { Registration::Same };
        let known = match fence::admit(&self.known, fence, registration) {
            Ok(known) => known,
            Err(error) => {
                self.refused += 1;
                tracing::warn!(%error, "what a server says is refused");
                return self.hang_up(session, now, out);
            }
        };
        if known.cluster_epoch != self.known.cluster_epoch {
            self.session.registered_anew();
        }
        if known != self.known {
            self.known = known;
            // The new fence must be durable before anything is done under it, so that older ones stay refused
            // after a crash.
            out.push(Output::Perform(Effect::Learn(known)));
        }
        self.session.heard(now.boot);
        match said {
            Said::Welcome { lease, heartbeat, reported, hold, servers } => {
                self.refusal = None;
                self.session.welcomed(lease, heartbeat, hold, now.boot);
                self.session.learn_servers(servers);
                self.reports.welcomed(reported);
                self.sessions += 1;
                self.note_reported(reported, out);
                let home =
                    Home { cluster: fence.cluster, cluster_epoch: known.cluster_epoch, epoch: known.epoch };
                out.push(Output::Perform(Effect::Welcomed(home)));
                out.push(Output::Welcomed { session, known });
            }
            Said::HeartbeatAck { boot, lease, hold, servers, rest } => {
                self.session.heartbeat_acknowledged(boot, lease, hold, now.boot);
                if rest > Millis(0) && self.is_idle() {
                    self.session.rest(rest);
                }
                self.session.learn_servers(servers);
            }
            Said::Folder(part) => {
                if part.alone {
                    out.push(Output::Perform(Effect::KeepFolders(self.folders())));
                }
                self.has_folders = true;
                out.push(Output::Perform(Effect::KeepFolder(part)));
            }
            Said::ReportsAck { up_to } => {
                self.reports.acknowledged(up_to);
                self.note_reported(up_to.max(self.reported), out);
            }
            Said::Desired(part) => match self.session.take(part) {
                Ok(None) => {}
                Ok(Some(mut desired)) => {
                    if desired.full {
                        let volumes = std::mem::take(&mut desired.volumes);
                        out.push(Output::Perform(Effect::KeepVolumes(volumes)));
                    }
                    let actions = reconcile(&self.attempts, |attempt| self.reports.has_end(attempt), desired);
                    self.act(actions, now, out);
                }
                Err(error) => {
                    tracing::warn!(%error, "the session's orders make no sense");
                    self.hang_up(session, now, out);
                }
            },
        }
    }

    /// The folders that attempts of this node need.
    pub(super) fn folders(&self) -> BTreeSet<String> {
        let launches = self.attempts.iter().filter(|(_, attempt)| attempt.is_live());
        launches.filter_map(|(_, attempt)| attempt.launch.as_ref()?.upload.clone()).collect()
    }

    fn note_reported(&mut self, up_to: u64, out: &mut Vec<Output>) {
        if self.reported != up_to {
            self.reported = up_to;
            out.push(Output::Perform(Effect::NoteReported(up_to)));
        }
    }

    fn hang_up(&mut self, session: SessionId, now: Now, out: &mut Vec<Output>) {
        self.session.closed(session, None, now.boot);
        out.push(Output::HangUp { session });
    }
}
