//! Receives the outputs of upstream tasks into a directory that the task cannot reach. Its executor moves them into
//! the working directory.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use berth_proto::agent::agents_client::AgentsClient;
use berth_proto::agent::input_part::Part;
use berth_proto::agent::{InputFile, InputsRequest};
use berth_shim::INPUTS_DIR;
use berth_types::assignment::Launch;
use berth_types::encoding::stored;
use berth_types::id::AttemptHandle;
use tonic::{Code, Status};

use super::{BlobClient, Error, blocking};

/// The maximum wait for one part. The server may first have to copy a blob from another server.
const PART_TIMEOUT: Duration = Duration::from_secs(120);

/// Stages an attempt's inputs, replacing those of an earlier try. Returns its complete launch spec.
pub(super) async fn fetch(blobs: &BlobClient, attempt: AttemptHandle, dir: &Path) -> Result<Launch, Error> {
    let unreachable = |cause: &str| Error::Unreachable(cause.to_owned());
    let channel = blobs.channel().ok_or_else(|| unreachable("the agent has no session with a server"))?;
    let mut client = AgentsClient::new(channel);
    let mut parts = receive(client.inputs(InputsRequest { attempt: attempt.0 })).await?.into_inner();

    // Each file arrives as a header followed by its data. The launch spec ends the stream.
    let mut current: Option<File> = None;
    loop {
        let part = receive(parts.message()).await?.and_then(|part| part.part);
        current = Some(match (part, current) {
            (Some(Part::File(file)), _) => {
                let dir = dir.join(INPUTS_DIR);
                blocking(move || create(&dir, &file).map_err(Error::Io)).await?
            }
            (Some(Part::Data(data)), Some(mut file)) => {
                blocking(move || file.write_all(&data).map(|()| file).map_err(Error::Io)).await?
            }
            (Some(Part::Launch(bytes)), _) => {
                let launch: Launch =
                    stored::read(&bytes).map_err(|error| Error::Refused(error.to_string()))?;
                return Ok(Launch { needs_inputs: false, ..launch });
            }
            (Some(Part::Data(_)), None) | (None, _) => return Err(unreachable("the response is incomplete")),
        });
    }
}

async fn receive<T>(response: impl Future<Output = Result<T, Status>>) -> Result<T, Error> {
    match tokio::time::timeout(PART_TIMEOUT, response).await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(status)) if status.code() == Code::FailedPrecondition => {
            Err(Error::Refused(status.message().to_owned()))
        }
        Ok(Err(status)) => Err(Error::Unreachable(status.message().to_owned())),
        Err(_) => Err(Error::Unreachable("request timed out".to_owned())),
    }
}

/// Creates the file `POSITION` in `dir`, or `POSITION/NAME` if the input has a name.
fn create(dir: &Path, input: &InputFile) -> io::Result<File> {
    let InputFile { position, name } = input;
    if !name.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(io::Error::other("the server sent an unsafe file name"));
    }

    let entry = dir.join(position.to_string());
    let parent = if name.is_empty() { dir } else { entry.as_path() };
    let path = if name.is_empty() { entry.clone() } else { entry.join(name) };
    fs::create_dir_all(parent)?;
    let file = File::create(path)?;

    // The agent's umask could exclude the task's user.
    file.set_permissions(Permissions::from_mode(0o644))?;
    Ok(file)
}
