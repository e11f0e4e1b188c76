//! Classifies the free space on the disk of the data directory, and decides which commands are still accepted.
//!
//! A member stops when its log cannot grow, and so does everything else on that disk. New work is therefore rejected while
//! there is still enough space to finish the current work, and a leader transfers leadership before its disk is full.

use berth_types::command::Command;

/// With this many free bytes a disk never counts as full, however large it is: the log and its snapshots need
/// far less.
const MUCH: u64 = 4 << 30;

/// How much of the disk is free.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum DiskSpace {
    /// A tenth or more.
    #[default]
    Enough,
    /// Less than a tenth: an operator should act.
    Low,
    /// Less than a twentieth: new work is refused, present work may end.
    Scarce,
    /// Less than a fiftieth: all commands are refused.
    Exhausted,
}

impl DiskSpace {
    /// Judges a disk with `free` of `total` bytes.
    pub fn of(free: u64, total: u64) -> DiskSpace {
        let less_than = |part: u64| free < MUCH && free.saturating_mul(part) < total;
        if less_than(50) {
            DiskSpace::Exhausted
        } else if less_than(20) {
            DiskSpace::Scarce
        } else if less_than(10) {
            DiskSpace::Low
        } else {
            DiskSpace::Enough
        }
    }

    /// The warning for operators; `None` if there is enough space.
    pub fn alarm(self) -> Option<&'static str> {
        match self {
            DiskSpace::Enough => None,
            DiskSpace::Low => Some("less than 10 % of the disk are free"),
            DiskSpace::Scarce => Some("less than 5 % of the disk are free: no new jobs and runs are taken"),
            DiskSpace::Exhausted => Some("less than 2 % of the disk are free: nothing is written any more"),
        }
    }

    /// Whether a command is still accepted. Commands that only add work are refused first.
    pub fn admits(self, command: &Command) -> bool {
        match command {
            Command::ApplyTenant(_)
            | Command::ApplyTenants { .. }
            | Command::Submit(_)
            | Command::Upload(_)
            | Command::Backfill(_)
            | Command::Repair(_)
            | Command::Accept(_)
            | Command::Emit(_)
            | Command::RetryRun(_)
            | Command::MarkTask(_) => self < DiskSpace::Scarce,
            Command::StopJob { .. }
            | Command::CancelRun { .. }
            | Command::RegisterNode(_)
            | Command::LoseNode { .. }
            | Command::DrainNode { .. }
            | Command::RemoveNode { .. }
            | Command::Place(_)
            | Command::Reserve(_)
            | Command::DeleteTenant { .. }
            | Command::Report(_)
            | Command::Fire(_)
            | Command::Advance
            | Command::CheckHash { .. }
            | Command::GiveUp { .. }
            | Command::AdmitNode { .. }
            | Command::ApplyPool(_)
            | Command::DeletePool { .. }
            | Command::Scale(_)
            | Command::Hold { .. }
            | Command::SetStopAfter { .. }
            | Command::RaiseLevel(_)
            | Command::SetKeep(_)
            | Command::SetUserIds(_)
            | Command::DeleteVolume { .. }
            | Command::CreateToken(_)
            | Command::RevokeToken { .. }
            | Command::Close
            | Command::KeepTraces(_)
            | Command::Resume { .. }
            | Command::Adopt
            | Command::SetSecret { .. }
            | Command::DeleteSecret { .. }
            | Command::Note(_)
            | Command::PauseJob { .. }
            | Command::DeleteJob { .. }
            | Command::CancelBackfill { .. }
            | Command::SteerRepair { .. }
            | Command::NoteDeliveries(_)
            | Command::RetryNotices(_)
            | Command::TestChannel { .. } => self < DiskSpace::Exhausted,
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_types::command::Submit;
    use berth_types::id::RunId;

    use super::*;

    #[test]
    fn room_is_judged_by_the_share_that_is_free() {
        for (free, room) in [
            (1000, DiskSpace::Enough),
            (100, DiskSpace::Enough),
            (99, DiskSpace::Low),
            (50, DiskSpace::Low),
            (49, DiskSpace::Scarce),
            (20, DiskSpace::Scarce),
            (19, DiskSpace::Exhausted),
            (0, DiskSpace::Exhausted),
        ] {
            assert_eq!(DiskSpace::of(free, 1000), room, "{free}");
        }
        assert_eq!(DiskSpace::of(MUCH, u64::MAX), DiskSpace::Enough, "a small share of a very large disk");
        assert_eq!(DiskSpace::of(MUCH - 1, MUCH * 100), DiskSpace::Exhausted);
    }

    #[test]
    fn new_work_goes_first_and_ends_are_taken_for_longest() {
        let submit = Command::Submit(Submit {
            tenant: "t".into(),
            job: "j".into(),
            spec: None,
            start: None,
            ..Submit::default()
        });
        let cancel = Command::CancelRun { run: RunId(1) };
        let admitted = |command| {
            [DiskSpace::Enough, DiskSpace::Low, DiskSpace::Scarce, DiskSpace::Exhausted]
                .map(|room| room.admits(command))
        };
        assert_eq!(admitted(&submit), [true, true, false, false]);
        assert_eq!(admitted(&cancel), [true, true, true, false]);
        assert_eq!(admitted(&Command::Advance), [true, true, true, false]);
    }
}
