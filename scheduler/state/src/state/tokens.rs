//! The table of tokens and its index, which keeps a command from having to scan the table.

use berth_types::id::{TenantHandle, TokenHash};
use berth_types::model::Token;
use berth_types::time::Timestamp;
use imbl::{OrdMap, OrdSet};

use super::{Index, State};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TokenIndex {
    names: OrdMap<(Option<TenantHandle>, String), TokenHash>,
    expiries: OrdSet<(Timestamp, TokenHash)>,
    /// Pairs of a parent and its child.
    children: OrdSet<(TokenHash, TokenHash)>,
    /// Single sign-on tokens, by user and creation time.
    sign_ins: OrdSet<(String, Timestamp, TokenHash)>,
}

impl TokenIndex {
    pub(crate) fn named(&self, tenant: Option<TenantHandle>, name: &str) -> Option<TokenHash> {
        self.names.get(&(tenant, name.to_owned())).copied()
    }

    pub(crate) fn expired_at(&self, now: Timestamp) -> Vec<TokenHash> {
        self.expiries.iter().take_while(|(at, _)| *at <= now).map(|(_, hash)| *hash).collect()
    }

    pub(crate) fn children_of(&self, parent: TokenHash) -> Vec<TokenHash> {
        let all = (parent, TokenHash(0))..=(parent, TokenHash(u128::MAX));
        self.children.range(all).map(|(_, child)| *child).collect()
    }

    /// Returns a user's single sign-on tokens, oldest first.
    pub(crate) fn sign_ins_of(&self, user: &str) -> Vec<TokenHash> {
        let first = (user.to_owned(), Timestamp(0), TokenHash(0));
        let last = (user.to_owned(), Timestamp(u64::MAX), TokenHash(u128::MAX));
        self.sign_ins.range(first..=last).map(|(_, _, hash)| *hash).collect()
    }
}

impl Index {
    pub(super) fn add_token(&mut self, hash: TokenHash, token: &Token) {
        self.tokens.names.insert((token.tenant, token.name.clone()), hash);
        self.tokens.expiries.extend(token.expires.map(|at| (at, hash)));
        self.tokens.children.extend(token.parent.map(|parent| (parent, hash)));
        self.tokens.sign_ins.extend(token.user.clone().map(|user| (user, token.created, hash)));
        if token.tenant.is_some() {
            self.ledger.tokens.add(&self.quotas, token.tenant, 1);
        }
    }
}

impl State {
    /// Adds a token whose hash and name are unused.
    pub(crate) fn insert_token(&mut self, hash: TokenHash, token: Token) {
        self.index.add_token(hash, &token);
        self.tables.tokens.insert(hash, token);
    }

    pub(crate) fn remove_token(&mut self, hash: TokenHash) -> Option<Token> {
        let token = self.tables.tokens.remove(&hash)?;
        let index = &mut self.index;
        index.tokens.names.remove(&(token.tenant, token.name.clone()));
        if let Some(at) = token.expires {
            index.tokens.expiries.remove(&(at, hash));
        }
        if let Some(parent) = token.parent {
            index.tokens.children.remove(&(parent, hash));
        }
        if let Some(user) = &token.user {
            index.tokens.sign_ins.remove(&(user.clone(), token.created, hash));
        }
        if token.tenant.is_some() {
            index.ledger.tokens.sub(&index.quotas, token.tenant, 1);
        }
        Some(token)
    }
}
