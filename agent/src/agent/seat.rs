//! What a session with a server needs of the agent.

use std::path::PathBuf;

use berth_daemon::tasks::Tasks;
use berth_proto::bearer::Bearer;
use berth_tls::Dialer;

use super::run_dirs::RunDirs;
use super::shipping::ShippingLine;
use super::visits::Reception;
use super::{AgentHandle, SecretLine};
use crate::session::SessionId;

#[derive(Debug)]
pub(super) struct SessionParts {
    pub(super) session: SessionId,
    pub(super) address: String,
    pub(super) node: String,
    pub(super) data_dir: PathBuf,
    pub(super) bearer: Bearer,
    pub(super) dialer: Dialer,
    pub(super) secrets: Option<SecretLine>,
    pub(super) shipping: ShippingLine,
    pub(super) handle: AgentHandle,
    pub(super) run_dirs: RunDirs,
    pub(super) reception: Reception,
    pub(super) tasks: Tasks,
}
