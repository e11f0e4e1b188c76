//! The binary encoding used in the log, in snapshots and between members. It is derived from the field
//! numbers in `canonical!`.
//!
//! ```text
//!   number    varint: 7 bits per byte, least significant first; the high bit marks continuation
//!   string    length, then the bytes; lists likewise
//!   record    a presence bitmap (bit n - 1 for field n) as a number, then the present fields in order
//!   variant   its number, then its content
//! ```
//! A type's default value (zero, empty or absent) is the only one that encodes to all zeros. Default fields
//! are omitted, so old data remains readable after fields are added. Unknown and retired fields are rejected,
//! never skipped: members that decoded different parts of a command would diverge.
//!
//! For example, a record with the fields 1 = 300, 2 = 0 and 3 = "a" takes five bytes:
//!
//! ```text
//!   05      bitmap 0b101: fields 1 and 3 are present
//!   ac 02   300
//!   01 61   "a"
//! ```
//!
//! *Members* are the servers of a cluster, which run different releases during an upgrade. A new field or
//! variant is therefore marked with the *feature level* that introduced it (`since`), and a writer omits the
//! fields above the level of its readers.

use std::cell::Cell;

/// A type with a binary encoding that is stable across releases.
pub trait Stored: Sized {
    /// Appends the encoded value.
    fn write(&self, to: &mut Writer);

    /// Returns true if the value is known to encode to all zeros, so that a record can omit it without encoding it first.
    /// Most fields of a spec are like that. Returning false is always correct.
    #[inline]
    fn encodes_to_zeros(&self) -> bool {
        false
    }

