//! Reads tar archives in the formats V7, ustar, pax (POSIX.1-2001) and GNU, including their sparse files.
//!
//! An archive is a sequence of 512-byte blocks. An entry has a header block, and its contents padded to whole blocks.
//! Extension entries before it can override fields of that header. Two blocks of zeros mark the end.
//!
//! The `tar` crate decodes the fields of a header block. Where tools disagree about a malformed archive, this reader
//! follows Go's `archive/tar`, which container engines use. Extensions that contradict each other are an error, because
//! an engine could then unpack something other than what this reader has measured.

use std::io::{self, Read, Seek, SeekFrom};

use ::tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

use pax::Extensions;

mod pax;
#[cfg(test)]
mod tests;

pub const BLOCK_SIZE: usize = 512;
/// The limit on everything that precedes the contents of one entry, which is kept in memory.
const HEADER_BYTES_MAX: u64 = 8 << 20;
/// The type of the entry that `tar --label` writes.
const GNU_VOLUME_LABEL: u8 = b'V';
/// The type of a directory in the output of `tar --listed-incremental`. Its contents list its files.
const GNU_INCREMENTAL_DIRECTORY: u8 = b'D';

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    File,
    Directory,
    Symlink,
    HardLink,
    Fifo,
    Device,
    /// Any other type, with its flag.
    Other(u8),
}

/// A time, counted from the start of 1970.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Time {
    /// Rounded down.
    pub seconds: i64,
    pub nanoseconds: u32,
}

/// The metadata of a file in an archive. Its paths are as the archive has them, and may be absolute or contain `..`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub kind: Kind,
    pub path: Vec<u8>,
    /// Empty unless this is a link.
    pub link_target: Vec<u8>,
    /// The length of the contents, including the holes of a sparse file.
    pub size: u64,
    /// The permissions, with the set-ID and sticky bits.
    pub mode: Option<u32>,
    pub user: u64,
    pub group: u64,
    pub modified: Option<Time>,
    /// The names and values of the extended attributes.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// True if the entry has an ACL or an extended attribute, in the encoding of any tool.
    pub has_attributes: bool,
}

/// Returns true if `block` is a tar header, or the marker that ends an empty archive.
pub fn is_header(block: &[u8]) -> bool {
    if block.len() != BLOCK_SIZE {
        return false;
    }

    let header = Header::from_byte_slice(block);
    header.as_ustar().is_some() || has_valid_checksum(header) || is_zero(block)
}

/// A stream of entries. Reading from it yields the contents of the current entry, with zeros in any holes.
#[derive(Debug)]
pub struct Reader<R> {
    from: R,
    /// The number of bytes of the archive that have been consumed.
    position: u64,
    /// The position at which the stored contents of the current entry end.
    contents_end: u64,
    /// What is left of the current entry, last part first.
    parts: Vec<Part>,
    has_end_marker: bool,
}

/// A stretch of an entry's contents.
#[derive(Debug)]
struct Part {
    bytes: u64,
    is_hole: bool,
}

impl<R: Read> Reader<R> {
    pub fn new(from: R) -> Reader<R> {
        Reader { from, position: 0, contents_end: 0, parts: Vec::new(), has_end_marker: false }
    }

    /// Returns the number of bytes of the archive that have been consumed.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Checks that the entries which were read are all there is, and that at most `padding_max` zeros follow them. This
    /// reads to the end, where a compressed stream has its checksum.
    ///
    /// # Errors
    /// Returns an error if the archive may have been cut between two entries, or if more follows it.
    pub fn finish(mut self, padding_max: u64) -> io::Result<()> {
        if !self.has_end_marker {
            return Err(malformed("it has no end marker"));
        }

        let limit = self.position.saturating_add(padding_max);
        while self.position <= limit {
            let block = self.read_up_to(BLOCK_SIZE as u64)?;
            if block.is_empty() {
                return Ok(());
            }
            if !is_zero(&block) {
                return Err(malformed(
                    "data follows the end of the archive; unpack concatenated archives one by one",
                ));
            }
        }
        Err(malformed("too much padding follows the end of the archive"))
    }

