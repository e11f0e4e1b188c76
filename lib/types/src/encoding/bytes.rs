use super::canonical::Canonical;
use super::stored::{self, Reader, Stored, Writer};

/// A byte string that is encoded and hashed as a unit.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Bytes(pub Vec<u8>);

impl Canonical for Bytes {
    fn digest(&self) -> u128 {
        crate::encoding::canonical::of_bytes(&self.0)
    }
}

impl Stored for Bytes {
    fn write(&self, to: &mut Writer) {
        to.number(self.0.len() as u64);
        to.bytes.extend_from_slice(&self.0);
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, stored::Error> {
        let length = from.length()?;
        Ok(Bytes(from.take(length)?.to_vec()))
    }
}

impl stored::sampled::Sampled for Bytes {
    fn sample(from: &mut stored::sampled::Random) -> Self {
        Bytes(Vec::sample(from))
    }
}
