//! `berth-transfer DIR`: runs the transfer, wait, SQL statements or remote job specified in `DIR`.
//!
//! The agent starts this program for a task, and `berth cp` starts it for an interactive copy. `DIR` holds a
//! JSON document that describes the work, and the connections that it uses. Results go to stderr and, as
//! `key=value` lines, to the file that `BERTH_OUTPUT` names. The exit code of a failure is its error's
//! `Kind`.
//!
//! Four flags select helper modes for credentials instead: `--fetch-token`, `--read-secrets`,
//! `--with-connections` and `--serve-tokens`.

use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::process::{self, ExitCode};
use std::thread;
use std::time::Duration;

use berth_transfer::access::{sdks, secret_stores};
use berth_transfer::copy::{Plan, Summary};
use berth_transfer::error::{Error, Kind};
use berth_transfer::modes::backup::{Families, Generation, Trailer};
use berth_transfer::modes::{Outcome, run};
use berth_transfer::remote_job::{Finished, RemoteJob};
use berth_transfer::report::Totals;
use berth_transfer::spec::{TransferSpec, inherited, read_document};
use berth_transfer::sql::{Applied, Script};
use berth_transfer::store::{Entries, Entry};
use berth_transfer::task::{self, progress, shutdown};
use berth_transfer::wait::Wait;
use berth_transfer_spec::document::{self, Document};
use berth_transfer_spec::secrets;
use serde_json::json;

/// Environment variable that names the task's output file.
const OUTPUT: &str = "BERTH_OUTPUT";

/// Tells this process to delete the spec directory when it exits. `berth cp` passes it after the directory
/// argument. It is a flag because tasks and their commands would inherit an environment variable.
const DELETE_SPEC_FLAG: &str = "--delete-spec";
/// Makes this process obtain a token for a node identity. The agent passes it instead of a directory.
const FETCH_TOKEN_FLAG: &str = "--fetch-token";
/// Makes this process read secrets from another store. The agent passes it instead of a directory.
const READ_SECRETS_FLAG: &str = "--read-secrets";
/// Followed by a directory of connections and a command, makes this process execute that command with their credentials.
const WITH_CONNECTIONS_FLAG: &str = "--with-connections";
/// The message that explains why repeating a `rows.mode: append` transfer adds no rows.
const ALREADY_APPENDED: &str = "this run already appended its rows";
/// Number of warnings that the `warnings` output quotes. The log has more.
const WARNINGS_IN_OUTPUT: usize = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time allowed for an interactive transfer (`berth cp`) to stop after shutdown is requested.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Deletes a directory on drop.
struct DirGuard<'a>(&'a Path);

impl Drop for DirGuard<'_> {
    fn drop(&mut self) {
        // The directory holds credentials, so the user must know if it stays.
        if let Err(error) = fs::remove_dir_all(self.0)
            && error.kind() != io::ErrorKind::NotFound
        {
            log(&format!("cannot delete {}: {error}", self.0.display()));
        }
    }
}

