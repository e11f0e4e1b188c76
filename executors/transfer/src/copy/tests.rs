//! Transfers between simulated stores that can crash at any step while the source changes.
//!
//! `mirror: Some(n)` deletes files that the source lacks, unless they exceed `n` percent of the destination.
//! A *shard* is one of several tasks that share a transfer. Shard 0 completes the multipart files, and
//! uploads any parts that the others have not.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::sync::{Mutex, MutexGuard};

use blake3::hazmat::ChainingValue;
use proptest::prelude::*;

use super::*;
use crate::copy::digest;
use crate::spec::options::Shard;
use crate::store::{Capabilities, Entries, Parts, Prune, Sink, WriteOutcome};

const SMALL_PART: u64 = 1024;

/// The state of a store: its objects and the parts of unfinished uploads.
#[derive(Debug, Default, Clone)]
struct StoreState {
    objects: BTreeMap<String, Object>,
    parts: BTreeMap<(String, String, u32), (Vec<u8>, ChainingValue)>,
    writes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Object {
    bytes: Vec<u8>,
    version: u64,
    fingerprint: String,
}

/// A simulated store. Clones share their state, like several processes using one service.
#[derive(Debug, Clone, Default)]
struct Store {
    state: std::sync::Arc<Mutex<StoreState>>,
    /// Number of calls that succeed before the simulated crash.
    calls_left: std::sync::Arc<AtomicI64>,
    /// Total bytes written.
    sent: std::sync::Arc<AtomicU64>,
    /// If true, the store returns listings out of order.
    is_unsorted: bool,
    /// Simulates another program that changes the store right after each listing.
    after_listing: Option<fn(&Store)>,
    /// Simulates another program that changes the store right after each write.
    after_write: Option<fn(&Store)>,
    /// Returns the name under which the store keeps a path.
    spelling: Option<fn(&str) -> String>,
}

impl Store {
    fn state(&self) -> MutexGuard<'_, StoreState> {
        self.state.lock().unwrap()
    }

    /// Marks a point at which the transfer can crash. Fails once `calls_left` is used up.
    fn step(&self) -> Result<(), Error> {
        if self.calls_left.fetch_sub(1, Relaxed) <= 0 { Err(Error::stopped()) } else { Ok(()) }
    }

    fn add(&self, path: &str, bytes: Vec<u8>) {
        let mut state = self.state();
        state.writes += 1;
        let version = state.writes;
        state.objects.insert(path.to_owned(), Object { bytes, version, fingerprint: String::new() });
    }

    fn contents(&self) -> BTreeMap<String, Vec<u8>> {
        self.state().objects.iter().map(|(path, object)| (path.clone(), object.bytes.clone())).collect()
    }

    fn entries(&self) -> Entries<'_> {
        let mut objects: Vec<_> = self.state().objects.clone().into_iter().collect();
        if self.is_unsorted {
            objects.reverse();
        }
        if let Some(change) = self.after_listing {
            change(self);
        }
        Box::new(objects.into_iter().map(move |(path, object)| {
            self.step()?;
            Ok(Entry {
                path,
                size: object.bytes.len() as u64,
                version: object.version.to_string(),
                copied_from: object.fingerprint,
                ..Entry::default()
            })
        }))
    }

    fn name(&self, entry: &Entry) -> String {
        self.spelling.map_or_else(|| entry.path.clone(), |spell| spell(&entry.path))
    }

    fn write(&self, source: &Entry, bytes: Vec<u8>, existing: Option<&Entry>) -> Result<WriteOutcome, Error> {
        let name = self.name(source);
        let mut state = self.state();
        let now = state.objects.get(&name).map(|object| object.version.to_string());
        if now != existing.map(|existing| existing.version.clone()) {
            return Ok(WriteOutcome::Changed);
        }
        state.writes += 1;
        let object = Object { bytes, version: state.writes, fingerprint: source.fingerprint() };
        state.objects.insert(name, object);
        drop(state);
        if let Some(change) = self.after_write {
            change(self);
        }
        // The process can crash before it receives the response.
        self.step()?;
        Ok(WriteOutcome::DONE)
    }
}

