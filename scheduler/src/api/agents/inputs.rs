//! Streams the outputs of upstream tasks to the agent that is about to start an attempt (`docs/design/python.md#large-outputs`).
//!
//! An output is a list of values. A small list is stored inline in the replicated state. A large one is
//! stored in *pages*, which are blobs (content-addressed files on the servers) with one value per line. A
//! value can also refer to a file, which is a blob too.
//!
//! ```text
//!   File, Data, Data, ...    for each input file: its position and name, then its contents
//!   Launch                   last: how to start the attempt, with its templates rendered
//! ```
//!
//! The agent names only the attempt, so it cannot read any blob that the task's spec does not refer to.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::time::Duration;

use berth_proto::agent::input_part::Part;
use berth_proto::agent::{InputFile, InputPart};
use berth_state::State;
use berth_state::assignment::Inputs;
use berth_state::outputs::{LoadedValues, Segments};
use berth_types::assignment::{FileSource, VALUES_FILE};
use berth_types::blob::{Digest, Hasher};
use berth_types::encoding::stored;
use berth_types::id::{AttemptHandle, TenantHandle};
use berth_types::model::OutputPage;
use tokio::sync::mpsc;
use tonic::Status;

use crate::blobs::{BlobStore, Error};
use crate::leader::level_for;

/// The number of parts that may be queued for an agent. The sender then waits for up to [`SEND_TIMEOUT`].
pub(super) const QUEUE_MAX: usize = 2;
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
const PART_BYTES: usize = 64 << 10;

pub(super) struct InputSender {
    pub(super) blobs: BlobStore,
    pub(super) tenant: TenantHandle,
    pub(super) parts: mpsc::Sender<Result<InputPart, Status>>,
}

impl InputSender {
    pub(super) async fn run(self, state: &State, attempt: AttemptHandle) {
        let inputs = Inputs { state, attempt, format_date: berth_calendar::format_date };
        if let Err(status) = self.send_all(inputs).await {
            // The agent may have disconnected.
            let _ = self.parts.send_timeout(Err(status), SEND_TIMEOUT).await;
        }
    }

    async fn send_all(&self, inputs: Inputs<'_>) -> Result<(), Status> {
        let loaded = load_values(&self.blobs, self.tenant, inputs).await?;
        let launch = inputs.launch(&loaded).map_err(refuse)?;

        for (position, file) in (0..).zip(&launch.files) {
            let FileSource::Output { directory, .. } = file.source else { continue };
            let segments = inputs.values(&file.path, &loaded).map_err(refuse)?;
            self.send_values(position, segments, directory).await?;
        }

        let level = level_for(inputs.state, inputs.state.attempt(inputs.attempt));
        self.send(Part::Launch(stored::write(&launch, level).into())).await
    }

    /// Sends the input at `position` in the launch's list of files.
    ///
    /// With `directory`, the input consists of `VALUES_FILE`, with one value per line, and of each file that
    /// a value refers to, named by its digest. Otherwise, there is only one value, and the input is a single
    /// file with that value or with the contents of the file that it refers to.
    async fn send_values(
        &self,
        position: u32,
        segments: Segments<'_>,
        directory: bool,
    ) -> Result<(), Status> {
        let name = if directory { VALUES_FILE.to_owned() } else { String::new() };
        self.send(Part::File(InputFile { position, name })).await?;

        // Send the values, and collect the files that they refer to, which follow them.
        let mut text = String::new();
        let mut files = BTreeSet::new();
        for segment in segments {
            let mut add = |text: &mut String, value: &str| {
                let file = segment.outputs.file(value);
                files.extend(file);
                if directory {
                    text.extend([value, "\n"]);
                } else if file.is_none() {
                    text.push_str(value);
                }
            };

            for value in segment.inline {
                add(&mut text, value);
            }
            for page in segment.pages {
                let page = read_page(&self.blobs, self.tenant, page.digest).await?;
                for value in page.split_terminator('\n') {
                    add(&mut text, value);
                }
                self.send(Part::Data(std::mem::take(&mut text).into())).await?;
            }

            if text.len() >= PART_BYTES {
                self.send(Part::Data(std::mem::take(&mut text).into())).await?;
            }
            // A long list must not keep other tasks from running on this thread.
            tokio::task::coop::consume_budget().await;
        }
        self.send(Part::Data(text.into())).await?;

        for digest in files {
            if directory {
                self.send(Part::File(InputFile { position, name: digest.to_string() })).await?;
            }
            self.send_blob(digest).await?;
        }
        Ok(())
    }