fn main() -> ExitCode {
    // Handle these modes before the signal handler is installed. That changes the signal mask, which the
    // task's command would inherit.
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    let failure = match arguments.as_slice() {
        [flag, dir, command @ ..] if flag == WITH_CONNECTIONS_FLAG => sdks::exec(dir.as_ref(), command).err(),
        [flag] if flag == READ_SECRETS_FLAG => match read_secrets() {
            Ok(()) => return ExitCode::SUCCESS,
            Err(error) => Some(Error::from_disk("read secrets", &error)),
        },
        [flag, dir] if flag == sdks::SERVE_FLAG => match sdks::serve(dir.as_ref()) {
            Ok(()) => return ExitCode::SUCCESS,
            Err(error) => Some(error),
        },
        _ => None,
    };
    if let Some(error) = failure {
        log(&error.message);
        return ExitCode::from(error.kind as u8);
    }

    if let Err(error) = shutdown::install_signal_handler() {
        log(&format!("cannot install the signal handler: {error}"));
        return ExitCode::from(Kind::Unavailable as u8);
    }
    let Some(dir) = std::env::args_os().nth(1) else {
        log("usage: berth-transfer DIR, where DIR contains a transfer spec; `berth cp FROM TO` creates one");
        return ExitCode::from(Kind::Invalid as u8);
    };
    if dir == FETCH_TOKEN_FLAG {
        return fetch_token();
    }
    if let Err(message) = berth_logging::init_from_env() {
        log(&message);
        return ExitCode::from(Kind::Invalid as u8);
    }

    let dir = Path::new(&dir);
    let is_interactive = arguments.get(1).is_some_and(|flag| flag == DELETE_SPEC_FLAG);
    // `berth cp` created the directory for this process only. Clean it up even if `berth cp` is killed.
    let _dir_guard = if is_interactive { Some(DirGuard(dir)) } else { None };
    if is_interactive {
        shutdown::stop_on_parent_exit();

        // Enforce the timeout here, because there is no supervisor to kill this process if a service hangs.
        let path = dir.to_owned();
        thread::spawn(move || {
            wait_for_shutdown_timeout();
            drop(DirGuard(&path));
            process::exit(Kind::Stopped as i32)
        });
    }

    run_task(dir, is_interactive)
}

/// Runs the task that is specified in `dir`, and reports how it ended.
fn run_task(dir: &Path, is_interactive: bool) -> ExitCode {
    let document = read_document(dir).and_then(|document| inherited::load(dir).map(|()| document));
    let result = document.and_then(|document| match document {
        Document::Transfer(task) => copy(task, dir),
        Document::Wait(task) => wait(task, dir),
        Document::Sql(task) => run_sql(task, dir),
        Document::Remote(task) => run_remote_job(task, dir),
    });

    let (code, final_status, hint) = match result {
        Ok(final_status) => (ExitCode::SUCCESS, final_status, ""),
        Err(error) => {
            let hint = task::sandbox_hint(dir, &error).unwrap_or_default();
            log(&format!("{error}{hint}"));
            (ExitCode::from(error.kind as u8), error.message, hint)
        }
    };

    // An interactive user has already seen the message on stderr.
    if !is_interactive {
        progress::final_status(&final_status, hint);
    }
    code
}

/// Returns once shutdown has been requested and the time allowed for it has passed.
fn wait_for_shutdown_timeout() {
    while !shutdown::is_requested() {
        thread::sleep(POLL_INTERVAL);
    }
    thread::sleep(SHUTDOWN_TIMEOUT);
}

/// Reads an identity's settings from stdin, and prints a token for it as one line of JSON.
fn fetch_token() -> ExitCode {
    let printed = io::read_to_string(io::stdin())
        .map_err(|error| Error::from_disk("read the identity", &error))
        .and_then(|text| berth_transfer::access::fetch_token(&text))
        .and_then(|token| {
            writeln!(io::stdout(), "{token}").map_err(|error| Error::from_disk("print the token", &error))
        });
    match printed {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log(&error.message);
            ExitCode::from(error.kind as u8)
        }
    }
}

/// Reads a request and the node's address rules from stdin, and prints the answers, all as JSON.
fn read_secrets() -> io::Result<()> {
    secret_stores::drop_privileges()?;
    // The parser's message could quote a credential.
    let (request, rules) =
        serde_json::from_reader(io::stdin().lock()).map_err(|_| io::ErrorKind::InvalidData)?;
    let answers = serde_json::to_string(&secret_stores::read(&request, rules))?;
    writeln!(io::stdout(), "{answers}")
}

/// Waits until the conditions are met. Like the other modes, returns a one-line summary
/// for the user.
fn wait(task: document::Wait, dir: &Path) -> Result<String, Error> {
    let mut wait = Wait::new(task)?;
    let missing = wait.run(dir, progress::note)?;
    if !wait.outputs().is_empty() {
        write_outputs(wait.outputs());
    }
    Ok(match missing {
        Some(missing) => format!("continuing anyway: {missing}"),
        None => wait.summary(),
    })
}

