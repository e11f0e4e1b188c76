//! Notification rules: which channels are notified about a job, and on which triggers.

use std::fmt;

use super::template::Template;
use crate::encoding::canonical::canonical;

/// The maximum number of channels per job or tenant.
pub const CHANNELS_MAX: usize = 10;
/// The maximum number of recipients of one email.
pub const RECIPIENTS_MAX: usize = 50;
/// The prefix of the secrets that define a tenant's own channels.
pub const CHANNEL_PREFIX: &str = "channels/";

/// A notification rule: a channel and its triggers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notify {
    /// The name of one of the tenant's channels, or else of one in the servers' channels file.
    pub channel: String,
    /// The triggers to notify on. If empty, all triggers apply except the opt-in ones.
    pub on: Vec<NotificationTrigger>,
    /// Email recipients, instead of the channel's own. Each can be a list, separated by commas.
    pub to: Vec<Template>,
}

canonical!(Notify { 1: channel, 2: on, 3: to since 2 });

/// A condition that triggers a notification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NotificationTrigger {
    /// A run failed after a success. Consecutive failures are not reported again.
    Failed,
    /// Any run failed, including retries and the runs of backfills. Opt-in.
    EveryFailure,
    /// A run succeeded after one or more failures.
    Recovered,
    /// A run that the channel was alerted about has succeeded after all, or the job is no longer stalled.
    Resolved,
    /// A run started but had not finished by its deadline, or the job is stalled.
    Late,
    /// A scheduled time reached its deadline before its run had started.
    NeverStarted,
    /// A run succeeded. Opt-in.
    Succeeded,
    /// Time windows of the job's output became stale and will not be rebuilt automatically.
    Stale,
    /// Time windows of the job's output were rebuilt. Opt-in.
    Rebuilt,
    /// A repair of the job succeeded, failed or was cancelled.
    RepairEnded,
    /// A task is waiting for approval.
    ApprovalRequested,
}

canonical!(enum NotificationTrigger { 1: Failed, 2: Recovered, 3: Late, 4: NeverStarted, 5: Succeeded, 6: Stale, 7: Rebuilt, 8: RepairEnded, 9: ApprovalRequested, 10: EveryFailure, 11: Resolved });

impl NotificationTrigger {
    pub const ALL: [NotificationTrigger; 11] = [
        NotificationTrigger::Failed,
        NotificationTrigger::EveryFailure,
        NotificationTrigger::Recovered,
        NotificationTrigger::Resolved,
        NotificationTrigger::Late,
        NotificationTrigger::NeverStarted,
        NotificationTrigger::Succeeded,
        NotificationTrigger::Stale,
        NotificationTrigger::Rebuilt,
        NotificationTrigger::RepairEnded,
        NotificationTrigger::ApprovalRequested,
    ];

    /// Returns the name used in specs and notifications.
    pub fn as_str(self) -> &'static str {
        match self {
            NotificationTrigger::Failed => "failed",
            NotificationTrigger::EveryFailure => "every_failure",
            NotificationTrigger::Recovered => "recovered",
            NotificationTrigger::Resolved => "resolved",
            NotificationTrigger::Late => "late",
            NotificationTrigger::NeverStarted => "never_started",
            NotificationTrigger::Succeeded => "succeeded",
            NotificationTrigger::Stale => "stale",
            NotificationTrigger::Rebuilt => "rebuilt",
            NotificationTrigger::RepairEnded => "repair_ended",
            NotificationTrigger::ApprovalRequested => "approval_requested",
        }
    }
}

impl Notify {
    /// Creates a rule with the default triggers.
    pub fn always(channel: impl Into<String>) -> Notify {
        Notify { channel: channel.into(), on: Vec::new(), to: Vec::new() }
    }

    pub fn includes(&self, trigger: NotificationTrigger) -> bool {
        match trigger {
            NotificationTrigger::Succeeded
            | NotificationTrigger::Rebuilt
            | NotificationTrigger::EveryFailure => self.on.contains(&trigger),
            NotificationTrigger::Failed if self.includes(NotificationTrigger::EveryFailure) => true,
            // A recovery is also a success.
            NotificationTrigger::Recovered if self.on.contains(&NotificationTrigger::Succeeded) => true,
            _ => self.on.is_empty() || self.on.contains(&trigger),
        }
    }
}

/// Formats the rule for display, such as `ops-mail` or `ops-mail on failed`.
impl fmt::Display for Notify {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.channel)?;
        if !self.to.is_empty() {
            write!(f, " to {}", Vec::from_iter(self.to.iter().map(Template::to_string)).join(", "))?;
        }
        if self.on.is_empty() {
            return Ok(());
        }
        let words: Vec<&str> = self.on.iter().map(|trigger| trigger.as_str()).collect();
        write!(f, " on {}", words.join(" and "))
    }
}
