//! Test harness: lets a [`Cluster`] do what the leader does.

use berth_state::assignment;
use berth_state::testing::Cluster;
use berth_types::command::Command;
use berth_types::fixtures::SimpleCalendar;

use crate::due;

pub trait Leader {
    /// Runs or skips all due scheduled times, and computes missing intervals.
    fn fire_all(&mut self);

    /// Starts all ready control tasks, and processes the due timers.
    fn start_control_tasks(&mut self);
}

impl Leader for Cluster {
    fn fire_all(&mut self) {
        loop {
            let fires = due::fires(&self.state, &mut SimpleCalendar, self.now, usize::MAX);
            let intervals = due::intervals(&self.state, &mut SimpleCalendar);
            if !fires.is_empty() {
                self.execute(Command::Fire(fires));
            } else if !intervals.is_empty() {
                self.execute(Command::SetIntervals(intervals));
            } else {
                return;
            }
        }
    }

    fn start_control_tasks(&mut self) {
        for _ in 0..10_000 {
            self.advance_all();
            let starts =
                due::control::starts(&self.state, assignment::date_in_utc, &mut SimpleCalendar, |_| true)
                    .starts;
            if starts.is_empty() {
                return;
            }
            self.execute(Command::StartControlTasks(starts));
        }
        panic!("control tasks are still ready after 10,000 rounds");
    }
}
