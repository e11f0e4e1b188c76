//! The servers' wall clocks. Each server asks its peers for the time, as the production code does. At times
//! one clock is set wrong.

use berth_scheduler::clock::{Boot, Reading};
use berth_types::time::Timestamp;

use crate::runtime::events::{Event, Life};
use crate::runtime::network::Site;
use crate::server::SERVERS;
use crate::simulation::Simulation;

/// The time between two rounds of questions.
const ROUND_MS: u64 = 500;
/// The time between two wrong clocks. After it, no server counts the answers of the first one any more.
const APART_MS: u64 = 12_000;

impl Simulation {
    /// The time as far as a server knows it.
    pub(crate) fn reading(&self, id: u64) -> Option<Reading> {
        let server = &self.servers[usize::try_from(id - 1).expect("ids are small")];
        let frame = server.up.as_ref()?.frame;
        Some(frame.read(server.clocks(self.now)))
    }

    pub(crate) fn on_clock_round(&mut self, id: u64, life: Life) {
        if self.running(id, life).is_none() {
            return;
        }
        for peer in (1..=SERVERS).filter(|peer| *peer != id) {
            let (here, there) = (Site::Server(id), Site::Server(peer));
            let cut = self.network.is_cut(here, there) || self.network.is_cut(there, here);
            let asleep = self.server(peer).up.is_none() || self.server(peer).paused_until > self.now;
            if cut || asleep || self.network.loses() || self.network.loses() {
                continue;
            }
            let (there, back) = (self.network.delay(), self.network.delay());
            let (sent, arrives) = (self.now, self.now + there);
            let wall = self.server(peer).wall(arrives);
            let answer = Event::ClockAnswer { server: id, life, peer, sent, wall };
            self.events.plan(arrives + back, answer);
        }
        self.look_at_clock(id);
        self.events.plan(self.now + ROUND_MS, Event::ClockRound { server: id, life });
    }

    pub(crate) fn on_clock_answer(&mut self, id: u64, life: Life, peer: u64, sent: u64, wall: Timestamp) {
        let now = self.now;
        let Some(running) = self.running(id, life) else { return };
        running.clock.measured(peer, Boot(sent), Boot(now), wall);
        self.look_at_clock(id);
    }

    fn look_at_clock(&mut self, id: u64) {
        let now = self.now;
        let server = self.server(id);
        let clocks = server.clocks(now);
        if let Some(running) = server.up.as_mut() {
            let stamped = running.views.latest().state.time();
            running.frame = running.clock.look(clocks, stamped);
        }
    }

    /// Sets a clock wrong for a while. Only one clock is wrong at a time, because a majority that is wrong
    /// together cannot be told from one that is right.
    pub(crate) fn a_clock_goes_wrong(&mut self, id: u64, by: i64, span: u64) {
        let last = self.clock_right_since;
        if self.servers.iter().any(|server| server.wrong != 0)
            || last.is_some_and(|at| at + APART_MS > self.now)
        {
            return;
        }
        self.counts.wrong_clocks += 1;
        self.history.lock().tell(|| format!("the clock of server {id} is wrong by {by} for {span}"));
        self.server(id).wrong = by;
        self.events.plan(self.now + span, Event::ClockIsRight { server: id });
    }

    pub(crate) fn on_clock_is_right(&mut self, id: u64) {
        if self.server(id).wrong != 0 {
            self.server(id).wrong = 0;
            self.clock_right_since = Some(self.now);
        }
    }
}
