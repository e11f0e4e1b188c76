//! The epoch to which a server belongs: how it begins one, and how it learns that a later one has begun.

use std::path::Path;
use std::time::SystemTime;

use super::{Error, Keys, Letter, OwnKey, read, unusable, write};
use crate::authority::{Authority, Who};
use crate::statement::{FIRST_EPOCH, Statement};

pub(super) const EPOCH: &str = "epoch";
pub(super) const REPLACED: &str = "replaced";

impl Keys {
    /// Writes to `dir` the keys of the member that begins an epoch. With `apart` they get a new authority, so that the
    /// servers, agents and clients of these keys have nothing to do with them.
    ///
    /// # Errors
    /// These are not the keys of a server, or a file cannot be written.
    pub fn begin_epoch(&self, dir: &Path, member: u64, epoch: u64, apart: bool) -> Result<Keys, Error> {
        let (Some(authority), Some(secrets)) = (&self.signs, self.secrets) else {
            return Err(Error::Key("these are not the keys of a server".to_owned()));
        };
        let other = apart.then(Authority::create).transpose().map_err(unusable)?;
        let authority = other.as_ref().unwrap_or(authority);
        let statement = Statement::sign(authority, epoch).map_err(unusable)?;
        if !statement.is_signed_by(authority.certificate()) {
            return Err(Error::Key("authority.key does not belong to authority.crt".to_owned()));
        }
        let own = OwnKey::create()?;
        let certificate =
            authority.sign(&Who::Server(member), own.public(), SystemTime::now()).map_err(unusable)?;
        let letter = Letter {
            authority: authority.certificate().to_vec(),
            certificate: certificate.to_vec(),
            secrets: Some((authority.secret_key(), secrets.to_vec())),
            statement: Some(statement),
        };
        Keys::keep(dir, &own, &letter)
    }

    /// `None` if the cluster was never restored.
    pub fn statement(&self) -> Option<&Statement> {
        self.statement.as_ref()
    }

    pub fn epoch(&self) -> u64 {
        self.statement.as_ref().map_or(FIRST_EPOCH, |statement| statement.epoch)
    }

    /// Takes a statement from anybody. If the own authority has signed it and its epoch is later, this server is replaced
    /// for good.
    pub fn hear(&self, text: &str) {
        let later =
            Statement::parse(text).filter(|said| said.epoch > self.epoch() && self.replaced_by().is_none());
        let Some(later) = later.filter(|later| later.is_signed_by(&self.authority)) else { return };
        // One caller at a time writes the file, and the server ends only after that.
        self.later.send_modify(|known| {
            if let Err(error) = write(&self.dir.join(REPLACED), text.as_bytes()) {
                tracing::error!(%error, "this server cannot note that it was replaced");
            }
            *known = Some(later.epoch);
        });
    }

    /// The later epoch that has replaced this server.
    pub fn replaced_by(&self) -> Option<u64> {
        self.later.borrow().filter(|later| *later > self.epoch())
    }

    /// Waits until this server is replaced. Returns the later epoch.
    pub async fn replaced(&self) -> u64 {
        let mut changes = self.later.subscribe();
        loop {
            if let Some(later) = self.replaced_by() {
                return later;
            }
            changes.changed().await.expect("these keys hold the sender");
        }
    }
}

pub(super) fn read_statement(path: &Path) -> Result<Option<Statement>, Error> {
    let damaged = || Error::Key(format!("{} is damaged", path.display()));
    read(path)?
        .map(|bytes| Statement::parse(&String::from_utf8_lossy(&bytes)).ok_or_else(damaged))
        .transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_epoch_that_the_own_authority_has_signed_replaces_a_server() {
        let place = tempfile::tempdir().unwrap();
        let dir = |name: &str| place.path().join(name);
        let first = Keys::found(&dir("first"), 1).unwrap();
        let begin = |name, epoch, apart| first.begin_epoch(&dir(name), 1, epoch, apart).unwrap();
        let said = |keys: &Keys| keys.statement().unwrap().to_string();
        let (server, later) = (begin("server", 5, false), begin("later", 6, false));
        let raised = said(&server).replacen('5', "9", 1);
        let (trial, earlier) = (said(&begin("trial", 7, true)), said(&begin("earlier", 4, false)));
        for text in ["9", "9.", &raised, &trial, &earlier, &said(&server)] {
            server.hear(text);
            assert_eq!(server.replaced_by(), None, "{text}");
        }
        server.hear(&said(&later));
        assert_eq!(server.replaced_by(), Some(6));
        assert_eq!(Keys::open(&dir("server")).unwrap().unwrap().replaced_by(), Some(6));
        assert_eq!(begin("server", 8, false).replaced_by(), None, "it was recovered since");
    }
}
