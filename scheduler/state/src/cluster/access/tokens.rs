//! Lookups in the indexes of tokens, which keep a command from having to scan the table.

use berth_types::id::{TenantHandle, TokenHash};
use berth_types::time::Timestamp;

use crate::Index;

impl Index {
    pub(crate) fn tokens_of(&self, tenant: TenantHandle) -> impl Iterator<Item = TokenHash> {
        let all = (Some(tenant), String::new())..(Some(TenantHandle(tenant.0 + 1)), String::new());
        self.token_names().range(all).map(|(_, hash)| *hash)
    }

    pub(crate) fn tokens_expired_at(&self, now: Timestamp) -> Vec<TokenHash> {
        self.token_expiries().iter().take_while(|(at, _)| *at <= now).map(|(_, hash)| *hash).collect()
    }

    pub(crate) fn tokens_created_by(&self, parent: TokenHash) -> Vec<TokenHash> {
        let all = (parent, TokenHash(0))..=(parent, TokenHash(u128::MAX));
        self.token_children().range(all).map(|(_, child)| *child).collect()
    }

    /// Returns a user's single sign-on tokens, oldest first.
    pub(crate) fn sign_ins_of(&self, user: &str) -> Vec<TokenHash> {
        let first = (user.to_owned(), Timestamp(0), TokenHash(0));
        let last = (user.to_owned(), Timestamp(u64::MAX), TokenHash(u128::MAX));
        self.sign_ins().range(first..=last).map(|(_, _, hash)| *hash).collect()
    }
}
