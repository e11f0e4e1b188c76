//! Streams rows from an exporting thread to a consumer through a pipe.

use std::io::{self, BufRead, BufReader, BufWriter, PipeReader, Read, Write};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::table::BUFFER_SIZE;
use crate::task::RateLimiter;
use crate::task::{progress, shutdown};

const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// Runs `export` in another thread, and passes what it writes to `consume`.
pub(super) fn pipe<T>(
    export: impl FnOnce(&mut dyn Write) -> Result<(), Error> + Send,
    consume: impl FnOnce(&mut dyn BufRead) -> Result<T, Error>,
) -> Result<T, Error> {
    let (reader, writer) = io::pipe().map_err(|error| Error::from_disk("create a pipe", &error))?;
    thread::scope(|scope| {
        let exporter = scope.spawn(move || {
            let mut writer = BufWriter::with_capacity(BUFFER_SIZE, writer);
            export(&mut writer)?;
            writer.flush().map_err(Error::from_read)
        });
        // If the consumer stops reading, the pipe breaks and the export stops.
        consume(&mut BufReader::with_capacity(BUFFER_SIZE, ExportReader { reader, exporter: Some(exporter) }))
    })
}

/// A pipe reader that returns the exporter's error instead of EOF, so truncated rows never look complete.
struct ExportReader<'s> {
    reader: PipeReader,
    exporter: Option<ScopedJoinHandle<'s, Result<(), Error>>>,
}

impl Read for ExportReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(into)?;
        if count == 0 && !into.is_empty() {
            match self.exporter.take().map(ScopedJoinHandle::join) {
                None | Some(Ok(Ok(()))) => {}
                Some(Ok(Err(error))) => return Err(io::Error::other(error)),
                Some(Err(_)) => return Err(io::Error::other("the export thread panicked")),
            }
        }
        Ok(count)
    }
}

/// Counts the bytes that are read, reports progress, applies the rate limit and fails on shutdown.
pub(super) struct Meter {
    pub(super) bytes: u64,
    total: Option<u64>,
    last_report: Instant,
    rate_limiter: RateLimiter,
}

impl Meter {
    /// `rate` is the limit in bytes per second, or 0 for none.
    pub(super) fn new(total: Option<u64>, rate: u64) -> Meter {
        Meter { bytes: 0, total, last_report: Instant::now(), rate_limiter: RateLimiter::new(rate) }
    }

    pub(super) fn add(&mut self, bytes: usize) -> Result<(), Error> {
        if shutdown::is_requested() {
            return Err(Error::stopped());
        }
        self.rate_limiter.acquire(bytes as u64)?;
        self.bytes += bytes as u64;
        if self.last_report.elapsed() >= REPORT_INTERVAL {
            self.last_report = Instant::now();
            progress::bytes(self.bytes.min(self.total.unwrap_or(u64::MAX)), self.total);
        }
        Ok(())
    }

    /// Returns a reader that adds what it reads to this meter.
    pub(super) fn reader(&mut self, from: impl Read) -> impl BufRead {
        BufReader::with_capacity(BUFFER_SIZE, MeteredReader { from, meter: self })
    }
}

struct MeteredReader<'a, R> {
    from: R,
    meter: &'a mut Meter,
}

impl<R: Read> Read for MeteredReader<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(into)?;
        self.meter.add(count).map_err(io::Error::other)?;
        Ok(count)
    }
}
