//! Standard Webhooks signatures (HMAC-SHA256), for both outgoing and incoming requests.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;

/// What a signature covers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Signed<'a> {
    pub(crate) id: &'a str,
    /// When it was sent, since the Unix epoch.
    pub(crate) seconds: u64,
    pub(crate) body: &'a [u8],
}

impl Signed<'_> {
    pub(crate) fn signature(self, secret: &[u8]) -> String {
        format!("v1,{}", STANDARD.encode(hmac::sign(&key(secret), &self.bytes())))
    }

    /// Whether one of the signatures in a header is by this secret. A secret is `whsec_BASE64`, or any other text.
    pub(crate) fn is_by(self, secret: &str, header: &str) -> bool {
        let decoded = decode_secret(secret.trim());
        let (key, bytes) = (key(decoded.as_deref().unwrap_or(secret.trim().as_bytes())), self.bytes());
        let signatures =
            header.split(' ').take(8).filter_map(|one| STANDARD.decode(one.strip_prefix("v1,")?).ok());
        signatures.into_iter().any(|signature| hmac::verify(&key, &bytes, &signature).is_ok())
    }

    fn bytes(self) -> Vec<u8> {
        [format!("{}.{}.", self.id, self.seconds).as_bytes(), self.body].concat()
    }
}

/// The bytes of a secret of the form `whsec_BASE64`; `None` for any other text.
pub(crate) fn decode_secret(secret: &str) -> Option<Vec<u8>> {
    STANDARD.decode(secret.strip_prefix("whsec_")?).ok()
}

fn key(secret: &[u8]) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example in the documentation of Standard Webhooks' libraries.
    #[test]
    fn a_signature_holds_for_its_secret_id_time_and_body() {
        let secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
        let header = "v1,b2xk v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";
        let signed = Signed {
            id: "msg_p5jXN8AQM9LWM0D4loKWxJek",
            seconds: 1_614_265_330,
            body: br#"{"test": 2432232314}"#,
        };
        assert!(signed.is_by(secret, header));
        assert!(!signed.is_by("other", header) && !signed.is_by(secret, ""));
        for other in
            [Signed { id: "x", ..signed }, Signed { seconds: 1, ..signed }, Signed { body: b"{}", ..signed }]
        {
            assert!(!other.is_by(secret, header));
        }
    }
}
