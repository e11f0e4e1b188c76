//! Standard Webhooks signatures (HMAC-SHA256), for both outgoing and incoming requests.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;

/// The content that a signature covers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SignedContent<'a> {
    pub(crate) id: &'a str,
    /// The send time, as a Unix timestamp.
    pub(crate) seconds: u64,
    pub(crate) body: &'a [u8],
}

impl SignedContent<'_> {
    pub(crate) fn signature(self, secret: &[u8]) -> String {
        format!("v1,{}", STANDARD.encode(hmac::sign(&key(secret), &self.bytes())))
    }

    /// Returns `true` if any signature in `header` is valid for this secret, which is either `whsec_BASE64`
    /// or raw text.
    pub(crate) fn verify(self, secret: &str, header: &str) -> bool {
        let decoded = decode_secret(secret.trim());
        let key = key(decoded.as_deref().unwrap_or(secret.trim().as_bytes()));
        let bytes = self.bytes();
        let signatures =
            header.split(' ').take(8).filter_map(|one| STANDARD.decode(one.strip_prefix("v1,")?).ok());
        signatures.into_iter().any(|signature| hmac::verify(&key, &bytes, &signature).is_ok())
    }

    fn bytes(self) -> Vec<u8> {
        [format!("{}.{}.", self.id, self.seconds).as_bytes(), self.body].concat()
    }
}

/// Decodes a secret of the form `whsec_BASE64`. Returns `None` for any other string.
pub(crate) fn decode_secret(secret: &str) -> Option<Vec<u8>> {
    STANDARD.decode(secret.strip_prefix("whsec_")?).ok()
}

fn key(secret: &[u8]) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses the example from the documentation of the Standard Webhooks libraries.
    #[test]
    fn signature_covers_secret_id_time_and_body() {
        let secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
        let header = "v1,b2xk v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";
        let signed = SignedContent {
            id: "msg_p5jXN8AQM9LWM0D4loKWxJek",
            seconds: 1_614_265_330,
            body: br#"{"test": 2432232314}"#,
        };
        assert!(signed.verify(secret, header));
        assert!(!signed.verify("other", header) && !signed.verify(secret, ""));
        for other in [
            SignedContent { id: "x", ..signed },
            SignedContent { seconds: 1, ..signed },
            SignedContent { body: b"{}", ..signed },
        ] {
            assert!(!other.verify(secret, header));
        }
    }

    #[test]
    fn hostile_signatures_are_safe() {
        let signed = SignedContent { id: "a", seconds: 1, body: b"{}" };
        let valid = signed.signature(b"secret");
        berth_fuzz::check_parser(&[&valid], |text| {
            signed.verify("secret", text) || signed.verify(text, &valid)
        });
    }
}
