//! Verifies a finished transfer by reading both sides again and comparing them.

use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread;

use super::Transfer;
use crate::copy::digest::Sum;
use crate::error::{Error, Kind, Refusals};
use crate::store::{Entry, Source, in_order};
use crate::task::shutdown;

/// The files whose contents were compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Proof {
    pub files: u64,
    pub bytes: u64,
    /// The sum of a digest for each file, of its name and its content. The same files have the same seal in any order.
    seal: Sum,
    /// The destination has other files, too, which the seal does not know.
    has_others: bool,
}

impl Proof {
    fn add(&mut self, entry: &Entry, content: &blake3::Hash) {
        (self.files, self.bytes) = (self.files + 1, self.bytes + entry.size);
        let file = blake3::Hasher::new().update(content.as_bytes()).update(entry.path.as_bytes()).finalize();
        self.seal.add(&file);
    }

    /// Stands for all that is at the destination; `None` if there is more than was compared.
    pub fn seal(&self) -> Option<String> {
        (!self.has_others).then(|| self.seal.to_string())
    }
}

/// A file of the source, if that is compared, and its copy.
type Pair = (Option<Entry>, Entry);

impl Transfer<'_> {
    /// Reads what is at the destination, and compares it with the source if `with_source`.
    ///
    /// # Errors
    /// Something is missing or different, or cannot be read.
    pub fn prove(&self, back: &dyn Source, with_source: bool) -> Result<Proof, Error> {
        let (sender, receiver) = mpsc::sync_channel(self.workers());
        let result = Mutex::new((Proof::default(), Refusals::default()));
        let work = |receiver: Arc<Mutex<mpsc::Receiver<Pair>>>| -> Result<(), Error> {
            let mut buffers = (Vec::new(), Vec::new());
            loop {
                let next = receiver.lock().unwrap_or_else(PoisonError::into_inner).recv();
                let Ok((source, there)) = next else { return Ok(()) };
                let read = self.read_both((source.as_ref(), &there), back, &mut buffers)?;
                let mut result = result.lock().unwrap_or_else(PoisonError::into_inner);
                match read {
                    Ok(content) => result.0.add(&there, &content),
                    Err(why) => result.1.add(format!("{}: {why}", there.path)),
                }
            }
        };
        let ended = thread::scope(|scope| {
            // The receiver goes with the last worker, so that nobody waits for workers that have failed.
            let receivers = std::iter::repeat_n(Arc::new(Mutex::new(receiver)), self.workers());
            let workers: Vec<_> = receivers.map(|receiver| scope.spawn(move || work(receiver))).collect();
            let listed = self.pairs(back, with_source, |source, there| sender.send((source, there)).is_ok());
            drop(sender);
            let ended = workers.into_iter().map(|worker| worker.join().unwrap_or(Ok(())));
            ended.collect::<Result<Vec<()>, Error>>().and(listed)
        });
        let (mut proof, mut refusals) = result.into_inner().unwrap_or_else(PoisonError::into_inner);
        let (missing, has_others) = ended?;
        proof.has_others = has_others;
        missing.into_iter().for_each(|path| refusals.add(format!("{path}: it is not there")));
        match refusals.is_empty() {
            true => Ok(proof),
            false => {
                let (count, named) = (refusals.count(), refusals.named());
                let help = "to repair them, delete them at the destination and copy again";
                let text = format!("at the destination, {count} of the files differ:\n  {named}\n{help}");
                Err(Error::new(Kind::Refused, text))
            }
        }
    }

    /// Hands out the files of the destination with those of the source. Returns the names of those that are missing, and whether there are
    /// others.
    fn pairs(
        &self,
        back: &dyn Source,
        with_source: bool,
        mut give: impl FnMut(Option<Entry>, Entry) -> bool,
    ) -> Result<(Vec<String>, bool), Error> {
        let (mut missing, mut has_others) = (Vec::new(), false);
        let is_own = |entry: &Entry| self.select.takes(&entry.path) && self.proves(entry);
        let mut there = in_order(back.list(), "the destination").peekable();
        if !with_source {
            for entry in there {
                let entry = entry?;
                if is_own(&entry) && !give(None, entry) {
                    break;
                }
            }
            return Ok((missing, false));
        }
        for entry in in_order(self.ends.source.list(), "the source") {
            let entry = entry?;
            if !is_own(&entry) || !self.select.wants(&entry) {
                continue;
            }
            let name = self.name_there(&entry);
            while let Some(other) = there.next_if(|next| next.as_ref().is_ok_and(|next| next.path < name)) {
                has_others |= is_own(&other?);
            }
            let Some(found) = there.next_if(|next| next.as_ref().map_or(true, |next| next.path == name))
            else {
                missing.push(name);
                continue;
            };
            if !give(Some(entry), found?) {
                break;
            }
        }
        for rest in there {
            has_others |= is_own(&rest?);
        }
        Ok((missing, has_others))
    }

    /// Whether this task compares a file. A file that several tasks send is whole when the first one has ended its copy.
    fn proves(&self, entry: &Entry) -> bool {
        match (self.options.share, self.share_of(entry)) {
            (None, _) => true,
            (Some(share), (_, Some(_))) => share.index == 0,
            (Some(_), (has_file, None)) => has_file,
        }
    }

    /// The digest of a file that is the same on both sides, or what is wrong with it.
    fn read_both(
        &self,
        (source, there): (Option<&Entry>, &Entry),
        back: &dyn Source,
        (one, other): &mut (Vec<u8>, Vec<u8>),
    ) -> Result<Result<blake3::Hash, &'static str>, Error> {
        if source.is_some_and(|source| source.size != there.size) {
            return Ok(Err("it has another length"));
        }
        let (mut digest, mut at) = (blake3::Hasher::new(), 0);
        while at < there.size {
            if shutdown::is_asked() {
                return Err(Error::stopped());
            }
            let length = usize::try_from(self.part.min(there.size - at)).expect("parts fit into memory");
            self.pace.take(length as u64)?;
            one.resize(length, 0);
            if back.read(there, at, one)?.is_none() {
                return Ok(Err("it has changed while it was read"));
            }
            if let Some(source) = source {
                other.resize(length, 0);
                match self.ends.source.read(source, at, other)? {
                    None => return Ok(Err("its source has changed")),
                    Some(()) if one != other => return Ok(Err("it has another content")),
                    Some(()) => {}
                }
            }
            digest.update(one);
            at += length as u64;
        }
        Ok(Ok(digest.finalize()))
    }
}
