//! The servers' wall clocks. Each server polls its peers' clocks as in production, and occasionally one clock
//! is set wrong.
//!
//! Servers put timestamps on log entries, so a wrong clock could fire schedules early. The production `Clock`
//! guards against that by comparing samples of the peers' clocks. This module carries the samples over the
//! simulated network, and stores each new calibration in the server's `frame`, through which the time is
//! read.

use berth_scheduler::clock::{BootTime, Reading, StateTime};
use berth_types::time::Timestamp;

use crate::runtime::events::{Event, Generation};
use crate::runtime::network::Endpoint;
use crate::simulation::Simulation;

/// The interval between clock polls.
const POLL_MS: u64 = 500;
/// Minimum time between two injected clock errors. Long enough for all measurements of the first wrong clock
/// to expire.
const MIN_GAP_MS: u64 = 12_000;

impl Simulation {
    /// Returns a server's estimate of the current time.
    pub(crate) fn reading(&self, id: u64) -> Option<Reading> {
        let server = &self.servers[usize::try_from(id - 1).expect("ids are small")];
        let frame = server.up.as_ref()?.frame;
        Some(frame.read(server.clocks(self.now)))
    }

    /// Returns a server's cluster time.
    pub(crate) fn cluster_time(&self, id: u64) -> Option<Timestamp> {
        let server = &self.servers[usize::try_from(id - 1).expect("ids are small")];
        let running = server.up.as_ref()?;
        Some(
            running.frame.cluster_time(server.clocks(self.now), StateTime::of(&running.views.latest().state)),
        )
    }

    pub(crate) fn on_clock_poll(&mut self, id: u64, generation: Generation) {
        let Some(running) = self.running(id, generation) else { return };
        let membership = running.member.status().membership.clone();
        let hosts: Vec<u64> = membership.active().filter_map(|member| self.host_of(member)).collect();

        for peer in hosts.into_iter().filter(|peer| *peer != id) {
            let here = Endpoint::Server(id);
            let there = Endpoint::Server(peer);
            let cut = self.network.is_partitioned(here, there) || self.network.is_partitioned(there, here);
            let unavailable = self.server(peer).up.is_none() || self.server(peer).paused_until > self.now;

            // Either the request or the response may be lost.
            if cut || unavailable || self.network.drops_message() || self.network.drops_message() {
                continue;
            }

            let request_ms = self.network.delay();
            let response_ms = self.network.delay();
            let sent = self.now;
            let arrives = self.now + request_ms;

            let peer_server = self.server(peer);
            let clocks = peer_server.clocks(arrives);
            let wall =
                peer_server.up.as_ref().map_or(clocks.wall, |running| running.frame.steady_wall(clocks));
            let response = Event::ClockResponse { server: id, generation, peer, sent, wall };
            self.events.schedule(arrives + response_ms, response);
        }

        self.update_clock(id);
        self.events.schedule(self.now + POLL_MS, Event::ClockPoll { server: id, generation });
    }

    pub(crate) fn on_clock_response(
        &mut self,
        id: u64,
        generation: Generation,
        peer: u64,
        sent: u64,
        wall: Timestamp,
    ) {
        let now = self.now;
        let Some(running) = self.running(id, generation) else { return };
        running.clock.record_sample(peer, BootTime(sent), BootTime(now), wall);
        self.update_clock(id);
    }

    fn update_clock(&mut self, id: u64) {
        let now = self.now;
        let server = self.server(id);
        let clocks = server.clocks(now);
        if let Some(running) = server.up.as_mut() {
            let stamped = StateTime::of(&running.views.latest().state);
            running.frame = running.clock.calibrate(clocks, stamped);
        }
    }

    /// Sets a clock wrong for a while. Only one clock is wrong at a time, because a majority that agrees on a
    /// wrong time is indistinguishable from a correct one.
    pub(crate) fn skew_clock(&mut self, id: u64, offset: i64, duration: u64) {
        let any_is_wrong = self.servers.iter().any(|server| server.clock_offset != 0);
        let is_too_soon = self.clock_corrected_at.is_some_and(|at| at + MIN_GAP_MS > self.now);
        if any_is_wrong || is_too_soon {
            return;
        }

        self.counts.wrong_clocks += 1;
        self.history
            .lock()
            .log_event(|| format!("the clock of server {id} is off by {offset} ms for {duration} ms"));
        self.server(id).clock_offset = offset;
        self.events.schedule(self.now + duration, Event::ClockCorrected { server: id });
    }

    pub(crate) fn correct_clock(&mut self, id: u64) {
        if self.server(id).clock_offset != 0 {
            self.server(id).clock_offset = 0;
            self.clock_corrected_at = Some(self.now);
        }
    }
}
