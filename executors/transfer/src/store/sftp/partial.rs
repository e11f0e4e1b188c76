//! A partial file: a large file that is being uploaded in parts.
//!
//! ```text
//! .big.csv.ORIGIN.berth-part      the draft, whose name says of which source it is
//! .big.csv.berth-parts            its parts that are on the disk
//! ```
//! SFTP has no locks. Two copies of different sources write different drafts, so they cannot mix.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError, TryLockError};

use blake3::hazmat::ChainingValue;

use super::Sftp;
use super::error::SftpError;
use super::opened::How;
use super::session::Session;
use crate::error::{Error, Kind};
use crate::store::walk::{DRAFT, LIST, line, read_line};
use crate::store::{Entry, Parts, Written};

/// The longest list: a file has at most 10,000 parts.
const LIST_MAX: u64 = 2 << 20;
/// So many bytes of a name are in that of its draft, which must not be too long for a server.
const NAME_MAX: usize = 180;

/// The path of a draft or its list. It has a digest of the name, because a long name is cut off.
pub(super) fn beside(path: &str, origin: &str, end: &str) -> String {
    let (above, name) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
    let hash = blake3::hash(format!("{name}/{origin}").as_bytes()).to_hex();
    format!("{above}.{}.{}{end}", &name[..name.floor_char_boundary(NAME_MAX)], &hash[..16])
}

#[derive(Debug)]
pub(super) struct PartialFile<'a> {
    store: &'a Sftp,
    path: String,
    draft: String,
    list: String,
    source: Entry,
    part: u64,
    kept: BTreeMap<u32, ChainingValue>,
    /// Lines for parts that may still be lost.
    unsettled: Mutex<String>,
    /// The length of the list.
    listed: Mutex<u64>,
}