    /// Decodes a value from the front of the input.
    ///
    /// # Errors
    /// Fails if the input is not a valid encoding of this type.
    fn read(from: &mut Reader<'_>) -> Result<Self, Error>;
}

/// A decoding error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("unexpected end of input")]
    Truncated,
    #[error("{0} trailing bytes")]
    TrailingBytes(usize),
    #[error("number out of range")]
    OutOfRange,
    #[error("string is not valid UTF-8")]
    InvalidUtf8,
    /// The data was written by a later release, or is corrupt.
    #[error("unknown field or variant {number} in {of}")]
    Unknown {
        /// The name of the type.
        of: &'static str,
        /// The number of the field or variant.
        number: u64,
    },
    /// The decoded value violates an invariant.
    #[error("{0}")]
    Invalid(&'static str),
}

/// Encodes a value for readers at feature level `level`. Fields added at a later level are omitted.
pub fn write<T: Stored>(value: &T, level: u32) -> Vec<u8> {
    let mut to = Writer::new(level);
    value.write(&mut to);
    to.into_bytes()
}

/// Returns the lowest feature level that can represent the whole value.
pub fn level_of<T: Stored>(value: &T) -> u32 {
    Writer::new(u32::MAX).inspect(value, Writer::required_level)
}

/// Returns the size of the whole value's encoding, in bytes.
pub fn encoded_len<T: Stored>(value: &T) -> usize {
    Writer::new(u32::MAX).inspect(value, |to| to.bytes.len())
}

/// Estimates the heap memory of a value in bytes, from its encoding: each list item and each non-empty string costs a
/// fixed amount on top of its encoded size. Unlike `size_of`, the result is the same in every release, so the state
/// machine can base decisions on it.
pub fn footprint<T: Stored>(value: &T) -> u64 {
    const ITEM_BYTES: u64 = 48;
    Writer::new(u32::MAX).inspect(value, |to| to.bytes.len() as u64 + to.items * ITEM_BYTES)
}

/// Decodes a value that occupies all of `bytes`.
///
/// # Errors
/// Fails if the encoding is invalid or is followed by trailing bytes.
pub fn read<T: Stored>(bytes: &[u8]) -> Result<T, Error> {
    Reader::new(bytes).last()
}

/// Implements [`Stored`] from the same field list as `canonical!`.
macro_rules! stored {
    (enum $name:ident { $(
        $number:literal: $variant:ident
        $(($inner:ident))?
        $(
            { $($field_number:literal: $field:ident $(since $field_level:literal)?),+ $(,)? }
            $(retired [$($retired_field:literal),+])?
        )?
        $(since $level:literal)?
    ),+ $(,)? } $(retired [$($retired:literal),+])?) => {
        impl $crate::encoding::stored::Stored for $name {
            fn write(&self, to: &mut $crate::encoding::stored::Writer) {
                match self {$(
                    $name::$variant $(($inner))? $({ $($field),+ })? => {
                        to.variant($number, 0 $(+ $level)?);
                        $($crate::encoding::stored::Stored::write($inner, to);)?
                        $(
                            let mut fields = to.fields(const { $crate::encoding::stored::width(&[$($field_number),+]) });
                            $(fields.put($field_number, 0 $(+ $field_level)?, $field);)+
                            fields.end();
                        )?
                    }
                )+}
            }

            fn read(from: &mut $crate::encoding::stored::Reader<'_>) -> Result<Self, $crate::encoding::stored::Error> {
                match from.number()? {
                    $($number => {
                        $(let $inner = $crate::encoding::stored::Stored::read(from)?;)?
                        $(
                            let present = from.fields(stringify!($variant), const { $crate::encoding::stored::bits(&[$($field_number),+]) })?;
                            $(let $field = from.field(present, $field_number)?;)+
                        )?
                        Ok($name::$variant $(($inner))? $({ $($field),+ })?)
                    })+
                    number => Err($crate::encoding::stored::Error::Unknown { of: stringify!($name), number }),
                }
            }
        }
    };
    (
        $name:ident { $($number:literal: $field:ident $(since $level:literal)?),+ $(,)? }
        $(retired [$($retired:literal),+])?
    ) => {
        impl $crate::encoding::stored::Stored for $name {
            fn write(&self, to: &mut $crate::encoding::stored::Writer) {
                let $name { $($field,)+ } = self;
                let mut fields = to.fields(const { $crate::encoding::stored::width(&[$($number),+]) });
                $(fields.put($number, 0 $(+ $level)?, $field);)+
                fields.end();
            }

            #[inline]
            fn encodes_to_zeros(&self) -> bool {
                $($crate::encoding::stored::Stored::encodes_to_zeros(&self.$field))&&+
            }

            fn read(from: &mut $crate::encoding::stored::Reader<'_>) -> Result<Self, $crate::encoding::stored::Error> {
                let present = from.fields(stringify!($name), const { $crate::encoding::stored::bits(&[$($number),+]) })?;
                $(let $field = from.field(present, $number)?;)+
                Ok($name { $($field),+ })
            }
        }
    };
    ($name:ident(_)) => {
        impl $crate::encoding::stored::Stored for $name {
            #[inline]
            fn write(&self, to: &mut $crate::encoding::stored::Writer) {
                let $name(inner) = self;
                $crate::encoding::stored::Stored::write(inner, to);
            }

            #[inline]
            fn encodes_to_zeros(&self) -> bool {
                $crate::encoding::stored::Stored::encodes_to_zeros(&self.0)
            }

            #[inline]
            fn read(from: &mut $crate::encoding::stored::Reader<'_>) -> Result<Self, $crate::encoding::stored::Error> {
                $crate::encoding::stored::Stored::read(from).map($name)
            }
        }
    };
}

pub(crate) use stored;

/// The maximum number of fields in a record, limited by the 64-bit presence bitmap. Nest records to get more.
const FIELDS_MAX: u64 = 64;

/// An output buffer for encoded values.
#[derive(Debug)]
pub struct Writer {
    /// The output so far. The snapshot encoder splits it into chunks.
    pub bytes: Vec<u8>,
    level: u32,
    required_level: u32,
    /// The number of list items and non-empty strings so far. See [`footprint`].
    items: u64,
}

impl Writer {
    /// Creates a writer for readers at feature level `level`.
    pub fn new(level: u32) -> Writer {
        Writer { bytes: Vec::new(), level, required_level: 0, items: 0 }
    }

