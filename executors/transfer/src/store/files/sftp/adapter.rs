//! Rewrites the two fields of the protocol that `russh-sftp` cannot represent.
//!
//! - A file handle is opaque bytes, but the library decodes it as UTF-8 and replaces what is invalid. The
//!   library is therefore given one character per byte, which is converted back in its requests.
//! - Some servers send the status codes of later protocol versions, on which the library closes the session.

use std::io;

use russh_sftp::extensions::FSYNC;
use russh_sftp::protocol::StatusCode;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::runtime::Handle;

/// Maximum accepted packet size in bytes.
pub(super) const MAX_PACKET_SIZE: u32 = 1 << 20;
/// Bytes that are buffered in each direction. A full buffer blocks its writer.
const BUFFER_SIZE: usize = 256 << 10;
/// The offset of the first field, after the length, the type and the request ID.
const FIRST_FIELD: usize = 9;
/// `SSH_FXP_CLOSE`, `READ`, `WRITE`, `FSTAT`, `FSETSTAT` and `READDIR`, whose first field is a handle.
const HANDLE_REQUESTS: [u8; 6] = [4, 5, 6, 8, 10, 12];
const SSH_FXP_STATUS: u8 = 101;
const SSH_FXP_HANDLE: u8 = 102;
const SSH_FXP_EXTENDED: u8 = 200;

/// Returns the stream that the library uses in place of `server`.
pub(super) fn adapt(server: impl AsyncRead + AsyncWrite + Send + 'static, runtime: &Handle) -> DuplexStream {
    let (library, client) = tokio::io::duplex(BUFFER_SIZE);
    let (requests, to_client) = tokio::io::split(client);
    let (responses, to_server) = tokio::io::split(server);

    // When either direction ends, both streams are closed, which fails the library's pending requests.
    runtime.spawn(async {
        tokio::select! {
            _ = relay(requests, to_server, rewrite_request) => {}
            _ = relay(responses, to_client, rewrite_response) => {}
        }
    });
    library
}

/// Copies length-prefixed packets, passing each through `rewrite`, until either stream fails or ends.
async fn relay(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    rewrite: fn(&mut Vec<u8>) -> Option<()>,
) -> io::Result<()> {
    let mut packet = Vec::new();
    loop {
        let length = from.read_u32().await?;
        if length > MAX_PACKET_SIZE {
            return Err(io::ErrorKind::InvalidData.into());
        }

        packet.resize(size_of::<u32>() + length as usize, 0);
        let (prefix, body) = packet.split_at_mut(size_of::<u32>());
        prefix.copy_from_slice(&length.to_be_bytes());
        from.read_exact(body).await?;

        rewrite(&mut packet).ok_or(io::ErrorKind::InvalidData)?;
        to.write_all(&packet).await?;
    }
}

/// Restores the handle in a request. Returns `None` if the packet is malformed.
fn rewrite_request(packet: &mut Vec<u8>) -> Option<()> {
    let offset = match *packet.get(size_of::<u32>())? {
        kind if HANDLE_REQUESTS.contains(&kind) => FIRST_FIELD,
        SSH_FXP_EXTENDED if string_at(packet, FIRST_FIELD)? == FSYNC.as_bytes() => {
            FIRST_FIELD + size_of::<u32>() + FSYNC.len()
        }
        _ => return Some(()),
    };

    let text = str::from_utf8(string_at(packet, offset)?).ok()?;
    let handle: Option<Vec<u8>> = text.chars().map(|char| u8::try_from(char).ok()).collect();
    replace_string(packet, offset, &handle?)
}

/// Converts the handle or the status code in a response. Returns `None` if the packet is malformed.
fn rewrite_response(packet: &mut Vec<u8>) -> Option<()> {
    match *packet.get(size_of::<u32>())? {
        SSH_FXP_HANDLE => {
            let text: String = string_at(packet, FIRST_FIELD)?.iter().copied().map(char::from).collect();
            replace_string(packet, FIRST_FIELD, text.as_bytes())
        }
        SSH_FXP_STATUS => {
            let code = packet.get_mut(FIRST_FIELD..)?.first_chunk_mut()?;
            if u32::from_be_bytes(*code) > StatusCode::OpUnsupported as u32 {
                *code = (StatusCode::Failure as u32).to_be_bytes();
            }
            Some(())
        }
        _ => Some(()),
    }
}

/// Returns the content of the length-prefixed string at `offset`.
fn string_at(packet: &[u8], offset: usize) -> Option<&[u8]> {
    let (length, rest) = packet.get(offset..)?.split_first_chunk()?;
    rest.get(..u32::from_be_bytes(*length) as usize)
}

fn replace_string(packet: &mut Vec<u8>, offset: usize, value: &[u8]) -> Option<()> {
    let end = offset + size_of::<u32>() + string_at(packet, offset)?.len();
    let length = u32::try_from(value.len()).ok()?.to_be_bytes();
    packet.splice(offset..end, [&length, value].concat());

    let (packet_length, body) = packet.split_first_chunk_mut()?;
    *packet_length = u32::try_from(body.len()).ok()?.to_be_bytes();
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(kind: u8, strings: &[&[u8]]) -> Vec<u8> {
        let with_length = |bytes: &[u8]| [&u32::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat();
        let fields = strings.iter().flat_map(|string| with_length(string));
        with_length(&[kind, 0, 0, 0, 7].into_iter().chain(fields).collect::<Vec<_>>())
    }

    #[test]
    fn binary_handles_return_to_the_server_unchanged() {
        let handle: &[u8] = &[0, 0x80, 0xc3, 0xff];
        let mut response = packet(SSH_FXP_HANDLE, &[handle]);
        rewrite_response(&mut response).unwrap();
        let text = str::from_utf8(string_at(&response, FIRST_FIELD).unwrap()).unwrap().as_bytes();
        for (kind, before) in [(6, &[][..]), (SSH_FXP_EXTENDED, &[FSYNC.as_bytes()])] {
            let mut request = packet(kind, &[before, &[text, b"\xffdata"]].concat());
            rewrite_request(&mut request).unwrap();
            assert_eq!(request, packet(kind, &[before, &[handle, b"\xffdata"]].concat()));
        }
    }

    #[test]
    fn truncated_responses_are_errors() {
        let whole = packet(SSH_FXP_HANDLE, &[b"handle"]);
        assert!((0..whole.len()).all(|end| rewrite_response(&mut whole[..end].to_vec()).is_none()));
    }
}
