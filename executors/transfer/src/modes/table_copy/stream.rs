//! Rows that are read from one place while they are written to another.

use std::io::{self, BufRead, BufReader, BufWriter, PipeReader, Read, Write};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use crate::copy::RateLimiter;
use crate::error::Error;
use crate::table::{Export, PIECE, Table};
use crate::task::{progress, shutdown};

const TELL_EVERY: Duration = Duration::from_millis(500);

/// Gives `take` the rows of a table while they come.
pub(super) fn export<T>(
    from: &mut dyn Table,
    what: &Export<'_>,
    take: impl FnOnce(&mut dyn BufRead) -> Result<T, Error>,
) -> Result<T, Error> {
    let (reader, writer) = io::pipe().map_err(|error| Error::of_disk("make a pipe", &error))?;
    thread::scope(|scope| {
        let writing = scope.spawn(move || {
            let mut writer = BufWriter::with_capacity(PIECE, writer);
            from.export(what, &mut writer)?;
            writer.flush().map_err(Error::of_read)
        });
        // If nobody takes the rows any more, the pipe breaks, and the writing ends.
        take(&mut BufReader::with_capacity(PIECE, Whole { reader, writing: Some(writing) }))
    })
}

/// Rows that are complete when they end: if the writing has failed, the reading does so, too.
struct Whole<'s> {
    reader: PipeReader,
    writing: Option<ScopedJoinHandle<'s, Result<(), Error>>>,
}

impl Read for Whole<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(into)?;
        if count == 0 && !into.is_empty() {
            match self.writing.take().map(ScopedJoinHandle::join) {
                None | Some(Ok(Ok(()))) => {}
                Some(Ok(Err(fault))) => return Err(io::Error::other(fault)),
                Some(Err(_)) => return Err(io::Error::other("the rows broke off")),
            }
        }
        Ok(count)
    }
}

/// Says how far a copy of rows is, and ends it when it is to stop.
pub(super) struct Told<R> {
    from: R,
    pub(super) done: u64,
    total: Option<u64>,
    told: Instant,
    pace: RateLimiter,
}

impl<R> Told<R> {
    /// `rate` is the most bytes in a second, or 0 for no limit.
    pub(super) fn new(from: R, total: Option<u64>, rate: u64) -> Told<R> {
        Told { from, done: 0, total, told: Instant::now(), pace: RateLimiter::new(rate) }
    }
}

impl<R: Read> Read for Told<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if shutdown::is_asked() {
            return Err(io::Error::other(Error::stopped()));
        }
        let count = self.from.read(into)?;
        self.pace.take(count as u64).map_err(io::Error::other)?;
        self.done += count as u64;
        if self.told.elapsed() >= TELL_EVERY {
            self.told = Instant::now();
            progress::bytes(self.done, self.total);
        }
        Ok(count)
    }
}
