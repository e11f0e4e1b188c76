//! Request metadata, and how a server reads the bearer token in it (RFC 6750, section 2.1).

pub use berth_api::bearer::*;
use berth_types::id::TokenHash;

/// Hashes the secret in an `authorization` header value. Returns `None` if the scheme is not `Bearer`.
///
/// Stock clients send the whole token. Its CA fingerprint is ignored, because tokens outlive CAs.
pub fn hash_from_header(header: &str) -> Option<TokenHash> {
    let (scheme, token) = header.split_at_checked(SCHEME.len())?;
    let (secret, _) = split_token(token.trim());
    scheme.eq_ignore_ascii_case(SCHEME).then(|| TokenHash::of(secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_secret_identifies_a_token() {
        let hash = Some(TokenHash::of("berth_abc"));
        for header in ["Bearer berth_abc", "Bearer berth_abc.0a", "bearer  berth_abc.0b "] {
            assert_eq!(hash_from_header(header), hash, "{header}");
        }

        assert_ne!(hash_from_header("Bearer berth_abd.0a"), hash);
        assert_eq!(hash_from_header("Basic berth_abc"), None);
        assert_eq!(hash_from_header(""), None);
    }

    #[test]
    fn clients_and_servers_hash_with_sha_256() {
        // The test vector of FIPS 180-2, appendix B.1.
        let expected = 0xba78_16bf_8f01_cfea_4141_40de_5dae_2223_u128.to_be_bytes();
        assert_eq!(hash_secret("abc"), expected);
        assert_eq!(TokenHash::of("abc").0.to_be_bytes(), expected);
    }
}
