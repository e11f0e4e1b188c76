//! Tests of writing and reading a task's log, which is a series of numbered files called *segments*.
//!
//! `writer(dir, 100, 3)` keeps three segments of up to 100 bytes: the first one and the latest two. A reader
//! sees missing bytes as a *gap*, and gets `Wait` instead of `End` until the task's exit record exists.

use super::*;
use crate::record::{EXIT_FILE, LogSizes};

fn attempt() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join(LOG_DIR)).unwrap();
    dir
}

fn writer(dir: &Path, segment_bytes: u64, segments: u64) -> Writer {
    Writer::new(dir, Stream::Stdout, LogSizes { segment_bytes, segments })
}

/// Reads everything from `offset`. Returns the data, the total size of the gaps, and the final chunk.
fn read_all(dir: &Path, offset: u64) -> (Vec<u8>, u64, Chunk) {
    let mut reader = Reader::new(dir, Stream::Stdout, offset);
    let mut bytes = Vec::new();
    let mut gaps = 0;
    let mut buffer = [0; 100];
    loop {
        match reader.read(&mut buffer).unwrap() {
            Chunk::Data { bytes: count, .. } => bytes.extend_from_slice(&buffer[..count]),
            Chunk::Gap { bytes } => gaps += bytes,
            last @ (Chunk::Wait | Chunk::End) => return (bytes, gaps, last),
        }
    }
}

#[test]
fn reads_written_data_and_reports_end() {
    let dir = attempt();
    assert_eq!(read_all(dir.path(), 0), (vec![], 0, Chunk::Wait));
    let mut log = writer(dir.path(), 1000, 5);
    log.write(b"hello\n");
    assert_eq!(read_all(dir.path(), 0), (b"hello\n".to_vec(), 0, Chunk::Wait));
    log.write(b"more");
    fs::write(dir.path().join(EXIT_FILE), "").unwrap();
    assert_eq!(read_all(dir.path(), 2), (b"llo\nmore".to_vec(), 0, Chunk::End));
}

#[test]
fn rotation_skips_a_segment_with_an_unreadable_index() {
    let dir = attempt();
    let mut log = writer(dir.path(), 100, 3);
    log.write(&[b'x'; 200]);
    let index = Segment::index_path(dir.path(), Stream::Stdout, 1);
    fs::remove_file(&index).unwrap();
    fs::create_dir(&index).unwrap();

    log.write(&[b'x'; 500]);

    // 700 bytes fill segments 0 to 6. The damaged segment 1 stays, but 2 to 4 are deleted as usual.
    assert_eq!(segment_numbers(dir.path(), Stream::Stdout).unwrap(), [0, 1, 5, 6]);
}

#[test]
fn reports_write_times() {
    let dir = attempt();
    let mut log = writer(dir.path(), 1000, 5);
    for (wall_ms, text) in [(5_000, "one\n"), (5_100, "two\n"), (9_000, "three\n")] {
        log.write_at(text.as_bytes(), writer::Now { wall_ms, boot_ms: wall_ms });
    }
    let mut reader = Reader::new(dir.path(), Stream::Stdout, 4).with_times();
    let mut buffer = [0; 100];
    let mut next = || reader.read(&mut buffer).unwrap();

    // The index records a time about once per second, so "two" shares that of "one".
    assert_eq!(next(), Chunk::Data { offset: 4, bytes: 4, written_ms: Some(5_000) });
    assert_eq!(next(), Chunk::Data { offset: 8, bytes: 6, written_ms: Some(9_000) });
    assert_eq!(next(), Chunk::Wait);
}

#[test]
fn rotates_at_line_boundary_and_keeps_start_and_end() {
    let dir = attempt();
    let mut log = writer(dir.path(), 100, 3);
    let text: String = (0..100).map(|n| format!("line {n}\n")).collect();
    for part in text.as_bytes().chunks(7) {
        log.write(part);
    }

    let kept = segments(dir.path(), Stream::Stdout).unwrap();
    assert_eq!(kept.len(), 3);
    assert!(kept.iter().all(|segment| segment.length <= 100));

    let (bytes, gaps, _) = read_all(dir.path(), 0);
    assert_eq!(gaps + u64::try_from(bytes.len()).unwrap(), u64::try_from(text.len()).unwrap());
    let (start, end) = bytes.split_at(usize::try_from(kept[0].length).unwrap());
    assert!(text.as_bytes().starts_with(start) && text.as_bytes().ends_with(end));
    assert_eq!(log.lost(), gaps);

    for segment in &kept {
        let data = fs::read(Segment::path(dir.path(), Stream::Stdout, segment.number)).unwrap();
        assert!(data.starts_with(b"line"));
    }
}

