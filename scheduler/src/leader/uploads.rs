//! Sends uploaded directories to the agents whose attempts need them.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_proto::agent;
use berth_types::id::AttemptHandle;
use berth_types::job_spec::upload;
use berth_types::model::Upload;
use prost::bytes::Bytes;

use super::{ConnectionId, Leader};

/// An agent is given so many uploaded folders before it may delete those that it no longer needs.
const FOLDERS_ON_NODE: usize = 64;

impl Leader {
    /// Sends the uploaded folders that these attempts need, unless the connection has carried them already.
    pub(super) fn send_folders(
        &mut self,
        connection: ConnectionId,
        attempts: impl Iterator<Item = AttemptHandle>,
    ) {
        let view = Arc::clone(&self.view);
        let (state, tables) = (&view.state, view.state.tables());
        let folder = |attempt| {
            let run = state.step(state.task(tables.attempts.get(attempt)?.task).step).run;
            let name = state.spec(state.run(run).spec).upload.as_ref()?;
            Some((name, tables.uploads.get(name)?))
        };
        let needed: BTreeMap<&String, &Upload> = attempts.filter_map(folder).collect();
        if needed.is_empty() {
            return;
        }
        let mut carried = self.carried.remove(&connection).unwrap_or_default();
        let new = needed.keys().filter(|name| !carried.contains(**name)).count();
        // The agent then deletes all that its attempts do not use yet, so everything that these need is sent again.
        let mut alone = new > 0 && carried.len() + new > FOLDERS_ON_NODE;
        if alone {
            carried.clear();
        }
        for (name, upload) in needed {
            if !carried.insert(name.clone()) {
                continue;
            }
            for part in 0..upload.here {
                let Some(bytes) = tables.upload_parts.get(&(name.clone(), part)) else { break };
                let data = Bytes::from_owner(SharedPart(Arc::clone(bytes)));
                let part =
                    agent::FolderPart { name: name.clone(), part, data, alone: std::mem::take(&mut alone) };
                self.send(connection, agent::to_agent::Message::Folder(part));
            }
        }
        self.carried.insert(connection, carried);
    }
}

/// A part of a folder. All messages with it share its bytes.
struct SharedPart(Arc<upload::Bytes>);

impl AsRef<[u8]> for SharedPart {
    fn as_ref(&self) -> &[u8] {
        &self.0.0
    }
}