fn run_sql(task: document::Sql, dir: &Path) -> Result<String, Error> {
    let Applied { summary, outputs } = Script::new(task).run(dir, log)?;
    log(&summary);
    write_outputs(&outputs);
    Ok(summary)
}

/// Runs a remote job and waits for it.
fn run_remote_job(task: document::Remote, dir: &Path) -> Result<String, Error> {
    let Finished { id, state } = RemoteJob::new(task, dir)?.run()?;
    let result = format!("job {id} finished: {state}");
    log(&result);
    // A line break in the service's response would add further outputs.
    let id = id.replace(['\n', '\r'], " ");
    write_outputs(&format!("id={id}\nstate={state}\n"));
    Ok(result)
}

/// Runs a transfer and reports the result.
fn copy(task: document::Transfer, dir: &Path) -> Result<String, Error> {
    let spec = TransferSpec::new(task, dir)?;
    let outcome = run(&spec);
    let totals = spec.report.totals();
    publish_warnings(&totals);

    let message = match outcome? {
        Outcome::Copied(summary) => {
            log(&(full_summary(&summary) + &totals.counts()));
            publish_summary(&summary);

            let first = totals.messages.first().map(|first| format!(" ({first})")).unwrap_or_default();
            return Ok(short_summary(&summary) + &totals.counts() + &first);
        }
        Outcome::Planned(plan) => describe_plan(&plan)?,
        Outcome::PlannedRows(rows) => format!("{rows} rows would be read"),
        Outcome::Listed(files) => return list(files).map(file_count),
        Outcome::Generations(generations) => {
            list_generations(&generations).map_err(|error| Error::from_disk("write the listing", &error))?;
            return Ok(format!("{} generations", generations.len()));
        }
        Outcome::VerifiedRows(rows) => format!("verified: {rows} rows"),
        Outcome::Verified(verification) => {
            write_outputs(&format!("files={}\nbytes={}\n", verification.files, verification.bytes));
            format!("verified: {}, {} bytes", file_count(verification.files), verification.bytes)
        }
    };

    let message = message + &totals.counts();
    log(&message);
    Ok(message)
}

/// Writes the figures of a finished transfer to the task's outputs.
fn publish_summary(summary: &Summary) {
    let Summary { files, bytes, copied, deleted, rejected_rows, .. } = summary;
    let mut outputs = format!("files={files}\nbytes={bytes}\ncopied={copied}\ndeleted={deleted}\n");

    if let Some(rows) = summary.rows {
        outputs.push_str(&format!("rows={rows}\nbad={rejected_rows}\n"));
    }
    if let Some(data_version) = &summary.data_version {
        outputs.push_str(&format!("data_version={data_version}\n"));
    }
    if let Some(name) = &summary.generation {
        outputs.push_str(&format!("generation={name}\n"));
    }
    write_outputs(&outputs);
}

/// Writes what was skipped or altered to the log and the outputs, whether or not the transfer succeeded.
fn publish_warnings(totals: &Totals) {
    for message in totals.first_messages(usize::MAX) {
        log(&format!("warning: {message}"));
    }

    let Totals { skipped, altered, .. } = totals;
    let warnings = totals.first_messages(WARNINGS_IN_OUTPUT).join(" | ");
    write_outputs(&format!("skipped={skipped}\naltered={altered}\nwarnings={warnings}\n"));
}

/// Prints the files that would be copied and deleted, and returns a summary.
fn describe_plan(plan: &Plan) -> Result<String, Error> {
    let Plan { files, missing, bytes, surplus, rejection, lines, rate } = plan;
    lines.iter().for_each(|line| log(line));

    let copied = format!("{missing} of {files} files ({bytes} bytes) would be copied");
    if let Some(message) = rejection {
        let message =
            format!("{copied}, and then the transfer would fail: {message}, so nothing would be deleted");
        return Err(Error::new(Kind::Conflict, message));
    }

    let message = format!("{copied}, and {surplus} would be deleted at the destination");
    Ok(match rate {
        Some(rate) => {
            let seconds = bytes / rate + 1;
            let mib_per_s = rate >> 20;
            format!(
                "{message}\nthe source can be read at {mib_per_s} MiB/s, so the transfer would take at least \
            {seconds} s"
            )
        }
        None => message,
    })
}