impl Source for Store {
    fn list(&self, _: Prune) -> Entries<'_> {
        self.entries()
    }

    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        self.step()?;
        let state = self.state();
        let object =
            state.objects.get(&entry.path).filter(|object| object.version.to_string() == entry.version);
        Ok(object.map(|object| {
            let at = usize::try_from(offset).unwrap();
            buffer.copy_from_slice(&object.bytes[at..at + buffer.len()]);
        }))
    }
}

impl Sink for Store {
    fn list(&self, _: Prune) -> Entries<'_> {
        self.entries()
    }

    fn put(&self, source: &Entry, bytes: &[u8], existing: Option<&Entry>) -> Result<WriteOutcome, Error> {
        self.step()?;
        self.sent.fetch_add(bytes.len() as u64, Relaxed);
        self.write(source, bytes.to_vec(), existing)
    }

    fn begin(&self, source: &Entry, _: u64, existing: Option<&Entry>) -> Result<Box<dyn Parts + '_>, Error> {
        self.step()?;
        Ok(Box::new(Upload { store: self, source: source.clone(), existing: existing.cloned() }))
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { shared_upload: true, ..Capabilities::default() }
    }

    fn has(&self, entry: &Entry) -> Result<bool, Error> {
        Ok(self.state().objects.contains_key(&self.name(entry)))
    }

    fn remove(&self, existing: &Entry) -> Result<(), Error> {
        self.state().objects.remove(&existing.path);
        Ok(())
    }
}

#[derive(Debug)]
struct Upload<'a> {
    store: &'a Store,
    source: Entry,
    existing: Option<Entry>,
}

impl Upload<'_> {
    fn key(&self, number: u32) -> (String, String, u32) {
        (self.source.path.clone(), self.source.fingerprint(), number)
    }
}

impl Parts for Upload<'_> {
    fn completed(&self) -> BTreeMap<u32, ChainingValue> {
        let (path, fingerprint, _) = self.key(0);
        let state = self.store.state();
        let own = state.parts.iter().filter(|((of, from, _), _)| (of, from) == (&path, &fingerprint));
        own.map(|((_, _, number), (_, value))| (*number, *value)).collect()
    }

    fn put(&self, number: u32, bytes: &[u8], value: ChainingValue) -> Result<(), Error> {
        self.store.step()?;
        self.store.sent.fetch_add(bytes.len() as u64, Relaxed);
        self.store.state().parts.insert(self.key(number), (bytes.to_vec(), value));
        self.store.step()
    }

    fn finish(&self, values: &[ChainingValue], digest: &blake3::Hash) -> Result<WriteOutcome, Error> {
        self.store.step()?;
        let parts: Vec<Vec<u8>> = (0..u32::try_from(values.len()).unwrap())
            .map(|number| self.store.state().parts[&self.key(number)].0.clone())
            .collect();
        let bytes = parts.concat();
        assert_eq!(blake3::hash(&bytes), *digest, "the digest matches the content");
        assert_eq!(digest::part(0, &parts[0]), values[0]);
        self.store.write(&self.source, bytes, self.existing.as_ref())
    }
}

fn spec(options: Options) -> TransferSpec {
    TransferSpec { options, ..TransferSpec::default() }
}

/// Runs a transfer that crashes after `calls_left` steps of either store. With `i64::MAX`, it never does.
fn copy(
    source: &Store,
    sink: &Store,
    calls_left: i64,
    options: &Options,
) -> (Result<Summary, Error>, Counts) {
    source.calls_left.store(calls_left, Relaxed);
    sink.calls_left.store(calls_left, Relaxed);
    let ends = Endpoints { source: Box::new(source.clone()), sink: Box::new(sink.clone()), renamed: None };
    let counts = Counts::default();
    let spec = spec(options.clone());
    let others = OtherShards::with_zero_timeout();
    let transfer = Transfer {
        part_size: SMALL_PART,
        other_shards: others,
        ..Transfer::new(&ends, &spec, &counts).unwrap()
    };
    let result = transfer.run();
    (result, counts)
}

