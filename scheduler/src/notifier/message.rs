//! The text of a notification, with the last output of the task that failed.

use berth_types::id::ClusterId;
use berth_types::model::{Notification, NotificationEvent};
use berth_types::reason::SkipReason;
use berth_types::time::Timestamp;

use super::failure_excerpt::FailureExcerpt;

/// The content of a notification.
#[derive(Debug)]
pub(super) struct Message<'a> {
    /// The message ID. It is stable across retries and leader changes, so that receivers can deduplicate.
    pub(super) id: String,
    pub(super) cluster: ClusterId,
    pub(super) notification: &'a Notification,
    /// The task that failed first, or the last task of a successful run. `None` if its record was deleted.
    pub(super) excerpt: Option<FailureExcerpt>,
    /// What a `notify` task has written. `None` for other events.
    pub(super) letter: Option<Letter>,
    /// The arguments of `berth` that retry a run that has failed. `None` for other events.
    pub(super) retry: Option<String>,
    /// The web UI's base URL, if configured.
    pub(super) ui_url: Option<&'a str>,
}

/// The content of a `notify` task, with secrets masked.
#[derive(Debug)]
pub(super) struct Letter {
    /// May be empty.
    pub(super) subject: String,
    pub(super) text: String,
}

impl Message<'_> {
    /// Returns the tenant and job, such as `acme/orders`, or the channel name for a test notification.
    pub(super) fn subject(&self) -> String {
        match &self.notification.event {
            NotificationEvent::Test { .. } => self.notification.channel.clone(),
            NotificationEvent::Failed { .. }
            | NotificationEvent::Recovered { .. }
            | NotificationEvent::Resolved { .. }
            | NotificationEvent::Late { .. }
            | NotificationEvent::NeverStarted { .. }
            | NotificationEvent::Stalled { .. }
            | NotificationEvent::StallEnded { .. }
            | NotificationEvent::Data(_)
            | NotificationEvent::CrashLoop { .. }
            | NotificationEvent::CrashLoopEnded
            | NotificationEvent::UpdateFailed { .. }
            | NotificationEvent::ApprovalRequested { .. }
            | NotificationEvent::Message { .. }
            | NotificationEvent::Succeeded { .. } => {
                format!("{}/{}", self.notification.tenant, self.notification.job)
            }
        }
    }

    /// Returns a one-line summary.
    pub(super) fn title(&self) -> String {
        let subject = self.subject();
        match &self.notification.event {
            NotificationEvent::Failed { reason, .. } => {
                let cause = match &self.excerpt {
                    Some(excerpt) if excerpt.reason == *reason => excerpt.cause(),
                    Some(_) | None => reason.to_string(),
                };
                format!("{subject} has failed: {cause}")
            }
            NotificationEvent::Recovered { .. } => format!("{subject} has recovered"),
            NotificationEvent::Resolved { .. } => {
                format!("{subject}: a run that had failed or was late has succeeded")
            }
            NotificationEvent::Succeeded { .. } => format!("{subject} has succeeded"),
            NotificationEvent::ApprovalRequested { task, .. } => {
                format!("{subject} is waiting for approval of task {task}")
            }
            NotificationEvent::Late { logical_date, .. } => {
                format!("{subject} is late: its run for {} has not finished", format_time(*logical_date))
            }
            NotificationEvent::NeverStarted { logical_date, .. } => {
                format!("{subject} has not started its run for {}", format_time(*logical_date))
            }
            NotificationEvent::Stalled { description, .. } => format!("{subject} is stalled: {description}"),
            NotificationEvent::StallEnded { remaining: 0, .. } => format!("{subject} is no longer stalled"),
            NotificationEvent::StallEnded { remaining, .. } => {
                format!("{subject} is still stalled: one cause is resolved, and {remaining} more must be")
            }
            NotificationEvent::CrashLoop { index, reason, .. } => {
                let cause =
                    if reason.is_success() { "exited with code 0".to_owned() } else { reason.to_string() };
                format!("{subject}-{index} is in a crash loop: {cause}")
            }
            NotificationEvent::CrashLoopEnded => format!("{subject} is no longer in a crash loop"),
            NotificationEvent::UpdateFailed { version, reason, reverted, .. } => {
                let consequence = if *reverted { "is being reverted" } else { "is paused" };
                format!("the update of {subject} to version {version} has failed and {consequence}: {reason}")
            }
            NotificationEvent::Data(event) => format!("{subject} {}", event.description),
            NotificationEvent::Message { name, .. } => {
                let written = self.letter.as_ref().map_or("", |letter| letter.subject.trim());
                if written.is_empty() {
                    return format!("{subject}: message from task {name}");
                }
                written.replace(char::is_control, " ")
            }
            NotificationEvent::Test { by } => {
                format!("{by} sent this test notification to the channel {subject}")
            }
        }
    }

    /// Returns the web UI link to the service or run, or to the job if the notification has no run.
    pub(super) fn link(&self) -> Option<String> {
        let base_url = self.ui_url?.trim_end_matches('/');
        Some(match (self.notification.event.run(), &self.notification.event) {
            (_, event) if is_about_service(event) => format!("{base_url}/services/{}", self.subject()),
            (Some(run), _) => format!("{base_url}/runs/{run}"),
            (None, NotificationEvent::Test { .. }) => format!("{base_url}/notifications"),
            (None, _) => format!("{base_url}/jobs/{}", self.subject()),
        })
    }

    /// Returns suggested commands to investigate and, for a failed run, to retry it.
    pub(super) fn commands(&self) -> Vec<String> {
        if is_about_service(&self.notification.event) {
            return self.service_commands();
        }
        let Some(run) = self.notification.event.run() else { return self.commands_without_run() };

        let mut commands = vec![format!("berth run show {run}")];
        if let Some(excerpt) = &self.excerpt {
            let index = excerpt.index.map(|index| format!(" --index {index}")).unwrap_or_default();
            commands.push(format!("berth logs {run} --task {}{index}", excerpt.task));
        }
        if let NotificationEvent::ApprovalRequested { task, index, .. } = &self.notification.event {
            let index = index.map(|index| format!(" --index {index}")).unwrap_or_default();
            commands
                .extend(["approve", "reject"].map(|verb| format!("berth run {verb} {run} {task}{index}")));
        }
        commands.extend(self.retry.iter().map(|arguments| format!("berth {arguments}")));

        commands
    }

    fn service_commands(&self) -> Vec<String> {
        let subject = self.subject();
        let event = &self.notification.event;

        let mut commands = vec![format!("berth service show {subject}")];
        commands.extend(event.run().map(|run| format!("berth logs {run}")));
        // The first version has no predecessor to roll back to.
        if let NotificationEvent::UpdateFailed { reverted: false, version: 2.., .. } = event {
            commands.push(format!("berth service rollback {subject}"));
        }

        commands
    }

    fn commands_without_run(&self) -> Vec<String> {
        let subject = self.subject();

        match &self.notification.event {
            // The upstream jobs lack the date, so a run would wait for them.
            NotificationEvent::NeverStarted {
                logical_date, skipped: Some(SkipReason::Superseded), ..
            } => vec![
                format!("berth job history {subject}"),
                format!("berth job run {subject} --as-of {} --force", logical_date.rfc3339()),
            ],
            NotificationEvent::NeverStarted { logical_date, .. } => vec![
                format!("berth job history {subject}"),
                format!("berth job run {subject} --as-of {}", logical_date.rfc3339()),
            ],
            NotificationEvent::Stalled { .. } => vec![format!("berth why {subject}")],
            NotificationEvent::StallEnded { .. } => vec![format!("berth job history {subject}")],
            NotificationEvent::Data(event) => vec![event.command.clone()],
            _ => vec![format!("berth notify deliveries --channel {}", self.notification.channel)],
        }
    }

    /// Renders the message as plain text that starts with the title, for a receiver that has no field for one.
    pub(super) fn titled_text(&self) -> String {
        match &self.letter {
            Some(letter) => format!("{}\n\n{}", self.title(), letter.text),
            None => self.text(),
        }
    }

    /// Renders the message as plain text. Nothing is added to what a task has written.
    pub(super) fn text(&self) -> String {
        if let Some(letter) = &self.letter {
            return letter.text.clone();
        }

        let mut text = format!("{}\n\n", self.title());
        let mut field = |name: &str, value: String| text.push_str(&format!("{name:<14} {value}\n"));

        if let Some(link) = self.link() {
            field("link", link);
        }
        if let Some(run) = self.notification.event.run() {
            field("run", run.to_string());
        }

        self.event_fields(&mut field);

        if let Some(excerpt) = &self.excerpt {
            field("task", excerpt.to_string());
            for (name, lines) in [("stdout", &excerpt.stdout), ("stderr", &excerpt.stderr)] {
                if !lines.is_empty() {
                    text.push_str(&format!("\nlast lines of {name}:\n{}\n", lines.join("\n")));
                }
            }
            if let Some(error) = &excerpt.output_error {
                text.push_str(&format!("\nThe output is unavailable: {error}.\n"));
            }
        }

        text.push('\n');
        for command in self.commands() {
            text.push_str(&format!("{command}\n"));
        }
        text
    }

    /// Calls `field` with the name and value of each field that is specific to the kind of event.
    fn event_fields(&self, mut field: impl FnMut(&str, String)) {
        match &self.notification.event {
            NotificationEvent::Failed { failing, .. } => field("failing since", format_time(failing.since)),
            NotificationEvent::Recovered { failing, .. } => {
                field("failed since", format_time(failing.since));
                field("failed runs", failing.runs.to_string());
            }
            NotificationEvent::Late { due, .. } => field("was due", format_time(*due)),
            NotificationEvent::Resolved { .. }
            | NotificationEvent::Stalled { .. }
            | NotificationEvent::StallEnded { .. }
            | NotificationEvent::CrashLoop { .. }
            | NotificationEvent::CrashLoopEnded
            | NotificationEvent::UpdateFailed { .. }
            | NotificationEvent::Message { .. }
            | NotificationEvent::Succeeded { .. } => {}
            NotificationEvent::ApprovalRequested { message, .. } => {
                for line in message.lines() {
                    field("message", line.to_owned());
                }
            }
            NotificationEvent::NeverStarted { due, skipped, .. } => {
                field("was due", format_time(*due));
                if let Some(reason) = skipped {
                    field("skipped", describe_skip(*reason).to_owned());
                }
            }
            NotificationEvent::Data(event) => {
                field("from", format_time(event.from));
                field("until", format_time(event.until));
                for output in &event.outputs {
                    field("output", output.clone());
                }
            }
            NotificationEvent::Test { .. } => field("cluster", self.cluster.to_string()),
        }
    }
}

