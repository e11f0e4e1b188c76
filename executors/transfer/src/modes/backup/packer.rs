//! Turns the contents of files into objects, and completes their records once those are stored.
//!
//! A large file is cut into *pieces*, and small files are concatenated into *bundles*. Workers compress, encrypt and
//! upload both kinds, while the records wait in the order of the listing.
//!
//! Where a bundle ends depends only on the paths and sizes of the files, and never on timing. An attempt that follows
//! a killed one thus builds the same objects, and finds them stored, without any index.

use std::collections::VecDeque;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::{mem, thread};

use super::chunker::Chunker;
use super::manifest::{Content, Record, Slice};
use super::pieces::{NewObject, Piece, Pieces};
use crate::error::{Error, Kind};
use crate::store::Entry;

/// Files below this size are bundled.
const SMALL_FILE_SIZE: u64 = 256 << 10;
const AVERAGE_BUNDLE_SIZE: u64 = 1 << 20;
/// A bundle ends with the file that makes it this large.
const MAX_BUNDLE_SIZE: usize = 3 << 20;
/// The size that a tiny file counts as, so that a bundle usually ends before too many records wait for it.
const MIN_FILE_WEIGHT: u64 = 256;
/// Maximum number of records and their pieces that wait for uploads. At the limit, the backup waits too.
const MAX_WAITING: usize = 16_384;

/// The result of storing an object, once a worker has it.
type Upload = Arc<OnceLock<Result<Piece, Error>>>;

/// The content of a file that is being read.
pub(super) enum Draft<'a> {
    Small(Vec<u8>),
    /// `zeros` is the upload of the piece that holes are cut into, once there has been one.
    Large {
        chunker: Chunker<'a>,
        uploads: Vec<Upload>,
        zeros: Option<Upload>,
    },
}

/// A record that lacks the pieces in `uploads`.
struct Waiting {
    record: Record,
    uploads: Vec<Upload>,
    is_new: bool,
}

impl Waiting {
    fn weight(&self) -> usize {
        1 + self.record.content.pieces.len() + self.uploads.len()
    }
}

#[derive(Default)]
struct Bundle {
    content: Vec<u8>,
    upload: Upload,
    /// The weight of the records from its first file on, which all wait for it.
    held_back: usize,
}

pub(super) struct Packer<'a> {
    pieces: &'a Pieces,
    /// Has no capacity, so that only the workers hold objects.
    sender: SyncSender<(NewObject, Upload)>,
    /// The first error of a worker.
    failure: Arc<OnceLock<Error>>,
    bundle: Bundle,
    waiting: VecDeque<Waiting>,
    waiting_weight: usize,
    write: &'a mut dyn FnMut(Record, bool) -> Result<(), Error>,
}

