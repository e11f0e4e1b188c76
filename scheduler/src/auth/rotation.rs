//! Distributes new versions of the keyring to all servers (`docs/design/security.md`). Keys never enter the Raft log, so they
//! travel over the peers' mTLS connections, and a version number orders them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_proto::peer::peer_reply::Response;
use berth_proto::peer::peer_request::PeerRequest;
use berth_raft::membership::MemberId;
use berth_tls::{Credentials, Keyring};
use futures_util::future::join_all;
use prost::bytes::Bytes;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::raft_log::Log;

/// How long to keep trying to reach a member. Must be well below the client's timeout of five seconds.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A step of a rotation did not reach every server. The cluster keeps working, and the step can be repeated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(
        "cannot change the cluster's keys: servers without certificates are still accepted; run `berth operator \
         require-auth` first"
    )]
    Mixed,
    #[error(
        "cannot change the cluster's keys: server {0} is not responding; start it or remove it with `berth \
         operator remove {0}`, and try again"
    )]
    Unreachable(MemberId),
    #[error("cannot change the cluster's keys: another rotation is in progress on server {0}; try again")]
    Concurrent(MemberId),
    #[error("cannot store the cluster's keys: {0}")]
    Store(#[from] berth_tls::Error),
}

/// This server's copy of the keyring. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct KeyringReplica {
    pub(crate) keys: Arc<Credentials>,
    /// Whether peers without certificates are accepted. Keys are then neither sent nor received.
    pub(crate) mixed: Arc<AtomicBool>,
}

impl KeyringReplica {
    /// Serves another member: installs the keyring that it offers, if any, and returns this server's.
    pub(crate) async fn serve(&self, offered: &[u8]) -> Result<Vec<u8>, Error> {
        self.require_mutual_tls()?;
        if !offered.is_empty() {
            self.install(Keyring::decode(offered)?).await?;
        }
        Ok(self.keys.keyring().encode())
    }

    /// Installs the newest keyring that any member has, and returns each other member's. Fails if a member
    /// does not respond, after installing what the others have.
    pub(crate) async fn pull(&self, log: &Log) -> Result<Vec<(MemberId, Keyring)>, Error> {
        let responses = self.exchange(log, Bytes::new()).await;
        for (_, keyring) in responses.iter().flatten() {
            self.install(keyring.clone()).await?;
        }
        responses.into_iter().collect()
    }

    /// Stages a key on every server, and only then activates it. Returns the resulting keyring.
    pub(crate) async fn rotate(
        &self,
        log: &Log,
        stage: fn(&Keyring) -> Result<Keyring, berth_tls::Error>,
        activate: fn(&Keyring) -> Keyring,
    ) -> Result<Keyring, Error> {
        self.pull(log).await?;

        let staged = stage(&self.keys.keyring())?;
        self.publish(log, &staged).await?;

        let active = activate(&staged);
        self.publish(log, &active).await?;
        Ok(active)
    }

    /// Installs a keyring on every server. Fails if any of them ends up with another one.
    pub(crate) async fn publish(&self, log: &Log, keyring: &Keyring) -> Result<(), Error> {
        self.install(keyring.clone()).await?;
        if *self.keys.keyring() != *keyring {
            return Err(Error::Concurrent(log.node().identity().member));
        }

        for response in self.exchange(log, keyring.encode().into()).await {
            let (member, installed) = response?;
            if installed != *keyring {
                return Err(Error::Concurrent(member));
            }
        }
        Ok(())
    }

    /// Offers an encoded keyring to all other members, and returns theirs. An empty offer only reads them.
    async fn exchange(&self, log: &Log, offered: Bytes) -> Vec<Result<(MemberId, Keyring), Error>> {
        let own = log.node().identity().member;
        let offered = &offered;
        let others = log.members().into_iter().filter(|member| *member != own);
        join_all(others.map(|member| self.exchange_with(log, member, offered))).await
    }

    async fn exchange_with(
        &self,
        log: &Log,
        member: MemberId,
        offered: &Bytes,
    ) -> Result<(MemberId, Keyring), Error> {
        self.require_mutual_tls()?;

        // Retry, because retiring a CA closes the very connection that carries the request.
        let until_answered = async {
            loop {
                match log.query(member, PeerRequest::SyncKeyring(offered.clone())).await {
                    Some(Response::Keyring(keyring)) => return keyring,
                    _ => sleep(RETRY_INTERVAL).await,
                }
            }
        };

        let keyring =
            timeout(EXCHANGE_TIMEOUT, until_answered).await.map_err(|_| Error::Unreachable(member))?;
        Ok((member, Keyring::decode(&keyring)?))
    }

    async fn install(&self, keyring: Keyring) -> Result<(), Error> {
        let keys = Arc::clone(&self.keys);
        let stopped = |_| berth_tls::Error::Key("the server is shutting down".to_owned());
        Ok(spawn_blocking(move || keys.update_keyring(keyring)).await.map_err(stopped)??)
    }

    fn require_mutual_tls(&self) -> Result<(), Error> {
        if self.mixed.load(Ordering::Relaxed) { Err(Error::Mixed) } else { Ok(()) }
    }
}