/// Returns `size` pseudorandom bytes.
fn content(seed: u64, size: usize) -> Vec<u8> {
    let mut reader = blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof();
    let mut bytes = vec![0; size];
    reader.fill(&mut bytes);
    bytes
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn resumes_after_any_crash_with_bounded_rework(
        sizes in proptest::collection::vec(0usize..6000, 1..30),
        crash_points in proptest::collection::vec(0i64..60, 0..12),
        changes in proptest::collection::vec((0usize..30, 0usize..6000), 0..6),
        at_once in 1usize..8,
    ) {
        let source = Store::default();
        let sink = Store::default();
        for (at, size) in sizes.iter().enumerate() {
            source.add(&format!("d{}/f{at}", at % 3), content(at as u64, *size));
        }

        let options = Options { concurrency: at_once, ..Options::default() };
        let mut changed_bytes = 0;
        for (at, calls_left) in crash_points.iter().enumerate() {
            let (result, counts) = copy(&source, &sink, *calls_left, &options);
            prop_assert!(result.is_ok() || result.unwrap_err().kind == Kind::Stopped);
            prop_assert!(counts.done_bytes.load(Relaxed) <= counts.bytes.load(Relaxed));

            if let Some((file, size)) = changes.get(at) {
                let file = file % sizes.len();
                source.add(&format!("d{}/f{file}", file % 3), content(1000 + at as u64, *size));
                changed_bytes += (*size + sizes[file]) as u64;
            }
        }

        let (result, counts) = copy(&source, &sink, i64::MAX, &options);
        let summary = result.unwrap();
        prop_assert_eq!(source.contents(), sink.contents());
        prop_assert_eq!(summary.files, sizes.len() as u64);
        prop_assert_eq!(counts.done_bytes.load(Relaxed), counts.bytes.load(Relaxed));
        prop_assert_eq!(counts.done_files.load(Relaxed), sizes.len() as u64);

        // Each crash wastes at most the data that was in flight.
        let once: u64 = source.contents().values().map(|bytes| bytes.len() as u64).sum();

        // That is one part per worker. For a changed file, both versions may have been sent.
        let twice = (crash_points.len() * at_once) as u64 * SMALL_PART + changed_bytes;
        prop_assert!(sink.sent.load(Relaxed) <= once + twice, "{} of {once}", sink.sent.load(Relaxed));
        // A second transfer has nothing to do.
        prop_assert_eq!(copy(&source, &sink, i64::MAX, &options).0.unwrap().copied, 0);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn shards_copy_everything_without_overlap(
        sizes in proptest::collection::vec(0usize..40_000, 1..12),
        (count, order) in (1u32..5).prop_flat_map(|count| {
            (Just(count), Just((0..count).collect::<Vec<u32>>()).prop_shuffle())
        }),
        crash_points in proptest::collection::vec(0i64..60, 0..6),
    ) {
        let source = Store::default();
        let sink = Store::default();
        for (at, size) in sizes.iter().enumerate() {
            source.add(&format!("f{at}"), content(at as u64, *size));
        }
        let options = |index| Options { concurrency: 2, shard: Some(Shard { index, count }), ..Options::default() };
        for (at, calls_left) in crash_points.iter().enumerate() {
            let index = order[at % order.len()];
            // Do not run the array's first task yet, because it would take over the other shards' parts.
            if index > 0 {
                let _ = copy(&source, &sink, *calls_left, &options(index)).0;
            }
        }
        let mut files = 0;
        let mut bytes = 0;
        // Run the first task last.
        for index in order.into_iter().filter(|index| *index > 0).chain([0]) {
            let (result, counts) = copy(&source, &sink, i64::MAX, &options(index));
            files += result.unwrap().files;
            bytes += counts.bytes.load(Relaxed);
            prop_assert_eq!(counts.done_bytes.load(Relaxed), counts.bytes.load(Relaxed));
        }
        let all: u64 = sizes.iter().map(|size| *size as u64).sum();
        prop_assert_eq!((files, bytes), (sizes.len() as u64, all), "progress adds up");
        prop_assert_eq!(source.contents(), sink.contents());
        prop_assert!(sink.sent.load(Relaxed) <= all + crash_points.len() as u64 * 2 * SMALL_PART);
    }
}

#[test]
fn first_shard_uploads_parts_of_missing_shards() {
    let source = Store::default();
    let sink = Store::default();
    (0..9).for_each(|n| source.add(&format!("f{n}"), content(n, 20_000)));
    let options = Options { shard: Some(Shard { index: 0, count: 3 }), ..Options::default() };
    let summary = copy(&source, &sink, i64::MAX, &options).0.unwrap();
    assert_eq!(source.contents(), sink.contents());

    // The summary counts only the files that were assigned to this shard.
    assert!(summary.files < 9, "{summary:?}");
}

#[test]
fn mirror_respects_deletion_limit() {
    let source = Store::default();
    let sink = Store::default();
    (0..10).for_each(|n| source.add(&format!("f{n}"), vec![n]));
    let options = Options { mirror: Some(10), exclude: vec!["*.log".into()], ..Options::default() };
    copy(&source, &sink, i64::MAX, &options).0.unwrap();
    sink.add("keep.log", vec![1]);
    source.state().objects.remove("f3");
    assert_eq!(copy(&source, &sink, i64::MAX, &options).0.unwrap().deleted, 1);
    assert!(sink.contents().contains_key("keep.log"));
    // This would delete eight of the ten files, which exceeds the 50% limit.
    source.state().objects.retain(|name, _| name == "f9");
    let half = Options { mirror: Some(50), ..options.clone() };
    assert_eq!(copy(&source, &sink, i64::MAX, &half).0.unwrap_err().kind, Kind::Conflict);
    source.state().objects.clear();
    let error = copy(&source, &sink, i64::MAX, &options).0.unwrap_err();
    assert!(error.kind == Kind::NotFound && error.message.contains("allow_empty"), "{error}");
    assert_eq!(sink.contents().len(), 10);
}

#[test]
fn compares_listings_in_any_order() {
    let source = Store { is_unsorted: true, ..Store::default() };
    let sink = Store { is_unsorted: true, ..Store::default() };
    (0..9).for_each(|n| source.add(&format!("f{n}"), vec![n]));
    sink.add("f45", vec![]);
    let options = Options { mirror: Some(100), ..Options::default() };
    let summary = copy(&source, &sink, i64::MAX, &options).0.unwrap();
    assert_eq!((summary.copied, summary.deleted), (9, 1));
    assert_eq!(source.contents(), sink.contents());
}

#[test]
fn plan_reports_deletion_limit_and_truncates_listing() {
    let source = Store::default();
    let sink = Store::default();
    (0..120).for_each(|n| source.add(&format!("new{n}"), vec![n]));
    (0..111).for_each(|n| sink.add(&format!("old{n}"), vec![n]));
    let plan = |percent| {
        let options = Options { mirror: Some(percent), ..Options::default() };
        for store in [&source, &sink] {
            store.calls_left.store(i64::MAX, Relaxed);
        }
        let ends =
            Endpoints { source: Box::new(source.clone()), sink: Box::new(sink.clone()), renamed: None };
        Transfer::new(&ends, &spec(options), &Counts::default()).unwrap().plan().unwrap()
    };

    // After the copy, the destination has 120 + 111 = 231 files. Deleting 111 is just over 48% of them.
    let refused = plan(10);
    let why = refused.rejection.unwrap();
    assert!(why.contains("111 of the 231 files") && why.contains("more than 10%"), "{why}");

    // The plan lists 100 deletions and 100 copies, each followed by a line that counts the rest.
    assert_eq!((refused.lines.len(), refused.surplus), (202, 111));
    assert_eq!([&refused.lines[100], &refused.lines[201]], ["delete  11 more", "copy    20 more"]);
    // The real transfer counts the same files as the dry run, with or without a verification pass.
    for verify in [Verify::Listed, Verify::None] {
        let sink = Store { state: Mutex::new(sink.state().clone()).into(), ..Store::default() };
        let options = |percent| Options { mirror: Some(percent), verify, ..Options::default() };
        assert!(copy(&source, &sink, i64::MAX, &options(10)).0.unwrap_err().message.contains(&why));
        assert_eq!(plan(49).rejection, None);
        assert_eq!(copy(&source, &sink, i64::MAX, &options(49)).0.unwrap().deleted, 111);
    }
}

#[test]
fn verification_by_data_version_needs_no_source() {
    let source = Store::default();
    let sink = Store::default();
    (0..9).for_each(|n| source.add(&format!("f{n}"), content(n, 3000)));
    let options = Options::default();
    copy(&source, &sink, i64::MAX, &options).0.unwrap();
    let ends = Endpoints { source: Box::new(source.clone()), sink: Box::new(sink.clone()), renamed: None };
    let spec = spec(options);
    let counts = Counts::default();
    let transfer = Transfer { part_size: SMALL_PART, ..Transfer::new(&ends, &spec, &counts).unwrap() };

    // With `true`, `verify` compares the copies with the source. With `false`, it only reads them, which
    // yields their *data version*, a digest of the whole set.
    let verification = transfer.verify(&sink, true).unwrap();
    assert_eq!((verification.files, verification.bytes), (9, 27_000));
    assert_eq!(transfer.verify(&sink, false).unwrap().data_version(), verification.data_version());
    sink.state().objects.get_mut("f4").unwrap().bytes[2500] ^= 1;
    sink.state().objects.remove("f8");
    let text = transfer.verify(&sink, true).unwrap_err().message;
    assert!(text.contains("f4: content differs") && text.contains("f8: missing"), "{text}");
    assert_ne!(transfer.verify(&sink, false).unwrap().data_version(), verification.data_version());
}

#[test]
fn shards_together_respect_deletion_limit() {
    let source = Store::default();
    let sink = Store::default();
    (0..100).for_each(|n| source.add(&format!("f{n}"), vec![n]));
    copy(&source, &sink, i64::MAX, &Options::default()).0.unwrap();

    // Keep `f0` to `f9`. Each shard's deletions are below half of all files, but together they are 90%.
    source.state().objects.retain(|name, _| name.len() < 3);
    let all = (0..4).map(|index| {
        let options =
            Options { mirror: Some(50), shard: Some(Shard { index, count: 4 }), ..Options::default() };
        copy(&source, &sink, i64::MAX, &options).0.unwrap_err().kind
    });
    assert!(all.into_iter().all(|kind| kind == Kind::Conflict));
    assert_eq!(sink.contents().len(), 100);
}

#[test]
fn overwrite_never_preserves_existing_files() {
    let source = Store::default();
    let sink = Store::default();
    source.add("a", vec![1]);
    sink.add("a", vec![2]);
    let never = Options { replace: false, ..Options::default() };
    assert_eq!(copy(&source, &sink, i64::MAX, &never).0.unwrap().copied, 0);
    assert_eq!(sink.contents()["a"], [2]);
    copy(&source, &sink, i64::MAX, &Options::default()).0.unwrap();
    assert_eq!(sink.contents()["a"], [1]);
}

#[test]
fn verification_fails_when_no_file_is_readable() {
    #[derive(Debug)]
    struct Unreadable;

    impl Source for Unreadable {
        fn list(&self, _: Prune) -> Entries<'_> {
            Box::new((100..999).map(|name| Ok(Entry { path: name.to_string(), size: 1, ..Entry::default() })))
        }

        fn read(&self, _: &Entry, _: u64, _: &mut [u8]) -> Result<Option<()>, Error> {
            Err(Error::new(Kind::Unavailable, "no"))
        }
    }

    let sink = Box::new(crate::store::files::local::Files::dir("/unused"));
    let ends = Endpoints { source: Box::new(Unreadable), sink, renamed: None };
    let options = Options::default();
    let counts = Counts::default();
    let result = Transfer::new(&ends, &spec(options), &counts).unwrap().verify(&Unreadable, false);
    assert_eq!(result.unwrap_err().kind, Kind::Unavailable);
}

