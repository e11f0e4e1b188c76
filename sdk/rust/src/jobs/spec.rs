//! Parses job specs, and validates them against a cluster without changing it.

use std::path::Path;

use berth_proto::convert;
use berth_proto::v1::ValidateRequest;
use berth_proto::v1::jobs_client::JobsClient;
use berth_types::job_spec::{JobSpec, JobTriggers};

use crate::client::{Client, call};
use crate::error::{Error, Violation};

/// The variable that expands to the directory of the spec file.
const SPEC_DIR: &str = "${spec.dir}";

/// Parses a YAML or JSON spec. `name` identifies it in messages, and is usually a file name.
///
/// # Errors
/// Returns [`Error::Spec`] if the spec is invalid, with the line and column of every error.
pub fn parse_spec(name: &str, text: &str) -> Result<JobSpec, Error> {
    match berth_spec::parse(text.as_bytes(), name) {
        Ok(parsed) => Ok(parsed.job),
        Err(report) => Err(Error::Spec(Box::new(report))),
    }
}

/// Replaces every `${spec.dir}` in a spec with the absolute path `dir`. This lets a job reference files next
/// to its spec, provided that the nodes see the same path as the submitting host. The escaped form
/// `$${spec.dir}` is left unchanged. Line numbers are preserved, as are the columns before a line's first
/// replacement.
///
/// # Errors
/// Returns [`Error::Invalid`] if the spec uses the variable and `dir` contains unsupported characters.
pub fn with_spec_dir(text: Vec<u8>, dir: &Path) -> Result<Vec<u8>, Error> {
    let Ok(plain) = str::from_utf8(&text) else { return Ok(text) };
    if !plain.contains(SPEC_DIR) {
        return Ok(text);
    }
    let path = dir.to_str().filter(|path| dir.is_absolute() && path.chars().all(is_safe_path_char));
    let Some(path) = path else {
        let message = format!(
            "cannot expand `{SPEC_DIR}` to {dir:?}: the path may contain only letters, digits, \
             spaces and ./_-+=@~"
        );
        return Err(Error::Invalid { message, violations: Vec::new() });
    };
    let mut replaced = String::with_capacity(plain.len());
    let mut rest = plain;
    while let Some(at) = rest.find(SPEC_DIR) {
        let escaped = rest[..at].ends_with('$');
        replaced.push_str(&rest[..at]);
        replaced.push_str(if escaped { SPEC_DIR } else { path });
        rest = &rest[at + SPEC_DIR.len()..];
    }
    replaced.push_str(rest);
    Ok(replaced.into_bytes())
}

/// Returns true for characters that have no special meaning in YAML or in templates.
fn is_safe_path_char(c: char) -> bool {
    c.is_alphanumeric() || " ./_-+=@~".contains(c)
}

/// The result of validating a spec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Validation {
    /// All errors and warnings. A spec without errors would be accepted.
    pub violations: Vec<Violation>,
    /// True if the spec differs from the registered one.
    pub changes: bool,
}

/// Checks a spec's size locally. Returns a violation if the cluster would reject it as too large.
pub fn too_large(spec: &JobSpec) -> Option<Violation> {
    let error = convert::job_spec::check_size(spec).err()?;
    Some(Violation {
        path: String::new(),
        code: error.code().to_string(),
        message: error.to_string(),
        help: Some(error.help().to_owned()),
        warning: false,
    })
}

impl Client {
    /// Validates a spec as [`Client::submit`] would, without changing anything.
    pub async fn validate(&self, spec: &JobSpec) -> Result<Validation, Error> {
        self.validate_in_batch(spec, &[]).await
    }

    /// Like [`Client::validate`], but the warnings about dependencies assume that the jobs in `batch`, which belong to
    /// the same tenant, have been applied. Only the first 256 KiB of triggers are considered.
    pub async fn validate_in_batch(
        &self,
        spec: &JobSpec,
        batch: &[JobTriggers],
    ) -> Result<Validation, Error> {
        let request = ValidateRequest {
            spec: Some(convert::job_spec::to_proto(spec)),
            stale_ok: self.stale_ok(),
            batch: convert::job_spec::batch_to_proto(batch),
        };
        let reply = self.read(call!(JobsClient::validate, request)).await?;
        let violations = reply.violations.into_iter().map(Violation::from).collect();
        Ok(Validation { violations, changes: reply.changes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replaced(text: &str, dir: &str) -> Result<String, Error> {
        with_spec_dir(text.into(), Path::new(dir)).map(|text| String::from_utf8(text).unwrap())
    }

    #[test]
    fn expands_spec_dir_unless_escaped() {
        let text = "a: ${spec.dir}/x\nb: $${spec.dir}\nc: \"${run.dir} ${spec.dir}\"";
        let expected = "a: /srv/j/x\nb: $${spec.dir}\nc: \"${run.dir} /srv/j\"";
        assert_eq!(replaced(text, "/srv/j").unwrap(), expected);
    }

    #[test]
    fn rejects_unsafe_directories() {
        for dir in ["/a\"b", "/a: b", "/a${run.id}", "/a\nb", "relative"] {
            assert!(replaced("x: ${spec.dir}", dir).is_err(), "{dir}");
            assert!(replaced("x: y", dir).is_ok(), "{dir}");
        }
    }
}
