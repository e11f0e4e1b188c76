//! The gRPC codec: protobuf, with a limit on the memory that a request may take once it is decoded.
//!
//! A limit on the encoded size is not enough. An empty element of a repeated field takes two bytes on the wire
//! but a whole struct in memory, so a request of 4 MiB can decode to gigabytes. Each request is therefore scanned
//! against its descriptor first (<https://protobuf.dev/programming-guides/encoding/>).
//!
//! The scan walks the encoded fields without decoding them, and adds up an estimate for each list element.
//! For example, a million empty messages of a type with ten fields take 2 MB on the wire but are estimated at
//! 320 MB, so the request is rejected. A server can also *charge* each estimate to the caller's memory
//! budget, by running the request's handler inside `charged`.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::sync::LazyLock;

use prost::bytes::{Buf, Bytes};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{Message, Name};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf};
use tonic_prost::ProstEncoder;

/// The maximum estimated memory of the lists and maps in one request, in bytes. The largest valid spec needs
/// less than half of it.
const DECODED_BYTES_MAX: usize = 48 << 20;
/// The estimated memory per field of a message and per string of a list, in bytes.
const FIELD_BYTES: usize = 32;
/// The memory of a number that takes one byte in a packed list.
const NUMBER_BYTES: usize = 8;
/// Messages up to this size cannot reach the limit, so they are not scanned.
const UNSCANNED_BYTES_MAX: usize = 16 << 10;
/// Messages up to this size decode to less than 64 KiB, so they are not charged.
const UNCHARGED_BYTES_MAX: usize = 128;
/// Deeper than any message of the API.
const DEPTH_MAX: usize = 32;

static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::load);

/// Accepts or rejects the estimated memory of a request's lists and maps, in bytes, before they are allocated.
pub type Charge = Box<dyn Fn(usize) -> Result<(), Status> + Send>;

tokio::task_local! {
    static CHARGE: Charge;
}

/// Runs `handler`, and calls `charge` for each message that it decodes. `charge` is dropped when `handler` ends.
pub async fn charged<F: Future>(charge: Charge, handler: F) -> F::Output {
    CHARGE.scope(charge, handler).await
}

/// Why a message was not decoded.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot decode the request: its lists have too many items; split it into smaller requests")]
    TooManyItems,
    #[error("cannot decode the message: {0}")]
    Malformed(#[from] prost::DecodeError),
}

/// Decodes a message from an untrusted source.
///
/// # Errors
/// Fails if the message is malformed or would take too much memory.
pub fn decode<M: Message + Name + Default>(bytes: Bytes) -> Result<M, Error> {
    if bytes.len() > UNSCANNED_BYTES_MAX {
        estimate::<M>(&bytes)?;
    }
    Ok(M::decode(bytes)?)
}

/// Returns the estimated memory of a message's lists and maps, in bytes.
fn estimate<M: Name>(bytes: &[u8]) -> Result<usize, Error> {
    let mut left = DECODED_BYTES_MAX;
    SCHEMA.scan(&qualified_name::<M>(), bytes, 0, &mut left)?;
    Ok(DECODED_BYTES_MAX - left)
}

fn qualified_name<M: Name>() -> String {
    format!(".{}", M::full_name())
}

/// What the scan needs from the descriptors. Names are fully qualified, with a leading dot.
#[derive(Debug, Default)]
struct Schema {
    messages: BTreeMap<String, BTreeMap<u32, Field>>,
    /// The message types that are the input of some RPC.
    requests: BTreeSet<String>,
}

#[derive(Debug)]
struct Field {
    kind: Type,
    is_repeated: bool,
    type_name: String,
}

impl Schema {
    fn load() -> Schema {
        let set =
            FileDescriptorSet::decode(crate::DESCRIPTORS).expect("the build script wrote valid descriptors");

        let mut schema = Schema::default();
        for file in &set.file {
            for message in &file.message_type {
                schema.add(&format!(".{}", file.package()), message);
            }

            let methods = file.service.iter().flat_map(|service| &service.method);
            schema.requests.extend(methods.map(|method| method.input_type().to_owned()));
        }
        schema
    }

