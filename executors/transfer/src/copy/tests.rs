//! Copies between simulated stores that break off at any step, while their source changes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::sync::{Mutex, MutexGuard};

use blake3::hazmat::ChainingValue;
use proptest::prelude::*;

use super::*;
use crate::copy::digest;
use crate::spec::options::Share;
use crate::store::{Parts, Sink, Source, Written};

const SMALL_PART: u64 = 1024;

/// What a store has: the content and version of each object, the origin that was noted, and unfinished parts.
#[derive(Debug, Default, Clone)]
struct Shelf {
    objects: BTreeMap<String, Object>,
    parts: BTreeMap<(String, String, u32), (Vec<u8>, ChainingValue)>,
    writes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Object {
    bytes: Vec<u8>,
    version: u64,
    origin: String,
}

/// Clones share the shelf, as several processes share a service.
#[derive(Debug, Clone, Default)]
struct Store {
    shelf: std::sync::Arc<Mutex<Shelf>>,
    /// How many more calls succeed before the process is gone.
    luck: std::sync::Arc<AtomicI64>,
    /// How many bytes were written.
    sent: std::sync::Arc<AtomicU64>,
    /// Whether its lists are in no order.
    is_unsorted: bool,
}

impl Store {
    fn shelf(&self) -> MutexGuard<'_, Shelf> {
        self.shelf.lock().unwrap()
    }

    fn step(&self) -> Result<(), Error> {
        if self.luck.fetch_sub(1, Relaxed) <= 0 { Err(Error::stopped()) } else { Ok(()) }
    }

    fn add(&self, path: &str, bytes: Vec<u8>) {
        let mut shelf = self.shelf();
        shelf.writes += 1;
        let version = shelf.writes;
        shelf.objects.insert(path.to_owned(), Object { bytes, version, origin: String::new() });
    }

    fn contents(&self) -> BTreeMap<String, Vec<u8>> {
        self.shelf().objects.iter().map(|(path, object)| (path.clone(), object.bytes.clone())).collect()
    }

    fn entries(&self) -> Entries<'_> {
        let mut objects: Vec<_> = self.shelf().objects.clone().into_iter().collect();
        if self.is_unsorted {
            objects.reverse();
        }
        Box::new(objects.into_iter().map(move |(path, object)| {
            self.step()?;
            Ok(Entry {
                path,
                size: object.bytes.len() as u64,
                version: object.version.to_string(),
                modified_ns: 0,
                copied_from: object.origin,
                mode: None,
            })
        }))
    }

    fn write(&self, source: &Entry, bytes: Vec<u8>, there: Option<&Entry>) -> Result<Written, Error> {
        let mut shelf = self.shelf();
        let now = shelf.objects.get(&source.path).map(|object| object.version.to_string());
        if now != there.map(|there| there.version.clone()) {
            return Ok(Written::Changed);
        }
        shelf.writes += 1;
        let object = Object { bytes, version: shelf.writes, origin: source.origin() };
        shelf.objects.insert(source.path.clone(), object);
        drop(shelf);
        // The process can be gone before it has the answer.
        self.step()?;
        Ok(Written::Done)
    }
}

impl Source for Store {
    fn list(&self) -> Entries<'_> {
        self.entries()
    }

    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        self.step()?;
        let shelf = self.shelf();
        let object =
            shelf.objects.get(&entry.path).filter(|object| object.version.to_string() == entry.version);
        Ok(object.map(|object| {
            let at = usize::try_from(offset).unwrap();
            buffer.copy_from_slice(&object.bytes[at..at + buffer.len()]);
        }))
    }
}

impl Sink for Store {
    fn list(&self) -> Entries<'_> {
        self.entries()
    }

    fn holds(&self, there: &Entry, source: &Entry) -> bool {
        there.copied_from == source.origin() && there.size == source.size
    }

    fn put(&self, source: &Entry, bytes: &[u8], there: Option<&Entry>) -> Result<Written, Error> {
        self.step()?;
        self.sent.fetch_add(bytes.len() as u64, Relaxed);
        self.write(source, bytes.to_vec(), there)
    }

    fn begin(&self, source: &Entry, _: u64, there: Option<&Entry>) -> Result<Box<dyn Parts + '_>, Error> {
        self.step()?;
        Ok(Box::new(Begun { store: self, source: source.clone(), there: there.cloned() }))
    }

    fn is_divisible(&self) -> bool {
        true
    }

    fn remove(&self, there: &Entry) -> Result<(), Error> {
        self.shelf().objects.remove(&there.path);
        Ok(())
    }
}

