//! Epoch fencing. Restoring a cluster from a backup starts a new cluster epoch, and servers of earlier epochs
//! are then fenced (permanently stopped).

use std::path::Path;

use super::{CredentialBundle, Credentials, Error, HostKey, invalid_key, read, write};
use crate::keyring::Keyring;
use crate::signed_epoch::{FIRST_EPOCH, SignedEpoch};

pub(super) const EPOCH: &str = "epoch";
pub(super) const REPLACED: &str = "replaced";

impl Credentials {
    /// Writes credentials to `dir` for the first server of a restored cluster, which starts a new cluster
    /// epoch. With `new_ca`, a new CA is generated, which isolates the new cluster from the old servers,
    /// agents and clients.
    ///
    /// # Errors
    /// Fails if these are not server credentials or a file cannot be written.
    pub fn begin_epoch(
        &self,
        dir: &Path,
        member: u64,
        epoch: u64,
        new_ca: bool,
    ) -> Result<Credentials, Error> {
        let keyring = self.keyring();
        let keyring = if new_ca { keyring.with_unrelated_authority()? } else { Keyring::clone(&keyring) };
        let authority = keyring.signer().ok_or(Error::NotAServer)?;
        let signed_epoch = Some(SignedEpoch::sign(&authority, epoch).map_err(invalid_key)?);

        let key = HostKey::create()?;
        let bundle =
            CredentialBundle { signed_epoch, ..CredentialBundle::for_server(member, &key, keyring)? };
        Credentials::install(dir, &key, &bundle)
    }

    /// Returns the CA-signed cluster epoch, or `None` if the cluster was never restored.
    pub fn signed_epoch(&self) -> Option<&SignedEpoch> {
        self.signed_epoch.as_ref()
    }

    pub fn epoch(&self) -> u64 {
        self.signed_epoch.as_ref().map_or(FIRST_EPOCH, |signed_epoch| signed_epoch.epoch)
    }

    /// Processes a signed cluster epoch from an untrusted source. If it is later than this server's epoch and
    /// signed by the cluster's CA, this server is fenced and must never run again.
    pub fn observe_epoch(&self, text: &str) {
        let Some(later) = SignedEpoch::parse(text) else { return };
        if later.epoch <= self.epoch() || self.fenced_by().is_some() {
            return;
        }

        let is_signed = self.keyring().trusted_certificates().any(|ca| later.is_signed_by(ca));
        if !is_signed {
            return;
        }

        // `send_modify` serializes the writers, and notifies waiters only after the file is written.
        self.fenced_by.send_modify(|known| {
            if let Err(error) = write(&self.dir.join(REPLACED), text.as_bytes()) {
                tracing::error!(%error, "cannot persist that this server was fenced by a newer cluster epoch");
            }
            *known = Some(later.epoch);
        });
    }

    /// Returns the later cluster epoch that fenced (permanently stopped) this server, if any.
    pub fn fenced_by(&self) -> Option<u64> {
        self.fenced_by.borrow().filter(|later| *later > self.epoch())
    }

    /// Waits until this server is fenced (permanently stopped) by a later cluster epoch, and returns that
    /// epoch.
    pub async fn wait_until_fenced(&self) -> u64 {
        let mut changes = self.fenced_by.subscribe();
        loop {
            if let Some(later) = self.fenced_by() {
                return later;
            }
            changes.changed().await.expect("`self` owns the sender");
        }
    }
}

pub(super) fn read_signed_epoch(path: &Path) -> Result<Option<SignedEpoch>, Error> {
    let Some(bytes) = read(path)? else { return Ok(None) };

    match SignedEpoch::parse(&String::from_utf8_lossy(&bytes)) {
        Some(epoch) => Ok(Some(epoch)),
        None => Err(Error::Key(format!("{} is corrupt", path.display()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_later_epoch_signed_by_own_ca_fences() {
        let root = tempfile::tempdir().unwrap();
        let dir = |name: &str| root.path().join(name);
        let first = Credentials::bootstrap(&dir("first"), 1).unwrap();
        let begin = |name, epoch, new_ca| first.begin_epoch(&dir(name), 1, epoch, new_ca).unwrap();
        let signed = |keys: &Credentials| keys.signed_epoch().unwrap().to_string();

        let server = begin("server", 5, false);
        let later = begin("later", 6, false);

        let forged = signed(&server).replacen('5', "9", 1);
        let other_ca = signed(&begin("trial", 7, true));
        let earlier = signed(&begin("earlier", 4, false));
        for text in ["9", "9.", &forged, &other_ca, &earlier, &signed(&server)] {
            server.observe_epoch(text);
            assert_eq!(server.fenced_by(), None, "{text}");
        }

        server.observe_epoch(&signed(&later));
        assert_eq!(server.fenced_by(), Some(6));
        assert_eq!(Credentials::open(&dir("server")).unwrap().unwrap().fenced_by(), Some(6));

        assert_eq!(begin("server", 8, false).fenced_by(), None, "the server was restored into a newer epoch");
    }
}
