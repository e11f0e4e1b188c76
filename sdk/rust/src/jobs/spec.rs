//! Parses job specs, and validates them against a cluster without changing it.

use std::path::Path;

use berth_proto::convert;
use berth_proto::v1::ValidateRequest;
use berth_proto::v1::jobs_client::JobsClient;
use berth_types::job_spec::JobSpec;

use crate::client::{Client, call};
use crate::error::{Error, Violation};

/// The variable for the directory of the spec's own file.
const SPEC_DIR: &str = "${spec.dir}";

/// Reads a spec from YAML or JSON. Messages use `name` for the text; it is usually the name of a file.
///
/// # Errors
/// [`Error::Spec`] with every mistake at its line and column.
pub fn parse_spec(name: &str, text: &str) -> Result<JobSpec, Error> {
    match berth_spec::parse(text.as_bytes(), name) {
        Ok(parsed) => Ok(parsed.job),
        Err(report) => Err(Error::Spec(Box::new(report))),
    }
}

/// Replaces every `${spec.dir}` in a spec's text by `dir`, an absolute path. So a job can name files in the
/// directory of its spec, if the nodes see the same path as the machine that submits. `$${spec.dir}` is not
/// changed. Lines keep their numbers, and columns before the first replacement in a line keep theirs.
///
/// # Errors
/// [`Error::Invalid`] when the text uses the variable, but `dir` has characters that are not allowed in a
/// spec.
pub fn with_spec_dir(text: Vec<u8>, dir: &Path) -> Result<Vec<u8>, Error> {
    let Ok(plain) = str::from_utf8(&text) else { return Ok(text) };
    if !plain.contains(SPEC_DIR) {
        return Ok(text);
    }
    let path = dir.to_str().filter(|path| dir.is_absolute() && path.chars().all(may_stand_in_a_spec));
    let Some(path) = path else {
        let message = format!(
            "`{SPEC_DIR}` cannot be replaced by {dir:?}: only letters, digits, spaces and ./_-+=@~ may stand in such a path"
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

/// Allows only characters without a special meaning in YAML and in the variables of specs.
fn may_stand_in_a_spec(c: char) -> bool {
    c.is_alphanumeric() || " ./_-+=@~".contains(c)
}

/// The result of checking a spec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Validation {
    /// All errors and warnings. A spec without errors would be accepted.
    pub violations: Vec<Violation>,
    /// Whether the spec differs from the registered one.
    pub changes: bool,
}

/// Checks the size of a spec without a server. Returns the mistake if the cluster would not store the spec;
/// `None` if the size is allowed.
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
    /// Checks a spec as [`Client::submit`] does, but changes nothing.
    pub async fn validate(&self, spec: &JobSpec) -> Result<Validation, Error> {
        let request =
            ValidateRequest { spec: Some(convert::job_spec::to_proto(spec)), stale_ok: self.stale_ok() };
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
    fn the_directory_of_the_spec_is_put_in_place_unless_escaped() {
        let text = "a: ${spec.dir}/x\nb: $${spec.dir}\nc: \"${run.dir} ${spec.dir}\"";
        let wanted = "a: /srv/j/x\nb: $${spec.dir}\nc: \"${run.dir} /srv/j\"";
        assert_eq!(replaced(text, "/srv/j").unwrap(), wanted);
    }

    #[test]
    fn a_directory_that_would_change_the_meaning_of_the_text_is_refused() {
        for dir in ["/a\"b", "/a: b", "/a${run.id}", "/a\nb", "relative"] {
            assert!(replaced("x: ${spec.dir}", dir).is_err(), "{dir}");
            assert!(replaced("x: y", dir).is_ok(), "{dir}");
        }
    }
}
