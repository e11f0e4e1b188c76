//! Tests of parsing and storing the progress that a task reports.
//!
//! `save(dir, false)` writes at most once per second. `save(dir, true)` is the final save, which never waits.

use super::*;

fn update(text: &str) -> Update {
    Update::from_text(text).unwrap()
}

#[test]
fn parses_all_update_formats() {
    let expected =
        Update { done: Some(42), total: Some(100), note: Some("cleaning".into()), ..Update::default() };
    assert_eq!(update("42/100 cleaning"), expected);
    assert_eq!(update("42%  cleaning"), expected);
    assert_eq!(Update::parse(&format!("{}\n", expected.to_json())).unwrap(), [expected]);
    assert_eq!(update("7").total, None);

    let status = Update::parse("READY=1\nSTATUS=half way\n").unwrap();
    assert_eq!(status, [Update { note: Some("half way".into()), ..Update::default() }]);

    let float = Update::parse(r#"{"done": 1.9, "metrics": {"rejected": 3}}"#).unwrap();
    assert_eq!((float[0].done, &float[0].metrics[0].1[..]), (Some(1), "3"));

    for invalid in [r#"{"done": -1}"#, "{}", r#"{"note": 3}"#, "{", r#"{"other": 1}"#] {
        assert!(Update::parse(invalid).is_err(), "{invalid}");
    }
    assert!(Update::from_text("half").is_err());
}

#[test]
fn finds_markers_across_chunk_boundaries() {
    // Only a valid marker that fills a whole, terminated line counts. Three of these do.
    let output = b"text\n::berth progress 1/3::\nno ::berth progress 9/9::\n::berth progress 2/3 two::\r\n\n::berth pro\n::berth progress x::\n::berth progress {\"done\":3}::\n::berth progress 8/8";
    for size in 1..output.len() {
        let mut scanner = MarkerScanner::default();
        let found: Vec<_> = output.chunks(size).flat_map(|chunk| scanner.scan(chunk)).collect();
        assert_eq!(
            found.iter().map(|update| update.done).collect::<Vec<_>>(),
            [Some(1), Some(2), Some(3)],
            "{size}"
        );
    }
}

#[test]
fn rate_covers_last_minute_and_resets_when_count_drops() {
    let mut tracker = Tracker::default();
    for second in 0..100 {
        // Progress advances by 10 units per second for the first 30 seconds, then by 20.
        let done = if second < 30 { second * 10 } else { 300 + (second - 30) * 20 };
        tracker.apply_at(update(&format!("{done}/5000")), second * 1000);
    }

    // The last minute saw only the faster rate, and 20 per second are 20,000 per 1,000 seconds.
    assert_eq!(tracker.current.per_1000_s, Some(20_000));
    assert_eq!(tracker.current.total, Some(5000));
    tracker.apply_at(update("1"), 100_000);
    assert_eq!((tracker.current.total, tracker.current.per_1000_s), (None, None));
}

#[test]
fn record_round_trips_within_limits() {
    let dir = tempfile::tempdir().unwrap();
    let mut tracker = Tracker::default();
    let metrics = (0..40).map(|n| (format!("a=b\n{n}"), "1".to_owned())).collect();
    tracker.apply(update(&format!("1/2 {}", "\u{fc}".repeat(400))).with(Some("rows".into()), metrics));
    assert_eq!(tracker.due_in_ms(), Some(0));
    tracker.save(dir.path(), false);
    let read = Progress::load(dir.path()).unwrap().unwrap();
    assert_eq!(read, tracker.current);
    assert_eq!((read.note.len(), read.unit.as_str()), (NOTE_MAX, "rows"));

    // Of the 40 metrics, 20 are kept. An extra one counts the other 20.
    assert_eq!(read.metrics[METRICS_MAX..], [(DROPPED_METRIC.to_owned(), "20".to_owned())]);
    tracker.apply(update("2/2"));
    tracker.save(dir.path(), false);
    assert_eq!(Progress::load(dir.path()).unwrap().unwrap().done, 1, "writes are limited to one per second");
    tracker.save(dir.path(), true);
    assert_eq!(Progress::load(dir.path()).unwrap().unwrap().done, 2);
    assert_eq!(Tracker::resume(dir.path()).current.done, 2);
}

#[test]
fn every_text_is_masked_before_it_is_truncated() {
    let secret = "a-secret-that-is-longer-than-a-unit";
    let mut tracker = Tracker::default();
    tracker.mask_secrets(Arc::new(Matcher::new([format!(" {secret}\n")])));
    let metrics = vec![(secret.to_owned(), secret.to_owned())];
    tracker.apply(update(&format!("1/2 {secret}")).with(Some(secret.to_owned()), metrics));
    assert!(!format!("{:?}", tracker.current).contains("a-secret"), "{:?}", tracker.current);
}

#[test]
fn state_of_a_remote_job_outlasts_later_notes() {
    let dir = tempfile::tempdir().unwrap();
    let mut tracker = Tracker::default();
    tracker.receive(r#"{"remote_job": "submitted"}"#);
    tracker.receive(r#"{"note": "cannot look up the job"}"#);
    tracker.save(dir.path(), true);
    assert_eq!(Progress::load(dir.path()).unwrap().unwrap().remote_job.as_deref(), Some("submitted"));
}
