//! Keeps the documents of a transfer in a temporary file, and finds those that share an identity.
//!
//! Memory use is a small fraction of the number of documents: their hashes are partitioned into files, and
//! each partition is counted on its own.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::os::unix::fs::FileExt as _;

use serde::{Deserialize, Serialize};

use super::json::Json;
use crate::error::Error;

const PARTITIONS: usize = 128;
const COMPRESSION_LEVEL: i32 = 1;
/// Size of an occurrence number in its file.
const NUMBER_BYTES: u64 = 8;

/// A row of the source, as a document.
#[derive(Debug, Clone)]
pub(super) struct Record {
    pub(super) header: Header,
    /// An object.
    pub(super) document: Json,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Header {
    /// Where the row is in the source, for messages.
    pub(super) origin: String,
    /// The document ID, if the rows have a key.
    pub(super) id: Option<String>,
}

pub(super) struct SpoolWriter {
    records: BufWriter<zstd::Encoder<'static, File>>,
    /// Pairs of the hash of a record's identity and the record's position.
    partitions: Vec<BufWriter<File>>,
    count: u64,
}

impl SpoolWriter {
    pub(super) fn new() -> Result<SpoolWriter, Error> {
        let create = || {
            let records = BufWriter::new(zstd::Encoder::new(tempfile::tempfile()?, COMPRESSION_LEVEL)?);
            let partitions = (0..PARTITIONS).map(|_| tempfile::tempfile().map(BufWriter::new));
            Ok(SpoolWriter { records, partitions: partitions.collect::<io::Result<_>>()?, count: 0 })
        };
        create().map_err(failed)
    }

    /// Adds a record. Its identity is its ID, or else its content.
    pub(super) fn push(&mut self, record: &Record) -> Result<(), Error> {
        let document = record.document.to_string();
        let identity = record.header.id.as_ref().unwrap_or(&document);
        let hash = blake3::hash(identity.as_bytes());

        // The last byte of the hash picks the partition, and its first half stands for the identity.
        let partition = &mut self.partitions[usize::from(hash.as_bytes()[31]) % PARTITIONS];
        partition.write_all(&hash.as_bytes()[..16]).map_err(failed)?;
        partition.write_all(&self.count.to_le_bytes()).map_err(failed)?;
        self.count += 1;

        serde_json::to_writer(&mut self.records, &record.header).map_err(|error| failed(error.into()))?;
        writeln!(self.records, "\t{document}").map_err(failed)
    }

    pub(super) fn finish(self) -> Result<Spool, Error> {
        let finish = || {
            let records = self.records.into_inner().map_err(io::IntoInnerError::into_error)?.finish()?;

            // The file is sparse, because most numbers are 0.
            let occurrences = tempfile::tempfile()?;
            occurrences.set_len(self.count * NUMBER_BYTES)?;
            for partition in self.partitions {
                number_occurrences(partition.into_inner()?, &occurrences)?;
            }
            Ok(Spool { records, occurrences, count: self.count })
        };
        finish().map_err(failed)
    }
}

/// Writes, at the position of each record in a partition, how many earlier records have its identity.
fn number_occurrences(mut partition: File, occurrences: &File) -> io::Result<()> {
    partition.rewind()?;
    let mut partition = BufReader::new(partition);

    let mut counts: HashMap<[u8; 16], u64> = HashMap::new();
    while !partition.fill_buf()?.is_empty() {
        let count = counts.entry(read_array(&mut partition)?).or_default();
        let position = u64::from_le_bytes(read_array(&mut partition)?);
        if *count > 0 {
            occurrences.write_all_at(&count.to_le_bytes(), position * NUMBER_BYTES)?;
        }
        *count += 1;
    }
    Ok(())
}

fn read_array<const N: usize>(from: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes).map(|()| bytes)
}

pub(super) struct Spool {
    records: File,
    occurrences: File,
    pub(super) count: u64,
}

impl Spool {
    /// Calls `visit` with each record in order, and the number of earlier records that have its identity.
    pub(super) fn for_each(
        &mut self,
        mut visit: impl FnMut(Record, u64) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.records.rewind().map_err(failed)?;
        self.occurrences.rewind().map_err(failed)?;
        let mut occurrences = BufReader::new(&self.occurrences);
        let decoder = zstd::Decoder::new(&self.records).map_err(failed)?;

        for line in BufReader::new(decoder).lines() {
            let record = parse_record(&line.map_err(failed)?).map_err(failed)?;
            let occurrence = u64::from_le_bytes(read_array(&mut occurrences).map_err(failed)?);
            visit(record, occurrence)?;
        }
        Ok(())
    }
}

fn parse_record(line: &str) -> io::Result<Record> {
    let (header, document) = line.split_once('\t').ok_or(io::ErrorKind::InvalidData)?;
    Ok(Record {
        header: serde_json::from_str(header)?,
        document: Json::parse(document).map_err(io::Error::other)?,
    })
}

fn failed(error: io::Error) -> Error {
    Error::from_disk("keep the documents in a temporary file", &error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_the_records_that_share_an_identity() {
        let mut writer = SpoolWriter::new().unwrap();
        for n in 0..1000 {
            let header = Header { origin: format!("row\t{n}"), id: None };
            writer.push(&Record { header, document: Json::Number((n % 300).to_string()) }).unwrap();
        }
        let mut spool = writer.finish().unwrap();
        for _pass in 0..2 {
            let mut numbers = Vec::new();
            let visit = |_, occurrence| {
                numbers.push(occurrence);
                Ok(())
            };
            spool.for_each(visit).unwrap();
            assert_eq!(numbers, (0..1000).map(|n| n / 300).collect::<Vec<u64>>());
        }
    }
}
