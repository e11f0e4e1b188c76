//! Values as bytes, for the log, for snapshots and between members. The list of a type's fields in
//! `canonical!` is also its format.
//!
//! ```text
//!   number    7 bits a byte, lowest first; the eighth says that more follow
//!   text      its length, then its bytes; a list likewise
//!   record    one number, of which bit n - 1 says that field n is there; then those fields in their order
//!   variant   its number, then what it holds
//! ```
//! The default of a type (zero, empty or absent) has only zeros as bytes. No other value has. A field with
//! its default is left out, so bytes of an earlier release stay readable when fields are added. A field that
//! only a later release knows is refused and never skipped: members that know different parts of a command
//! would come to different states.

/// Has a form as bytes that every release reads as the same value.
pub trait Stored: Sized {
    /// Adds the bytes of the value.
    fn write(&self, to: &mut Writer);

    /// Reads a value from the next bytes.
    ///
    /// # Errors
    /// When the bytes are not a value of this type.
    fn read(from: &mut Reader<'_>) -> Result<Self, Error>;
}

/// Why bytes cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the bytes end too early")]
    Cut,
    #[error("{0} bytes are left over")]
    Left(usize),
    #[error("a number is out of its range")]
    Range,
    #[error("a text is not UTF-8")]
    Text,
    /// A later release wrote the bytes, or they are damaged.
    #[error("{of} has nothing with the number {number} in this release")]
    Unknown {
        /// The name of the type.
        of: &'static str,
        /// The number of the field or variant.
        number: u64,
    },
    /// The parts of a value do not belong together.
    #[error("{0}")]
    Wrong(&'static str),
}

/// Returns the bytes of a value, for members that all know this feature level. Fields that a later level has
/// added are left out.
pub fn write<T: Stored>(value: &T, level: u32) -> Vec<u8> {
    let mut to = Writer::new(level);
    value.write(&mut to);
    to.into_bytes()
}

/// Returns the lowest feature level that knows all parts of a value.
pub fn level_of<T: Stored>(value: &T) -> u32 {
    let mut to = Writer::new(u32::MAX);
    value.write(&mut to);
    to.needs
}

/// Reads a value from bytes that hold nothing else.
///
/// # Errors
/// When the bytes are not exactly one value of this type.
pub fn read<T: Stored>(bytes: &[u8]) -> Result<T, Error> {
    Reader::new(bytes).last()
}

/// Makes a type [`Stored`], with the same list as `canonical!`.
macro_rules! stored {
    (enum $name:ident { $(
        $number:literal: $variant:ident
        $(($inner:ident))?
        $({ $($place:literal: $field:ident $(since $field_level:literal)?),+ $(,)? })?
        $(since $level:literal)?
    ),+ $(,)? }) => {
        impl $crate::encoding::stored::Stored for $name {
            fn write(&self, to: &mut $crate::encoding::stored::Writer) {
                match self {$(
                    $name::$variant $(($inner))? $({ $($field),+ })? => {
                        to.variant($number, 0 $(+ $level)?);
                        $($crate::encoding::stored::Stored::write($inner, to);)?
                        $(
                            let mut fields = to.fields(const { $crate::encoding::stored::width(&[$($place),+]) });
                            $(fields.put($place, 0 $(+ $field_level)?, $field);)+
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
                            let there = from.fields(stringify!($variant), const { $crate::encoding::stored::bits(&[$($place),+]) })?;
                            $(let $field = from.field(there, $place)?;)+
                        )?
                        Ok($name::$variant $(($inner))? $({ $($field),+ })?)
                    })+
                    number => Err($crate::encoding::stored::Error::Unknown { of: stringify!($name), number }),
                }
            }
        }
    };
    ($name:ident { $($number:literal: $field:ident $(since $level:literal)?),+ $(,)? }) => {
        impl $crate::encoding::stored::Stored for $name {
            fn write(&self, to: &mut $crate::encoding::stored::Writer) {
                let $name { $($field,)+ } = self;
                let mut fields = to.fields(const { $crate::encoding::stored::width(&[$($number),+]) });
                $(fields.put($number, 0 $(+ $level)?, $field);)+
                fields.end();
            }

            fn read(from: &mut $crate::encoding::stored::Reader<'_>) -> Result<Self, $crate::encoding::stored::Error> {
                let there = from.fields(stringify!($name), const { $crate::encoding::stored::bits(&[$($number),+]) })?;
                $(let $field = from.field(there, $number)?;)+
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
            fn read(from: &mut $crate::encoding::stored::Reader<'_>) -> Result<Self, $crate::encoding::stored::Error> {
                $crate::encoding::stored::Stored::read(from).map($name)
            }
        }
    };
}

pub(crate) use stored;

/// The most fields of a record: one for each bit of a number. If a record needs more, put some of its fields
/// into a record of their own.
const FIELDS_MAX: u64 = 64;

/// Collects the bytes of values.
#[derive(Debug)]
pub struct Writer {
    /// The output so far. The snapshot encoder splits it into chunks.
    pub bytes: Vec<u8>,
    level: u32,
    needs: u32,
}

impl Writer {
    /// Makes a writer for members that all know this feature level.
    pub fn new(level: u32) -> Writer {
        Writer { bytes: Vec::new(), level, needs: 0 }
    }

    /// The lowest feature level that knows all that was written.
    pub fn needs(&self) -> u32 {
        self.needs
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

    /// Begins a variant. A variant that a later level has added cannot be left out, so the bytes then need
    /// that level.
    #[inline]
    pub(crate) fn variant(&mut self, number: u64, since: u32) {
        self.needs = self.needs.max(since);
        self.number(number);
    }

    /// Begins a record. `width` is the number of bytes for the number that says which fields are there.
    #[inline]
    pub(crate) fn fields(&mut self, width: usize) -> Fields<'_> {
        let start = self.bytes.len();
        self.bytes.resize(start + width, 0);
        Fields { to: self, start, width, there: 0 }
    }

    fn length(&mut self, length: usize) {
        self.number(length as u64);
    }
}

/// The lowest seven bits.
#[inline]
fn low_bits(number: u64) -> u8 {
    (number & 0x7f) as u8
}

/// The bits that stand for fields with these numbers.
pub(crate) const fn bits(numbers: &[u64]) -> u64 {
    let (mut bits, mut at) = (0, 0);
    while at < numbers.len() {
        assert!(numbers[at] <= FIELDS_MAX, "a record has at most 64 fields");
        bits |= 1 << (numbers[at] - 1);
        at += 1;
    }
    bits
}

/// The number of bytes for the number that says which of these fields are there.
pub(crate) const fn width(numbers: &[u64]) -> usize {
    (u64::BITS - bits(numbers).leading_zeros()).div_ceil(7) as usize
}

/// A record that is being written.
#[derive(Debug)]
pub(crate) struct Fields<'a> {
    to: &'a mut Writer,
    start: usize,
    width: usize,
    there: u64,
}

impl Fields<'_> {
    /// Adds a field, unless it has its default or a later level has added it.
    #[inline]
    pub(crate) fn put<T: Stored>(&mut self, number: u64, since: u32, value: &T) {
        if since > self.to.level {
            return;
        }
        let before = self.to.bytes.len();
        value.write(self.to);
        let written = &self.to.bytes[before..];
        // The first byte nearly always decides.
        if written.first().is_none_or(|first| *first == 0) && written.iter().all(|byte| *byte == 0) {
            self.to.bytes.truncate(before);
        } else {
            self.there |= 1 << (number - 1);
            self.to.needs = self.to.needs.max(since);
        }
    }

