use std::ops::Deref;
use std::sync::Arc;

use super::Canonical;
use crate::encoding::stored::{Error, Reader, Stored, Writer};

/// A shared, immutable value with a cached digest. It avoids rehashing a large field whenever the rest of a
/// record changes.
#[derive(Debug, Clone)]
pub struct Digested<T>(Arc<Inner<T>>);

#[derive(Debug)]
struct Inner<T> {
    value: T,
    digest: u128,
}

impl<T: Canonical> From<T> for Digested<T> {
    fn from(value: T) -> Digested<T> {
        let digest = value.digest();
        Digested(Arc::new(Inner { value, digest }))
    }
}

impl<T> Deref for Digested<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

impl<T: PartialEq> PartialEq for Digested<T> {
    fn eq(&self, other: &Digested<T>) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || **self == **other
    }
}

impl<T: Eq> Eq for Digested<T> {}

impl<T> Canonical for Digested<T> {
    fn digest(&self) -> u128 {
        self.0.digest
    }
}

impl<T: Canonical + Stored> Stored for Digested<T> {
    fn write(&self, to: &mut Writer) {
        (**self).write(to);
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        T::read(from).map(Digested::from)
    }
}

impl<T: Canonical + crate::encoding::stored::sampled::Sampled> crate::encoding::stored::sampled::Sampled
    for Digested<T>
{
    fn sample(from: &mut crate::encoding::stored::sampled::Random) -> Self {
        T::sample(from).into()
    }
}
