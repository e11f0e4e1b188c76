//! Browser sessions and the one-time login link. The caller passes in the current time.
//!
//! Every request must present two secrets. The *cookie* is hidden from scripts, but browsers send it to every
//! port on the host, including another user's listener. The *CSRF token* is sent in a header and is known
//! only to the web UI's origin.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};
use tokio_util::sync::{CancellationToken, DropGuard};

pub(crate) const LIFETIME: Duration = Duration::from_secs(12 * 3600);
const LINK_LIFETIME: Duration = Duration::from_secs(3600);
/// Maximum number of sessions. At this limit, a new session evicts one from the tenant that has the most, and
/// within it from the user that has the most, so that nobody can push out the others.
const SESSIONS_MAX: usize = 4_096;

/// The hash of a secret. Secrets are stored and compared as hashes, so comparison timing reveals nothing
/// about them.
type Hash = Vec<u8>;

/// The identity that a session acts as.
#[derive(Clone)]
pub(crate) enum Identity {
    /// The user who started this process.
    ProcessOwner,
    Token(String),
}

#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) identity: Identity,
    pub(crate) expires: SystemTime,
    /// Cancelled when the session is removed.
    pub(crate) removed: CancellationToken,
    owner: Owner,
}

/// Whose session it is. Both are empty for the user who started this process.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Owner {
    /// Empty for a cluster-wide token.
    pub(crate) tenant: String,
    pub(crate) subject: String,
}

pub(crate) struct Secrets {
    pub(crate) cookie: String,
    pub(crate) csrf_token: String,
}

impl Secrets {
    fn hash(&self) -> Hash {
        [hash(&self.cookie), hash(&self.csrf_token)].concat()
    }
}

/// The state of the most recent login link.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LinkState {
    /// The link is still valid, or its session is active.
    Active,
    /// The link expired unused.
    Expired,
    SessionEnded,
}

#[derive(Default)]
pub(crate) struct Sessions {
    open: HashMap<Hash, (Session, DropGuard)>,
    link: Option<(Hash, SystemTime)>,
}

impl Sessions {
    /// Creates a login link and returns its code.
    pub(crate) fn create_link(&mut self, now: SystemTime) -> String {
        let code = generate_secret();
        self.link = Some((hash(&code), now + LINK_LIFETIME));
        code
    }

    /// Starts a session if `code` matches the login link. Each link works only once.
    pub(crate) fn redeem_link(&mut self, code: &str, now: SystemTime) -> Option<Secrets> {
        self.link.take_if(|(known, expires)| *known == hash(code) && now < *expires)?;
        Some(self.create(Identity::ProcessOwner, Owner::default(), now))
    }

    pub(crate) fn link_state(&self, now: SystemTime) -> LinkState {
        let is_active =
            |session: &Session| matches!(session.identity, Identity::ProcessOwner) && now < session.expires;
        match self.link {
            Some((_, expires)) if now < expires => LinkState::Active,
            Some(_) => LinkState::Expired,
            None if self.open.values().any(|(session, _)| is_active(session)) => LinkState::Active,
            None => LinkState::SessionEnded,
        }
    }

    pub(crate) fn create(&mut self, identity: Identity, owner: Owner, now: SystemTime) -> Secrets {
        self.open.retain(|_, (session, _)| now < session.expires);
        if self.open.len() >= SESSIONS_MAX {
            self.evict_one();
        }

        let secrets = Secrets { cookie: generate_secret(), csrf_token: generate_secret() };
        let removed = CancellationToken::new();
        let guard = removed.clone().drop_guard();
        let session = Session { identity, expires: now + LIFETIME, removed, owner };
        self.open.insert(secrets.hash(), (session, guard));
        secrets
    }

    pub(crate) fn find(&self, secrets: &Secrets, now: SystemTime) -> Option<Session> {
        let (session, _) = self.open.get(&secrets.hash())?;
        if now >= session.expires {
            return None;
        }
        Some(session.clone())
    }

    pub(crate) fn remove(&mut self, secrets: &Secrets) {
        self.open.remove(&secrets.hash());
    }

    fn evict_one(&mut self) {
        let mut of_tenant = HashMap::<&str, isize>::new();
        let mut of_owner = HashMap::<&Owner, isize>::new();
        for (session, _) in self.open.values() {
            *of_tenant.entry(&session.owner.tenant).or_default() += 1;
            *of_owner.entry(&session.owner).or_default() += 1;
        }

        // Take the oldest session of the busiest user of the busiest tenant.
        let first = self.open.iter().min_by_key(|(_, (Session { owner, expires, .. }, _))| {
            (-of_tenant[&*owner.tenant], -of_owner[owner], *expires)
        });
        if let Some(hash) = first.map(|(hash, _)| hash.clone()) {
            self.open.remove(&hash);
        }
    }
}

fn generate_secret() -> String {
    let mut bytes = [0; 24];
    getrandom::fill(&mut bytes).expect("the OS random number generator failed");
    URL_SAFE_NO_PAD.encode(bytes)
}

fn hash(secret: &str) -> Hash {
    digest(&SHA256, secret.as_bytes()).as_ref().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: SystemTime = SystemTime::UNIX_EPOCH;

    #[test]
    fn link_is_single_use_expires_and_survives_wrong_guesses() {
        let mut sessions = Sessions::default();
        assert!(sessions.redeem_link("", NOW).is_none());
        let code = sessions.create_link(NOW);
        assert!(sessions.redeem_link("guess", NOW).is_none());
        assert!(sessions.redeem_link(&code, NOW + LINK_LIFETIME).is_none());
        assert_eq!(sessions.link_state(NOW + LINK_LIFETIME), LinkState::Expired);
        assert!(sessions.redeem_link(&code, NOW).is_some());
        assert_eq!(sessions.link_state(NOW + LINK_LIFETIME), LinkState::Active);
        assert_eq!(sessions.link_state(NOW + LIFETIME), LinkState::SessionEnded);
        assert!(sessions.redeem_link(&code, NOW).is_none());
    }

    #[test]
    fn session_requires_both_secrets_and_expires() {
        let mut sessions = Sessions::default();
        let [own, other] = [(); 2].map(|()| sessions.create(Identity::ProcessOwner, Owner::default(), NOW));
        assert!(
            sessions
                .find(&Secrets { cookie: own.cookie.clone(), csrf_token: other.csrf_token }, NOW)
                .is_none()
        );
        assert!(sessions.find(&own, NOW + LIFETIME).is_none());
        let session = sessions.find(&own, NOW).unwrap();
        sessions.remove(&own);
        assert!(session.removed.is_cancelled() && sessions.find(&own, NOW).is_none());
    }

    #[test]
    fn session_flood_evicts_only_its_own_user() {
        let mut sessions = Sessions::default();
        let mut create = |tenant: &str, subject: &str, now| {
            sessions.create(
                Identity::ProcessOwner,
                Owner { tenant: tenant.into(), subject: subject.into() },
                now,
            )
        };
        let quiet = [create("quiet", "ann", NOW), create("loud", "bob", NOW)];
        for _ in 0..=SESSIONS_MAX {
            create("loud", "eve", NOW + Duration::from_secs(1));
        }
        assert_eq!(sessions.open.len(), SESSIONS_MAX);
        assert!(quiet.iter().all(|secrets| sessions.find(secrets, NOW).is_some()));
    }
}
