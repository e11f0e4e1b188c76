//! Verifies a finished transfer by reading the source and the destination again and comparing them.

use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread;

use super::Transfer;
use crate::copy::digest::DigestSum;
use crate::error::{Error, Kind, Rejections};
use crate::store::{Entry, Source};
use crate::task::shutdown;

/// The result of a successful verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Verification {
    pub files: u64,
    pub bytes: u64,
    /// Order-independent sum of one digest per file, covering its name and content.
    data_version: DigestSum,
    /// True if the destination has additional files, which are not included in `data_version`.
    has_extra_files: bool,
}

impl Verification {
    fn add(&mut self, entry: &Entry, content: &blake3::Hash) {
        (self.files, self.bytes) = (self.files + 1, self.bytes + entry.size);
        let file = blake3::Hasher::new().update(content.as_bytes()).update(entry.path.as_bytes()).finalize();
        self.data_version.add(&file);
    }

    /// Returns a digest of the entire destination, or `None` if it has files that were not compared.
    pub fn data_version(&self) -> Option<String> {
        (!self.has_extra_files).then(|| self.data_version.to_string())
    }
}

/// A source file and its copy at the destination. The source is `None` if only the destination is read.
type Pair = (Option<Entry>, Entry);

impl Transfer<'_> {
    /// Reads the copied files back from the destination. If `with_source` is true, also compares them with
    /// the source files.
    ///
    /// # Errors
    /// Returns an error if a file cannot be read or, when comparing, if a source file is missing from the
    /// destination or differs from its copy.
    pub fn verify(&self, destination: &dyn Source, with_source: bool) -> Result<Verification, Error> {
        let (sender, receiver) = mpsc::sync_channel(self.workers());
        let result = Mutex::new((Verification::default(), Rejections::default()));
        let work = |receiver: Arc<Mutex<mpsc::Receiver<Pair>>>| -> Result<(), Error> {
            let mut buffers = (Vec::new(), Vec::new());
            loop {
                let next = receiver.lock().unwrap_or_else(PoisonError::into_inner).recv();
                let Ok((source, copied)) = next else { return Ok(()) };
                let read = self.read_both(source.as_ref(), &copied, destination, &mut buffers)?;
                let mut result = result.lock().unwrap_or_else(PoisonError::into_inner);
                match read {
                    Ok(content) => result.0.add(&copied, &content),
                    Err(reason) => result.1.add(format!("{}: {reason}", copied.path)),
                }
            }
        };
        let joined = thread::scope(|scope| {
            // The receiver is dropped with the last worker, so the sender cannot block after all workers have
            // failed.
            let receivers = std::iter::repeat_n(Arc::new(Mutex::new(receiver)), self.workers());
            let workers: Vec<_> = receivers.map(|receiver| scope.spawn(move || work(receiver))).collect();
            let listed =
                self.pairs(destination, with_source, |source, copied| sender.send((source, copied)).is_ok());
            drop(sender);
            let joined = workers.into_iter().map(|worker| worker.join().unwrap_or(Ok(())));
            joined.collect::<Result<Vec<()>, Error>>().and(listed)
        });
        let (mut verification, mut rejections) = result.into_inner().unwrap_or_else(PoisonError::into_inner);
        let (missing, has_extra_files) = joined?;
        verification.has_extra_files = has_extra_files;
        missing.into_iter().for_each(|path| rejections.add(format!("{path}: missing")));
        if rejections.is_empty() {
            Ok(verification)
        } else {
            let (count, named) = (rejections.count(), rejections.examples());
            let help = "to repair them, delete them at the destination and run the transfer again";
            let text =
                format!("{count} of the files at the destination failed verification:\n  {named}\n{help}");
            Err(Error::new(Kind::Rejected, text))
        }
    }

    /// Pairs destination files with their sources and passes them to `enqueue`. Returns the missing paths,
    /// and whether the destination has extra files.
    fn pairs(
        &self,
        destination: &dyn Source,
        with_source: bool,
        mut enqueue: impl FnMut(Option<Entry>, Entry) -> bool,
    ) -> Result<(Vec<String>, bool), Error> {
        let (mut missing, mut has_extra_files) = (Vec::new(), false);
        let is_own = |entry: &Entry| self.filter.matches_path(&entry.path) && self.should_verify(entry);
        let mut copied = super::files_of(destination.list(self.filter.prune()))?.peekable();
        if !with_source {
            for entry in copied {
                let entry = entry?;
                if is_own(&entry) && !enqueue(None, entry) {
                    break;
                }
            }
            return Ok((missing, false));
        }
        for entry in super::files_of(self.endpoints.source.list(self.filter.prune()))? {
            let entry = entry?;
            if !is_own(&entry) || !self.filter.matches(&entry)? {
                continue;
            }
            let name = self.destination_name(&entry);
            while let Some(other) = copied.next_if(|next| next.as_ref().is_ok_and(|next| next.path < name)) {
                has_extra_files |= is_own(&other?);
            }
            let Some(found) = copied.next_if(|next| next.as_ref().map_or(true, |next| next.path == name))
            else {
                missing.push(name);
                continue;
            };
            if !enqueue(Some(entry), found?) {
                break;
            }
        }
        for rest in copied {
            has_extra_files |= is_own(&rest?);
        }
        Ok((missing, has_extra_files))
    }

    /// Returns `true` if this task is responsible for verifying the file. A file that is split across tasks
    /// is verified by the array's first task, because it is complete only once that task has finished.
    fn should_verify(&self, entry: &Entry) -> bool {
        match (self.options.shard, self.shard_of(entry)) {
            (None, _) => true,
            (Some(share), (_, Some(_))) => share.index == 0,
            (Some(_), (has_file, None)) => has_file,
        }
    }

    /// Returns a file's digest if the source and the destination match, and otherwise a description of the
    /// difference.
    fn read_both(
        &self,
        source: Option<&Entry>,
        copied: &Entry,
        destination: &dyn Source,
        buffers: &mut (Vec<u8>, Vec<u8>),
    ) -> Result<Result<blake3::Hash, &'static str>, Error> {
        let (one, other) = buffers;
        if source.is_some_and(|source| source.size != copied.size) {
            return Ok(Err("size differs"));
        }
        let (mut digest, mut at) = (blake3::Hasher::new(), 0);
        while at < copied.size {
            if shutdown::is_requested() {
                return Err(Error::stopped());
            }
            let length =
                usize::try_from(self.part_size.min(copied.size - at)).expect("a part fits in memory");
            self.rate_limiter.acquire(length as u64)?;
            one.resize(length, 0);
            if destination.read(copied, at, one)?.is_none() {
                return Ok(Err("the destination file changed while being read"));
            }
            if let Some(source) = source {
                other.resize(length, 0);
                match self.endpoints.source.read(source, at, other)? {
                    None => return Ok(Err("the source has changed")),
                    Some(()) if one != other => return Ok(Err("content differs")),
                    Some(()) => {}
                }
            }
            digest.update(one);
            at += length as u64;
        }
        Ok(Ok(digest.finalize()))
    }
}
