//! Tests for creating, revoking and expiring tokens.

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, TenantSpec, TokenSpec};
use berth_types::id::TokenHash;
use berth_types::model::Role;
use berth_types::time::Millis;

use crate::store::SharedResource;
use crate::testing::Cluster;

/// Returns a token that never expires. An empty `tenant` makes it cluster-wide. `hash` stands for its secret.
fn token_spec(tenant: &str, name: &str, role: Role, hash: u128) -> TokenSpec {
    TokenSpec {
        tenant: tenant.into(),
        name: name.into(),
        role,
        hash: TokenHash(hash),
        lifetime: None,
        join: Default::default(),
        parent: None,
        user: None,
    }
}

impl Cluster {
    fn add_token(&mut self, spec: TokenSpec) -> Reply {
        self.execute(Command::CreateToken(spec))
    }

    fn token_hashes(&self) -> Vec<u128> {
        self.state.tables().tokens().iter().map(|(hash, _)| hash.0).collect()
    }
}

fn cluster_with_acme() -> Cluster {
    let mut cluster = Cluster::new();
    let spec = TenantSpec { name: "acme".into(), weight: 1, limit: Default::default(), notify: Vec::new() };
    cluster.execute(Command::apply_tenant(spec));
    cluster
}

#[test]
fn token_names_are_unique_per_tenant_and_revocable() {
    let mut cluster = cluster_with_acme();
    assert_eq!(cluster.add_token(token_spec("", "ci", Role::Submitter, 1)), Reply::Done);
    assert_eq!(cluster.add_token(token_spec("acme", "ci", Role::Submitter, 2)), Reply::Done);
    assert!(matches!(
        cluster.add_token(token_spec("acme", "ci", Role::Viewer, 3)),
        Reply::Rejected(Rejection::InUse(_))
    ));
    let revoke = |cluster: &mut Cluster| {
        cluster.execute(Command::RevokeToken {
            tenant: "acme".into(),
            name: "ci".into(),
            keep_created: false,
        })
    };
    assert_eq!(revoke(&mut cluster), Reply::Done);
    assert_eq!(revoke(&mut cluster), Reply::Rejected(Rejection::UnknownToken("ci".into())));
    let left: Vec<_> =
        cluster.state.tables().tokens().iter().map(|(hash, token)| (hash.0, token.role)).collect();
    assert_eq!(left, [(1, Role::Submitter)]);
}

#[test]
fn validates_role_scope_and_rejects_duplicate_secret() {
    let mut cluster = cluster_with_acme();
    for (spec, allowed) in [
        // These three roles are cluster-wide, while an admin needs a tenant.
        (token_spec("acme", "a", Role::Operator, 1), false),
        (token_spec("acme", "a", Role::Node, 1), false),
        (token_spec("acme", "a", Role::Server, 1), false),
        (token_spec("", "a", Role::Admin, 1), false),
        // An unknown tenant, and an invalid name.
        (token_spec("nowhere", "a", Role::Viewer, 1), false),
        (token_spec("", "A", Role::Viewer, 1), false),
        // The first token takes hash 1, so the second is a duplicate.
        (token_spec("", "a", Role::Operator, 1), true),
        (token_spec("", "b", Role::Viewer, 1), false),
        (token_spec("", "b", Role::Node, 2), true),
        (token_spec("acme", "b", Role::Admin, 3), true),
    ] {
        assert_eq!(cluster.add_token(spec.clone()) == Reply::Done, allowed, "{spec:?}");
    }
}

#[test]
fn expired_token_frees_its_name() {
    let mut cluster = cluster_with_acme();
    let short = |hash| TokenSpec { lifetime: Some(Millis(10)), ..token_spec("", "a", Role::Viewer, hash) };
    assert_eq!(cluster.add_token(short(1)), Reply::Done);
    cluster.sleep(Millis(9));
    assert!(matches!(cluster.add_token(short(2)), Reply::Rejected(_)));
    cluster.sleep(Millis(1));
    assert_eq!(cluster.add_token(short(2)), Reply::Done);
    assert_eq!(cluster.state.tables().tokens().len(), 1);
}

