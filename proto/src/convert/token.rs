//! Conversions of tokens and their roles.

use berth_types::command::TokenSpec;
use berth_types::id::TokenHash;
use berth_types::model::{JoinTerms, Role};
use berth_types::name::NameKind;

use super::field::check_name;
use super::{Error, ErrorKind, ProtoEnum, binding, optional_duration};
use crate::v1;

/// Validates and converts a request to create a token.
///
/// # Errors
/// If the name is invalid, the role is missing, or the hash is not 16 bytes long.
pub fn from_proto(token: v1::CreateTokenRequest) -> Result<TokenSpec, Error> {
    check_name(&token.name, NameKind::Object, "name")?;
    let hash = parse_hash(&token.hash)?;
    token.node.iter().try_for_each(|node| check_name(node, NameKind::Node, "node"))?;
    let join = JoinTerms { node: token.node, binding: token.binding.map(binding::from_proto).transpose()? };
    Ok(TokenSpec {
        role: Role::from_proto(token.role, "role")?,
        tenant: token.tenant,
        name: token.name,
        hash,
        lifetime: optional_duration(token.lifetime, "lifetime")?,
        join,
        parent: None,
        user: None,
    })
}

/// Converts the hash of a token's secret.
///
/// # Errors
/// If it is not 16 bytes long.
pub fn parse_hash(hash: &[u8]) -> Result<TokenHash, Error> {
    let hash = hash.try_into().map_err(|_| Error::at("hash", ErrorKind::Invalid("must be 16 bytes")))?;
    Ok(TokenHash(u128::from_be_bytes(hash)))
}
