//! Counts, logs and audits requests that failed authentication or were denied.
//!
//! Every rejection is counted. The first one from a sender is reported at once, and further ones are summarized once
//! per [`REPORT_INTERVAL`]. The number of senders is bounded, and with it the rate of log lines and audit events.
//!
//! A *sender* is a combination of tenant, caller name and address. If one sends 500 bad requests within a
//! minute, that yields two reports: one right away, and one a minute later with the remaining count and the
//! details of the latest request. The auth middleware only updates tallies in memory, and a background task
//! writes the reports.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_daemon::metrics::{Counter, Registry};
use berth_proto::v1::ErrorCode;
use berth_state::State;
use berth_types::command::{Command, Origin};
use berth_types::id::TokenHash;
use berth_types::model::{AuditEvent, AuditEventKind};
use berth_types::name::pluralize;

use super::Caller;
use crate::raft_log::{Deadlines, Log, Request};

const REPORT_INTERVAL: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of senders that are reported individually. Further ones share one report.
const SENDERS_MAX: usize = 64;
/// Like [`SENDERS_MAX`], for the callers of one tenant and for unauthenticated senders, so that neither can hide the
/// others.
const SENDERS_PER_GROUP_MAX: usize = 8;
/// Maximum length of a method or reason, both of which can quote the request.
const TEXT_CHARS_MAX: usize = 200;

/// One rejected request.
#[derive(Debug)]
pub(super) struct Rejection<'a> {
    /// The client's address.
    pub(super) from: &'a str,
    /// `None` if the request failed authentication.
    pub(super) caller: Option<&'a Caller>,
    pub(super) method: &'a str,
    pub(super) reason: &'a str,
}

/// Collects rejections. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Rejections {
    unauthenticated: Counter,
    denied: Counter,
    tallies: Arc<Mutex<Tallies>>,
}

impl Rejections {
    pub fn new(registry: &Registry) -> Rejections {
        let auth = registry.component("auth");
        Rejections {
            unauthenticated: auth.counter("failed_requests", "Requests that failed authentication"),
            denied: auth.counter("denied_requests", "Authenticated requests that were denied"),
            tallies: Arc::default(),
        }
    }

    pub(super) fn record(&self, rejection: &Rejection<'_>) {
        let counter = if rejection.caller.is_some() { &self.denied } else { &self.unauthenticated };
        counter.inc();
        self.tallies().add(rejection);
    }

    /// Writes reports to the server's log and the audit log until the future is dropped.
    pub(crate) async fn run(self, log: Log) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let reports = self.tallies().take_due(Instant::now());
            reports.iter().for_each(Report::log);

            for report in reports {
                let request = report.into_request(&log.latest().state);
                let Err(error) = log.write(Deadlines::from_now(), request).await else { continue };
                tracing::debug!(error = error.message, "cannot audit rejected requests");

                // Without a leader, the remaining writes would fail too. Their log lines already exist.
                if matches!(
                    error.error(),
                    ErrorCode::NoLeader | ErrorCode::NotLeader | ErrorCode::OutcomeUnknown
                ) {
                    break;
                }
            }
        }
    }

    fn tallies(&self) -> MutexGuard<'_, Tallies> {
        self.tallies.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The sender whose rejections one report summarizes. Empty strings stand for several senders.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Sender {
    /// The caller's own tenant, which is empty for a cluster-wide caller. `None` if authentication failed.
    tenant: Option<String>,
    subject: String,
    from: String,
}

/// The rejections of one sender since its last report.
#[derive(Debug, Default)]
struct Tally {
    count: u64,
    latest: Option<Sample>,
    next_report: Option<Instant>,
}

/// The details of one rejection.
#[derive(Debug)]
struct Sample {
    sender: Sender,
    token: Option<TokenHash>,
    method: String,
    reason: String,
}

#[derive(Debug, Default)]
struct Tallies(BTreeMap<Sender, Tally>);

impl Tallies {
    fn add(&mut self, rejection: &Rejection<'_>) {
        let sender = Sender {
            tenant: rejection.caller.map(|caller| caller.scope.top().unwrap_or_default().to_owned()),
            subject: rejection.caller.map_or("anonymous", |caller| &caller.subject).to_owned(),
            from: rejection.from.to_owned(),
        };
        let tally = self.0.entry(self.key_for(&sender)).or_default();
        tally.count += 1;

        let method = sanitize(rejection.method);
        let reason = sanitize(rejection.reason);
        let token = rejection.caller.and_then(|caller| caller.token);
        tally.latest = Some(Sample { sender, token, method, reason });
    }

    /// Returns the sender itself if there is room for it, and otherwise a key that it shares with others.
    fn key_for(&self, sender: &Sender) -> Sender {
        if self.0.contains_key(sender) {
            return sender.clone();
        }
        if self.0.len() >= SENDERS_MAX {
            return Sender::default();
        }

        let group_size = self.0.keys().filter(|known| known.tenant == sender.tenant).count();
        if group_size >= SENDERS_PER_GROUP_MAX {
            return Sender { tenant: sender.tenant.clone(), ..Sender::default() };
        }

        sender.clone()
    }