    /// Skips what is left of the current entry, and returns the next one.
    ///
    /// # Errors
    /// Returns an error if the archive is malformed, or ends within a header or within the contents of an entry.
    pub fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        self.parts.clear();
        if self.has_end_marker {
            return Ok(None);
        }

        let unread = self.contents_end.saturating_sub(self.position);
        if self.skip(unread)? < unread {
            return Err(truncated());
        }
        // Some tools, such as umoci, do not pad the last entry.
        self.skip(padding(self.position))?;

        let limit = self.position.saturating_add(HEADER_BYTES_MAX);
        let mut extensions = Extensions::default();
        let mut is_extended = false;
        while let Some(header) = self.read_header()? {
            match header.entry_type() {
                EntryType::XHeader => extensions.add_records(&self.read_extension(&header, limit)?)?,
                EntryType::GNULongName => {
                    extensions.long_name = Some(until_nul(self.read_extension(&header, limit)?));
                }
                EntryType::GNULongLink => {
                    extensions.long_link = Some(until_nul(self.read_extension(&header, limit)?));
                }
                // Its records are mostly comments, such as the commit that `git archive` has packed.
                EntryType::XGlobalHeader if is_extended => return Err(ambiguous()),
                EntryType::XGlobalHeader => {
                    self.read_extension(&header, limit)?;
                    continue;
                }
                other if other.as_byte() == GNU_VOLUME_LABEL && !is_extended => {
                    self.read_extension(&header, limit)?;
                    continue;
                }
                _ => return self.begin_entry(&header, extensions, limit).map(Some),
            }
            is_extended = true;
        }

