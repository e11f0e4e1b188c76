//! Conversions of the attempt reports that agents send.

use berth_types::command::{AttemptReport, AttemptUpdate};
use berth_types::id::AttemptHandle;
use berth_types::job_spec::PORTS_MAX;
use berth_types::model::{OUTPUT_BYTES_MAX, PublishedPort, Usage};
use berth_types::name::NameKind;
pub use berth_types::reason::REASON_TEXT_MAX;
use berth_types::time::Timestamp;
use prost::bytes::Bytes;

use super::field::{check_len, check_name, check_range, convert_each, narrow, required};
use super::{Error, progress, reason};
use crate::agent;
use crate::agent::attempt_report::Update;

/// Maximum size of a message from an agent. The largest real message, a batch of reports, is far smaller.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// Converts a report, truncating its text and output with [`bounded`].
///
/// # Errors
/// If the sequence number, the update or the reason is missing.
pub fn from_proto(report: agent::AttemptReport) -> Result<AttemptReport, Error> {
    check_range(report.sequence, 1, u64::MAX, "sequence")?;
    let update = update_from_proto(report.update)?;
    Ok(AttemptReport { sequence: report.sequence, attempt: AttemptHandle(report.attempt), update })
}

/// Converts an attempt update, truncating its text and output with [`bounded`].
///
/// # Errors
/// If the update or its reason is missing.
pub fn update_from_proto(update: Option<Update>) -> Result<AttemptUpdate, Error> {
    match required(update, "update")? {
        Update::Started(started) => {
            check_len(started.ports.len(), PORTS_MAX, "started.ports")?;
            let ports = convert_each(started.ports, "started.ports", |published| {
                check_name(&published.name, NameKind::Object, "name")?;
                Ok(PublishedPort {
                    name: published.name,
                    port: narrow(published.port, u32::from(u16::MAX), "port")?,
                })
            })?;
            Ok(AttemptUpdate::Started { at: Timestamp(started.at_ms), ports })
        }
        Update::Ended(ended) => {
            let remote_job = ended.remote_job();
            let reason = reason::from_proto(required(ended.reason, "ended.reason")?)
                .map_err(|error| error.in_field("ended.reason"))?;
            Ok(bounded(AttemptUpdate::Ended {
                reason,
                started: ended.started_ms.map(Timestamp),
                at: Timestamp(ended.at_ms),
                output: Vec::from(ended.output),
                usage: Usage::new(ended.memory_peak_bytes.unwrap_or(0), ended.cpu_ms.unwrap_or(0))
                    .with_log_lost(ended.log_lost_bytes),
                failure_source: reason::failure_source_from_proto(
                    ended.failure_source,
                    "ended.failure_source",
                )?,
                stopped: ended.stopped,
                progress: ended.progress.map(|progress| progress::from_proto(progress, remote_job)),
            }))
        }
    }
}

/// Truncates the ports, the text and the task output to fit in a report. Otherwise the agent would resend an oversized
/// report forever. The output is cut to one byte over the limit, so that the server can tell that it was too
/// large and say so in the task's result.
pub fn bounded(update: AttemptUpdate) -> AttemptUpdate {
    match update {
        AttemptUpdate::Started { at, mut ports } => {
            ports.truncate(PORTS_MAX);
            AttemptUpdate::Started { at, ports }
        }
        AttemptUpdate::Ended {
            reason,
            started,
            at,
            mut output,
            usage,
            failure_source,
            stopped,
            progress,
        } => {
            output.truncate(OUTPUT_BYTES_MAX + 1);
            let reason = reason.truncate_text(REASON_TEXT_MAX);
            let progress = progress.map(progress::bounded);
            AttemptUpdate::Ended { reason, started, at, output, usage, failure_source, stopped, progress }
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
            let port = |published: &PublishedPort| agent::PublishedPort {
                name: published.name.clone(),
                port: published.port.into(),
            };
            Update::Started(agent::Started { at_ms: at.0, ports: ports.iter().map(port).collect() })
        }
        AttemptUpdate::Ended { reason, started, at, output, usage, failure_source, stopped, progress } => {
            Update::Ended(agent::Ended {
                reason: Some(reason::to_proto(reason)),
                started_ms: started.map(|at| at.0),
                at_ms: at.0,
                output: Bytes::copy_from_slice(output),
                memory_peak_bytes: Some(usage.memory_peak()).filter(|bytes| *bytes > 0),
                cpu_ms: Some(usage.cpu_ms.into()).filter(|ms| *ms > 0),
                log_lost_bytes: usage.log_lost(),
                failure_source: reason::failure_source_to_proto(*failure_source).into(),
                stopped: *stopped,
                progress: progress.as_ref().map(progress::to_proto),
                remote_job: progress::remote_job_to_proto(progress.as_ref()).into(),
            })
        }
    }
}