#[derive(Debug)]
struct Begun<'a> {
    store: &'a Store,
    source: Entry,
    there: Option<Entry>,
}

impl Begun<'_> {
    fn key(&self, number: u32) -> (String, String, u32) {
        (self.source.path.clone(), self.source.origin(), number)
    }
}

impl Parts for Begun<'_> {
    fn kept(&self) -> BTreeMap<u32, ChainingValue> {
        let (path, origin, _) = self.key(0);
        let shelf = self.store.shelf();
        let own = shelf.parts.iter().filter(|((of, from, _), _)| (of, from) == (&path, &origin));
        own.map(|((_, _, number), (_, value))| (*number, *value)).collect()
    }

    fn put(&self, number: u32, bytes: &[u8], value: ChainingValue) -> Result<(), Error> {
        self.store.step()?;
        self.store.sent.fetch_add(bytes.len() as u64, Relaxed);
        self.store.shelf().parts.insert(self.key(number), (bytes.to_vec(), value));
        self.store.step()
    }

    fn finish(&self, values: &[ChainingValue], digest: &blake3::Hash) -> Result<Written, Error> {
        self.store.step()?;
        let parts: Vec<Vec<u8>> = (0..u32::try_from(values.len()).unwrap())
            .map(|number| self.store.shelf().parts[&self.key(number)].0.clone())
            .collect();
        let bytes = parts.concat();
        assert_eq!(blake3::hash(&bytes), *digest, "the digest is that of the content");
        assert_eq!(digest::part(0, &parts[0]), values[0]);
        self.store.write(&self.source, bytes, self.there.as_ref())
    }
}

fn copy(source: &Store, sink: &Store, luck: i64, options: &Options) -> (Result<Summary, Error>, Counts) {
    source.luck.store(luck, Relaxed);
    sink.luck.store(luck, Relaxed);
    let ends = Ends { source: Box::new(source.clone()), sink: Box::new(sink.clone()), renamed: None };
    let counts = Counts::default();
    let others = Others::impatient();
    let transfer = Transfer { part: SMALL_PART, others, ..Transfer::new(&ends, options, &counts).unwrap() };
    let result = transfer.run();
    (result, counts)
}

