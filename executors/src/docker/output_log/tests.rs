//! Tests that a container's output is copied exactly once, although Docker replays it after a reconnect.
//!
//! Calling `log` again for the same directory stands for a restart of the agent.

use berth_shim::log::{Chunk, Reader, UNKNOWN_GAP};

use super::*;

fn log(dir: &Path) -> OutputLog {
    OutputLog::resume(dir, LogSizes::default())
}

fn stdout_message(second: u32, text: &str) -> LogOutput {
    LogOutput::StdOut { message: format!("2026-01-02T03:04:{second:02}.000000001Z {text}").into() }
}

/// Prepares the log for a replay, as for a new connection to the engine.
fn rewind(log: &mut OutputLog) {
    log.streams.iter_mut().for_each(StreamState::rewind);
}

fn written(dir: &Path) -> String {
    let mut buffer = [0; 1024];
    match Reader::new(dir, Stream::Stdout, 0).read(&mut buffer).unwrap() {
        Chunk::Data { bytes, .. } => String::from_utf8_lossy(&buffer[..bytes]).into_owned(),
        other => panic!("{other:?}"),
    }
}

/// Log messages for the engine to replay. Two of them share a timestamp, as the parts of a long line do.
fn messages() -> Vec<LogOutput> {
    [(1, "a\n"), (2, "b"), (2, "c\n"), (3, "d\n")].map(|(second, text)| stdout_message(second, text)).into()
}

#[test]
fn replayed_log_is_written_once() {
    let home = tempfile::tempdir().unwrap();

    // The first agent stops after `cut` messages, and the second receives all four twice.
    for cut in 0..=4 {
        let dir = home.path().join(cut.to_string());
        let mut first = log(&dir);
        rewind(&mut first);
        messages().into_iter().take(cut).for_each(|message| first.append(message));
        drop(first);
        let mut second = log(&dir);
        for _ in 0..2 {
            rewind(&mut second);
            messages().into_iter().for_each(|message| second.append(message));
        }
        assert_eq!(written(&dir), "a\nbc\nd\n", "{cut}");
    }
}

#[test]
fn log_that_was_unreadable_at_first_continues_at_its_end() {
    let home = tempfile::tempdir().unwrap();
    log(home.path()).append(stdout_message(1, "a\n"));

    // A directory in place of the index makes the log unreadable.
    let index = home.path().join(LOG_DIR).join("stdout.0.idx");
    let moved = home.path().join("index");
    fs::rename(&index, &moved).unwrap();
    fs::create_dir(&index).unwrap();

    let mut resumed = log(home.path());
    assert_eq!(resumed.ends().stdout, None);
    assert!(log(home.path()).begin_container().is_err());

    fs::remove_dir(&index).unwrap();
    fs::rename(&moved, &index).unwrap();
    resumed.find_ends().unwrap();
    messages().into_iter().for_each(|message| resumed.append(message));
    assert_eq!(fs::read_to_string(home.path().join(LOG_DIR).join("stdout.1")).unwrap(), "bc\nd\n");
    assert_eq!(resumed.ends().stdout, Some(7));
}

#[test]
fn replayed_progress_is_counted_once() {
    let home = tempfile::tempdir().unwrap();
    let mut first = log(home.path());
    rewind(&mut first);
    first.append(stdout_message(1, "::berth progress 1/2::\n"));
    rewind(&mut first);
    first.append(stdout_message(1, "::berth progress 1/2::\n"));
    first.append(stdout_message(2, "::berth progress 2/2 done::\n"));
    first.progress.save(home.path(), true);
    let found = berth_shim::progress::Progress::load(home.path()).unwrap().unwrap();
    assert_eq!((found.done, found.total, found.note.as_str()), (2, Some(2), "done"));
}

#[test]
fn resumes_from_replay_starting_at_cursor() {
    let home = tempfile::tempdir().unwrap();
    let mut first = log(home.path());
    rewind(&mut first);
    messages().into_iter().take(3).for_each(|message| first.append(message));
    first.save();
    drop(first);
    let mut second = log(home.path());
    rewind(&mut second);
    messages().into_iter().skip(1).for_each(|message| second.append(message));
    assert_eq!(written(home.path()), "a\nbc\nd\n");
}

#[test]
fn rotated_messages_become_gap_and_new_ones_survive() {
    let home = tempfile::tempdir().unwrap();
    let mut first = log(home.path());
    rewind(&mut first);
    messages().into_iter().take(3).for_each(|message| first.append(message));
    first.save();
    drop(first);
    let mut second = log(home.path());
    rewind(&mut second);

    // The replay begins after the saved position, so the engine may have dropped messages in between.
    second.append(stdout_message(9, "z\n"));
    second.append(stdout_message(10, "y\n"));
    assert_eq!(second.lost(), UNKNOWN_GAP, "the size of the gap is unknown");
    let mut reader = Reader::new(home.path(), Stream::Stdout, 0);
    let mut buffer = [0; 1024];
    assert_eq!(reader.read(&mut buffer).unwrap(), Chunk::Data { offset: 0, bytes: 5, written_ms: None });
    assert_eq!(reader.read(&mut buffer).unwrap(), Chunk::Gap { bytes: UNKNOWN_GAP });

    // The offset is that of the five earlier bytes, plus one byte that stands for the gap.
    assert_eq!(reader.read(&mut buffer).unwrap(), Chunk::Data { offset: 6, bytes: 4, written_ms: None });
    assert_eq!(&buffer[..4], b"z\ny\n");
}

#[test]
fn backward_clock_step_loses_nothing() {
    let home = tempfile::tempdir().unwrap();
    let mut log = log(home.path());
    rewind(&mut log);
    log.append(stdout_message(5, "a\n"));
    log.append(stdout_message(2, "b\n"));
    log.append(stdout_message(6, "c\n"));
    assert_eq!(written(home.path()), "a\nb\nc\n");
}

#[test]
fn undelivered_tail_becomes_gap() {
    let home = tempfile::tempdir().unwrap();
    let mut log = log(home.path());
    rewind(&mut log);
    log.append(stdout_message(1, "a\n"));
    assert_eq!(log.ends(), LogEnds { stdout: Some(2), stderr: Some(0) });
    log.mark_truncated();
    assert_eq!(log.ends(), LogEnds { stdout: Some(2 + UNKNOWN_GAP), stderr: Some(UNKNOWN_GAP) });
    assert_eq!(log.lost(), 2 * UNKNOWN_GAP);
}

#[test]
fn secret_across_messages_is_masked_whenever_the_agent_restarts() {
    let messages = || {
        let texts = [(1, "a\n"), (2, "pw: sw"), (3, "or"), (4, "d"), (4, "fish\n"), (5, "swan\n")];
        texts.map(|(second, text)| stdout_message(second, text)).into_iter()
    };
    let masking_log = |dir: &Path| {
        let mut log = log(dir);
        log.mask(Matcher::new(["swordfish"]));
        log
    };

    for cut in 0..=6 {
        let home = tempfile::tempdir().unwrap();
        let mut first = masking_log(home.path());
        for _ in 0..2 {
            rewind(&mut first);
            messages().take(cut).for_each(|message| first.append(message));
        }
        first.save();
        drop(first);

        let mut second = masking_log(home.path());
        messages().for_each(|message| second.append(message));
        assert_eq!(written(home.path()), "a\npw: *********\nswan\n", "{cut}");
    }
}
