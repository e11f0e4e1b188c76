//! Keeps secrets out of the results that agents report, before those enter the Raft log. From there, they
//! would reach viewers, notifications and lineage records.
//!
//! A `Mask` finds the values of the secrets that a job's spec uses. What happens to a match depends on its
//! place:
//!
//! - In text for people, such as an error or a progress note, it is replaced with asterisks.
//! - A task's output is data for other tasks, which asterisks would silently corrupt. The output is discarded
//!   instead, and the attempt (this execution of the task) fails.
//! - The output of a task that polls an Azure queue lists unrelated messages. Only those with a secret are
//!   dropped.

use std::future::pending;
use std::sync::Arc;

use berth_mask::CONTAINS_SECRET;
use berth_proto::agent::{self, attempt_report, from_agent};
use berth_proto::convert::report;
use berth_state::State;
use berth_types::command::AttemptUpdate;
use berth_types::id::AttemptHandle;
use berth_types::job_spec::{ConditionKind, ProgramSpec};
use berth_types::model::Labels;
use berth_types::reason::EndReason;
use tokio::task::{JoinHandle, spawn_blocking};

use super::may_act_for;
use crate::auth::Identity;
use crate::auth::vault::{Mask, Origin, Vault};
use crate::raft_log::Log;

/// Masks the reports of one agent session on the blocking pool, so that a tenant with large secrets cannot
/// delay the node's heartbeats.
pub(super) struct ReportMasker {
    log: Log,
    vault: Option<Arc<Vault>>,
    /// The subject of the session's certificate.
    subject: Option<Identity>,
    /// The batch that is being masked. Further batches are dropped meanwhile: an agent has one batch in flight,
    /// and resends it until it is acknowledged.
    running: Option<JoinHandle<agent::FromAgent>>,
}

impl ReportMasker {
    pub(super) fn new(log: Log, vault: Option<Arc<Vault>>, subject: Option<Identity>) -> ReportMasker {
        ReportMasker { log, vault, subject, running: None }
    }

    /// Returns the message if it has no text from a task. Otherwise, [`ReportMasker::next`] returns it later.
    pub(super) fn filter(&mut self, mut message: agent::FromAgent) -> Option<agent::FromAgent> {
        let Some(vault) = &self.vault else { return Some(message) };
        let Some(from_agent::Message::Reports(batch)) = &message.message else { return Some(message) };
        if !batch.reports.iter().any(has_text) {
            return Some(message);
        }

        if self.running.is_none() {
            let view = self.log.latest();
            let vault = Arc::clone(vault);
            let subject = self.subject.clone();
            self.running = Some(spawn_blocking(move || {
                if let Some(from_agent::Message::Reports(batch)) = &mut message.message {
                    let mut masks = Masks::new(&view.state, &vault);
                    for report in &mut batch.reports {
                        drop_foreign_text(&view.state, subject.as_ref(), report);
                        masks.mask_report(report);
                    }
                }
                message
            }));
        }

        None
    }

    /// Waits for the next masked message. Returns `None` if the server is stopping. Cancel-safe.
    pub(super) async fn next(&mut self) -> Option<agent::FromAgent> {
        let Some(running) = &mut self.running else { return pending().await };
        let message = running.await.ok();
        self.running = None;
        message
    }
}

/// Removes the text from a report on another node's attempt, so that a node cannot make the server build the masks of
/// tenants that it does not run.
fn drop_foreign_text(state: &State, subject: Option<&Identity>, report: &mut agent::AttemptReport) {
    let tables = state.tables();
    let attempt = tables.attempts().get(AttemptHandle(report.attempt));
    let node = attempt.and_then(|attempt| tables.nodes().get(attempt.node));

    if node.is_some_and(|node| !may_act_for(subject, &node.name))
        && let Some(attempt_report::Update::Ended(ended)) = &mut report.update
    {
        ended.output.clear();
        ended.progress = None;
        if let Some(reason) = &mut ended.reason {
            reason.text.clear();
        }
    }
}