/// Returns the spec of the operator token `tHASH`, created by the token `parent` unless that is 0.
fn child_spec(hash: u128, parent: u128) -> TokenSpec {
    let parent = (parent > 0).then_some(TokenHash(parent));
    TokenSpec { parent, ..token_spec("", &format!("t{hash}"), Role::Operator, hash) }
}

#[test]
fn token_expires_no_later_than_its_creator() {
    let mut cluster = Cluster::new();
    let lasting = |ms, spec| TokenSpec { lifetime: Some(Millis(ms)), ..spec };
    assert_eq!(cluster.add_token(lasting(100, child_spec(1, 0))), Reply::Done);
    assert_eq!(cluster.add_token(child_spec(2, 1)), Reply::Done);
    assert_eq!(cluster.add_token(lasting(40, child_spec(3, 2))), Reply::Done);

    let now = cluster.state.time();
    let expiries: Vec<_> = cluster.state.tables().tokens().iter().map(|(_, token)| token.expires).collect();
    assert_eq!(expiries, [100, 100, 40].map(|ms| Some(now + Millis(ms))));

    for spec in [lasting(101, child_spec(4, 2)), lasting(u64::MAX, child_spec(4, 1)), child_spec(4, 4)] {
        assert!(matches!(cluster.add_token(spec), Reply::Rejected(Rejection::Invalid(_))));
    }

    cluster.sleep(Millis(100));
    assert!(matches!(cluster.add_token(child_spec(4, 1)), Reply::Rejected(Rejection::Invalid(_))));
}

/// The chains of creators are 1, 2, 3, 4 and 5, 6. Revoking 2 with `keep_created` spares 3 and 4, but they
/// remain descendants of 1.
#[test]
fn revoking_a_token_revokes_its_descendants() {
    let mut cluster = Cluster::new();
    for (hash, parent) in [(1, 0), (2, 1), (3, 2), (4, 3), (5, 0), (6, 5)] {
        assert_eq!(cluster.add_token(child_spec(hash, parent)), Reply::Done);
    }
    for (name, keep_created, left) in [("t2", true, &[1, 3, 4, 5, 6][..]), ("t1", false, &[5, 6])] {
        cluster.execute(Command::RevokeToken { tenant: String::new(), name: name.into(), keep_created });
        assert_eq!(cluster.token_hashes(), left);
    }
}

/// A user keeps at most 16 tokens. Ann signs in 19 times and loses tokens 2 to 4, while Bob keeps token 1.
#[test]
fn repeated_sign_ins_replace_only_the_same_users_tokens() {
    let mut cluster = Cluster::new();
    for hash in 1..=20 {
        let user = Some(if hash == 1 { "sso:bob" } else { "sso:ann" }.to_owned());
        assert_eq!(cluster.add_token(TokenSpec { user, ..child_spec(hash, 0) }), Reply::Done);
        cluster.sleep(Millis(1));
    }
    assert_eq!(cluster.token_hashes(), [1].into_iter().chain(5..=20).collect::<Vec<_>>());
}

#[test]
fn share_of_tokens_follows_creation_expiry_and_revocation() {
    let mut cluster = cluster_with_acme();
    let acme = cluster.state.tenant_named("acme").unwrap();
    let held = |cluster: &Cluster| cluster.state.share(acme, SharedResource::Tokens).held;
    cluster.add_token(TokenSpec { lifetime: Some(Millis(10)), ..token_spec("acme", "a", Role::Viewer, 1) });
    cluster.add_token(token_spec("acme", "b", Role::Viewer, 2));
    assert_eq!(held(&cluster), 2);

    // Creating any token removes the expired ones.
    cluster.sleep(Millis(10));
    cluster.add_token(token_spec("", "c", Role::Viewer, 3));
    assert_eq!(held(&cluster), 1);
    cluster.execute(Command::RevokeToken { tenant: "acme".into(), name: "b".into(), keep_created: false });
    assert_eq!(held(&cluster), 0);
}
