use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::Path;

use berth_proto::agent::log_open::From;
use berth_proto::agent::{LogEnd, LogGap};
use berth_proto::v1::LogStream;
use berth_types::job_spec::ExecutorKind;

use super::*;

const ID: u64 = 9;

/// Writes a segment as the shim does: its bytes, and an index that starts with the offset of the segment.
pub(crate) fn segment(dir: &Path, stream: &str, number: u64, base: u64, bytes: &[u8]) {
    let log = dir.join("log");
    fs::create_dir_all(&log).unwrap();
    fs::write(log.join(format!("{stream}.{number}")), bytes).unwrap();
    let mut index = base.to_le_bytes().to_vec();
    index.extend(7u64.to_le_bytes());
    fs::write(log.join(format!("{stream}.{number}.idx")), index).unwrap();
}

pub(crate) fn append(dir: &Path, bytes: &[u8]) {
    let path = dir.join("log/stdout.0");
    OpenOptions::new().append(true).open(path).unwrap().write_all(bytes).unwrap();
}

fn server() -> LogServer {
    LogServer::new(2)
}

pub(crate) fn located(dir: &Path, over: bool) -> Located {
    Located { name: "a".to_owned(), dir: dir.to_owned(), kind: ExecutorKind::Exec, over }
}

fn open(credit: u64) -> LogOpen {
    LogOpen { attempt: 1, stream: LogStream::Stdout.into(), credit_bytes: credit, ..LogOpen::default() }
}

/// Returns every frame that comes without more credit.
fn drain(server: &mut LogServer, now: Boot) -> Vec<Frame> {
    let mut frames = Vec::new();
    loop {
        let pumped = server.pump(now);
        frames.extend(pumped.frames.into_iter().map(|(_, frame)| frame));
        if !pumped.again {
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
fn no_more_is_sent_than_there_is_credit() {
    let home = tempfile::tempdir().unwrap();
    segment(home.path(), "stdout", 0, 0, b"0123456789");
    let mut server = server();
    assert_eq!(server.open(ID, &open(4), Some(&located(home.path(), true)), Boot(0)), None);
    assert_eq!(text(&drain(&mut server, Boot(0))), "0123");
    assert_eq!(drain(&mut server, Boot(1)), []);
    server.credit(ID, 100, Boot(2));
    let rest = drain(&mut server, Boot(2));
    assert_eq!(text(&rest), "456789");
    assert_eq!(rest.last(), Some(&Frame::End(LogEnd { complete: true })));
    assert!(server.is_empty());
}

#[test]
fn a_reader_without_credit_is_cut_after_a_while() {
    let home = tempfile::tempdir().unwrap();
    segment(home.path(), "stdout", 0, 0, b"0123456789");
    let mut server = server();
    server.open(ID, &open(4), Some(&located(home.path(), true)), Boot(0));
    drain(&mut server, Boot(1_000));
    assert_eq!(drain(&mut server, Boot(30_999)), []);
    let cut = drain(&mut server, Boot(31_000));
    assert!(matches!(&cut[..], [Frame::Error(error)] if error.code() == Code::Io), "{cut:?}");
    assert!(server.is_empty());
}

#[test]
fn following_goes_on_until_the_attempt_is_over() {
    let home = tempfile::tempdir().unwrap();
    segment(home.path(), "stdout", 0, 0, b"one\n");
    let mut server = server();
    let follow = LogOpen { follow: true, ..open(1_000) };
    server.open(ID, &follow, Some(&located(home.path(), false)), Boot(0));
    assert_eq!(text(&drain(&mut server, Boot(0))), "one\n");
    append(home.path(), b"two\n");
    assert_eq!(text(&drain(&mut server, Boot(1))), "two\n");
    assert_eq!(server.followed(), [AttemptHandle(1)]);
    append(home.path(), b"three\n");
    server.over(AttemptHandle(1));
    let last = drain(&mut server, Boot(2));
    assert_eq!(text(&last), "three\n");
    assert_eq!(last.last(), Some(&Frame::End(LogEnd { complete: true })));
}

#[test]
fn without_follow_a_running_attempts_log_ends_incomplete() {
    let home = tempfile::tempdir().unwrap();
    segment(home.path(), "stdout", 0, 0, b"one\n");
    let mut server = server();
    server.open(ID, &open(1_000), Some(&located(home.path(), false)), Boot(0));
    assert_eq!(drain(&mut server, Boot(0)).last(), Some(&Frame::End(LogEnd { complete: false })));
}

#[test]
fn tails_and_offsets_begin_where_they_say_and_what_was_rotated_away_is_a_gap() {
    let home = tempfile::tempdir().unwrap();
    segment(home.path(), "stdout", 3, 100, b"a\nb\n");
    segment(home.path(), "stdout", 4, 104, b"c\nd\n");
    for (from, expected) in [
        (Some(From::TailLines(3)), "b\nc\nd\n"),
        (Some(From::TailBytes(2)), "d\n"),
        (Some(From::Offset(106)), "d\n"),
        (None, "a\nb\nc\nd\n"),
    ] {
        let mut server = server();
        server.open(ID, &LogOpen { from, ..open(1_000) }, Some(&located(home.path(), true)), Boot(0));
        let frames = drain(&mut server, Boot(0));
        assert_eq!(text(&frames), expected, "{from:?}");
        let gap = Frame::Gap(LogGap { stream: LogStream::Stdout.into(), offset: 0, bytes: 100 });
        assert_eq!(frames.contains(&gap), from.is_none(), "{from:?}");
    }
}

#[test]
fn both_streams_come_and_one_log_too_many_is_refused() {
    let home = tempfile::tempdir().unwrap();
    segment(home.path(), "stdout", 0, 0, b"out");
    segment(home.path(), "stderr", 0, 0, b"err");
    let mut server = server();
    let both = LogOpen { stream: LogStream::Both.into(), ..open(1_000) };
    let place = located(home.path(), true);
    assert_eq!(server.open(1, &both, Some(&place), Boot(0)), None);
    assert_eq!(server.open(2, &both, Some(&place), Boot(0)), None);
    let refused = server.open(3, &both, Some(&place), Boot(0));
    assert!(matches!(refused, Some(Frame::Error(error)) if error.code() == Code::Full));
    server.cancel(2);
    let frames = drain(&mut server, Boot(0));
    assert!(text(&frames).contains("out") && text(&frames).contains("err"));
    assert_eq!(frames.iter().filter(|frame| matches!(frame, Frame::End(_))).count(), 1);
}

#[test]
fn an_attempt_that_is_not_here_has_no_logs() {
    let refused = server().open(ID, &open(1), None, Boot(0));
    assert!(matches!(refused, Some(Frame::Error(error)) if error.code() == Code::UnknownAttempt));
}

#[test]
fn a_malformed_request_is_refused() {
    for request in [
        LogOpen { stream: 0, ..open(1) },
        LogOpen { stream: 99, ..open(1) },
        LogOpen { incarnation: 1, ..open(1) },
        LogOpen { stream: LogStream::Both.into(), from: Some(From::Offset(1)), ..open(1) },
    ] {
        assert_eq!(server().open(ID, &request, None, Boot(0)), Some(invalid()), "{request:?}");
    }
}
