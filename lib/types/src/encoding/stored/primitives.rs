//! [`Stored`] for integers, strings and collections.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::Arc;

use super::{Error, Reader, Stored, Writer};

macro_rules! numbers {
    ($($int:ty),+) => {$(
        impl Stored for $int {
            #[inline]
            fn write(&self, to: &mut Writer) {
                to.number(u64::from(*self));
            }

            #[inline]
            fn encodes_to_zeros(&self) -> bool {
                *self == 0
            }

            #[inline]
            fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
                <$int>::try_from(from.number()?).map_err(|_| Error::OutOfRange)
            }
        }
    )+};
}

numbers!(u16, u32, u64);

impl Stored for NonZeroU32 {
    #[inline]
    fn write(&self, to: &mut Writer) {
        self.get().write(to);
    }

    #[inline]
    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        NonZeroU32::new(u32::read(from)?).ok_or(Error::OutOfRange)
    }
}

impl Stored for u8 {
    #[inline]
    fn write(&self, to: &mut Writer) {
        to.bytes.push(*self);
    }

    #[inline]
    fn encodes_to_zeros(&self) -> bool {
        *self == 0
    }

    #[inline]
    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        from.take(1).map(|byte| byte[0])
    }
}

impl Stored for bool {
    #[inline]
    fn write(&self, to: &mut Writer) {
        u8::from(*self).write(to);
    }

    #[inline]
    fn encodes_to_zeros(&self) -> bool {
        !*self
    }

    #[inline]
    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        match u8::read(from)? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Error::OutOfRange),
        }
    }
}

impl Stored for i32 {
    #[inline]
    fn write(&self, to: &mut Writer) {
        self.cast_unsigned().write(to);
    }

    #[inline]
    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        u32::read(from).map(u32::cast_signed)
    }
}

/// Encoded with a fixed width, because IDs and hashes are random and would not shrink as varints.
impl Stored for u128 {
    #[inline]
    fn write(&self, to: &mut Writer) {
        to.bytes.extend_from_slice(&self.to_le_bytes());
    }

    #[inline]
    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        let bytes = from.take(16)?.try_into().map_err(|_| Error::Truncated)?;
        Ok(u128::from_le_bytes(bytes))
    }
}

impl Stored for () {
    #[inline]
    fn write(&self, _: &mut Writer) {}

    #[inline]
    fn read(_: &mut Reader<'_>) -> Result<Self, Error> {
        Ok(())
    }
}

impl Stored for String {
    fn write(&self, to: &mut Writer) {
        to.string(self);
    }

    #[inline]
    fn encodes_to_zeros(&self) -> bool {
        self.is_empty()
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        let length = from.length()?;
        let text = std::str::from_utf8(from.take(length)?).map_err(|_| Error::InvalidUtf8)?;
        Ok(text.to_owned())
    }
}

/// Encoded like a list of zero or one items.
impl<T: Stored> Stored for Option<T> {
    #[inline]
    fn write(&self, to: &mut Writer) {
        self.is_some().write(to);
        if let Some(value) = self {
            value.write(to);
        }
    }

    #[inline]
    fn encodes_to_zeros(&self) -> bool {
        self.is_none()
    }

    #[inline]
    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        bool::read(from)?.then(|| T::read(from)).transpose()
    }
}

impl<T: Stored> Stored for Vec<T> {
    fn write(&self, to: &mut Writer) {
        to.length(self.len());
        self.iter().for_each(|item| item.write(to));
    }

    #[inline]
    fn encodes_to_zeros(&self) -> bool {
        self.is_empty()
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        from.list()
    }
}

impl<T: Stored, const N: usize> Stored for smallvec::SmallVec<T, N> {
    fn write(&self, to: &mut Writer) {
        to.length(self.len());
        self.iter().for_each(|item| item.write(to));
    }

    #[inline]
    fn encodes_to_zeros(&self) -> bool {
        self.is_empty()
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        from.list()
    }
}

impl<T: Stored + Ord> Stored for BTreeSet<T> {
    fn write(&self, to: &mut Writer) {
        to.length(self.len());
        self.iter().for_each(|item| item.write(to));
    }

    #[inline]
    fn encodes_to_zeros(&self) -> bool {
        self.is_empty()
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        from.list()
    }
}

/// Encoded like a list of pairs.
impl<K: Stored + Ord, V: Stored> Stored for BTreeMap<K, V> {
    fn write(&self, to: &mut Writer) {
        to.length(self.len());
        for (key, value) in self {
            key.write(to);
            value.write(to);
        }
    }

    #[inline]
    fn encodes_to_zeros(&self) -> bool {
        self.is_empty()
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        from.list()
    }
}

impl<A: Stored, B: Stored> Stored for (A, B) {
    #[inline]
    fn write(&self, to: &mut Writer) {
        self.0.write(to);
        self.1.write(to);
    }

    #[inline]
    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        Ok((A::read(from)?, B::read(from)?))
    }
}

impl<T: Stored> Stored for Arc<T> {
    #[inline]
    fn write(&self, to: &mut Writer) {
        (**self).write(to);
    }

    #[inline]
    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        T::read(from).map(Arc::new)
    }
}
