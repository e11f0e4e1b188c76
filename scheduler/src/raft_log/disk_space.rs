//! Classifies the free space on the disk of the data directory, and decides which commands are still accepted.
//!
//! A member stops when its log cannot grow, and so does everything else on that disk. New work is therefore rejected while
//! there is still enough space to finish the current work, and a leader transfers leadership before its disk is full.

use berth_types::command::Command;

/// A larger disk is classified as if it had this size, because the log and snapshots need far less than a tenth
/// of it.
const TOTAL_BYTES_MAX: u64 = 40 << 30;

/// The level of free disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum DiskSpace {
    /// At least 10% is free.
    #[default]
    Enough,
    /// Less than 10% is free. An operator should act.
    Low,
    /// Less than 5% is free. New work is rejected, but existing work can finish.
    Scarce,
    /// Less than 2% is free. All commands are rejected.
    Exhausted,
}

impl DiskSpace {
    /// Classifies a disk with `free` of `total` bytes available.
    pub fn of(free: u64, total: u64) -> DiskSpace {
        let total = total.min(TOTAL_BYTES_MAX);
        let is_below_percent = |percent: u64| free.saturating_mul(100) < total * percent;

        if is_below_percent(2) {
            DiskSpace::Exhausted
        } else if is_below_percent(5) {
            DiskSpace::Scarce
        } else if is_below_percent(10) {
            DiskSpace::Low
        } else {
            DiskSpace::Enough
        }
    }

    /// The warning for operators; `None` if there is enough space.
    pub fn alarm(self) -> Option<&'static str> {
        match self {
            DiskSpace::Enough => None,
            DiskSpace::Low => Some("less than 10% of disk space is free"),
            DiskSpace::Scarce => Some("less than 5% of disk space is free; new jobs and runs are rejected"),
            DiskSpace::Exhausted => Some("less than 2% of disk space is free; all writes are rejected"),
        }
    }

    /// Returns `true` if the command is accepted at this level. Commands that add work are rejected first.
    pub fn admits(self, command: &Command) -> bool {
        match command {
            Command::ApplyTenants { .. }
            | Command::Submit(_)
            | Command::ReserveBlobs { .. }
            | Command::Backfill(_)
            | Command::Repair(_)
            | Command::Accept(_)
            | Command::Emit(_)
            | Command::RetryRun(_)
            | Command::MarkTask(_) => self < DiskSpace::Scarce,
            Command::StopJob { .. }
            | Command::DismissDates { .. }
            | Command::CancelRun { .. }
            | Command::KillRun { .. }
            | Command::RegisterNode(_)
            | Command::MarkNodeLost { .. }
            | Command::DrainNode { .. }
            | Command::CordonNode { .. }
            | Command::ControlService { .. }
            | Command::DecideServices(_)
            | Command::RecordHealth(_)
            | Command::PinImage(_)
            | Command::WriteKv { .. }
            | Command::ExpireSessions(_)
            | Command::RemoveNode { .. }
            | Command::Place(_)
            | Command::StartControlTasks(_)
            | Command::DecideApproval(_)
            | Command::SetSemaphore { .. }
            | Command::DeleteSemaphore { .. }
            | Command::SetVariable { .. }
            | Command::DeleteVariable { .. }
            | Command::Reserve(_)
            | Command::DeleteTenant { .. }
            | Command::ReleaseTenantName { .. }
            | Command::ConfirmErasures { .. }
            | Command::Report(_)
            | Command::Fire(_)
            | Command::SetIntervals(_)
            | Command::RecordStalls(_)
            | Command::ResolveConditions(_)
            | Command::Advance
            | Command::CheckHash { .. }
            | Command::ConfirmSkip { .. }
            | Command::AbandonAttempts { .. }
            | Command::AdmitNode { .. }
            | Command::ChangeIdentity { .. }
            | Command::ReencryptSecrets(_)
            | Command::ForgetSecretValues(_)
            | Command::ApplyPool { .. }
            | Command::DeletePool { .. }
            | Command::Scale(_)
            | Command::SetMaintenance { .. }
            | Command::SetStopAfter { .. }
            | Command::RaiseLevel(_)
            | Command::SetRetention(_)
            | Command::SetStateMemory { .. }
            | Command::SetBlobSpace { .. }
            | Command::CommitBlobs(_)
            | Command::CollectBlobs
            | Command::SetUserIds(_)
            | Command::ResetClock(_)
            | Command::SetCalendar { .. }
            | Command::DeleteCalendar { .. }
            | Command::DeleteVolume { .. }
            | Command::CreateToken(_)
            | Command::RevokeToken { .. }
            | Command::RecordTokenUse(_)
            | Command::IssueTaskToken { .. }
            | Command::StartBackups
            | Command::RecordBackup(_)
            | Command::RequireAuth
            | Command::RecordRecoveredAttempts(_)
            | Command::Resume { .. }
            | Command::Adopt
            | Command::SetSecret { .. }
            | Command::DeleteSecret { .. }
            | Command::RecordAudit(_)
            | Command::PauseJob { .. }
            | Command::DeleteJob { .. }
            | Command::ControlBatch { .. }
            | Command::RecordDeliveries(_)
            | Command::RetryNotifications(_)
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
    fn classifies_by_free_fraction() {
        for (free, space) in [
            (1000, DiskSpace::Enough),
            (100, DiskSpace::Enough),
            (99, DiskSpace::Low),
            (50, DiskSpace::Low),
            (49, DiskSpace::Scarce),
            (20, DiskSpace::Scarce),
            (19, DiskSpace::Exhausted),
            (0, DiskSpace::Exhausted),
        ] {
            assert_eq!(DiskSpace::of(free, 1000), space, "{free}");
        }
    }

    #[test]
    fn large_disk_passes_through_every_level() {
        let with_free_mib = |mib: u64| DiskSpace::of(mib << 20, u64::MAX);

        // The limits are 10%, 5% and 2% of 40 GiB.
        assert_eq!(with_free_mib(4096), DiskSpace::Enough);
        assert_eq!(with_free_mib(4095), DiskSpace::Low);
        assert_eq!(with_free_mib(2047), DiskSpace::Scarce);
        assert_eq!(with_free_mib(819), DiskSpace::Exhausted);
    }

    #[test]
    fn rejects_new_work_before_other_commands() {
        let submit = Command::Submit(Submit {
            tenant: "t".into(),
            job: "j".into(),
            spec: None,
            start: None,
            ..Submit::default()
        });
        let cancel = Command::CancelRun { run: RunId(1), skip_finally: false };
        let admitted = |command| {
            [DiskSpace::Enough, DiskSpace::Low, DiskSpace::Scarce, DiskSpace::Exhausted]
                .map(|space| space.admits(command))
        };

        assert_eq!(admitted(&submit), [true, true, false, false]);
        assert_eq!(admitted(&cancel), [true, true, true, false]);
        assert_eq!(admitted(&Command::Advance), [true, true, true, false]);
    }
}
