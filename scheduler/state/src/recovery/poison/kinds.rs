//! The stored names of the kinds of command, which the fingerprint of a skipped entry contains.

use berth_types::command::Command;
use berth_types::encoding::canonical::VariantName as _;

/// The names of the commands of feature level 1, in the order of their numbers. They never change, even if a variant is
/// renamed.
const NAMES: &str = "
    Submit StopJob CancelRun RegisterNode MarkNodeLost DrainNode RemoveNode Place Report Fire Advance
    CheckHash AbandonAttempts AdmitNode SetMaintenance SetStopAfter PauseJob DeleteJob RetryRun MarkTask
    ApplyTenants DeleteTenant Reserve SetIntervals KillRun ConfirmSkip RecordDeliveries
    RetryNotifications TestChannel Backfill ControlBatch SetRetention ResetClock SetStateMemory
    SetUserIds DeleteVolume CreateToken RevokeToken RequireAuth SetSecret DeleteSecret RecordAudit
    RecordTokenUse ChangeIdentity ReencryptSecrets RecordRecoveredAttempts Resume Adopt RaiseLevel
    ApplyPool DeletePool Scale Repair Accept Emit ResolveConditions StartControlTasks DecideApproval
    SetSemaphore DeleteSemaphore SetCalendar DeleteCalendar ReserveBlobs CommitBlobs CollectBlobs
    SetBlobSpace PinImage ControlService DecideServices RecordHealth CordonNode WriteKv ExpireSessions
    StartBackups RecordBackup ReleaseTenantName ConfirmErasures RecordStalls DismissDates
";

/// Returns the stored name of a command's kind. That of a command from a higher level is its number.
pub(super) fn stored_name(command: &Command) -> String {
    let number = command.variant_number();
    match (1..).zip(NAMES.split_whitespace()).find(|(listed, _)| *listed == number) {
        Some((_, name)) => name.to_owned(),
        None => number.to_string(),
    }
}