/// Prints one JSON line per file, and returns the number of files.
fn list(files: Entries<'_>) -> Result<u64, Error> {
    let failed = |error| Error::from_disk("write the listing", &error);
    let mut out = BufWriter::new(io::stdout().lock());
    let mut count = 0;
    for file in files {
        let Entry { path, size, modified, .. } = file?;
        let modified_ms = modified.map(jiff::Timestamp::as_millisecond);
        writeln!(out, "{}", json!({ "path": path, "size": size, "modified_ms": modified_ms }))
            .map_err(failed)?;
        count += 1;
    }
    out.flush().map_err(failed)?;
    Ok(count)
}

/// Prints one JSON line per backup generation.
fn list_generations(generations: &[Generation]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    generations.iter().try_for_each(|generation| {
        let Generation { name, trailer, is_damaged, .. } = generation;
        let Trailer { time_ms, files, bytes, complete, series, trial, .. } = trailer;
        let line = json!({
            "name": name,
            "time_ms": time_ms,
            "files": files,
            "bytes": bytes,
            "complete": *complete && !is_damaged,
            "damaged": is_damaged,
            "series": series,
            "full_series": Families(generations).name_of(generation),
            "trial": trial,
        });
        writeln!(out, "{line}")
    })
}

/// Formats the full summary of a transfer for its log.
fn full_summary(summary: &Summary) -> String {
    let Summary { files, bytes, copied, rows, is_repeated, is_verified, .. } = summary;
    let message = match rows {
        _ if *is_repeated => format!("complete: {ALREADY_APPENDED}, so none were added"),
        Some(rows) => format!("complete: {rows} rows written, {bytes} bytes read"),
        None => format!("complete: {}, {bytes} bytes, {copied} copied by this attempt", file_count(*files)),
    };
    message + &summary_suffix(summary) + if *is_verified { ", and read back" } else { "" }
}

/// Formats the short summary that is shown with the task's result.
fn short_summary(summary: &Summary) -> String {
    let Summary { files, copied, deleted, rows, is_repeated, .. } = *summary;
    let message = match rows {
        _ if is_repeated => ALREADY_APPENDED.to_owned(),
        Some(rows) => format!("{rows} rows"),
        None if files == 0 => "nothing to copy".to_owned(),
        None if copied == 0 && deleted == 0 => "already up to date".to_owned(),
        None if copied < files => format!("{copied} of {files} files were new"),
        None => file_count(files),
    };
    message + &summary_suffix(summary)
}

/// Names the backup generation, and counts the deleted files or generations, or the splits that were read.
fn summary_suffix(summary: &Summary) -> String {
    let mut suffix = String::new();
    if let Some(name) = &summary.generation {
        suffix.push_str(&format!(", generation {name}"));
    }
    if summary.deleted > 0 {
        suffix.push_str(&format!(", {} deleted", summary.deleted));
    }
    if let Some(count) = summary.splits_read {
        suffix.push_str(&format!(", {count} splits read by this attempt"));
    }
    suffix
}

fn file_count(files: u64) -> String {
    if files == 1 { "1 file".to_owned() } else { format!("{files} files") }
}

fn log(text: &str) {
    // There is nowhere to report a failure to write to stderr.
    let _ = writeln!(io::stderr(), "{}", secrets::redact(text));
}

/// Appends `key=value` lines to the task's outputs.
fn write_outputs(values: &str) {
    let Some(path) = std::env::var_os(OUTPUT) else { return };
    let written = OpenOptions::new().create(true).append(true).open(path);
    if let Err(error) = written.and_then(|mut file| file.write_all(values.as_bytes())) {
        log(&format!("cannot write outputs: {error}"));
    }
}