    /// Encodes a value with a new writer, only to measure or hash it. Each thread reuses one buffer for this, because
    /// applying a command does so many times.
    pub(crate) fn inspect<T: Stored, R>(mut self, value: &T, examine: impl FnOnce(&Writer) -> R) -> R {
        const RETAINED_BYTES_MAX: usize = 4 << 10;
        thread_local! {
            static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
        }

        self.bytes = BUFFER.take();
        value.write(&mut self);
        let result = examine(&self);

        self.bytes.clear();
        self.bytes.shrink_to(RETAINED_BYTES_MAX);
        BUFFER.set(self.bytes);
        result
    }

    /// Returns the lowest feature level that can decode the output so far.
    pub fn required_level(&self) -> u32 {
        self.required_level
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    #[inline]
    pub fn number(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.bytes.push(low_bits(number) | 0x80);
            number >>= 7;
        }
        self.bytes.push(low_bits(number));
    }

    /// Starts writing an enum variant. `since` is the feature level that added it. Unlike a field, a variant
    /// cannot be omitted for older readers, so the required feature level is raised to `since`.
    #[inline]
    pub(crate) fn variant(&mut self, number: u64, since: u32) {
        self.required_level = self.required_level.max(since);
        self.number(number);
    }

    /// Starts a record. `width` is the largest size of its presence bitmap in bytes.
    #[inline]
    pub(crate) fn fields(&mut self, width: usize) -> Fields<'_> {
        let start = self.bytes.len();
        self.bytes.resize(start + width, 0);
        Fields { to: self, start, width, present: 0 }
    }

    /// Starts a list of `length` items.
    fn length(&mut self, length: usize) {
        self.items += length as u64;
        self.number(length as u64);
    }

    fn string(&mut self, text: &str) {
        self.items += u64::from(!text.is_empty());
        self.number(text.len() as u64);
        self.bytes.extend_from_slice(text.as_bytes());
    }
}

/// Returns the lowest seven bits of `number`.
#[inline]
fn low_bits(number: u64) -> u8 {
    (number & 0x7f) as u8
}

/// Returns the presence bitmap of the given field numbers.
pub(crate) const fn bits(numbers: &[u64]) -> u64 {
    let mut bits = 0;
    let mut at = 0;
    while at < numbers.len() {
        assert!(numbers[at] <= FIELDS_MAX, "a record has at most 64 fields");
        bits |= 1 << (numbers[at] - 1);
        at += 1;
    }
    bits
}

/// Returns the encoded size in bytes of the presence bitmap for the given field numbers.
pub(crate) const fn width(numbers: &[u64]) -> usize {
    varint_len(bits(numbers))
}

/// Returns the encoded size in bytes of a number other than zero.
#[inline]
const fn varint_len(number: u64) -> usize {
    (u64::BITS - number.leading_zeros()).div_ceil(7) as usize
}

/// A record that is being written.
///
/// The presence bitmap comes first but is known last. `width` zero bytes are reserved for it at offset
/// `start`, and `end` fills them in.
#[derive(Debug)]
pub(crate) struct Fields<'a> {
    to: &'a mut Writer,
    start: usize,
    width: usize,
    present: u64,
}

impl Fields<'_> {
    /// Writes a field, unless it has its default value or was added at a later feature level.
    #[inline]
    pub(crate) fn put<T: Stored>(&mut self, number: u64, since: u32, value: &T) {
        if since <= self.to.level && !value.encodes_to_zeros() {
            self.write(number, since, value);
        }
    }

    fn write<T: Stored>(&mut self, number: u64, since: u32, value: &T) {
        let before = self.to.bytes.len();
        value.write(self.to);
        let written = &self.to.bytes[before..];
        // Default values encode to all zeros. Test the first byte separately, since that rules out nearly all
        // other values.
        if written.first().is_none_or(|first| *first == 0) && written.iter().all(|byte| *byte == 0) {
            self.to.bytes.truncate(before);
        } else {
            self.present |= 1 << (number - 1);
            self.to.required_level = self.to.required_level.max(since);
        }
    }

    /// Fills in the presence bitmap.
    #[inline]
    pub(crate) fn end(self) {
        if self.present == 0 {
            self.to.bytes.truncate(self.start + 1);
            return;
        }

        // Drop the bytes that the bitmap does not need. Otherwise, a release that adds or retires a field would
        // change the sizes and fingerprints of values that do not use it.
        let width = varint_len(self.present);
        if width < self.width {
            self.to.bytes.drain(self.start + width..self.start + self.width);
        }

        for byte_index in 0..width {
            let more = if byte_index + 1 < width { 0x80 } else { 0 };
            self.to.bytes[self.start + byte_index] = low_bits(self.present >> (7 * byte_index)) | more;
        }
    }
}

