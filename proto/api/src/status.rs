//! gRPC's richer error model (AIP-193): a `google.rpc.Status` whose details contain one [`ErrorDetail`].

use prost::Message;
use prost_types::Any;
use tonic::{Code, Status};

use crate::v1::{ErrorCode, ErrorDetail};

/// Suggested retry delay while a restored cluster awaits its resume.
pub const RETRY_AWAITING_RESUME_MS: u64 = 1_000;

/// `Any::from_msg` would omit the domain, which some decoders require.
const DETAIL_TYPE_URL: &str = "type.googleapis.com/berth.v1.ErrorDetail";

/// Creates a status that carries `detail`. The `google.rpc.Status` repeats the code and the message, and
/// standard decoders check that they are equal.
pub fn encode(code: Code, detail: &ErrorDetail) -> Status {
    let packed = Any { type_url: DETAIL_TYPE_URL.to_owned(), value: detail.encode_to_vec() };
    let status =
        tonic_types::Status { code: code as i32, message: detail.message.clone(), details: vec![packed] };
    Status::with_details(code, detail.message.clone(), status.encode_to_vec().into())
}

/// Decodes the details of a status. Returns `None` if the status did not come from Berth's API.
pub fn from_status(status: &Status) -> Option<ErrorDetail> {
    let status = tonic_types::Status::decode(status.details()).ok()?;
    let packed = status.details.iter().find(|packed| packed.type_url == DETAIL_TYPE_URL)?;
    let detail = ErrorDetail::decode(packed.value.as_slice()).ok()?;
    (detail.error() != ErrorCode::Unspecified).then_some(detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detail_is_found_by_its_type_in_a_standard_status() {
        let detail = ErrorDetail {
            error: ErrorCode::UnknownRun.into(),
            message: "no run".into(),
            ..ErrorDetail::default()
        };
        let status = encode(Code::NotFound, &detail);
        assert_eq!(from_status(&status), Some(detail));

        let mut standard = tonic_types::Status::decode(status.details()).unwrap();
        assert_eq!((standard.code, standard.message.as_str()), (5, status.message()));

        standard.details[0].type_url = "type.googleapis.com/google.rpc.ErrorInfo".into();
        let foreign = Status::with_details(Code::NotFound, "no run", standard.encode_to_vec().into());
        assert_eq!(from_status(&foreign), None);
        assert_eq!(from_status(&Status::not_found("no run")), None);
    }
}