/// Returns a source with the files `f0` to `f8`, which changes after each listing.
fn changing_source(change: fn(&Store)) -> Store {
    let source = Store { after_listing: Some(change), ..Store::default() };
    (0..9).for_each(|n| source.add(&format!("f{n}"), content(n, 20_000)));
    source
}

fn add_new_file(store: &Store) {
    let number = store.state().writes;
    store.add(&format!("f{number}"), vec![1]);
}

/// Mirrors a source and reads it back. Returns the summary and the warnings.
fn mirror_and_verify(source: &Store, sink: &Store, shard: Option<Shard>) -> (Summary, Vec<String>) {
    source.calls_left.store(i64::MAX, Relaxed);
    sink.calls_left.store(i64::MAX, Relaxed);
    let ends = Endpoints { source: Box::new(source.clone()), sink: Box::new(sink.clone()), renamed: None };
    let spec = spec(Options { mirror: Some(100), shard, ..Options::default() });
    let counts = Counts::default();
    let transfer = Transfer { part_size: SMALL_PART, ..Transfer::new(&ends, &spec, &counts).unwrap() };
    let summary = transfer.run().unwrap();
    transfer.verify(sink, true).unwrap();
    (summary, spec.report.totals().messages)
}

#[test]
fn growing_source_is_complete_as_of_its_first_listing() {
    let source = changing_source(add_new_file);
    let expected = source.contents();
    let sink = Store::default();
    let (summary, warnings) = mirror_and_verify(&source, &sink, None);
    assert_eq!((summary.files, warnings.len()), (9, 0));
    assert_eq!(sink.contents(), expected);

    sink.add("surplus", vec![1]);
    let (summary, warnings) = mirror_and_verify(&source, &sink, None);
    assert_eq!((summary.deleted, warnings.len()), (1, 0));
}

