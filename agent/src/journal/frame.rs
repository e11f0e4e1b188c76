//! Framing for journal files that hold a protobuf message: a header line with the boot ID, length and
//! CRC-32C, followed by the payload.

const MAGIC: &str = "berth-journal";
const VERSION: &str = "1";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Error {
    /// The file is torn or is not a journal file.
    Torn,
    /// The file has an unsupported format version.
    Version(String),
}

/// Encodes `body` with its header line. `boot_id` must not contain spaces or newlines.
pub(super) fn encode(boot_id: &str, body: &[u8]) -> Vec<u8> {
    let crc = checksum(boot_id, body);
    let mut bytes = format!("{MAGIC} {VERSION} {boot_id} {} {crc:08x}\n", body.len()).into_bytes();
    bytes.extend_from_slice(body);
    bytes
}

/// Returns the boot ID and the payload.
pub(super) fn decode(bytes: &[u8]) -> Result<(&str, &[u8]), Error> {
    let end = bytes.iter().position(|&byte| byte == b'\n').ok_or(Error::Torn)?;
    let header = std::str::from_utf8(&bytes[..end]).map_err(|_| Error::Torn)?;
    let mut parts = header.split(' ');
    let mut part = || parts.next().ok_or(Error::Torn);
    if part()? != MAGIC {
        return Err(Error::Torn);
    }
    let version = part()?;
    match version.parse::<u32>() {
        Ok(_) if version == VERSION => {}
        Ok(_) => return Err(Error::Version(version.to_owned())),
        Err(_) => return Err(Error::Torn),
    }
    let boot_id = part()?;
    let length = part()?;
    let crc = part()?;
    let body = &bytes[end + 1..];
    let is_intact =
        length.parse() == Ok(body.len()) && u32::from_str_radix(crc, 16) == Ok(checksum(boot_id, body));
    if is_intact { Ok((boot_id, body)) } else { Err(Error::Torn) }
}

fn checksum(boot_id: &str, body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(boot_id.as_bytes()), body)
}