    /// Writes the number that says which fields are there.
    #[inline]
    pub(crate) fn end(self) {
        if self.there == 0 {
            self.to.bytes.truncate(self.start + 1);
            return;
        }
        // The number is equally long for every record of a type, so that the fields need not be moved.
        for place in 0..self.width {
            let more = if place + 1 < self.width { 0x80 } else { 0 };
            self.to.bytes[self.start + place] = low_bits(self.there >> (7 * place)) | more;
        }
    }
}

/// Reads values from bytes, one after the other.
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

    /// Reads a value that must be the last one.
    ///
    /// # Errors
    /// When there is no such value, or when more bytes follow.
    pub fn last<T: Stored>(mut self) -> Result<T, Error> {
        let value = T::read(&mut self)?;
        if self.is_empty() { Ok(value) } else { Err(Error::Left(self.bytes.len())) }
    }

    /// Reads a number.
    ///
    /// # Errors
    /// When there is none, or it has more than 64 bits.
    #[inline]
    pub fn number(&mut self) -> Result<u64, Error> {
        match self.bytes.split_first() {
            // Most numbers are small.
            Some((first, rest)) if *first < 0x80 => {
                self.bytes = rest;
                Ok(u64::from(*first))
            }
            _ => self.long_number(),
        }
    }

    fn long_number(&mut self) -> Result<u64, Error> {
        let mut number = 0u64;
        for shift in (0..u64::BITS).step_by(7) {
            let (first, rest) = self.bytes.split_first().ok_or(Error::Cut)?;
            self.bytes = rest;
            let bits = u64::from(first & 0x7f);
            if bits << shift >> shift != bits {
                return Err(Error::Range);
            }
            number |= bits << shift;
            if first & 0x80 == 0 {
                return Ok(number);
            }
        }
        Err(Error::Range)
    }

    /// Reads which fields of a record are there. `known` has the bits of all fields that this release knows.
    #[inline]
    pub(crate) fn fields(&mut self, of: &'static str, known: u64) -> Result<u64, Error> {
        let there = self.number()?;
        match there & !known {
            0 => Ok(there),
            unknown => Err(Error::Unknown { of, number: u64::from(unknown.trailing_zeros()) + 1 }),
        }
    }

    /// Reads a field, or returns its default if it is not there.
    #[inline]
    pub(crate) fn field<T: Stored>(&mut self, there: u64, number: u64) -> Result<T, Error> {
        match there & (1 << (number - 1)) {
            0 => T::read(&mut Reader::new(&[0; 32])),
            _ => T::read(self),
        }
    }

    #[inline]
    pub(crate) fn take(&mut self, length: usize) -> Result<&'a [u8], Error> {
        let (taken, rest) = self.bytes.split_at_checked(length).ok_or(Error::Cut)?;
        self.bytes = rest;
        Ok(taken)
    }

    /// Reads the length of a list. Each item has at least one byte, so a length above the number of remaining
    /// bytes is wrong.
    #[inline]
    pub(crate) fn length(&mut self) -> Result<usize, Error> {
        let length = usize::try_from(self.number()?).map_err(|_| Error::Cut)?;
        if length <= self.bytes.len() { Ok(length) } else { Err(Error::Cut) }
    }

    fn list<T: Stored, L: FromIterator<T>>(&mut self) -> Result<L, Error> {
        let length = self.length()?;
        (0..length).map(|_| T::read(self)).collect()
    }
}

mod plain;
#[cfg(any(test, feature = "fixtures"))]
pub mod sampled;
#[cfg(test)]
mod tests;
