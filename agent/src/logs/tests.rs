//! Tests of streaming a task's log from its node on request.
//!
//! `open(n)` requests stdout with a flow-control *credit* of `n` bytes, beyond which nothing is sent.
//! `located(dir, finished)` describes the attempt. `LogServer::open` returns `None` if it accepts a request.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::Path;

use berth_proto::agent::log_open::From;
use berth_proto::agent::{LogEnd, LogGap};
use berth_proto::v1::LogStream;
use berth_types::job_spec::ExecutorKind;

use super::*;

/// An arbitrary request ID.
const ID: u64 = 9;

/// Writes a segment in the shim's format: the data, and an index that starts with the segment's base offset.
pub(crate) fn segment(dir: &Path, stream: &str, number: u64, base: u64, bytes: &[u8]) {
    let log = dir.join("log");
    fs::create_dir_all(&log).unwrap();
    fs::write(log.join(format!("{stream}.{number}")), bytes).unwrap();
    let mut index = base.to_le_bytes().to_vec();

    // The entry's timestamp, which is arbitrary.
    index.extend(7u64.to_le_bytes());
    fs::write(log.join(format!("{stream}.{number}.idx")), index).unwrap();
}

pub(crate) fn append(dir: &Path, bytes: &[u8]) {
    let path = dir.join("log/stdout.0");
    OpenOptions::new().append(true).open(path).unwrap().write_all(bytes).unwrap();
}

/// Returns a server that allows two requests at a time.
fn server() -> LogServer {
    LogServer::new(2)
}

pub(crate) fn located(dir: &Path, finished: bool) -> AttemptLocation {
    AttemptLocation {
        name: "a".to_owned(),
        tenant: "t".to_owned(),
        dir: dir.to_owned(),
        kind: ExecutorKind::Exec,
        finished,
        may_restart: false,
    }
}

fn open(credit: u64) -> LogOpen {
    LogOpen { attempt: 1, stream: LogStream::Stdout.into(), credit_bytes: credit, ..LogOpen::default() }
}

/// Returns all frames that can be sent without more credit.
fn drain(server: &mut LogServer, now: BootTime) -> Vec<Frame> {
    let mut frames = Vec::new();
    loop {
        let result = server.poll(now);
        frames.extend(result.frames.into_iter().map(|(_, frame)| frame));
        if !result.has_more {
            return frames;
        }
    }
}

fn text(frames: &[Frame]) -> String {
    let data = frames.iter().filter_map(|frame| match frame {
        Frame::Data(part) => Some(&part.data[..]),
        Frame::Hello(_) | Frame::Gap(_) | Frame::End(_) | Frame::Error(_) => None,
    });
    String::from_utf8(data.flatten().copied().collect()).unwrap()
}

#[test]
fn sends_no_more_than_credit() {
    let home = tempfile::tempdir().unwrap();
    segment(home.path(), "stdout", 0, 0, b"0123456789");
    let mut server = server();

    assert_eq!(server.open(ID, &open(4), Some(&located(home.path(), true)), BootTime(0)), None);
    assert_eq!(text(&drain(&mut server, BootTime(0))), "0123");
    assert_eq!(drain(&mut server, BootTime(1)), []);

    server.add_credit(ID, 100, BootTime(2));
    let rest = drain(&mut server, BootTime(2));
    assert_eq!(text(&rest), "456789");
    assert_eq!(rest.last(), Some(&Frame::End(LogEnd { complete: true })));
    assert!(server.is_empty());
}

#[test]
fn request_without_credit_times_out() {
    let home = tempfile::tempdir().unwrap();
    segment(home.path(), "stdout", 0, 0, b"0123456789");
    let mut server = server();
    server.open(ID, &open(4), Some(&located(home.path(), true)), BootTime(0));

    // The credit runs out at 1 s, so the request is closed `IDLE_MAX` (30 s) later, at 31 s.
    drain(&mut server, BootTime(1_000));
    assert_eq!(drain(&mut server, BootTime(30_999)), []);
    let frames_after_timeout = drain(&mut server, BootTime(31_000));
    assert!(
        matches!(&frames_after_timeout[..], [Frame::Error(error)] if error.code() == Code::Io),
        "{frames_after_timeout:?}"
    );
    assert!(server.is_empty());
}