    fn add(&mut self, scope: &str, message: &DescriptorProto) {
        let name = format!("{scope}.{}", message.name());
        for nested in &message.nested_type {
            self.add(&name, nested);
        }

        let fields = message.field.iter().map(|field| {
            let is_repeated = field.label() == Label::Repeated;
            let type_name = field.type_name().to_owned();
            (field.number().cast_unsigned(), Field { kind: field.r#type(), is_repeated, type_name })
        });
        self.messages.insert(name, fields.collect());
    }

    /// Subtracts the memory of a message's lists and maps from `left`.
    fn scan(&self, message: &str, mut bytes: &[u8], depth: usize, left: &mut usize) -> Result<(), Error> {
        let Some(fields) = self.messages.get(message) else { return Ok(()) };

        while !bytes.is_empty() {
            // Skipping a field reveals where its value ends, without decoding it.
            let (number, wire_type) = decode_key(&mut bytes)?;
            let start = bytes;
            skip_field(wire_type, number, &mut bytes, DecodeContext::default())?;
            let Some(field) = fields.get(&number) else { continue };
            let mut value = &start[..start.len() - bytes.len()];

            if field.is_repeated {
                *left = left.checked_sub(self.element_bytes(field, value)).ok_or(Error::TooManyItems)?;
            }

            if field.kind == Type::Message && wire_type == WireType::LengthDelimited {
                if depth == DEPTH_MAX {
                    return Err(Error::TooManyItems);
                }

                // Skip the length prefix of the nested message.
                decode_varint(&mut value)?;
                self.scan(&field.type_name, value, depth + 1, left)?;
            }
        }
        Ok(())
    }

    /// Estimates the memory of one occurrence of a repeated field, excluding the contents of strings.
    fn element_bytes(&self, field: &Field, encoded: &[u8]) -> usize {
        match field.kind {
            Type::Message => {
                let field_count = self.messages.get(&field.type_name).map_or(1, BTreeMap::len);
                FIELD_BYTES * field_count.max(1)
            }
            Type::String | Type::Bytes => FIELD_BYTES,
            // A packed list of numbers is a single occurrence. At worst, each of its bytes is one number.
            _ => NUMBER_BYTES * encoded.len(),
        }
    }
}

/// The codec of the generated clients and servers. It encodes `T` and decodes `U`.
#[derive(Debug)]
pub struct Codec<T, U>(PhantomData<(T, U)>);

#[derive(Debug)]
pub struct Decoder<U>(PhantomData<U>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Codec(PhantomData)
    }
}

impl<T: Message + Send + 'static, U: Message + Name + Default + Send + 'static> tonic::codec::Codec
    for Codec<T, U>
{
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = Decoder<U>;

    fn encoder(&mut self) -> ProstEncoder<T> {
        ProstEncoder::new(BufferSettings::default())
    }

    fn decoder(&mut self) -> Decoder<U> {
        Decoder(PhantomData)
    }
}

impl<U: Message + Name + Default> tonic::codec::Decoder for Decoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let bytes = buffer.copy_to_bytes(buffer.remaining());
        let is_charged = CHARGE.try_with(|_| ()).is_ok();
        let unscanned_max = if is_charged { UNCHARGED_BYTES_MAX } else { UNSCANNED_BYTES_MAX };

        // Responses come from the servers, which bound them by paging.
        if bytes.len() > unscanned_max && SCHEMA.requests.contains(&qualified_name::<U>()) {
            let memory = estimate::<U>(&bytes)?;
            CHARGE.try_with(|charge| charge(memory)).unwrap_or(Ok(()))?;
        }

        Ok(Some(U::decode(bytes).map_err(Error::from)?))
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        match error {
            Error::TooManyItems => Status::invalid_argument(error.to_string()),
            // The status code that gRPC specifies for a message that cannot be parsed.
            Error::Malformed(_) => Status::internal(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::encoding::{encode_key, encode_varint};

    use super::*;
    use crate::{agent, v1};

    /// Encodes `count` empty elements of the last field in `path`, nested in the fields before it.
    fn empty_elements(message: &str, path: &[&str], count: usize) -> Bytes {
        let set = FileDescriptorSet::decode(crate::DESCRIPTORS).unwrap();
        let mut all =
            set.file.iter().flat_map(|file| file.message_type.iter().map(move |found| (file, found)));
        let (_, found) =
            all.find(|(file, found)| format!(".{}.{}", file.package(), found.name()) == message).unwrap();
        let field = found.field.iter().find(|field| field.name() == path[0]).unwrap();
        let (inner, count) = match &path[1..] {
            [] => (Bytes::new(), count),
            rest => (empty_elements(field.type_name(), rest, count), 1),
        };
        let mut element = Vec::new();
        encode_key(field.number().cast_unsigned(), WireType::LengthDelimited, &mut element);
        encode_varint(inner.len() as u64, &mut element);
        element.extend_from_slice(&inner);
        element.repeat(count).into()
    }

    fn decode_empty<M: Message + Name + Default>(path: &[&str], count: usize) -> Result<M, Error> {
        decode(empty_elements(&qualified_name::<M>(), path, count))
    }

    #[tokio::test]
    async fn decoder_charges_the_decoded_size_and_obeys_a_rejection() {
        let message = empty_elements(&qualified_name::<agent::RunDirs>(), &["names"], 1_024);
        let frame = [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), &message].concat();
        let decode_within = async |limit: usize| {
            let body = tonic::body::Body::new(String::from_utf8(frame.clone()).unwrap());
            let mut stream =
                tonic::Streaming::new_request(Decoder::<agent::RunDirs>(PhantomData), body, None, None);
            let charge =
                move |bytes| if bytes > limit { Err(Status::resource_exhausted("")) } else { Ok(()) };
            charged(Box::new(charge), stream.message()).await
        };
        assert_eq!(decode_within(1_024 * FIELD_BYTES).await.unwrap().unwrap().names.len(), 1_024);
        assert_eq!(
            decode_within(2 * message.len()).await.unwrap_err().code(),
            tonic::Code::ResourceExhausted
        );
    }

    #[test]
    fn rejects_requests_that_would_decode_to_gigabytes() {
        let validate = decode_empty::<v1::ValidateRequest>(&["spec", "tasks"], 2_000_000);
        assert!(matches!(validate, Err(Error::TooManyItems)));
        let reports = decode_empty::<agent::FromAgent>(&["reports", "reports"], 2_000_000);
        assert!(matches!(reports, Err(Error::TooManyItems)));
        assert!(matches!(decode_empty::<agent::LogParts>(&["parts"], 2_000_000), Err(Error::TooManyItems)));
    }

    #[test]
    fn accepts_twice_the_maximum_number_of_tasks() {
        let request = decode_empty::<v1::ValidateRequest>(&["spec", "tasks"], 10_000).unwrap();
        assert_eq!(request.spec.unwrap().tasks.len(), 10_000);
    }
}