        if is_extended { Err(truncated()) } else { Ok(None) }
    }

    /// Returns `None` at the end of the archive.
    fn read_header(&mut self) -> io::Result<Option<Header>> {
        let block = self.read_up_to(BLOCK_SIZE as u64)?;
        if block.is_empty() {
            return Ok(None);
        }
        if block.len() < BLOCK_SIZE {
            return Err(truncated());
        }

        if is_zero(&block) {
            if !is_zero(&self.read_up_to(BLOCK_SIZE as u64)?) {
                return Err(malformed("a block of zeros stands where a tar header should be"));
            }
            self.has_end_marker = true;
            return Ok(None);
        }

        let header = Header::from_byte_slice(&block);
        if !has_valid_checksum(header) {
            return Err(malformed("a tar header has a wrong checksum"));
        }
        Ok(Some(header.clone()))
    }

    fn read_extension(&mut self, header: &Header, limit: u64) -> io::Result<Vec<u8>> {
        let contents = self.read_metadata(stored_size(header)?, limit)?;
        self.read_metadata(padding(self.position), limit)?;
        Ok(contents)
    }

    /// Reads exactly `count` bytes, which must end before the position `limit`.
    fn read_metadata(&mut self, count: u64, limit: u64) -> io::Result<Vec<u8>> {
        if self.position.saturating_add(count) > limit {
            return Err(malformed("a tar header is too large"));
        }

        let bytes = self.read_up_to(count)?;
        if (bytes.len() as u64) < count { Err(truncated()) } else { Ok(bytes) }
    }

    fn begin_entry(&mut self, header: &Header, mut extensions: Extensions, limit: u64) -> io::Result<Entry> {
        if extensions.has_conflicting_names() {
            return Err(ambiguous());
        }

        let path = extensions.sparse_name.take().or(extensions.path.take()).or(extensions.long_name.take());
        let path = path.unwrap_or_else(|| header.path_bytes().into_owned());
        let link_target = extensions.link_path.take().or(extensions.long_link.take());
        let link_target =
            link_target.unwrap_or_else(|| header.link_name_bytes().unwrap_or_default().into_owned());

        // Whatever their headers say, only files and entries of unknown types have contents.
        let mut kind = kind_of(header.entry_type());
        let stored = match (kind, extensions.size) {
            (Kind::File | Kind::Other(_), Some(size)) => size,
            (Kind::File | Kind::Other(_), None) => stored_size(header)?,
            _ => 0,
        };

        // The oldest format marks a directory only by its name.
        if kind == Kind::File && path.ends_with(b"/") {
            if stored > 0 {
                return Err(entry_error(&path, "is named like a directory, but has content"));
            }
            kind = Kind::Directory;
        }
        if kind == Kind::Other(GNU_INCREMENTAL_DIRECTORY) {
            kind = Kind::Directory;
        }

        // GNU's own format has the map of a sparse file before the stored bytes, and pax 1.0 among them.
        if header.entry_type() == EntryType::GNUSparse {
            self.read_gnu_map(header, &mut extensions, limit)?;
        }
        self.contents_end = self.position.checked_add(stored).ok_or_else(truncated)?;

        let size = if kind == Kind::File && extensions.is_sparse {
            if extensions.sparse_major == 1 {
                extensions.sparse_map = self.read_pax_map(limit)?;
            }
            let unsupported = || entry_error(&path, "is a sparse file whose map is not supported");
            self.begin_sparse_contents(&extensions).ok_or_else(unsupported)?
        } else {
            self.parts.push(Part { bytes: stored, is_hole: false });
            stored
        };

        // A time before 1970 is stored in two's complement. Some tools leave numeric fields empty.
        let seconds = header.mtime().ok().map(u64::cast_signed);
        Ok(Entry {
            kind,
            path,
            link_target,
            size,
            mode: header.mode().ok().map(|mode| mode & 0o7777),
            user: extensions.user.or(header.uid().ok()).unwrap_or(0),
            group: extensions.group.or(header.gid().ok()).unwrap_or(0),
            modified: extensions.modified.or(seconds.map(|seconds| Time { seconds, nanoseconds: 0 })),
            xattrs: extensions.xattrs,
            has_attributes: extensions.has_attributes,
        })
    }

    /// Reads the map that starts in the header, and may continue in further blocks.
    fn read_gnu_map(&mut self, header: &Header, extensions: &mut Extensions, limit: u64) -> io::Result<()> {
        let header = header.as_gnu().ok_or_else(|| malformed("a sparse file lacks its GNU header"))?;
        let mut map = Vec::new();
        let mut add = |regions: &[GnuSparseHeader]| {
            for region in regions.iter().take_while(|region| !region.is_empty()) {
                map.extend([region.offset()?, region.length()?]);
            }
            io::Result::Ok(())
        };

        add(&header.sparse)?;
        let mut has_more = header.is_extended();
        while has_more {
            let mut block = GnuExtSparseHeader::new();
            block.as_mut_bytes().copy_from_slice(&self.read_metadata(BLOCK_SIZE as u64, limit)?);
            add(block.sparse())?;
            has_more = block.is_extended();
        }

        extensions.is_sparse = true;
        extensions.sparse_major = 0;
        extensions.sparse_size = Some(header.real_size()?);
        extensions.sparse_map = map;
        Ok(())
    }

    /// Reads the map of version 1.0: the number of regions and then their offsets and lengths, one per line, padded to
    /// whole blocks.
    fn read_pax_map(&mut self, limit: u64) -> io::Result<Vec<u64>> {
        let invalid = || malformed("a sparse file has a malformed map");
        let mut numbers = Vec::new();
        let mut line = Vec::new();
        loop {
            for byte in self.read_metadata(BLOCK_SIZE as u64, limit)? {
                if byte != b'\n' {
                    line.push(byte);
                    continue;
                }

                numbers.push(pax::parse_number(&line).ok_or_else(invalid)?);
                line.clear();
                if numbers[0].checked_mul(2) == Some(numbers.len() as u64 - 1) {
                    return Ok(numbers.split_off(1));
                }
            }
        }
    }

    /// Turns the map of a sparse file into parts, and returns the file's size. Returns `None` if the map has an unknown
    /// version or does not fit the stored bytes.
    ///
    /// The map lists the offset and the length of each region that has data. A file of 1,000 bytes with the map
    /// `100, 50` consists of 100 zeros, 50 bytes from the archive, and 850 zeros.
    fn begin_sparse_contents(&mut self, extensions: &Extensions) -> Option<u64> {
        let size = extensions.sparse_size?;
        let (regions, []) = extensions.sparse_map.as_chunks::<2>() else { return None };

        let mut parts = Vec::new();
        let mut end = 0;
        let mut stored = self.contents_end.checked_sub(self.position)?;
        for &[offset, length] in regions {
            parts.push(Part { bytes: offset.checked_sub(end)?, is_hole: true });
            parts.push(Part { bytes: length, is_hole: false });
            end = offset.checked_add(length)?;
            stored = stored.checked_sub(length)?;
        }
        parts.push(Part { bytes: size.checked_sub(end)?, is_hole: true });
        if stored > 0 || extensions.sparse_major > 1 {
            return None;
        }

        parts.reverse();
        self.parts = parts;
        Some(size)
    }

    fn read_up_to(&mut self, count: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(BLOCK_SIZE);
        self.position += self.from.by_ref().take(count).read_to_end(&mut bytes)? as u64;
        Ok(bytes)
    }

    /// Returns the number of bytes that were skipped, which is less than `count` at the end of the stream.
    fn skip(&mut self, count: u64) -> io::Result<u64> {
        let skipped = io::copy(&mut self.from.by_ref().take(count), &mut io::sink())?;
        self.position += skipped;
        Ok(skipped)
    }
}