impl<'a> PartialFile<'a> {
    pub(super) fn begin(
        store: &'a Sftp,
        path: String,
        source: &Entry,
        part: u64,
    ) -> Result<PartialFile<'a>, Error> {
        let (draft, list) = (beside(&path, &source.origin(), DRAFT), beside(&path, "", LIST));
        let head = format!("{} {part}", source.origin());
        let begun = store.server.ask(|session| {
            let text = read(session, &list)?;
            let others: BTreeSet<&str> = text.lines().filter_map(|line| line.split(' ').next()).collect();
            for other in others.into_iter().filter(|other| *other != source.origin()) {
                absent_or(session.remove(&beside(&path, other, DRAFT)))?;
            }
            // Without its draft, a list says nothing.
            let size = absent_or(session.look(&draft, false))?.map_or(0, |found| found.size);
            let mut kept: BTreeMap<u32, ChainingValue> = text
                .lines()
                .filter_map(|line| read_line(line.strip_prefix(&head)?.strip_prefix(' ')?))
                .collect();
            let end = |number: u32| (u64::from(number) + 1).saturating_mul(part).min(source.size);
            kept.retain(|number, _| end(*number) <= size);
            let lines: String =
                kept.iter().map(|(number, value)| format!("{head} {}", line(*number, value))).collect();
            let text = format!("{head}\n{lines}");
            session.file(&list, How::Anew)?.write(0, text.as_bytes())?;
            session.file(&draft, How::Begin)?;
            Ok((kept, text.len() as u64))
        })?;
        let (kept, listed) = begun.map_err(|no| store.unwritten(&path, &no))?;
        let (source, unsettled, listed) = (source.clone(), Mutex::default(), Mutex::new(listed));
        Ok(PartialFile { store, path, draft, list, source, part, kept, unsettled, listed })
    }

    fn take_unsettled(&self) -> String {
        std::mem::take(&mut *self.unsettled.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Puts parts on the list when they are on the disk. One worker does it for all that have come meanwhile.
    fn settle(&self, session: &Session) -> Result<(), SftpError> {
        loop {
            let mut listed = match self.listed.try_lock() {
                Ok(listed) => listed,
                Err(TryLockError::Poisoned(listed)) => listed.into_inner(),
                Err(TryLockError::WouldBlock) => return Ok(()),
            };
            let lines = self.take_unsettled();
            if lines.is_empty() {
                return Ok(());
            }
            session.file(&self.draft, How::Write)?.settle()?;
            session.file(&self.list, How::Add)?.write(*listed, lines.as_bytes())?;
            *listed += lines.len() as u64;
        }
    }
}

/// `None` if what was asked for is not there.
fn absent_or<T>(answer: Result<T, SftpError>) -> Result<Option<T>, SftpError> {
    match answer {
        Err(SftpError::No(no)) if no.is_absent() => Ok(None),
        answer => answer.map(Some),
    }
}

fn read(session: &Session, list: &str) -> Result<String, SftpError> {
    let Some(file) = absent_or(session.file(list, How::Read))? else { return Ok(String::new()) };
    let size = file.look()?.size.min(LIST_MAX);
    let mut bytes = vec![0; usize::try_from(size).unwrap_or_default()];
    // A list that gets shorter meanwhile has zeros at its end, which are no lines.
    file.read(0, &mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

impl Parts for PartialFile<'_> {
    fn kept(&self) -> BTreeMap<u32, ChainingValue> {
        self.kept.clone()
    }

    fn put(&self, number: u32, bytes: &[u8], value: ChainingValue) -> Result<(), Error> {
        let head = format!("{} {}", self.source.origin(), self.part);
        let written = self.store.server.ask(|session| {
            session.file(&self.draft, How::Write)?.write(u64::from(number) * self.part, bytes)?;
            let line = format!("{head} {}", line(number, &value));
            self.unsettled.lock().unwrap_or_else(PoisonError::into_inner).push_str(&line);
            self.settle(session)
        })?;
        match written {
            Err(no) if no.is_absent() => {
                Err(Error::new(Kind::Conflict, format!("another copy writes {} now", self.path)))
            }
            // The draft stays, for the next attempt.
            written => written.map_err(|no| self.store.unwritten(&self.path, &no)),
        }
    }

    fn finish(&self, _: &[ChainingValue], _: &blake3::Hash) -> Result<Written, Error> {
        let finished = self.store.server.ask(|session| {
            let file = session.file(&self.draft, How::Write)?;
            let is_whole = file.look()?.size == self.source.size;
            if is_whole {
                self.store.complete(&file, &self.source)?;
                drop(file);
                session.rename(&self.draft, &self.path)?;
            }
            absent_or(session.remove(&self.list))?;
            Ok(is_whole)
        })?;
        match finished {
            Ok(true) => Ok(Written::Done),
            // An earlier try may have done it, and its answer was lost. The next look tells.
            Ok(false) => Ok(Written::Changed),
            Err(no) if no.is_absent() => Ok(Written::Changed),
            Err(no) => Err(self.store.unwritten(&self.path, &no)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::copy::digest::VALUE;

    #[test]
    fn only_a_whole_line_names_a_part() {
        let whole = format!("origin 8 {}", line(3, &[7; VALUE]));
        let rest = whole.strip_prefix("origin 8 ").unwrap().trim_end();
        assert_eq!(read_line(rest), Some((3, [7; VALUE])));
        assert!((0..rest.len()).all(|end| read_line(&rest[..end]).is_none()));
        assert_eq!(read_line(&rest.replace('3', "99999999999")), None);
    }

    #[test]
    fn drafts_of_different_sources_have_different_names_which_are_never_too_long() {
        let long = format!("a/{}", "ü".repeat(127));
        let drafts = [("a/b", "1"), ("a/b", "2"), ("a/c", "1"), (&long, "1"), (&format!("{long}x"), "1")]
            .map(|(path, origin)| beside(path, origin, DRAFT));
        assert!(drafts.iter().all(|draft| draft.starts_with("a/.") && draft.len() < 255));
        assert_eq!(drafts.iter().collect::<BTreeSet<_>>().len(), drafts.len());
    }
}