#[test]
fn follows_until_attempt_finishes() {
    let home = tempfile::tempdir().unwrap();
    segment(home.path(), "stdout", 0, 0, b"one\n");
    let mut server = server();

    let follow = LogOpen { follow: true, ..open(1_000) };
    server.open(ID, &follow, Some(&located(home.path(), false)), BootTime(0));
    assert_eq!(text(&drain(&mut server, BootTime(0))), "one\n");

    append(home.path(), b"two\n");
    assert_eq!(text(&drain(&mut server, BootTime(1))), "two\n");
    assert_eq!(server.followed(), [AttemptHandle(1)]);

    append(home.path(), b"three\n");
    server.mark_finished(AttemptHandle(1));
    let last = drain(&mut server, BootTime(2));
    assert_eq!(text(&last), "three\n");
    assert_eq!(last.last(), Some(&Frame::End(LogEnd { complete: true })));
}

#[test]
fn log_of_running_attempt_is_incomplete_without_follow() {
    let home = tempfile::tempdir().unwrap();
    segment(home.path(), "stdout", 0, 0, b"one\n");
    let mut server = server();
    server.open(ID, &open(1_000), Some(&located(home.path(), false)), BootTime(0));
    assert_eq!(drain(&mut server, BootTime(0)).last(), Some(&Frame::End(LogEnd { complete: false })));
}

#[test]
fn honors_tail_and_offset_and_reports_rotated_data_as_gap() {
    let home = tempfile::tempdir().unwrap();

    // Rotation has deleted segments 0 to 2, which held the first 100 bytes.
    segment(home.path(), "stdout", 3, 100, b"a\nb\n");
    segment(home.path(), "stdout", 4, 104, b"c\nd\n");
    for (from, expected) in [
        (Some(From::TailLines(3)), "b\nc\nd\n"),
        (Some(From::TailBytes(2)), "d\n"),
        (Some(From::Offset(106)), "d\n"),
        (None, "a\nb\nc\nd\n"),
    ] {
        let mut server = server();
        server.open(ID, &LogOpen { from, ..open(1_000) }, Some(&located(home.path(), true)), BootTime(0));
        let frames = drain(&mut server, BootTime(0));
        assert_eq!(text(&frames), expected, "{from:?}");
        let gap = Frame::Gap(LogGap { stream: LogStream::Stdout.into(), offset: 0, bytes: 100 });
        assert_eq!(frames.contains(&gap), from.is_none(), "{from:?}");
    }
}

#[test]
fn serves_both_streams_and_enforces_request_limit() {
    let home = tempfile::tempdir().unwrap();
    segment(home.path(), "stdout", 0, 0, b"out");
    segment(home.path(), "stderr", 0, 0, b"err");
    let mut server = server();
    let both = LogOpen { stream: LogStream::Both.into(), ..open(1_000) };
    let location = located(home.path(), true);

    assert_eq!(server.open(1, &both, Some(&location), BootTime(0)), None);
    assert_eq!(server.open(2, &both, Some(&location), BootTime(0)), None);
    let rejected = server.open(3, &both, Some(&location), BootTime(0));
    assert!(matches!(rejected, Some(Frame::Error(error)) if error.code() == Code::Full));

    server.cancel(2);
    let frames = drain(&mut server, BootTime(0));
    assert!(text(&frames).contains("out") && text(&frames).contains("err"));
    assert_eq!(frames.iter().filter(|frame| matches!(frame, Frame::End(_))).count(), 1);
}

#[test]
fn rejects_unknown_attempt() {
    let rejected = server().open(ID, &open(1), None, BootTime(0));
    assert!(matches!(rejected, Some(Frame::Error(error)) if error.code() == Code::UnknownAttempt));
}

#[test]
fn rejects_malformed_request() {
    for request in [
        LogOpen { stream: 0, ..open(1) },
        LogOpen { stream: 99, ..open(1) },
        LogOpen { incarnation: 1, ..open(1) },
        LogOpen { stream: LogStream::Both.into(), from: Some(From::Offset(1)), ..open(1) },
    ] {
        assert_eq!(server().open(ID, &request, None, BootTime(0)), Some(invalid_request()), "{request:?}");
    }
}
