//! Checks that a task of the Python SDK has called its function, and that the function has returned.
//!
//! The exit code shows neither: an image's entrypoint can ignore its arguments, and a function can call `os._exit(0)`.

use std::path::Path;
use std::{fs, io};

use berth_shim::TASK_DIR;
use berth_types::model::OUTPUT_BYTES_MAX;

use super::{Launch, Program};

/// The task file in which the SDK describes the call.
const CALL_FILE: &str = ".berth-call/call.json";
/// Starts the line that the SDK's runtime adds to the output when the function has returned.
const RESULT_KEY: &[u8] = b"berth-result";
/// Exists next to the output from the start of the SDK's runtime until the function has returned.
const UNFINISHED_FILE: &str = "unfinished";
/// The file in an attempt's directory that holds the reason for failing if the output has no result.
const NOT_CALLED_FILE: &str = "not-called";

/// Records that an attempt must produce a result, if a program of the user's choice is to start the SDK's runtime.
/// `argv` is what the attempt executes, including any entrypoint.
pub(crate) fn expect_result(launch: &Launch, argv: &[String]) -> io::Result<()> {
    if !launch.params.files.iter().any(|file| file.path == CALL_FILE) {
        return Ok(());
    }
    let (Program::Exec { command } | Program::Container { command, .. }) = &launch.params.program else {
        return Ok(());
    };

    let entrypoint = argv.strip_suffix(command.as_slice()).unwrap_or_default().join(" ");
    let reason = if entrypoint.is_empty() {
        let program = command.first().map_or("", String::as_str);
        format!("`{program:.100}` exited without calling the function; set `command` to a Python interpreter")
    } else {
        format!(
            "the entrypoint `{entrypoint:.100}` exited without calling the function; add `\"entrypoint\": []` to \
             `container`, or end the entrypoint with `exec \"$@\"`"
        )
    };
    fs::write(launch.dir.join(NOT_CALLED_FILE), reason)
}

/// Returns why the attempt in `dir` has failed although it exited with 0, or `None` if it has not.
pub(super) fn failure(dir: &Path, output: &[u8]) -> Option<String> {
    if dir.join(TASK_DIR).join(UNFINISHED_FILE).symlink_metadata().is_ok() {
        return Some("the process exited before its function returned, so it has no result".to_owned());
    }

    // Only the start of a large output is read here, and the result can come later.
    let is_truncated = output.len() > OUTPUT_BYTES_MAX;
    if is_truncated || output.split(|byte| *byte == b'\n').any(is_result) {
        return None;
    }
    fs::read_to_string(dir.join(NOT_CALLED_FILE)).ok()
}

fn is_result(line: &[u8]) -> bool {
    matches!(line.strip_prefix(RESULT_KEY), Some([b'=' | b'<', ..]))
}

#[cfg(test)]
mod tests {
    use berth_types::assignment::{FileSource, LaunchFile};
    use berth_types::fixtures::test_launch;
    use berth_types::id::AttemptHandle;

    use super::*;

    #[test]
    fn function_task_without_a_result_fails_and_names_the_entrypoint() {
        let dir = tempfile::tempdir().unwrap();
        let argv = ["python", "main.py", "python3", "run.py"].map(str::to_owned);
        let mut launch = Launch {
            attempt: AttemptHandle(1),
            name: "a".to_owned(),
            dir: dir.path().to_owned(),
            boot_id: String::new(),
            contact: dir.path().join("contact"),
            params: test_launch(Program::Container { image: "etl".to_owned(), command: argv[2..].to_vec() }),
        };
        expect_result(&launch, &argv).unwrap();
        assert_eq!(failure(dir.path(), b""), None, "an ordinary task needs no result");

        let source = FileSource::Text(String::new());
        launch.params.files.push(LaunchFile { path: CALL_FILE.to_owned(), executable: false, source });
        expect_result(&launch, &argv).unwrap();
        assert!(
            failure(dir.path(), b"rows=1\n").unwrap().starts_with("the entrypoint `python main.py` exited")
        );
        assert_eq!(failure(dir.path(), b"rows=1\nberth-result=null\n"), None);
    }
}