impl<R: Read + Seek> Reader<R> {
    /// Skips the contents of the current entry without reading them, or noticing if they are truncated.
    ///
    /// # Errors
    /// Returns an error if the stream cannot seek.
    pub fn seek_past_contents(&mut self) -> io::Result<()> {
        let unread = self.contents_end.saturating_sub(self.position);
        self.from.seek(SeekFrom::Current(unread.try_into().map_err(|_| truncated())?))?;
        self.position += unread;
        self.parts.clear();
        Ok(())
    }
}

impl<R: Read> Read for Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.parts.pop_if(|part| part.bytes == 0).is_some() {}
        let Some(part) = self.parts.last_mut() else { return Ok(0) };

        let mut count = usize::try_from(part.bytes).unwrap_or(usize::MAX).min(buffer.len());
        if part.is_hole {
            buffer[..count].fill(0);
        } else if count > 0 {
            count = self.from.read(&mut buffer[..count])?;
            if count == 0 {
                return Err(truncated());
            }
            self.position += count as u64;
        }

        part.bytes -= count as u64;
        Ok(count)
    }
}

fn kind_of(entry_type: EntryType) -> Kind {
    match entry_type {
        EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => Kind::File,
        EntryType::Directory => Kind::Directory,
        EntryType::Symlink => Kind::Symlink,
        EntryType::Link => Kind::HardLink,
        EntryType::Fifo => Kind::Fifo,
        EntryType::Char | EntryType::Block => Kind::Device,
        other => Kind::Other(other.as_byte()),
    }
}

fn stored_size(header: &Header) -> io::Result<u64> {
    if header.as_old().size.iter().all(|byte| matches!(byte, 0 | b' ')) {
        return Ok(0);
    }
    header.entry_size()
}

/// The checksum is the sum of the header's bytes, with spaces in its own place. Some old tools add them as signed.
fn has_valid_checksum(header: &Header) -> bool {
    let Ok(stored) = header.cksum() else { return false };
    let mut blank = header.clone();
    blank.as_old_mut().cksum.fill(b' ');

    let unsigned: i64 = blank.as_bytes().iter().map(|byte| i64::from(*byte)).sum();
    let signed: i64 = blank.as_bytes().iter().map(|byte| i64::from(byte.cast_signed())).sum();
    [unsigned, signed].contains(&i64::from(stored))
}

/// Returns the distance to the start of the next block.
fn padding(position: u64) -> u64 {
    position.wrapping_neg() % BLOCK_SIZE as u64
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

fn until_nul(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.truncate(bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len()));
    bytes
}

fn truncated() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the tar archive ends in the middle of an entry")
}

fn ambiguous() -> io::Error {
    malformed("the extended tar headers of an entry contradict each other")
}

fn malformed(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

/// Returns an error about one entry. `reason` completes a sentence that starts with its name.
fn entry_error(path: &[u8], reason: &str) -> io::Error {
    let name = format!("{:.200}", String::from_utf8_lossy(path));
    malformed(format!("`{}` {reason}", name.escape_debug()))
}