fn is_about_service(event: &NotificationEvent) -> bool {
    matches!(
        event,
        NotificationEvent::CrashLoop { .. }
            | NotificationEvent::CrashLoopEnded
            | NotificationEvent::UpdateFailed { .. }
    )
}

fn describe_skip(reason: SkipReason) -> &'static str {
    match reason {
        SkipReason::Overlap => "an earlier run was active",
        SkipReason::CatchUp => "the cluster was unavailable",
        SkipReason::Promotion => "it may have run at the lost site",
        SkipReason::Full => {
            "the cluster had reached its limit of active runs, or a join had too many combinations"
        }
        SkipReason::Upstream => "an upstream job did not succeed",
        SkipReason::Superseded => "an edit of the job, or of one that it follows, has taken the date away",
        SkipReason::NotTriggered => "no upstream job has run for it",
        SkipReason::Dismissed => "a user dismissed the date",
        SkipReason::Paused => "the job was paused",
        SkipReason::AlreadySucceeded => "another run had already succeeded",
        SkipReason::Condition
        | SkipReason::ExitCode
        | SkipReason::Timeout
        | SkipReason::NoItems
        | SkipReason::NotApproved => reason.as_str(),
    }
}

/// Formats a timestamp as RFC 3339, truncated to seconds.
fn format_time(time: Timestamp) -> String {
    Timestamp(time.0 / 1000 * 1000).rfc3339()
}