    /// Verifies a file while sending it. If it is corrupt, the stream fails, and the agent's retry gets a peer's copy.
    async fn send_blob(&self, digest: Digest) -> Result<(), Status> {
        let key = (self.tenant, digest);
        let mut hasher = Hasher::default();
        let file = self.blobs.open(key).await.map_err(cannot_open)?;

        let error = loop {
            match read(&file, PART_BYTES).await {
                Ok(data) if data.is_empty() => {
                    if hasher.finish().digest == digest {
                        return Ok(());
                    }
                    break Status::unavailable(format!("the server's copy of blob {digest} is corrupt"));
                }
                Ok(data) => {
                    hasher.update(&data);
                    self.send(Part::Data(data.into())).await?;
                }
                Err(error) => break error,
            }
        };

        // Let the store check its copy, so that the retry does not read the same corrupt file.
        self.blobs.verify(key).await?;
        Err(error)
    }

    async fn send(&self, part: Part) -> Result<(), Status> {
        let sent = self.parts.send_timeout(Ok(InputPart { part: Some(part) }), SEND_TIMEOUT).await;
        sent.map_err(|_| Status::cancelled("the agent is not reading"))
    }
}

/// Reads the values of large lists that an attempt's templates use.
pub(super) async fn load_values(
    blobs: &BlobStore,
    tenant: TenantHandle,
    inputs: Inputs<'_>,
) -> Result<LoadedValues, Status> {
    let mut loaded = LoadedValues::new();
    for at in inputs.values_to_load().map_err(refuse)? {
        let page = read_page(blobs, tenant, at.page).await?;
        let value = page.split_terminator('\n').nth(at.line).ok_or_else(|| invalid_page(at.page))?;
        loaded.insert(at, value.to_owned());
    }
    Ok(loaded)
}

async fn read_page(blobs: &BlobStore, tenant: TenantHandle, digest: Digest) -> Result<String, Status> {
    let file = blobs.open_verified((tenant, digest)).await.map_err(cannot_open)?;
    let bytes = read(&file, OutputPage::BYTES_MAX + 1).await?;
    if bytes.len() > OutputPage::BYTES_MAX {
        return Err(invalid_page(digest));
    }

    String::from_utf8(bytes).map_err(|_| invalid_page(digest))
}

fn cannot_open(error: Error) -> Status {
    // If the blob is gone, neither a retry nor another node would help.
    if matches!(error, Error::NotFound(_) | Error::Lost(_)) { refuse(error) } else { error.into() }
}

/// Reads the next `limit` bytes, or the rest of the file.
async fn read(file: &File, limit: usize) -> Result<Vec<u8>, Status> {
    let mut file = file.try_clone()?.take(limit as u64);
    let read = tokio::task::spawn_blocking(move || {
        let mut bytes = Vec::with_capacity(limit);
        file.read_to_end(&mut bytes).map(|_| bytes)
    });
    Ok(read.await.map_err(|_| Status::unavailable("the server is stopping"))??)
}

/// Returns the status that fails the attempt.
fn refuse(cause: impl std::fmt::Display) -> Status {
    Status::failed_precondition(cause.to_string())
}

fn invalid_page(digest: Digest) -> Status {
    refuse(format_args!("blob {digest} is not a page of values; rerun the upstream task"))
}
