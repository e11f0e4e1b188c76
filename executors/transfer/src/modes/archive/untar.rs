//! Reads tar archives: ustar, pax (POSIX.1-2001) and GNU. The `tar` crate returns a sparse file in the pax
//! format as it is stored, so it is expanded here ("Storing Sparse Files" in the manual of GNU tar).

use std::cell::Cell;
use std::io::{self, Read};

use jiff::{SignedDuration, Timestamp};
use tar::{EntryType, Header};

use super::contents::{Attributes, Content, Contents, display};
use super::{corrupt, entry_error, rejected};
use crate::error::Error;

pub(super) const BLOCK_SIZE: usize = 512;
/// Maximum size of the headers of one entry, which the library reads into memory.
const MAX_HEADER_BYTES: u64 = 8 << 20;
/// Maximum number of offsets and lengths in the map of a sparse file.
const MAX_MAP_NUMBERS: u64 = 2 << 20;

/// Returns `true` if `block` is a tar header, or the marker that ends an empty archive.
pub(super) fn is_header(block: &[u8]) -> bool {
    if block.len() != BLOCK_SIZE {
        return false;
    }

    let mut header = Header::from_byte_slice(block).clone();
    let stored = header.cksum().ok();
    header.set_cksum();
    let has_valid_checksum = stored == header.cksum().ok();
    header.as_ustar().is_some() || has_valid_checksum || block.iter().all(|byte| *byte == 0)
}

/// Adds all entries of an uncompressed archive to `contents`.
pub(super) fn read(mut from: impl Read, contents: &mut Contents) -> Result<(), Error> {
    // The library reads long names and extended headers into memory, so its reads are limited by a budget.
    // `add` lifts the limit for an entry's content, and it is restored before the next entry's headers.
    let budget = Cell::new(MAX_HEADER_BYTES);
    let mut archive = tar::Archive::new(Guard { from: &mut from, budget: &budget });
    for entry in archive.entries().map_err(corrupt)? {
        add(&mut entry.map_err(corrupt)?, &budget, contents)?;
        budget.set(MAX_HEADER_BYTES);
    }

    // Read to the end, where a compressed stream has its checksum.
    let mut rest = from.take(contents.bytes_left);
    let mut block = [0; BLOCK_SIZE];
    while let count @ 1.. = rest.read(&mut block).map_err(corrupt)? {
        if block[..count].iter().any(|byte| *byte != 0) {
            return Err(rejected(
                "data follows the end of the archive; unpack concatenated archives one by one",
            ));
        }
    }

    if rest.limit() == 0 { Err(rejected("too much padding follows the end of the archive")) } else { Ok(()) }
}

/// A reader that fails once the `tar` crate has used up its `budget` of bytes.
///
/// It also turns the end of the stream into an error. In a complete archive, the crate stops earlier, at the
/// end marker, so reaching the end means that the archive is truncated.
struct Guard<'a, R> {
    from: R,
    budget: &'a Cell<u64>,
}

impl<R: Read> Read for Guard<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(into)?;
        if count == 0 && !into.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let left = self.budget.get().checked_sub(count as u64);
        self.budget.set(left.ok_or_else(|| io::Error::other("a header is too large"))?);
        Ok(count)
    }
}

fn add(
    entry: &mut tar::Entry<'_, impl Read>,
    budget: &Cell<u64>,
    contents: &mut Contents,
) -> Result<(), Error> {
    let entry_type = entry.header().entry_type();
    let name = entry.path_bytes().into_owned();
    let pax =
        Pax::of(entry).ok_or_else(|| entry_error(&name, "has an extended header that cannot be parsed"))?;

    // The headers have been read. The content needs no budget, because `Contents` enforces its own size
    // limit.
    budget.set(u64::MAX);
    let name = pax.sparse_name.clone().unwrap_or(name);
    if pax.has_attributes {
        contents.report.altered(display(&name), "its extended attributes or ACL were not kept");
    }

    // A time before 1970 is stored in two's complement.
    let seconds =
        entry.header().mtime().ok().and_then(|time| Timestamp::from_second(time.cast_signed()).ok());
    let mode = entry.header().mode().ok().map(|mode| mode & 0o7777);
    let attributes = Attributes { mode, modified: pax.modified.or(seconds) };

    let target = entry.link_name_bytes().unwrap_or_default().into_owned();
    let content = match entry_type {
        EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse if !name.ends_with(b"/") => {
            if !pax.is_sparse {
                return contents.add_file(&name, attributes, entry).map(drop);
            }

            let Some(mut file) = Sparse::open(entry, pax) else {
                return Err(entry_error(&name, "is a sparse file whose map is not supported"));
            };
            return contents.add_file(&name, attributes, &mut file).map(drop);
        }
        EntryType::Link => return contents.add_hard_link(&name, &target),
        EntryType::XGlobalHeader => return Ok(()),
        EntryType::Regular if entry.size() > 0 => {
            return Err(entry_error(&name, "is named like a directory, but has content"));
        }
        EntryType::Directory | EntryType::Regular => Content::Directory,
        EntryType::Symlink => Content::Symlink(target.into()),
        EntryType::Fifo => Content::Special("FIFO"),
        EntryType::Char | EntryType::Block => Content::Special("device"),
        other => match other.as_byte() {
            // GNU tar's directory in an incremental archive, and its volume label.
            b'D' => Content::Directory,
            b'V' => return Ok(()),
            byte => {
                return Err(entry_error(
                    &name,
                    format!("has the unsupported tar type `{}`", byte.escape_ascii()),
                ));
            }
        },
    };
    contents.add(&name, attributes, content)
}