impl<'a> Packer<'a> {
    /// Lets `fill` add entries. `write` receives their records in the same order, each with its `is_new`, after
    /// its objects have been uploaded.
    pub(super) fn run(
        pieces: &'a Pieces,
        workers: usize,
        write: &'a mut dyn FnMut(Record, bool) -> Result<(), Error>,
        fill: impl FnOnce(&mut Packer<'a>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (sender, receiver) = sync_channel::<(NewObject, Upload)>(0);
        let receiver = Mutex::new(receiver);
        let next_object = || receiver.lock().unwrap_or_else(PoisonError::into_inner).recv();
        let failure = Arc::new(OnceLock::new());

        thread::scope(|scope| {
            for _ in 0..workers {
                scope.spawn(|| {
                    while let Ok((object, upload)) = next_object() {
                        if let Err(error) = upload.get_or_init(|| pieces.store(object)) {
                            failure.get_or_init(|| error.clone());
                        }
                    }
                });
            }

            // Dropping the packer, also on an error, ends the workers.
            let mut packer = Packer {
                pieces,
                sender,
                failure: failure.clone(),
                bundle: Bundle::default(),
                waiting: VecDeque::new(),
                waiting_weight: 0,
                write,
            };
            fill(&mut packer)?;
            packer.end_bundle()?;
            packer.write_records(0)
        })?;

        // No record waits for the first pieces of a file that was read again, but other files may share them.
        failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Starts the content of a file of `size` bytes.
    pub(super) fn draft(&self, size: u64) -> Draft<'a> {
        if size < SMALL_FILE_SIZE {
            return Draft::Small(Vec::new());
        }
        Draft::Large {
            chunker: Chunker::new(self.pieces.keys().gear(), size),
            uploads: Vec::new(),
            zeros: None,
        }
    }

    /// Adds the next bytes of a file to its draft, and uploads the pieces that they complete.
    pub(super) fn extend(&self, draft: &mut Draft<'_>, bytes: Vec<u8>) -> Result<(), Error> {
        match draft {
            Draft::Small(content) => content.extend_from_slice(&bytes),
            Draft::Large { chunker, uploads, .. } => {
                chunker.push(bytes);
                while let Some(piece) = chunker.next_piece() {
                    uploads.push(self.upload(piece, Upload::default())?);
                }
            }
        }
        Ok(())
    }

    /// Like [`Packer::extend`] for a hole, whose zeros are hashed and compressed only once per file.
    pub(super) fn extend_with_hole(&self, draft: &mut Draft<'_>, length: usize) -> Result<(), Error> {
        let Draft::Large { chunker, uploads, zeros } = draft else {
            return self.extend(draft, vec![0; length]);
        };

        for _ in 0..chunker.push_hole(length) {
            if zeros.is_none() {
                *zeros = Some(self.upload(vec![0; chunker.max()], Upload::default())?);
            }
            uploads.extend(zeros.clone());
        }
        while let Some(piece) = chunker.next_piece() {
            uploads.push(self.upload(piece, Upload::default())?);
        }
        Ok(())
    }

    /// Adds an entry that needs no upload.
    pub(super) fn add_record(&mut self, record: Record, is_new: bool) -> Result<(), Error> {
        self.enqueue(Waiting { record, uploads: Vec::new(), is_new })
    }

    /// Adds a file that has been read to its end. `earlier` is its content in the previous generation, if that is
    /// still stored.
    pub(super) fn add_file(
        &mut self,
        file: Entry,
        draft: Draft<'_>,
        earlier: Option<Content>,
    ) -> Result<(), Error> {
        match draft {
            Draft::Small(content) if content.is_empty() => self.add_record(Record::of(file), true),
            Draft::Small(content) => self.add_small_file(file, &content, earlier),
            Draft::Large { mut chunker, mut uploads, .. } => {
                while let Some(piece) = chunker.next_final_piece() {
                    uploads.push(self.upload(piece, Upload::default())?);
                }
                self.enqueue(Waiting { record: Record::of(file), uploads, is_new: true })
            }
        }
    }

    fn add_small_file(&mut self, file: Entry, content: &[u8], earlier: Option<Content>) -> Result<(), Error> {
        let keys = self.pieces.keys();
        let digest = keys.digest(content).abbreviated();
        let same =
            earlier.filter(|earlier| earlier.slice.as_ref().is_some_and(|slice| slice.digest == digest));
        let is_new = same.is_none();
        if let Some(content) = same.filter(|same| !self.pieces.is_in_sparse_bundle(same)) {
            return self.add_record(Record { entry: file, content }, false);
        }

        let slice = Slice { offset: self.bundle.content.len() as u64, digest };
        self.bundle.content.extend_from_slice(content);
        let uploads = vec![self.bundle.upload.clone()];

        // A file ends its bundle with a probability that is proportional to its size.
        let is_drawn = keys.draw(file.path_bytes()) % AVERAGE_BUNDLE_SIZE < file.size.max(MIN_FILE_WEIGHT);
        if is_drawn || self.bundle.content.len() >= MAX_BUNDLE_SIZE {
            self.end_bundle()?;
        }

        let record = Record { entry: file, content: Content { pieces: Vec::new(), slice: Some(slice) } };
        self.enqueue(Waiting { record, uploads, is_new })
    }

    fn enqueue(&mut self, waiting: Waiting) -> Result<(), Error> {
        // End the bundle before the limit can make this thread wait for it.
        if !self.bundle.content.is_empty() {
            self.bundle.held_back += waiting.weight();
        }
        if self.bundle.held_back >= MAX_WAITING {
            self.end_bundle()?;
        }

        self.waiting_weight += waiting.weight();
        self.waiting.push_back(waiting);
        self.write_records(MAX_WAITING)
    }

    fn end_bundle(&mut self) -> Result<(), Error> {
        let Bundle { content, upload, .. } = mem::take(&mut self.bundle);
        if !content.is_empty() {
            self.upload(content, upload)?;
        }
        Ok(())
    }

    /// Hands an object to the next free worker.
    fn upload(&self, content: Vec<u8>, upload: Upload) -> Result<Upload, Error> {
        if let Some(error) = self.failure.get() {
            return Err(error.clone());
        }

        let lost = |_| Error::new(Kind::Failed, "cannot continue: a worker thread has failed");
        self.sender.send((NewObject::new(content), upload.clone())).map_err(lost)?;
        Ok(upload)
    }

    /// Writes the records that are complete, and waits for more until at most `max_weight` remains.
    fn write_records(&mut self, max_weight: usize) -> Result<(), Error> {
        while let Some(first) = self.waiting.front() {
            let is_complete = first.uploads.iter().rev().all(|upload| upload.get().is_some());
            if !is_complete && self.waiting_weight <= max_weight {
                break;
            }

            self.waiting_weight -= first.weight();
            let Some(Waiting { mut record, uploads, is_new }) = self.waiting.pop_front() else { break };
            for upload in uploads {
                record.content.pieces.push(upload.wait().clone()?);
            }
            (self.write)(record, is_new)?;
        }
        Ok(())
    }
}
