//! Browser sessions, and the one-time login link. The current time is a parameter.
//!
//! A session has two secrets, and every request shows both. Scripts cannot read the *cookie*, but browsers send it to all
//! ports of the host, also to a listener of another user. The *CSRF token* is in a header that only the page's own origin knows.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};
use tokio_util::sync::{CancellationToken, DropGuard};

pub(crate) const LIFETIME: Duration = Duration::from_secs(12 * 3600);
const LINK_LIFETIME: Duration = Duration::from_secs(3600);
/// One more session ends the oldest of the tenant that has the most, so that no tenant can push out the others.
const SESSIONS_MAX: usize = 4_096;

/// Secrets are kept and compared as hashes, so the time of a comparison tells nothing about them.
type Hash = Vec<u8>;

/// Whose rights a session has.
#[derive(Clone)]
pub(crate) enum Rights {
    /// Those of the user who has started this process.
    Own,
    Token(String),
}

#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) rights: Rights,
    pub(crate) expires: SystemTime,
    /// Cancelled when the session is removed.
    pub(crate) removed: CancellationToken,
    tenant: String,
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

/// What has become of the latest link.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LinkState {
    /// It can sign in, or its session lasts.
    Alive,
    /// Nobody has followed it in time.
    Expired,
    SessionOver,
}

#[derive(Default)]
pub(crate) struct Sessions {
    open: HashMap<Hash, (Session, DropGuard)>,
    link: Option<(Hash, SystemTime)>,
}

impl Sessions {
    /// Returns the code of a new link.
    pub(crate) fn make_link(&mut self, now: SystemTime) -> String {
        let code = secret();
        self.link = Some((hash(&code), now + LINK_LIFETIME));
        code
    }

    /// Begins a session if the code is that of the link. This works only once.
    pub(crate) fn use_link(&mut self, code: &str, now: SystemTime) -> Option<Secrets> {
        self.link.take_if(|(known, expires)| *known == hash(code) && now < *expires)?;
        Some(self.begin(Rights::Own, String::new(), now))
    }

    pub(crate) fn link_state(&self, now: SystemTime) -> LinkState {
        let lasts = |session: &Session| matches!(session.rights, Rights::Own) && now < session.expires;
        match self.link {
            Some((_, expires)) if now < expires => LinkState::Alive,
            Some(_) => LinkState::Expired,
            None if self.open.values().any(|(session, _)| lasts(session)) => LinkState::Alive,
            None => LinkState::SessionOver,
        }
    }

    pub(crate) fn begin(&mut self, rights: Rights, tenant: String, now: SystemTime) -> Secrets {
        self.open.retain(|_, (session, _)| now < session.expires);
        if self.open.len() >= SESSIONS_MAX {
            self.make_room();
        }
        let (secrets, removed) =
            (Secrets { cookie: secret(), csrf_token: secret() }, CancellationToken::new());
        let guard = removed.clone().drop_guard();
        self.open
            .insert(secrets.hash(), (Session { rights, expires: now + LIFETIME, removed, tenant }, guard));
        secrets
    }

    pub(crate) fn find(&self, secrets: &Secrets, now: SystemTime) -> Option<Session> {
        self.open
            .get(&secrets.hash())
            .map(|(session, _)| session)
            .filter(|session| now < session.expires)
            .cloned()
    }

    pub(crate) fn end(&mut self, secrets: &Secrets) {
        self.open.remove(&secrets.hash());
    }

    fn make_room(&mut self) {
        let mut counts = HashMap::<&str, isize>::new();
        for (session, _) in self.open.values() {
            *counts.entry(&session.tenant).or_default() += 1;
        }
        let first =
            self.open.iter().min_by_key(|(_, (session, _))| (-counts[&*session.tenant], session.expires));
        if let Some(hash) = first.map(|(hash, _)| hash.clone()) {
            self.open.remove(&hash);
        }
    }
}

fn secret() -> String {
    let mut bytes = [0; 24];
    getrandom::fill(&mut bytes).expect("a running operating system gives random bytes");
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
    fn a_link_works_once_and_in_time_and_a_wrong_guess_does_not_spoil_it() {
        let mut sessions = Sessions::default();
        assert!(sessions.use_link("", NOW).is_none());
        let code = sessions.make_link(NOW);
        assert!(sessions.use_link("guess", NOW).is_none());
        assert!(sessions.use_link(&code, NOW + LINK_LIFETIME).is_none());
        assert_eq!(sessions.link_state(NOW + LINK_LIFETIME), LinkState::Expired);
        assert!(sessions.use_link(&code, NOW).is_some());
        assert_eq!(sessions.link_state(NOW + LINK_LIFETIME), LinkState::Alive);
        assert_eq!(sessions.link_state(NOW + LIFETIME), LinkState::SessionOver);
        assert!(sessions.use_link(&code, NOW).is_none());
    }

    #[test]
    fn a_session_needs_both_of_its_secrets_and_ends() {
        let mut sessions = Sessions::default();
        let [own, other] = [(); 2].map(|()| sessions.begin(Rights::Own, String::new(), NOW));
        assert!(
            sessions
                .find(&Secrets { cookie: own.cookie.clone(), csrf_token: other.csrf_token }, NOW)
                .is_none()
        );
        assert!(sessions.find(&own, NOW + LIFETIME).is_none());
        let session = sessions.find(&own, NOW).unwrap();
        sessions.end(&own);
        assert!(session.removed.is_cancelled() && sessions.find(&own, NOW).is_none());
    }

    #[test]
    fn a_tenant_that_signs_in_without_end_pushes_out_only_itself() {
        let mut sessions = Sessions::default();
        let quiet = sessions.begin(Rights::Own, "quiet".to_owned(), NOW);
        for _ in 0..=SESSIONS_MAX {
            sessions.begin(Rights::Own, "loud".to_owned(), NOW + Duration::from_secs(1));
        }
        assert_eq!(sessions.open.len(), SESSIONS_MAX);
        assert!(sessions.find(&quiet, NOW).is_some());
    }
}