#[test]
fn shards_of_a_growing_source_cover_the_earliest_listing() {
    let source = changing_source(add_new_file);
    let expected = source.contents();
    let sink = Store::default();
    for index in [2, 1, 0] {
        mirror_and_verify(&source, &sink, Some(Shard { index, count: 3 }));
    }
    let copied = sink.contents();
    assert!(expected.iter().all(|(path, bytes)| copied.get(path) == Some(bytes)));
}

#[test]
fn only_a_file_that_keeps_changing_fails_a_growing_source() {
    let source = changing_source(|store| {
        add_new_file(store);
        store.add("f3", vec![1]);
    });
    let error = copy(&source, &Store::default(), i64::MAX, &Options::default()).0.unwrap_err();
    assert_eq!(error.kind, Kind::Conflict);
    assert!(error.message.contains("copy 1 of the files") && error.message.ends_with("f3"), "{error}");
}

#[test]
fn file_that_is_renamed_during_a_mirror_keeps_its_copy_or_is_reported() {
    let source = changing_source(|store| {
        let objects = &mut store.state().objects;
        for path in ["f1", "f2"] {
            if let Some(object) = objects.remove(path) {
                objects.insert(format!("moved/{path}"), object);
            }
        }
    });
    let sink = Store::default();

    // Copy `f1` in advance. Both files vanish after the listing, so only `f2` is missing from the nine.
    let only_f1 = Options { include: vec!["f1".into()], ..Options::default() };
    copy(&Store { after_listing: None, ..source.clone() }, &sink, i64::MAX, &only_f1).0.unwrap();
    let (summary, warnings) = mirror_and_verify(&source, &sink, None);
    assert_eq!((summary.files, summary.deleted), (8, 0));
    assert_eq!(warnings, ["skipped f2: it was deleted or renamed during the transfer"]);
    assert!(sink.contents().contains_key("f1"));
}