fn content(seed: u64, size: usize) -> Vec<u8> {
    let mut reader = blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof();
    let mut bytes = vec![0; size];
    reader.fill(&mut bytes);
    bytes
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn a_copy_that_breaks_off_anywhere_ends_complete_and_sends_little_twice(
        sizes in proptest::collection::vec(0usize..6000, 1..30),
        lucks in proptest::collection::vec(0i64..60, 0..12),
        changes in proptest::collection::vec((0usize..30, 0usize..6000), 0..6),
        at_once in 1usize..8,
    ) {
        let (source, sink) = (Store::default(), Store::default());
        for (at, size) in sizes.iter().enumerate() {
            source.add(&format!("d{}/f{at}", at % 3), content(at as u64, *size));
        }
        let options = Options { at_once, ..Options::default() };
        let mut changed_bytes = 0;
        for (at, luck) in lucks.iter().enumerate() {
            let (result, counts) = copy(&source, &sink, *luck, &options);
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
        // Each break costs at most what was under way.
        let once: u64 = source.contents().values().map(|bytes| bytes.len() as u64).sum();
        let twice = (lucks.len() * at_once) as u64 * SMALL_PART + changed_bytes;
        prop_assert!(sink.sent.load(Relaxed) <= once + twice, "{} of {once}", sink.sent.load(Relaxed));
        // A second copy has nothing to do.
        prop_assert_eq!(copy(&source, &sink, i64::MAX, &options).0.unwrap().copied, 0);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn the_tasks_of_an_array_copy_everything_together_and_nothing_twice(
        sizes in proptest::collection::vec(0usize..40_000, 1..12),
        (count, order) in (1u32..5).prop_flat_map(|count| {
            (Just(count), Just((0..count).collect::<Vec<u32>>()).prop_shuffle())
        }),
        lucks in proptest::collection::vec(0i64..60, 0..6),
    ) {
        let (source, sink) = (Store::default(), Store::default());
        for (at, size) in sizes.iter().enumerate() {
            source.add(&format!("f{at}"), content(at as u64, *size));
        }
        let options = |index| Options { at_once: 2, share: Some(Share { index, count }), ..Options::default() };
        for (at, luck) in lucks.iter().enumerate() {
            let index = order[at % order.len()];
            // The first task would send the parts of others that do not come.
            if index > 0 {
                let _ = copy(&source, &sink, *luck, &options(index)).0;
            }
        }
        let (mut files, mut bytes) = (0, 0);
        // The first task is the last to end.
        for index in order.into_iter().filter(|index| *index > 0).chain([0]) {
            let (result, counts) = copy(&source, &sink, i64::MAX, &options(index));
            files += result.unwrap().files;
            bytes += counts.bytes.load(Relaxed);
            prop_assert_eq!(counts.done_bytes.load(Relaxed), counts.bytes.load(Relaxed));
        }
        let all: u64 = sizes.iter().map(|size| *size as u64).sum();
        prop_assert_eq!((files, bytes), (sizes.len() as u64, all), "progress adds up");
        prop_assert_eq!(source.contents(), sink.contents());
        prop_assert!(sink.sent.load(Relaxed) <= all + lucks.len() as u64 * 2 * SMALL_PART);
    }
}

#[test]
fn the_first_task_sends_what_others_never_do() {
    let (source, sink) = (Store::default(), Store::default());
    (0..9).for_each(|n| source.add(&format!("f{n}"), content(n, 20_000)));
    let options = Options { share: Some(Share { index: 0, count: 3 }), ..Options::default() };
    let summary = copy(&source, &sink, i64::MAX, &options).0.unwrap();
    assert_eq!(source.contents(), sink.contents());
    assert!(summary.files < 9, "{summary:?}");
}

#[test]
fn a_mirror_deletes_only_as_much_as_it_may() {
    let (source, sink) = (Store::default(), Store::default());
    (0..10).for_each(|n| source.add(&format!("f{n}"), vec![n]));
    let options = Options { mirror: Some(10), exclude: vec!["*.log".into()], ..Options::default() };
    copy(&source, &sink, i64::MAX, &options).0.unwrap();
    sink.add("keep.log", vec![1]);
    source.shelf().objects.remove("f3");
    assert_eq!(copy(&source, &sink, i64::MAX, &options).0.unwrap().deleted, 1);
    assert!(sink.contents().contains_key("keep.log"));
    // Eight of ten are more than half.
    source.shelf().objects.retain(|name, _| name == "f9");
    let half = Options { mirror: Some(50), ..options.clone() };
    assert_eq!(copy(&source, &sink, i64::MAX, &half).0.unwrap_err().kind, Kind::Conflict);
    source.shelf().objects.clear();
    let fault = copy(&source, &sink, i64::MAX, &options).0.unwrap_err();
    assert!(fault.kind == Kind::Conflict && fault.text.contains("nothing was deleted"), "{fault}");
    assert_eq!(sink.contents().len(), 10);
}

#[test]
fn lists_without_an_order_end_a_copy_before_anything_is_deleted() {
    let sorted = Store::default();
    (0..9).for_each(|n| sorted.add(&format!("f{n}"), vec![n]));
    let unsorted = Store { is_unsorted: true, ..Store::default() };
    (0..9).for_each(|n| unsorted.add(&format!("f{n}"), vec![n]));
    let options = Options { mirror: Some(100), ..Options::default() };
    for (source, sink, whose) in [(&sorted, &unsorted, "the destination"), (&unsorted, &sorted, "the source")]
    {
        let fault = copy(source, sink, i64::MAX, &options).0.unwrap_err();
        assert!(fault.kind == Kind::Invalid && fault.text.contains(whose), "{fault}");
        assert_eq!(sink.contents().len(), 9);
    }
}

#[test]
fn a_plan_says_what_the_copy_would_refuse_and_how_much_it_does_not_name() {
    let (source, sink) = (Store::default(), Store::default());
    (0..120).for_each(|n| source.add(&format!("new{n}"), vec![n]));
    (0..111).for_each(|n| sink.add(&format!("old{n}"), vec![n]));
    let plan = |percent| {
        let options = Options { mirror: Some(percent), ..Options::default() };
        for store in [&source, &sink] {
            store.luck.store(i64::MAX, Relaxed);
        }
        let ends = Ends { source: Box::new(source.clone()), sink: Box::new(sink.clone()), renamed: None };
        Transfer::new(&ends, &options, &Counts::default()).unwrap().plan().unwrap()
    };
    let refused = plan(10);
    let why = refused.refusal.unwrap();
    assert!(why.contains("111 of the 231 files") && why.contains("more than 10 %"), "{why}");
    assert_eq!((refused.named.len(), refused.surplus), (202, 111));
    assert_eq!([&refused.named[100], &refused.named[201]], ["delete  11 more", "copy    20 more"]);
    // The copy decides by the same numbers, whether it looks again or not.
    for verify in [Verify::Listed, Verify::None] {
        let sink = Store { shelf: Mutex::new(sink.shelf().clone()).into(), ..Store::default() };
        let options = |percent| Options { mirror: Some(percent), verify, ..Options::default() };
        assert!(copy(&source, &sink, i64::MAX, &options(10)).0.unwrap_err().text.contains(&why));
        assert_eq!(plan(49).refusal, None);
        assert_eq!(copy(&source, &sink, i64::MAX, &options(49)).0.unwrap().deleted, 111);
    }
}

#[test]
fn a_proof_reads_both_sides_and_its_seal_needs_only_one() {
    let (source, sink) = (Store::default(), Store::default());
    (0..9).for_each(|n| source.add(&format!("f{n}"), content(n, 3000)));
    let options = Options::default();
    copy(&source, &sink, i64::MAX, &options).0.unwrap();
    let ends = Ends { source: Box::new(source.clone()), sink: Box::new(sink.clone()), renamed: None };
    let counts = Counts::default();
    let transfer = Transfer { part: SMALL_PART, ..Transfer::new(&ends, &options, &counts).unwrap() };
    let proof = transfer.prove(&sink, true).unwrap();
    assert_eq!((proof.files, proof.bytes), (9, 27_000));
    assert_eq!(transfer.prove(&sink, false).unwrap().seal(), proof.seal());
    sink.shelf().objects.get_mut("f4").unwrap().bytes[2500] ^= 1;
    sink.shelf().objects.remove("f8");
    let text = transfer.prove(&sink, true).unwrap_err().text;
    assert!(text.contains("f4: it has another content") && text.contains("f8: it is not there"), "{text}");
    assert_ne!(transfer.prove(&sink, false).unwrap().seal(), proof.seal());
}

#[test]
fn several_tasks_together_delete_no_more_than_one_may() {
    let (source, sink) = (Store::default(), Store::default());
    (0..100).for_each(|n| source.add(&format!("f{n}"), vec![n]));
    copy(&source, &sink, i64::MAX, &Options::default()).0.unwrap();
    source.shelf().objects.retain(|name, _| name.len() < 3);
    let all = (0..4).map(|index| {
        let options =
            Options { mirror: Some(50), share: Some(Share { index, count: 4 }), ..Options::default() };
        copy(&source, &sink, i64::MAX, &options).0.unwrap_err().kind
    });
    assert!(all.into_iter().all(|kind| kind == Kind::Conflict));
    assert_eq!(sink.contents().len(), 100);
}

#[test]
fn what_is_there_is_kept_if_the_order_says_so() {
    let (source, sink) = (Store::default(), Store::default());
    source.add("a", vec![1]);
    sink.add("a", vec![2]);
    let never = Options { replace: false, ..Options::default() };
    assert_eq!(copy(&source, &sink, i64::MAX, &never).0.unwrap().copied, 0);
    assert_eq!(sink.contents()["a"], [2]);
    copy(&source, &sink, i64::MAX, &Options::default()).0.unwrap();
    assert_eq!(sink.contents()["a"], [1]);
}

#[test]
fn a_proof_ends_when_no_file_can_be_read() {
    #[derive(Debug)]
    struct Unreadable;

    impl Source for Unreadable {
        fn list(&self) -> Entries<'_> {
            Box::new((100..999).map(|name| Ok(Entry { path: name.to_string(), size: 1, ..Entry::default() })))
        }

        fn read(&self, _: &Entry, _: u64, _: &mut [u8]) -> Result<Option<()>, Error> {
            Err(Error::new(Kind::Access, "no"))
        }
    }

    let sink = Box::new(crate::store::files::Files::folder("/unused"));
    let ends = Ends { source: Box::new(Unreadable), sink, renamed: None };
    let (options, counts) = (Options::default(), Counts::default());
    let proved = Transfer::new(&ends, &options, &counts).unwrap().prove(&Unreadable, false);
    assert_eq!(proved.unwrap_err().kind, Kind::Access);
}