fn has_text(report: &agent::AttemptReport) -> bool {
    let Some(attempt_report::Update::Ended(ended)) = &report.update else { return false };
    !ended.output.is_empty()
        || ended.progress.is_some()
        || ended.reason.as_ref().is_some_and(|reason| !reason.text.is_empty())
}

/// Builds the masks for a sequence of attempts.
pub(in crate::api) struct Masks<'a> {
    state: &'a State,
    vault: &'a Vault,
    /// The latest mask and what it is for. A mask can be large, so only one is kept.
    latest: Option<(Origin, Mask)>,
}

impl<'a> Masks<'a> {
    pub(in crate::api) fn new(state: &'a State, vault: &'a Vault) -> Masks<'a> {
        Masks { state, vault, latest: None }
    }

    /// Masks the live progress of an attempt.
    pub(in crate::api) fn mask_progress(
        &mut self,
        attempt: AttemptHandle,
        progress: &mut berth_proto::v1::Progress,
    ) {
        let mask = self.of_attempt(attempt);
        progress.unit = mask.text(&progress.unit);
        progress.note = mask.text(&progress.note);

        let metrics = std::mem::take(&mut progress.metrics).into_iter();
        progress.metrics = metrics.map(|(name, value)| (mask.text(&name), mask.text(&value))).collect();
    }

    /// Masks a text that a node has sent about an attempt.
    pub(super) fn mask_text(&mut self, attempt: AttemptHandle, text: &str) -> String {
        self.of_attempt(attempt).text(text)
    }

    /// Masks the result of an attempt that the state lost in a restore, with the secrets of its job.
    pub(super) fn mask_recovered(&mut self, labels: &Labels, update: &mut AttemptUpdate) {
        mask_update(update, &self.of_job(labels));
    }

    fn mask_report(&mut self, report: &mut agent::AttemptReport) {
        if !has_text(report) {
            return;
        }

        // The leader rejects a malformed report.
        let Ok(mut update) = report::update_from_proto(report.update.clone()) else { return };
        let attempt = AttemptHandle(report.attempt);
        let mask = self.of_attempt(attempt);

        if let AttemptUpdate::Ended { output, .. } = &mut update
            && self.polls_azure_queue(attempt)
            && let Ok(report) = std::str::from_utf8(output)
        {
            *output = reject_messages(report, &mask).into_bytes();
        }

        mask_update(&mut update, &mask);
        report.update = Some(report::update_to_proto(&update));
    }

    fn of_attempt(&mut self, attempt: AttemptHandle) -> Mask {
        let state = self.state;
        let tables = self.state.tables();
        if let Some((_, recovered)) = tables.recovered().get(&attempt) {
            return self.of_job(&recovered.labels);
        }

        let step = tables.attempts().get(attempt).and_then(|attempt| state.step_of(attempt.task));
        step.map_or_else(Mask::default, |step| self.of(Origin::Step(step)))
    }

    fn of_job(&mut self, labels: &Labels) -> Mask {
        let state = self.state;
        let job = state.tenant_named(&labels.tenant).and_then(|tenant| state.job_named(tenant, &labels.job));
        job.map_or_else(Mask::default, |job| self.of(Origin::Job(job)))
    }

    fn of(&mut self, key: Origin) -> Mask {
        let build = || Mask::of(self.state, key, Some(self.vault));

        // Free the previous mask before the next one is built.
        self.latest.take_if(|(latest, _)| *latest != key);
        let (_, mask) = self.latest.get_or_insert_with(|| (key, build()));
        mask.clone()
    }

    fn polls_azure_queue(&self, handle: AttemptHandle) -> bool {
        let state = self.state;
        let step = state.tables().attempts().get(handle).and_then(|attempt| state.step_of(attempt.task));
        let Some(ProgramSpec::Wait(wait)) = step.map(|step| &state.task_spec(state.step(step)).program)
        else {
            return false;
        };

        wait.conditions.iter().any(|condition| {
            condition.kind == ConditionKind::Messages
                && condition.subject.to_string().starts_with("azqueue://")
        })
    }
}

