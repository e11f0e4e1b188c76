//! Conversions of the reports that agents send about their attempts.

use berth_types::command::{AttemptReport, AttemptUpdate};
use berth_types::id::AttemptHandle;
use berth_types::job_spec::PORTS_MAX;
use berth_types::model::{OUTPUT_BYTES_MAX, Published, Usage};
use berth_types::name::Named;
use berth_types::time::Timestamp;
use prost::bytes::Bytes;

use super::field::{each, length, name, narrow, required, within};
use super::{Error, progress, reason};
use crate::agent;
use crate::agent::attempt_report::Update;

/// The most bytes of a reason's text that are kept. The rest is cut off.
pub const REASON_TEXT_MAX: usize = 1024;
/// The most bytes of one message that a server accepts from an agent. The largest message that an agent sends
/// is a batch of reports, and it is far smaller.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// Converts a message to a report, with text and output cut by [`bounded`].
///
/// # Errors
/// When the number, the update or the reason is missing.
pub fn from_proto(report: agent::AttemptReport) -> Result<AttemptReport, Error> {
    within(report.sequence, 1, u64::MAX, "sequence")?;
    let update = update_from_proto(report.update)?;
    Ok(AttemptReport { sequence: report.sequence, attempt: AttemptHandle(report.attempt), update })
}

/// Converts what happened to an attempt, with text and output cut by [`bounded`].
///
/// # Errors
/// When the update or its reason is missing.
pub fn update_from_proto(update: Option<Update>) -> Result<AttemptUpdate, Error> {
    match required(update, "update")? {
        Update::Started(started) => {
            length(started.ports.len(), PORTS_MAX, "started.ports")?;
            let ports = each(started.ports, "started.ports", |published| {
                name(&published.name, Named::Ours, "name")?;
                Ok(Published {
                    name: published.name,
                    port: narrow(published.port, u32::from(u16::MAX), "port")?,
                })
            })?;
            Ok(AttemptUpdate::Started { at: Timestamp(started.at_ms), ports })
        }
        Update::Ended(ended) => {
            let reason = reason::from_proto(required(ended.reason, "ended.reason")?)
                .map_err(|error| error.inside("ended.reason"))?;
            Ok(bounded(AttemptUpdate::Ended {
                reason,
                started: ended.started_ms.map(Timestamp),
                at: Timestamp(ended.at_ms),
                output: Vec::from(ended.output),
                usage: Usage::new(ended.memory_peak_bytes.unwrap_or(0), ended.cpu_ms.unwrap_or(0)),
                fault: reason::fault_from_proto(ended.fault, "ended.fault")?,
                stopped: ended.stopped,
                progress: ended.progress.map(progress::from_proto),
            }))
        }
    }
}

/// Cuts text and output to the size that a report can carry. Without that, a report that no server accepts
/// would be sent for ever. An output that was cut is still too long for the server, which says so in the reason
/// for the task's end.
pub fn bounded(update: AttemptUpdate) -> AttemptUpdate {
    match update {
        AttemptUpdate::Started { .. } => update,
        AttemptUpdate::Ended { reason, started, at, mut output, usage, fault, stopped, progress } => {
            output.truncate(OUTPUT_BYTES_MAX + 1);
            let reason = reason.with_text_of(REASON_TEXT_MAX);
            let progress = progress.map(progress::bounded);
            AttemptUpdate::Ended { reason, started, at, output, usage, fault, stopped, progress }
        }
    }
}

pub fn to_proto(report: &AttemptReport) -> agent::AttemptReport {
    let update = Some(update_to_proto(&report.update));
    agent::AttemptReport { sequence: report.sequence, attempt: report.attempt.0, update }
}

pub fn update_to_proto(update: &AttemptUpdate) -> Update {
    match update {
        AttemptUpdate::Started { at, ports } => {
            let port = |published: &Published| agent::PublishedPort {
                name: published.name.clone(),
                port: published.port.into(),
            };
            Update::Started(agent::Started { at_ms: at.0, ports: ports.iter().map(port).collect() })
        }
        AttemptUpdate::Ended { reason, started, at, output, usage, fault, stopped, progress } => {
            Update::Ended(agent::Ended {
                reason: Some(reason::to_proto(reason)),
                started_ms: started.map(|at| at.0),
                at_ms: at.0,
                output: Bytes::copy_from_slice(output),
                memory_peak_bytes: Some(usage.memory_peak()).filter(|bytes| *bytes > 0),
                cpu_ms: Some(usage.cpu_ms.into()).filter(|ms| *ms > 0),
                fault: reason::fault_to_proto(*fault).into(),
                stopped: *stopped,
                progress: progress.as_ref().map(progress::to_proto),
            })
        }
    }
}
