//! Checks that a task of the Python SDK has called its function, and that the function has returned.
//!
//! The exit code shows neither: an image's entrypoint can ignore its arguments, and a function can call `os._exit(0)`.

use std::path::Path;
use std::{fs, io};

use berth_shim::TASK_DIR;
use berth_shim::fault::if_available;

use super::{Launch, Program};

/// The task file in which the SDK describes the call.
const CALL_FILE: &str = ".berth-call/call.json";
/// Exists next to the output from the start of the SDK's runtime until the function has returned.
const UNFINISHED_FILE: &str = "unfinished";
/// The name that the runtime then gives to that file.
const FINISHED_FILE: &str = "finished";
/// The file in an attempt's directory that holds the reason for failing if neither of them exists.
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
pub(super) fn failure(dir: &Path) -> io::Result<Option<String>> {
    let look_up = |name| if_available(dir.join(TASK_DIR).join(name).symlink_metadata());
    if look_up(UNFINISHED_FILE)?.is_some() {
        return Ok(Some("the process exited before its function returned, so it has no result".to_owned()));
    }

    if look_up(FINISHED_FILE)?.is_some() {
        return Ok(None);
    }
    berth_durable::if_exists(fs::read_to_string(dir.join(NOT_CALLED_FILE)))
}

#[cfg(test)]
mod tests {
    use berth_types::assignment::{FileSource, LaunchFile};
    use berth_types::fixtures::test_launch;
    use berth_types::id::AttemptHandle;

    use super::*;

    #[test]
    fn unreadable_marker_is_not_a_success() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(NOT_CALLED_FILE)).unwrap();

        assert!(failure(dir.path()).is_err());
    }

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
            restarts: 0,
            params: test_launch(Program::Container { image: "etl".to_owned(), command: argv[2..].to_vec() }),
        };
        expect_result(&launch, &argv).unwrap();
        assert_eq!(failure(dir.path()).unwrap(), None, "an ordinary task needs no result");

        let source = FileSource::Text(String::new());
        launch.params.files.push(LaunchFile { path: CALL_FILE.to_owned(), executable: false, source });
        expect_result(&launch, &argv).unwrap();
        assert!(failure(dir.path()).unwrap().unwrap().starts_with("the entrypoint `python main.py` exited"));

        fs::create_dir_all(dir.path().join(TASK_DIR).join(FINISHED_FILE)).unwrap();
        assert_eq!(failure(dir.path()).unwrap(), None);
    }
}
