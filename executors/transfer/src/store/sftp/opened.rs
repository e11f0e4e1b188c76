//! A file or folder that a server has opened.

use std::collections::HashMap;

use super::error::{No, SftpError, senseless};
use super::packet::*;
use super::session::{FSYNC, Questions, Session};

/// How many bytes of one file are under way at a time, so that a long line is full.
const UNDER_WAY: usize = 2 << 20;

const TO_READ: u32 = 1;
const TO_WRITE: u32 = 2;
const TO_ADD: u32 = 4;
const OR_MAKE: u32 = 8;
const OR_EMPTY: u32 = 16;

#[derive(Debug, Clone, Copy)]
pub(super) enum How {
    Read,
    /// As it is.
    Write,
    /// Makes it if it is not there.
    Begin,
    /// Nothing of it stays.
    Anew,
    /// At its end.
    Add,
}

#[derive(Debug)]
pub(super) struct Opened<'a> {
    session: &'a Session,
    handle: Vec<u8>,
}

impl Session {
    /// The names in a folder, in any order.
    pub(super) fn folder(&self, path: &str) -> Result<Vec<(Vec<u8>, Attributes)>, SftpError> {
        let folder = Opened::of(self, Request::new(OPENDIR).bytes(path.as_bytes()))?;
        let mut found = Vec::new();
        loop {
            let answer = self.ask(Request::new(READDIR).bytes(&folder.handle))?;
            let mut fields = match answer.of(NAME) {
                Err(SftpError::No(No { code: No::END, .. })) => return Ok(found),
                fields => fields?,
            };
            for _ in 0..fields.number().ok_or_else(senseless)? {
                let name = fields.bytes().ok_or_else(senseless)?;
                // The same for people.
                fields.bytes().ok_or_else(senseless)?;
                let attributes = fields.attributes().ok_or_else(senseless)?;
                if name != b"." && name != b".." {
                    found.push((name.to_vec(), attributes));
                }
            }
        }
    }

    pub(super) fn file(&self, path: &str, how: How) -> Result<Opened<'_>, SftpError> {
        let flags = match how {
            How::Read => TO_READ,
            How::Write => TO_WRITE,
            How::Begin => TO_WRITE | OR_MAKE,
            How::Anew => TO_WRITE | OR_MAKE | OR_EMPTY,
            How::Add => TO_WRITE | OR_MAKE | TO_ADD,
        };
        Opened::of(self, Request::new(OPEN).bytes(path.as_bytes()).number(flags).no_attributes())
    }
}

impl<'a> Opened<'a> {
    fn of(session: &'a Session, request: Request) -> Result<Opened<'a>, SftpError> {
        let answer = session.ask(request)?;
        let handle = answer.of(HANDLE)?.bytes().ok_or_else(senseless)?.to_vec();
        Ok(Opened { session, handle })
    }

    fn request(&self, kind: u8) -> Request {
        Request::new(kind).bytes(&self.handle)
    }

    /// Fills the buffer. False if the file ends before.
    pub(super) fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<bool, SftpError> {
        let most = UNDER_WAY / self.session.read_max;
        let questions = Questions::new(self.session, most);
        // Where answers belong: the first byte and the one after the last.
        let mut under_way: HashMap<u32, (usize, usize)> = HashMap::new();
        let (mut next, mut again) = (0, Vec::new());
        loop {
            while under_way.len() < most {
                let (from, to) = match again.pop() {
                    Some(range) => range,
                    None if next == buffer.len() => break,
                    None => (next, buffer.len().min(next + self.session.read_max)),
                };
                next = next.max(to);
                let length = u32::try_from(to - from).expect("it is a short part");
                let request = self.request(READ).long(offset + from as u64).number(length);
                under_way.insert(questions.ask(request)?, (from, to));
            }
            if under_way.is_empty() {
                return Ok(true);
            }
            let answer = questions.answer()?;
            let (from, to) = under_way.remove(&answer.id).ok_or_else(senseless)?;
            let bytes = match answer.of(DATA) {
                Err(SftpError::No(No { code: No::END, .. })) => return Ok(false),
                fields => fields?.bytes().filter(|bytes| !bytes.is_empty() && bytes.len() <= to - from),
            };
            let bytes = bytes.ok_or_else(senseless)?;
            buffer[from..from + bytes.len()].copy_from_slice(bytes);
            // A server may give less than it was asked for.
            if from + bytes.len() < to {
                again.push((from + bytes.len(), to));
            }
        }
    }

    pub(super) fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), SftpError> {
        let most = UNDER_WAY / self.session.write_max;
        let questions = Questions::new(self.session, most);
        let (mut under_way, mut at) = (0, offset);
        for chunk in bytes.chunks(self.session.write_max) {
            if under_way == most {
                questions.answer()?.done()?;
                under_way -= 1;
            }
            questions.ask(self.request(WRITE).long(at).bytes(chunk))?;
            (under_way, at) = (under_way + 1, at + chunk.len() as u64);
        }
        (0..under_way).try_for_each(|_| questions.answer()?.done())
    }

    pub(super) fn look(&self) -> Result<Attributes, SftpError> {
        self.session.ask(self.request(FSTAT))?.of(ATTRIBUTES)?.attributes().ok_or_else(senseless)
    }

    pub(super) fn set_time(&self, seconds: u32) -> Result<(), SftpError> {
        self.session.ask(self.request(FSETSTAT).time(seconds))?.done()
    }

    /// Waits until what was written is on the disk, if the server knows how.
    pub(super) fn settle(&self) -> Result<(), SftpError> {
        match self.session.knows(FSYNC) {
            true => {
                self.session.ask(Request::new(EXTENDED).bytes(FSYNC.as_bytes()).bytes(&self.handle))?.done()
            }
            false => Ok(()),
        }
    }
}

impl Drop for Opened<'_> {
    fn drop(&mut self) {
        self.session.tell(self.request(CLOSE));
    }
}