    /// Returns the reports that are due, and forgets senders that were quiet for a whole interval.
    fn take_due(&mut self, now: Instant) -> Vec<Report> {
        let mut reports = Vec::new();
        self.0.retain(|key, tally| {
            if tally.next_report.is_some_and(|at| now < at) {
                return true;
            }

            let Some(latest) = tally.latest.take() else { return false };
            reports.push(Report { count: tally.count, is_shared: *key != latest.sender, latest });
            *tally = Tally { next_report: Some(now + REPORT_INTERVAL), ..Tally::default() };
            true
        });
        reports
    }
}

/// Truncates text from a request and replaces its control characters, which could forge log lines.
fn sanitize(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

#[derive(Debug)]
struct Report {
    count: u64,
    /// Whether `count` may include other senders than that of `latest`.
    is_shared: bool,
    latest: Sample,
}

impl Report {
    fn action(&self) -> &'static str {
        if self.latest.sender.tenant.is_some() { "denied request" } else { "failed authentication" }
    }

    fn log(&self) {
        let Sample { sender: Sender { subject, from, .. }, method, reason, .. } = &self.latest;
        let count = self.count;
        let includes_others = self.is_shared;
        tracing::warn!(from, caller = subject, method, reason, count, includes_others, "{}", self.action());
    }

    /// The audit event belongs to the caller's tenant rather than the one that the request named, so that nobody can
    /// write to another tenant's audit log.
    fn into_request(self, state: &State) -> Request {
        let action = self.action().to_owned();
        let Sample { sender: Sender { tenant, subject, from }, token, method, reason } = self.latest;

        // Since the rejection, the tenant may have been deleted and its name reused. If that is possible,
        // record the event without a tenant, so that the name's new owner does not see it.
        let mut tenant = tenant.unwrap_or_default();
        let is_token_gone = token.is_some_and(|hash| {
            state.tables().tokens().get(&hash).is_none() && state.task_with_token(hash).is_none()
        });
        if is_token_gone && state.last_deleted(&tenant).is_some() {
            tenant.clear();
        }

        let others = if self.is_shared { ", including those of other senders" } else { "" };
        let audit_event = AuditEvent {
            parts: Vec::new(),
            tenant,
            action,
            object: String::new(),
            diff: vec![method, reason, format!("{}{others}", pluralize(self.count, "request"))],
            kind: AuditEventKind::Rejection,
        };
        let command = Command::RecordAudit(audit_event);
        Request { key: None, actor: subject, origin: Origin::Client, command, from }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::{Role, Scope};

    fn add(tallies: &mut Tallies, tenant: Option<&str>, from: &str) {
        let caller = tenant.map(|name| Caller::new("ann".into(), Scope::Tenant(name.into()), Role::Viewer));
        let reason = "a\n".repeat(1_000);
        tallies.add(&Rejection { from, caller: caller.as_ref(), method: "Jobs/List", reason: &reason });
    }

    fn counts(reports: &[Report]) -> Vec<u64> {
        reports.iter().map(|report| report.count).collect()
    }

    #[test]
    fn reports_first_rejection_at_once_and_then_summarizes() {
        let mut tallies = Tallies::default();
        let now = Instant::now();
        add(&mut tallies, None, "10.0.0.1");
        let first = tallies.take_due(now);
        assert_eq!(first[0].latest.reason, "a ".repeat(TEXT_CHARS_MAX / 2));
        (0..300).for_each(|_| add(&mut tallies, None, "10.0.0.1"));
        assert!(tallies.take_due(now + REPORT_INTERVAL / 2).is_empty());
        assert_eq!(counts(&tallies.take_due(now + REPORT_INTERVAL)), [300]);
        assert!(tallies.take_due(now + 2 * REPORT_INTERVAL).is_empty() && tallies.0.is_empty());
    }

    #[test]
    fn flood_from_many_senders_is_bounded_and_hides_no_other_tenant() {
        let mut tallies = Tallies::default();
        for n in 0..1_000 {
            add(&mut tallies, None, &n.to_string());
            add(&mut tallies, Some("loud"), &n.to_string());
        }
        add(&mut tallies, Some("quiet"), "10.0.0.1");
        (0..1_000).for_each(|n| add(&mut tallies, Some(&n.to_string()), "10.0.0.1"));
        let reports = tallies.take_due(Instant::now());
        assert!(reports.len() <= SENDERS_MAX + 1);
        assert_eq!(counts(&reports).iter().sum::<u64>(), 3_001);
        let is_quiet = |report: &Report| report.latest.sender.tenant.as_deref() == Some("quiet");
        assert!(reports.iter().any(|report| is_quiet(report) && !report.is_shared));
    }
}