/// A cursor that decodes values from a byte slice.
#[derive(Debug)]
pub struct Reader<'a> {
    bytes: &'a [u8],
}

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { bytes }
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Reads the final value of the input.
    ///
    /// # Errors
    /// Fails if the encoding is invalid or is followed by trailing bytes.
    pub fn last<T: Stored>(mut self) -> Result<T, Error> {
        let value = T::read(&mut self)?;
        if self.is_empty() { Ok(value) } else { Err(Error::TrailingBytes(self.bytes.len())) }
    }

    /// Reads a varint.
    ///
    /// # Errors
    /// Fails if the input is truncated or the value exceeds 64 bits.
    #[inline]
    pub fn number(&mut self) -> Result<u64, Error> {
        match self.bytes.split_first() {
            // Fast path for single-byte values.
            Some((first, rest)) if *first < 0x80 => {
                self.bytes = rest;
                Ok(u64::from(*first))
            }
            _ => self.multibyte_number(),
        }
    }

    fn multibyte_number(&mut self) -> Result<u64, Error> {
        let mut number = 0u64;
        for shift in (0..u64::BITS).step_by(7) {
            let (first, rest) = self.bytes.split_first().ok_or(Error::Truncated)?;
            self.bytes = rest;

            let bits = u64::from(first & 0x7f);
            let loses_high_bits = (bits << shift) >> shift != bits;
            if loses_high_bits {
                return Err(Error::OutOfRange);
            }

            number |= bits << shift;
            if first & 0x80 == 0 {
                return Ok(number);
            }
        }
        Err(Error::OutOfRange)
    }

    /// Reads a record's presence bitmap. `known` is the bitmap of all fields that this release supports.
    #[inline]
    pub(crate) fn fields(&mut self, of: &'static str, known: u64) -> Result<u64, Error> {
        let present = self.number()?;
        match present & !known {
            0 => Ok(present),
            unknown => Err(Error::Unknown { of, number: u64::from(unknown.trailing_zeros()) + 1 }),
        }
    }

    /// Reads a field, or returns its default if it is absent.
    #[inline]
    pub(crate) fn field<T: Stored>(&mut self, present: u64, number: u64) -> Result<T, Error> {
        match present & (1 << (number - 1)) {
            // Every default encodes to zeros, so decoding enough zeros yields the default.
            0 => T::read(&mut Reader::new(&[0; 32])),
            _ => T::read(self),
        }
    }

    #[inline]
    pub(crate) fn take(&mut self, length: usize) -> Result<&'a [u8], Error> {
        let (taken, rest) = self.bytes.split_at_checked(length).ok_or(Error::Truncated)?;
        self.bytes = rest;
        Ok(taken)
    }

    /// Reads the length of a list. Every item takes at least one byte, so the length cannot exceed the
    /// remaining input.
    #[inline]
    pub(crate) fn length(&mut self) -> Result<usize, Error> {
        let length = usize::try_from(self.number()?).map_err(|_| Error::Truncated)?;
        if length <= self.bytes.len() { Ok(length) } else { Err(Error::Truncated) }
    }

    #[inline]
    fn list<T: Stored, L: Default + FromIterator<T>>(&mut self) -> Result<L, Error> {
        match self.length()? {
            0 => Ok(L::default()),
            length => (0..length).map(|_| T::read(self)).collect(),
        }
    }
}

mod primitives;
pub mod sampled;
#[cfg(test)]
mod tests;