/// Simulates a rename of `f8` to `a` during a listing. Deleting `f8` without copying `a` would lose the data.
#[test]
fn mirror_copies_a_file_that_its_first_listing_missed_under_both_names() {
    let source = changing_source(|store| {
        if !store.contents().contains_key("a") {
            store.add("a", content(8, 20_000));
        }
    });
    let sink = Store::default();
    mirror_and_verify(&Store { after_listing: None, ..source.clone() }, &sink, None);
    source.state().objects.remove("f8");
    let (summary, warnings) = mirror_and_verify(&source, &sink, None);
    assert_eq!((summary.copied, summary.deleted, warnings.len()), (1, 1, 0));
    assert_eq!(sink.contents(), source.contents());
}

/// Returns a destination whose receiver takes each file at once. Its `writes` count the deliveries.
fn collecting_sink() -> Store {
    Store { after_write: Some(|store| store.state().objects.clear()), ..Store::default() }
}

#[test]
fn collected_files_are_delivered_once() {
    let source = Store::default();
    (0..9).for_each(|n| source.add(&format!("f{n}"), content(n, if n < 5 { 10 } else { 3000 })));
    let sink = collecting_sink();

    let summary = copy(&source, &sink, i64::MAX, &Options::default()).0.unwrap();
    assert_eq!((summary.files, summary.copied, sink.state().writes), (9, 9, 9));
}

