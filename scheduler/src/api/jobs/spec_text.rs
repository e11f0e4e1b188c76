//! Parses spec text for clients in other languages, so that there is only one parser (`docs/adr/0037`).

use std::sync::{Mutex, PoisonError};

use berth_proto::convert::job_spec;
use berth_proto::v1::{self};
use berth_spec::{Diagnostic, Severity};
use tonic::Status;

use crate::api::invalid;

/// Maximum length of the spec's file name, which the report repeats in each diagnostic.
const NAME_BYTES_MAX: usize = 4_096;

/// Texts above this size are parsed one at a time.
const LARGE_BYTES: usize = 64 << 10;

pub(in crate::api) fn parse(
    parsing: &Mutex<()>,
    request: v1::ParseRequest,
) -> Result<v1::ParseReply, Status> {
    if request.name.len() > NAME_BYTES_MAX {
        return Err(invalid("name", "must be at most 4,096 bytes"));
    }
    // A waiting request occupies one of its tenant's few threads, so no tenant can make this queue long.
    let _turn =
        (request.text.len() > LARGE_BYTES).then(|| parsing.lock().unwrap_or_else(PoisonError::into_inner));
    Ok(reply(request))
}

fn reply(request: v1::ParseRequest) -> v1::ParseReply {
    let (spec, report) = match berth_spec::parse(request.text.as_bytes(), &request.name) {
        Ok(mut parsed) => {
            if !parsed.has_field("tenant") && !request.tenant.is_empty() {
                parsed.job.tenant = request.tenant;
            }
            (Some(job_spec::to_proto(&parsed.job)), parsed.report([]))
        }
        Err(report) => (None, report),
    };
    v1::ParseReply {
        spec,
        report: if report.diagnostics.is_empty() { String::new() } else { report.render(false) },
        violations: report.diagnostics.into_iter().map(violation).collect(),
    }
}

fn violation(found: Diagnostic) -> v1::FieldViolation {
    let severity = match found.severity {
        Severity::Error => v1::Severity::Error,
        Severity::Warning => v1::Severity::Warning,
    };
    v1::FieldViolation {
        path: found.path,
        code: found.code.to_string(),
        message: found.message,
        help: found.help.unwrap_or_default(),
        severity: severity.into(),
    }
}