/// Removes the messages that contain a secret from a poller's report, and appends their IDs to its checkpoint, so that
/// the next poll moves them to the poison queue. The poller cannot know a connection's earlier versions.
///
/// For example, if `hunter2` is a secret, the line `message=42 pw:hunter2` is removed, and the line
/// `checkpoint=C` becomes `checkpoint=C 42`.
fn reject_messages(report: &str, mask: &Mask) -> String {
    let mut accepted = Vec::new();
    let mut rejected = String::new();
    for line in report.lines() {
        match line.strip_prefix("message=").and_then(|message| message.split_once(' ')) {
            Some((id, data)) if mask.find_in_output(data.as_bytes()).is_some() => rejected.extend([" ", id]),
            _ => accepted.push(line),
        }
    }

    let mut filtered = String::new();
    for line in accepted {
        filtered.push_str(line);
        if line.starts_with("checkpoint=") {
            filtered.push_str(&rejected);
        }
        filtered.push('\n');
    }
    filtered
}

fn mask_update(update: &mut AttemptUpdate, mask: &Mask) {
    let AttemptUpdate::Ended { reason, output, progress, .. } = update else { return };

    if let EndReason::Cancelled(text)
    | EndReason::StartFailed(text)
    | EndReason::InvalidOutput(text)
    | EndReason::Failed(text) = reason
    {
        *text = mask.text(text).into();
    }
    if let Some(progress) = progress {
        progress.unit = mask.text(&progress.unit);
        progress.note = mask.text(&progress.note);
    }

    if let Some(line) = mask.find_in_output(output) {
        discard_output(update, &format!("line {line} {CONTAINS_SECRET}"));
    }
}

/// Drops an attempt's output, and fails the attempt if the output would have been stored.
fn discard_output(update: &mut AttemptUpdate, cause: &str) {
    let AttemptUpdate::Ended { reason, output, stopped, .. } = update else { return };
    let discarded = std::mem::take(output);
    if !discarded.is_empty() && reason.is_success() && !*stopped {
        *reason = EndReason::InvalidOutput(format!("BERTH_OUTPUT: {cause}").into());
    }
}

#[cfg(test)]
mod tests {
    use berth_types::model::{Progress, Usage};
    use berth_types::reason::FailureSource;
    use berth_types::time::Timestamp;

    use super::*;

    fn ended(reason: EndReason, output: &str, text: &str) -> AttemptUpdate {
        AttemptUpdate::Ended {
            reason,
            started: None,
            at: Timestamp(1),
            output: output.into(),
            usage: Usage::default(),
            failure_source: FailureSource::Task,
            stopped: false,
            progress: Some(Progress { unit: text.into(), note: text.into(), ..Progress::default() }),
        }
    }

    fn masked(mut update: AttemptUpdate) -> AttemptUpdate {
        mask_update(&mut update, &Mask::new(["geheim".to_owned()].into_iter()));
        update
    }

    #[test]
    fn reason_and_progress_are_masked_and_output_of_a_failed_attempt_is_dropped() {
        let failed = |text: &str| EndReason::StartFailed(text.into());
        assert_eq!(
            masked(ended(failed("no geheim"), "a=geheim", "a geheim")),
            ended(failed("no ******"), "", "a ******")
        );
    }

    #[test]
    fn message_with_a_secret_is_rejected_alone() {
        let mask = Mask::new(["geheim".to_owned()].into_iter());
        let report = "checkpoint={} a\nmessage=b x?geheim\nmessage=c harmless\n";
        assert_eq!(reject_messages(report, &mask), "checkpoint={} a b\nmessage=c harmless\n");
    }

    #[test]
    fn output_with_a_secret_fails_the_attempt() {
        let harmless = ended(EndReason::Succeeded, "a=1\nb=***\n", "");
        assert_eq!(masked(harmless.clone()), harmless);
        for output in ["a=1\ntoken=geheim\n", "a=1\ngeheim=2", "a=1\nb=ge\x1b[1mheim"] {
            let update = masked(ended(EndReason::Succeeded, output, ""));
            let AttemptUpdate::Ended { reason, output, .. } = update else { unreachable!() };
            assert!(
                output.is_empty() && reason.text().starts_with("BERTH_OUTPUT: line 2 contains"),
                "{reason}"
            );
        }
    }
}