#[test]
fn file_that_an_earlier_attempt_delivered_is_not_sent_when_it_is_collected() {
    let source = Store::default();
    let sink = Store::default();
    source.add("a", vec![1]);
    copy(&source, &sink, i64::MAX, &Options::default()).0.unwrap();

    source.add("b", vec![2]);
    let sink = Store { state: sink.state, ..collecting_sink() };
    copy(&source, &sink, i64::MAX, &Options::default()).0.unwrap();
    assert_eq!(sink.state().writes, 2);
}

#[test]
fn shards_deliver_a_shared_file_once() {
    let source = Store::default();
    source.add("large", content(0, 20_000));
    let sink = collecting_sink();

    for index in [1, 2, 0, 1] {
        let options = Options { shard: Some(Shard { index, count: 3 }), ..Options::default() };
        copy(&source, &sink, i64::MAX, &options).0.unwrap();
    }
    assert_eq!(sink.state().writes, 1);
}

#[test]
fn renamed_or_changed_copy_fails_without_a_second_delivery() {
    let source = Store::default();
    source.add("A", vec![1]);
    let truncate: fn(&Store) = |store| store.state().objects.get_mut("A").unwrap().bytes.clear();

    for sink in [
        Store { spelling: Some(str::to_lowercase), ..Store::default() },
        Store { after_write: Some(truncate), ..Store::default() },
    ] {
        let error = copy(&source, &sink, i64::MAX, &Options::default()).0.unwrap_err();
        assert_eq!((error.kind, sink.state().writes), (Kind::Conflict, 1), "{error}");
    }
}

fn mirror_shard(source: &Store, sink: &Store, index: u32) -> Summary {
    mirror_and_verify(source, sink, Some(Shard { index, count: 3 })).0
}

#[test]
fn last_shard_deletes_what_the_others_had_to_leave() {
    let source = Store::default();
    let sink = Store::default();
    for n in 0..12 {
        source.add(&format!("new{n}"), vec![n]);
        sink.add(&format!("old{n}"), vec![n]);
    }

    assert_eq!([2, 0, 1].map(|index| mirror_shard(&source, &sink, index).deleted), [0, 0, 12]);
    assert_eq!(sink.contents(), source.contents());
}

#[test]
fn divided_mirror_keeps_a_file_that_is_renamed_over_another() {
    let source = Store::default();
    let sink = Store::default();
    for n in 0..12 {
        source.add(&format!("next{n}"), vec![n]);
        source.add(&format!("current{n}"), vec![100 + n]);
    }
    mirror_and_verify(&source, &sink, None);

    mirror_shard(&source, &sink, 0);
    for n in 0..12 {
        source.state().objects.remove(&format!("next{n}"));
        source.add(&format!("current{n}"), vec![n]);
    }
    mirror_shard(&source, &sink, 1);
    mirror_shard(&source, &sink, 2);

    let copies: Vec<Vec<u8>> = sink.contents().into_values().collect();
    assert!((0..12).all(|n| copies.contains(&vec![n])), "{copies:?}");
}
