//! Conversions of tokens and their roles.

use berth_types::command::TokenSpec;
use berth_types::id::TokenHash;
use berth_types::model::Role;
use berth_types::name::Named;
use berth_types::time::Millis;

use super::field::name;
use super::{Choice, Error, Fault};
use crate::v1;

/// # Errors
/// When a name is not legal, the role is missing, or the hash has another length.
pub fn from_proto(token: v1::CreateTokenRequest) -> Result<TokenSpec, Error> {
    name(&token.name, Named::Ours, "name")?;
    let hash = <[u8; 16]>::try_from(&token.hash[..]);
    let hash = hash.map_err(|_| Error::at("hash", Fault::Wrong("has 16 bytes")))?;
    Ok(TokenSpec {
        role: Role::from_proto(token.role, "role")?,
        tenant: token.tenant,
        name: token.name,
        hash: TokenHash(u128::from_be_bytes(hash)),
        lifetime: token.lifetime_ms.map(Millis),
    })
}
