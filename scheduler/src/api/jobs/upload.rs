//! Validates an uploaded directory when its last part arrives. The state machine cannot do that, because the
//! cost depends on the whole upload and not on the size of one log entry.

use berth_proto::v1::ErrorCode;
use berth_state::State;
use berth_types::job_spec::upload::{self, PARTS_MAX, UploadPart};
use tonic::Status;

use crate::api::{error_status, invalid};

/// Returns true if `part` completes an upload. The state machine rejects malformed parts.
pub(super) fn is_last(part: &UploadPart) -> bool {
    part.part < PARTS_MAX && part.part + 1 == part.parts && upload::is_name_of(&part.tenant, &part.name)
}

/// Checks that the stored parts of an upload and its `last` part form a directory that nodes can unpack.
pub(super) fn validate(state: &State, last: &UploadPart) -> Result<(), Status> {
    if state.has_part(last) {
        return Ok(());
    }
    let mut packed = Vec::new();
    for part in 0..last.part {
        let stored = state.tables().upload_parts.get(&(last.name.clone(), part));
        let stored = stored.ok_or_else(|| invalid("part", "is out of order: earlier parts are missing"))?;
        packed.extend_from_slice(&stored.0);
    }
    packed.extend_from_slice(&last.bytes.0);
    upload::unpack(&packed)
        .map(drop)
        .map_err(|error| error_status(ErrorCode::Invalid, format!("cannot store the upload: {error}")))
}
