//! Converts and bounds the lists of blobs, parts and ranges in requests to the blob store.

use berth_types::blob::{
    BATCH_BYTES_MAX, BATCH_RANGES_MAX, BLOB_BYTES_MAX, BLOBS_MAX, Blob, BlobRange, Digest,
};

use super::field::{check_len, check_range};
use super::{Error, ErrorKind};
use crate::{agent, v1};

/// Parses the digest in `field`.
///
/// # Errors
/// Fails if it is malformed.
pub fn digest_from_proto(text: &str, field: &str) -> Result<Digest, Error> {
    text.parse::<Digest>().map_err(|error| Error::at(field, ErrorKind::Custom(error.to_string())))
}

/// Converts the field `blobs`.
///
/// # Errors
/// Fails if a digest is malformed, or if the blobs are too many or too large.
pub fn from_proto(blobs: &[v1::Blob]) -> Result<Vec<Blob>, Error> {
    check_len(blobs.len(), BLOBS_MAX, "blobs")?;
    let convert = |blob: &v1::Blob| {
        let size = check_range(blob.size, 0, BLOB_BYTES_MAX, "blobs.size")?;
        Ok(Blob { digest: digest_from_proto(&blob.digest, "blobs.digest")?, size })
    };
    blobs.iter().map(convert).collect()
}

pub fn to_proto(blobs: &[Blob]) -> Vec<v1::Blob> {
    blobs.iter().map(|blob| v1::Blob { digest: blob.digest.to_string(), size: blob.size }).collect()
}

/// Converts the field `ranges`.
///
/// # Errors
/// Fails if a digest is malformed, or if the ranges exceed one batch.
pub fn ranges_from_proto(ranges: &[agent::BlobRange]) -> Result<Vec<BlobRange>, Error> {
    check_batch(ranges.iter().map(|range| range.length as usize), "ranges")?;
    let convert = |range: &agent::BlobRange| {
        let digest = digest_from_proto(&range.digest, "ranges.digest")?;
        Ok(BlobRange { digest, offset: range.offset, length: range.length })
    };
    ranges.iter().map(convert).collect()
}

pub fn ranges_to_proto(ranges: &[BlobRange]) -> Vec<agent::BlobRange> {
    let convert = |range: &BlobRange| agent::BlobRange {
        digest: range.digest.to_string(),
        offset: range.offset,
        length: range.length,
    };
    ranges.iter().map(convert).collect()
}

/// Returns the ranges that the field `parts` covers.
///
/// # Errors
/// Fails if a digest is malformed, or if the parts exceed one batch.
pub fn ranges_of_parts(parts: &[v1::BlobPart]) -> Result<Vec<BlobRange>, Error> {
    check_batch(parts.iter().map(|part| part.data.len()), "parts")?;
    let convert = |part: &v1::BlobPart| {
        let length = u32::try_from(part.data.len()).expect("the size of the batch was checked");
        Ok(BlobRange {
            digest: digest_from_proto(&part.digest, "parts.digest")?,
            offset: part.offset,
            length,
        })
    };
    parts.iter().map(convert).collect()
}

pub fn part_to_proto(range: BlobRange, data: Vec<u8>) -> v1::BlobPart {
    v1::BlobPart { digest: range.digest.to_string(), offset: range.offset, data: data.into() }
}

fn check_batch(lengths: impl ExactSizeIterator<Item = usize>, field: &str) -> Result<(), Error> {
    check_len(lengths.len(), BATCH_RANGES_MAX, field)?;
    check_len(lengths.fold(0, usize::saturating_add), BATCH_BYTES_MAX as usize, field)
}

#[cfg(test)]
mod tests {
    use berth_api::upload as published;
    use berth_types::blob;
    use berth_types::job_spec::upload;

    #[test]
    fn clients_and_servers_have_the_same_limits_and_paths() {
        assert_eq!(published::BLOB_BYTES_MAX, blob::BLOB_BYTES_MAX);
        assert_eq!(published::BATCH_BYTES_MAX, blob::BATCH_BYTES_MAX);
        assert_eq!(published::BATCH_RANGES_MAX, blob::BATCH_RANGES_MAX);
        assert_eq!(published::UPLOAD_BYTES_MAX, upload::UPLOAD_BYTES_MAX);
        assert_eq!(published::ENTRIES_MAX, upload::ENTRIES_MAX);
        assert_eq!(published::UPLOAD_DIR, upload::UPLOAD_DIR);
        assert_eq!(published::PINS_DIR, upload::PINS_DIR);
    }
}
