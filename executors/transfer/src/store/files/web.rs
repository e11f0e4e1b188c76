//! A single file at an HTTP or HTTPS URL. It can only be a source, and needs nothing but `GET` (RFC 9110).
//!
//! If the response has a length and a strong validator, its body is passed on as it arrives. Any other body is
//! first saved to a temporary file, because its size and version are known only at its end.
//!
//! A validator is an `ETag` or `Last-Modified` header, and it is strong if it changes whenever the content
//! does. The copy engine needs the size and version before it reads, so the download starts in `list`.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::error::{Error, MAX_CORRUPTION_ATTEMPTS};
use crate::report::Report;
use crate::spec::TransferSpec;
use crate::store::checksum::Checksum;
use crate::store::{Entries, Entry, PART_SIZE, Properties, Prune, Source};
use crate::task::RateLimiter;
use crate::task::progress;
use download::{Client, Download, Head};
pub(crate) use url::{Address, masked};

mod download;
mod url;

/// Number of bytes that are saved to the temporary file at a time.
const CHUNK_SIZE: usize = 1 << 20;

#[derive(Debug)]
pub struct Web {
    client: Client,
    name: String,
    report: Report,
    rate_limiter: RateLimiter,
    /// The download in progress. The engine lists its source repeatedly until nothing has changed, so the
    /// first response is kept. Otherwise, a URL with a different body for each request would never be
    /// finished.
    opened: Mutex<Option<Opened>>,
}

#[derive(Debug)]
struct Opened {
    entry: Entry,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Streamed(Box<Download>),
    Saved(File),
}

impl Web {
    /// Creates a source for the file at `url`.
    ///
    /// # Errors
    /// Returns an error if the URL is invalid or has no file name.
    pub fn new(url: &str, name: &str, spec: &TransferSpec) -> Result<Web, Error> {
        let client = Client::new(url, spec)?;
        if name.is_empty() {
            let cause = "it has no file name, and directories cannot be listed over HTTP";
            return Err(Error::invalid(format!("cannot read {}: {cause}", client.name())));
        }

        let report = spec.report.clone();
        let rate_limiter = RateLimiter::new(spec.options.rate);
        Ok(Web { client, name: name.to_owned(), report, rate_limiter, opened: Mutex::default() })
    }

    fn opened(&self) -> MutexGuard<'_, Option<Opened>> {
        self.opened.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the download, and decides whether to stream or save it. Saving starts over, a limited number of
    /// times, if the body is corrupted or cannot be resumed.
    fn open(&self) -> Result<Opened, Error> {
        let mut mismatches = 0;
        let mut interruptions = 0;
        loop {
            let mut download = Download::start(&self.client)?;
            let head = download.head.clone();

            // The engine checks the MD5 only of files that it copies in parts. A smaller file with a checksum
            // is therefore not streamed, so that `save` can check it.
            let size = head.length.filter(|size| head.checksum.is_none() || *size > PART_SIZE);
            if let Some((size, version)) = size.zip(self.client.version(&head)) {
                let entry = self.entry(&head, size, version);
                return Ok(Opened { entry, content: Content::Streamed(Box::new(download)) });
            }

            match self.save(&mut download)? {
                Saving::Done(opened) => return Ok(*opened),
                Saving::Corrupted if mismatches + 1 == MAX_CORRUPTION_ATTEMPTS => {
                    return Err(Error::checksum_mismatch(self.client.name()));
                }
                Saving::Corrupted => mismatches += 1,
                Saving::Interrupted => {
                    self.client.back_off(&mut interruptions, "the connection was closed early")?
                }
            }
        }
    }

    /// Saves a body to a temporary file.
    fn save(&self, download: &mut Download) -> Result<Saving, Error> {
        let failed = |error: io::Error| Error::from_disk("save the download in a temporary file", &error);
        let mut file = tempfile::tempfile().map_err(failed)?;
        let mut digest = blake3::Hasher::new();
        let mut verifier = download.head.checksum.map(Checksum::verifier);
        let mut chunk = vec![0; CHUNK_SIZE];
        let mut size = 0;

        loop {
            let Some(count) = download.read(&self.client, size, &mut chunk)? else {
                return Ok(Saving::Interrupted);
            };
            self.rate_limiter.acquire(count as u64)?;

            file.write_all(&chunk[..count]).map_err(failed)?;
            digest.update(&chunk[..count]);
            verifier = verifier.map(|verifier| verifier.update(&chunk[..count]));

            size += count as u64;
            progress::bytes(size, download.head.length);
            if count < CHUNK_SIZE {
                break;
            }
        }

        match verifier.map(|verifier| verifier.matches()) {
            Some(false) => return Ok(Saving::Corrupted),
            None if !download.head.is_delimited => self.report.notice_unless_exact(format_args!(
                "{} has neither a length nor chunked encoding, so a truncated download would not be noticed",
                self.client.name()
            ))?,
            Some(true) | None => {}
        }

        let entry = self.entry(&download.head, size, digest.finalize().to_string());
        Ok(Saving::Done(Box::new(Opened { entry, content: Content::Saved(file) })))
    }

    fn entry(&self, head: &Head, size: u64, version: String) -> Entry {
        let properties = Properties {
            content_type: head.content_type.clone(),
            // The body is never decoded: `a.tar.gz` is often served with this header, and must stay as it is.
            content_encoding: head.content_encoding.clone(),
            md5: head.checksum.and_then(Checksum::md5),
            ..Properties::default()
        };
        Entry {
            path: self.name.clone(),
            size,
            version,
            modified: head.modified,
            properties,
            ..Entry::default()
        }
    }
}

/// The result of saving a body.
enum Saving {
    Done(Box<Opened>),
    /// The body ended early and cannot be resumed.
    Interrupted,
    /// The body does not match its `Content-MD5`.
    Corrupted,
}

impl Source for Web {
    fn list(&self, _: Prune) -> Entries<'_> {
        Box::new(std::iter::once_with(|| {
            let mut opened = self.opened();
            let current = match opened.take() {
                Some(current) => current,
                None => self.open()?,
            };
            Ok(opened.insert(current).entry.clone())
        }))
    }

    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        let mut opened = self.opened();
        let Some(current) = opened.as_mut() else { return Ok(None) };
        if current.entry.version != entry.version {
            return Ok(None);
        }

        match &mut current.content {
            Content::Saved(file) => file
                .read_exact_at(buffer, offset)
                .map_err(|error| Error::from_disk("read the saved download", &error))?,
            Content::Streamed(download) => {
                if download.read(&self.client, offset, buffer)? != Some(buffer.len()) {
                    // The file may have changed on the server. The next listing starts a new download.
                    *opened = None;
                    return Ok(None);
                }
            }
        }
        Ok(Some(()))
    }

    fn checksum(&self, _: &Entry) -> Result<Option<Checksum>, Error> {
        Ok(match self.opened().as_ref().map(|opened| &opened.content) {
            Some(Content::Streamed(download)) => download.head.checksum,
            Some(Content::Saved(_)) | None => None,
        })
    }

    fn is_sequential(&self) -> bool {
        true
    }
}
