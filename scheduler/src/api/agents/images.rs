//! Checks a node's report of an image, and proposes it (`docs/design/sandbox.md#pinned-digests`).

use berth_proto::agent::{PinImageReply, PinImageRequest};
use berth_proto::v1::ErrorCode;
use berth_state::State;
use berth_state::assignment::Inputs;
use berth_types::assignment::Program;
use berth_types::command::reply::Reply;
use berth_types::command::{Command, ImageReport};
use berth_types::id::AttemptHandle;
use berth_types::image_reference::Reference;
use berth_types::model::ContainerRuntime;
use tonic::Status;

use super::inputs::load_values;
use super::masking::Masks;
use super::own_attempt;
use crate::api::authorize::Authorized;
use crate::api::{error_status, invalid, unexpected};

pub(super) async fn pin(
    admitted: &Authorized<'_>,
    request: PinImageRequest,
) -> Result<PinImageReply, Status> {
    let attempt = AttemptHandle(request.attempt);
    let state = &admitted.read(false).await?.state;
    let name = image_of(admitted, state, attempt).await?.to_string();

    let digest = request.digest.parse().map_err(|_| invalid("digest", "the digest is not a SHA-256 hash"))?;
    let runtime = ContainerRuntime::ALL.into_iter().find(|runtime| runtime.as_str() == request.runtime);
    let runtime = runtime.ok_or_else(|| invalid("runtime", "the runtime is unknown"))?;

    // A warning can quote a registry, which has seen the tenant's credentials.
    let warning = request.warning.map(|mut text| {
        if let Some(vault) = &admitted.server.vault {
            text = Masks::new(state, vault).mask_text(attempt, &text);
        }
        text.truncate(text.floor_char_boundary(ImageReport::WARNING_BYTES_MAX));
        text
    });

    let report = ImageReport { attempt, name, digest, runtime, warning };
    match admitted.write(None, Command::PinImage(report)).await?.1 {
        Reply::ImagePinned(digest) => Ok(PinImageReply { digest: digest.to_string() }),
        other => Err(unexpected(&other)),
    }
}

/// Returns the image of one of the calling node's live attempts.
async fn image_of(
    admitted: &Authorized<'_>,
    state: &State,
    attempt: AttemptHandle,
) -> Result<Reference, Status> {
    let tenant = state.tenant_of_step(own_attempt(admitted, state, attempt)?);
    let inputs = Inputs { state, attempt, format_date: berth_calendar::format_date };
    let loaded = load_values(&admitted.server.blobs, tenant, inputs).await?;
    let launch =
        inputs.launch(&loaded).map_err(|error| error_status(ErrorCode::Invalid, error.to_string()))?;

    let Program::Container { image, .. } = launch.program else {
        return Err(invalid("attempt", "the attempt has no image"));
    };
    image.parse().map_err(|_| invalid("attempt", "the image's name is invalid"))
}