#[test]
fn splits_line_longer_than_segment() {
    let dir = attempt();
    let mut log = writer(dir.path(), 100, 50);
    log.write(&[b'x'; 1050]);
    let kept = segments(dir.path(), Stream::Stdout).unwrap();
    assert_eq!(kept.iter().map(|segment| segment.length).collect::<Vec<_>>()[..2], [100, 100]);
    assert_eq!(read_all(dir.path(), 0).0.len(), 1050);
}

/// Creates an attempt directory whose log directory cannot be created, because a regular file has its name.
fn unwritable_attempt() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(LOG_DIR), "").unwrap();
    dir
}

fn make_writable(dir: &Path) {
    fs::remove_file(dir.join(LOG_DIR)).unwrap();
}

#[test]
fn failed_writes_become_counted_gap() {
    let dir = unwritable_attempt();
    let mut log = writer(dir.path(), 1000, 5);
    log.write(b"lost");
    assert_eq!(log.lost(), 4);
    make_writable(dir.path());
    // After a failed write, data is dropped until the retry delay has passed.
    log.write(b"lost");
    assert_eq!(log.lost(), 8);
    while log.lost() == 8 || segments(dir.path(), Stream::Stdout).unwrap().is_empty() {
        log.write(b"k");
    }
    let (bytes, gaps, _) = read_all(dir.path(), 0);
    assert_eq!(gaps, log.lost());
    assert!(!bytes.is_empty());
}

#[test]
fn retry_is_unaffected_by_wall_clock_jumps() {
    let dir = unwritable_attempt();
    let mut log = writer(dir.path(), 1000, 5);
    let hour = 3_600_000;
    log.write_at(b"lost", writer::Now { wall_ms: hour, boot_ms: 5000 });
    make_writable(dir.path());

    // The writer tries again 1,000 ms after the failure, by the boot clock.
    log.write_at(b"lost", writer::Now { wall_ms: 2 * hour, boot_ms: 5999 });
    log.write_at(b"kept", writer::Now { wall_ms: 0, boot_ms: 6000 });
    assert_eq!(read_all(dir.path(), 0), (b"kept".to_vec(), 8, Chunk::Wait));
}

#[test]
fn tail_spans_segments() {
    let dir = attempt();
    let mut log = writer(dir.path(), 40, 100);
    for n in 0..50 {
        log.write(format!("line {n}\n").as_bytes());
    }
    let from = |offset| String::from_utf8(read_all(dir.path(), offset).0).unwrap();
    assert_eq!(from(tail_lines(dir.path(), Stream::Stdout, 2).unwrap()), "line 48\nline 49\n");
    log.write(b"rest");
    assert_eq!(from(tail_lines(dir.path(), Stream::Stdout, 2).unwrap()), "line 49\nrest");
    assert_eq!(from(tail_lines(dir.path(), Stream::Stdout, 0).unwrap()), "");
    assert!(from(tail_lines(dir.path(), Stream::Stdout, 1000).unwrap()).starts_with("line 0\n"));
    assert_eq!(from(tail_bytes(dir.path(), Stream::Stdout, 6).unwrap()), "9\nrest");
}

#[test]
fn since_starts_at_line_boundary() {
    let dir = attempt();
    let mut log = writer(dir.path(), 60, 100);
    for n in 0..20 {
        let ms = n * 5_000;
        log.write_at(format!("at {n}\nand").as_bytes(), writer::Now { wall_ms: ms, boot_ms: ms });
    }
    let from = |ms| {
        let offset = since(dir.path(), Stream::Stdout, ms).unwrap();
        String::from_utf8(read_all(dir.path(), offset).0).unwrap()
    };

    // Write 18 was at 90 s, but begins in the middle of a line, so the output starts with the next line.
    assert_eq!(from(90_000), "andat 19\nand");
    assert!(from(0).starts_with("at 0\n"));
    assert_eq!(from(200_000), "");
}

#[test]
fn uploaded_bytes_are_not_lost_by_rotation() {
    // Rotation deletes bytes 100 to 300 of the 500. Only those beyond the uploaded offset count as lost.
    for (shipped, lost) in [(0u64, 200), (150, 150), (300, 0)] {
        let dir = attempt();
        let offsets = [shipped, 0].map(u64::to_le_bytes);
        fs::write(dir.path().join(LOG_DIR).join(OFFSETS_FILE), offsets.as_flattened()).unwrap();

        let mut log = writer(dir.path(), 100, 3);
        log.write(&[b'x'; 500]);
        assert_eq!(log.lost(), lost);
    }
}
