//! Expands `${spec.dir}` in the text of a spec.

use std::path::Path;

use berth_client::Error;

/// The variable that expands to the directory of the spec file.
const SPEC_DIR: &str = "${spec.dir}";

/// Replaces every `${spec.dir}` in a spec with the absolute path `dir`. This lets a job reference files next
/// to its spec, provided that the nodes see the same path as the submitting host. The escaped form
/// `$${spec.dir}` is left unchanged. Line numbers are preserved, as are the columns before a line's first
/// replacement.
///
/// # Errors
/// Returns [`Error::Invalid`] if the spec uses the variable and `dir` contains unsupported characters.
pub(crate) fn with_spec_dir(text: Vec<u8>, dir: &Path) -> Result<Vec<u8>, Error> {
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
    while let Some((before, after)) = rest.split_once(SPEC_DIR) {
        let is_escaped = before.ends_with('$');
        replaced.push_str(before);
        replaced.push_str(if is_escaped { SPEC_DIR } else { path });
        rest = after;
    }
    replaced.push_str(rest);
    Ok(replaced.into_bytes())
}

/// Returns true for characters that have no special meaning in YAML or in templates.
fn is_safe_path_char(c: char) -> bool {
    c.is_alphanumeric() || " ./_-+=@~".contains(c)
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