/// The records of an extended header that the library does not apply.
#[derive(Default)]
struct Pax {
    modified: Option<Timestamp>,
    has_attributes: bool,
    is_sparse: bool,
    sparse_name: Option<Vec<u8>>,
    sparse_major: u64,
    sparse_size: Option<u64>,
    /// The offset and the length of each region that has data.
    sparse_map: Vec<u64>,
}

impl Pax {
    /// Returns `None` if a record is malformed.
    fn of(entry: &mut tar::Entry<'_, impl Read>) -> Option<Pax> {
        let mut pax = Pax::default();
        for record in entry.pax_extensions().ok()?.into_iter().flatten() {
            let record = record.ok()?;
            let key = String::from_utf8_lossy(record.key_bytes());
            let number = || record.value().ok()?.parse::<u64>().ok();
            pax.is_sparse |= key.starts_with("GNU.sparse.");
            pax.has_attributes |= key.contains(".xattr.") || key.contains(".acl.");

            match &*key {
                "mtime" => {
                    let since_epoch: SignedDuration =
                        format!("{}s", truncate_fraction(record.value().ok()?)).parse().ok()?;
                    pax.modified = Timestamp::from_duration(since_epoch).ok();
                }
                "GNU.sparse.name" => pax.sparse_name = Some(record.value_bytes().to_vec()),
                "GNU.sparse.major" => pax.sparse_major = number()?,
                "GNU.sparse.size" | "GNU.sparse.realsize" => pax.sparse_size = Some(number()?),
                "GNU.sparse.offset" | "GNU.sparse.numbytes" | "GNU.sparse.map" => {
                    for number in record.value().ok()?.split(',') {
                        pax.sparse_map.push(number.parse().ok()?);
                    }
                }
                _ => {}
            }
        }
        Some(pax)
    }
}

/// Cuts a decimal number after nine fractional digits.
fn truncate_fraction(number: &str) -> &str {
    number.find('.').and_then(|point| number.get(..point + 10)).unwrap_or(number)
}

/// The content of a sparse file, with zeros in its holes.
///
/// The archive stores only the regions that have data, and a map of their offsets and lengths. A file of
/// 1,000 bytes with the map `100, 50` has the boundaries 100, 150 and 1,000: it consists of 100 zeros, 50
/// bytes from the archive, and 850 zeros.
struct Sparse<R> {
    from: R,
    /// The offsets at which holes and data alternate, last one first. The file starts with a hole.
    boundaries: Vec<u64>,
    is_in_hole: bool,
    position: u64,
}

impl<R: Read> Sparse<R> {
    /// Returns `None` if the map is invalid or has an unknown version.
    fn open(mut from: R, pax: Pax) -> Option<Sparse<R>> {
        let map = match pax.sparse_major {
            0 => pax.sparse_map,
            1 => read_map(&mut from)?,
            _ => return None,
        };
        let (regions, []) = map.as_chunks::<2>() else { return None };

        let mut boundaries = Vec::with_capacity(map.len() + 1);
        for [offset, length] in regions {
            boundaries.extend([*offset, offset.checked_add(*length)?]);
        }
        boundaries.push(pax.sparse_size?);

        let is_valid = boundaries.is_sorted();
        boundaries.reverse();
        is_valid.then_some(Sparse { from, boundaries, is_in_hole: true, position: 0 })
    }
}

impl<R: Read> Read for Sparse<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.boundaries.pop_if(|end| *end == self.position).is_some() {
            self.is_in_hole = !self.is_in_hole;
        }

        let Some(end) = self.boundaries.last() else {
            let is_complete = self.from.read(&mut [0])? == 0;
            return if is_complete {
                Ok(0)
            } else {
                Err(io::Error::other("a sparse file has more data than its map"))
            };
        };

        let count = usize::try_from(end - self.position).unwrap_or(usize::MAX).min(into.len());
        if self.is_in_hole {
            into[..count].fill(0)
        } else {
            self.from.read_exact(&mut into[..count])?
        }
        self.position += count as u64;
        Ok(count)
    }
}

/// Reads the map that precedes the data in version 1.0: the number of regions and then their offsets and
/// lengths, one per line, padded to whole blocks.
fn read_map(from: &mut impl Read) -> Option<Vec<u64>> {
    let mut numbers = Vec::new();
    let mut number = 0_u64;
    let mut block = [0; BLOCK_SIZE];
    for _ in 0..MAX_HEADER_BYTES / BLOCK_SIZE as u64 {
        from.read_exact(&mut block).ok()?;
        for byte in block {
            if byte != b'\n' {
                number = number.checked_mul(10)?.checked_add(char::from(byte).to_digit(10)?.into())?;
                continue;
            }

            numbers.push(std::mem::take(&mut number));
            let expected = numbers[0].checked_mul(2)?;
            if expected > MAX_MAP_NUMBERS {
                return None;
            }
            if expected == numbers.len() as u64 - 1 {
                return Some(numbers.split_off(1));
            }
        }
    }
    None
}
