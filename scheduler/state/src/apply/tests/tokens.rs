//! Tests for creating, revoking and expiring tokens.

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, TenantSpec, TokenSpec};
use berth_types::id::TokenHash;
use berth_types::model::Role;
use berth_types::time::Millis;

use crate::testing::Cluster;

fn token_spec(tenant: &str, name: &str, role: Role, hash: u128) -> TokenSpec {
    TokenSpec {
        tenant: tenant.into(),
        name: name.into(),
        role,
        hash: TokenHash(hash),
        lifetime: None,
        join: Default::default(),
    }
}

impl Cluster {
    fn add_token(&mut self, spec: TokenSpec) -> Reply {
        self.execute(Command::CreateToken(spec))
    }
}

fn cluster_with_acme() -> Cluster {
    let mut cluster = Cluster::new();
    let spec = TenantSpec { name: "acme".into(), weight: 1, limit: Default::default(), notify: Vec::new() };
    cluster.execute(Command::ApplyTenant(spec));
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
        cluster.execute(Command::RevokeToken { tenant: "acme".into(), name: "ci".into() })
    };
    assert_eq!(revoke(&mut cluster), Reply::Done);
    assert_eq!(revoke(&mut cluster), Reply::Rejected(Rejection::UnknownToken("ci".into())));
    let left: Vec<_> =
        cluster.state.tables().tokens.iter().map(|(hash, token)| (hash.0, token.role)).collect();
    assert_eq!(left, [(1, Role::Submitter)]);
}

#[test]
fn validates_role_scope_and_rejects_duplicate_secret() {
    let mut cluster = cluster_with_acme();
    for (spec, allowed) in [
        (token_spec("acme", "a", Role::Operator, 1), false),
        (token_spec("acme", "a", Role::Node, 1), false),
        (token_spec("acme", "a", Role::Server, 1), false),
        (token_spec("", "a", Role::Admin, 1), false),
        (token_spec("nowhere", "a", Role::Viewer, 1), false),
        (token_spec("", "A", Role::Viewer, 1), false),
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
    assert_eq!(cluster.state.tables().tokens.len(), 1);
}
