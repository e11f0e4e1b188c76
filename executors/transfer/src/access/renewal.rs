//! Renewal of temporary credentials, so that a transfer can outlive any number of them.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use jiff::Timestamp;

use super::credential::{Credential, Token};
use crate::error::{Error, Kind};

/// A token is renewed this long before it expires, or after half of its remaining life if that is later.
const RENEWAL_MARGIN_MS: i64 = 5 * 60 * 1000;

/// A cached token and the means to replace it.
pub(super) struct Renewing {
    fetch: Box<dyn Fn() -> Result<Token, Error> + Send + Sync>,
    /// Locked during a fetch, so that concurrent requests cause only one.
    cached: Mutex<Option<Cached>>,
}

/// Times are wall-clock milliseconds, because the monotonic clock stops while a machine is suspended.
struct Cached {
    credential: Arc<Credential>,
    expires_at_ms: i64,
    renew_at_ms: i64,
}

impl fmt::Debug for Renewing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Renewing")
    }
}

impl Renewing {
    pub(super) fn new(fetch: impl Fn() -> Result<Token, Error> + Send + Sync + 'static) -> Renewing {
        Renewing { fetch: Box::new(fetch), cached: Mutex::new(None) }
    }

    /// Returns a credential that has not expired. A failed renewal is an error only once the old one has.
    pub(super) fn current(&self) -> Result<Arc<Credential>, Error> {
        self.current_at(|| Timestamp::now().as_millisecond())
    }

    fn current_at(&self, now_ms: impl Fn() -> i64) -> Result<Arc<Credential>, Error> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(cached) = cached.as_ref()
            && now_ms() < cached.renew_at_ms
        {
            return Ok(cached.credential.clone());
        }

        let fetched = (self.fetch)();
        let now_ms = now_ms();
        let (credential, expires_at_ms) = match (fetched, cached.take()) {
            (Ok(token), _) if now_ms < token.expires_at_ms => {
                (Arc::new(token.secret.into_credential()?), token.expires_at_ms)
            }
            (_, Some(old)) if now_ms < old.expires_at_ms => (old.credential, old.expires_at_ms),
            (Ok(_), _) => {
                let message = "cannot renew the access token: the newest one has expired; check this machine's \
                               clock and, for a node identity, the agent's log";
                return Err(Error::new(Kind::Unavailable, message));
            }
            (Err(error), _) => return Err(error),
        };

        let valid_for_ms = expires_at_ms - now_ms;
        let renew_at_ms = expires_at_ms - RENEWAL_MARGIN_MS.min(valid_for_ms / 2);
        tracing::debug!(valid_for_ms, "using a temporary credential");
        *cached = Some(Cached { credential: credential.clone(), expires_at_ms, renew_at_ms });
        Ok(credential)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::credential::TokenSecret;

    const MINUTE: i64 = 60_000;

    #[test]
    fn renews_early_and_outlasts_an_outage_while_the_token_is_valid() {
        let token = |name: &str, minute| {
            Ok(Token {
                secret: TokenSecret::Bearer { bearer: name.to_owned() },
                expires_at_ms: minute * MINUTE,
            })
        };
        let outage = || Err(Error::new(Kind::Unavailable, "down"));
        let answers =
            Mutex::new([token("a", 60), outage(), token("b", 120), outage(), token("c", 1)].into_iter());
        let renewing = Renewing::new(move || answers.lock().unwrap().next().unwrap());
        let at = |minute: i64| match &*renewing.current_at(|| minute * MINUTE).ok()? {
            Credential::Bearer(name) => Some(name.clone()),
            _ => unreachable!(),
        };

        let seen = [0, 54, 56, 57, 59, 121, 122].map(at);
        let expected = [Some("a"), Some("a"), Some("a"), Some("a"), Some("b"), None, None];
        assert_eq!(seen.each_ref().map(Option::as_deref), expected);
    }
}
