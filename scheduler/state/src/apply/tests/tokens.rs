//! Tokens: who can get one, and what remains of it.

use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{Command, TenantSpec, TokenSpec};
use berth_types::id::TokenHash;
use berth_types::model::Role;
use berth_types::time::Millis;

use crate::testing::Cluster;

fn a_token(tenant: &str, name: &str, role: Role, hash: u128) -> TokenSpec {
    TokenSpec { tenant: tenant.into(), name: name.into(), role, hash: TokenHash(hash), lifetime: None }
}

impl Cluster {
    fn make(&mut self, spec: TokenSpec) -> Reply {
        self.ask(Command::CreateToken(spec))
    }
}

fn cluster_with_acme() -> Cluster {
    let mut cluster = Cluster::new();
    let spec = TenantSpec { name: "acme".into(), weight: 1, limit: Default::default(), notify: Vec::new() };
    cluster.ask(Command::ApplyTenant(spec));
    cluster
}

#[test]
fn a_token_has_its_name_within_its_tenant_and_goes_when_it_is_revoked() {
    let mut cluster = cluster_with_acme();
    assert_eq!(cluster.make(a_token("", "ci", Role::Submitter, 1)), Reply::Done);
    assert_eq!(cluster.make(a_token("acme", "ci", Role::Submitter, 2)), Reply::Done);
    assert!(matches!(
        cluster.make(a_token("acme", "ci", Role::Viewer, 3)),
        Reply::Refused(Refusal::InUse(_))
    ));
    let revoke = |cluster: &mut Cluster| {
        cluster.ask(Command::RevokeToken { tenant: "acme".into(), name: "ci".into() })
    };
    assert_eq!(revoke(&mut cluster), Reply::Done);
    assert_eq!(revoke(&mut cluster), Reply::Refused(Refusal::UnknownToken("ci".into())));
    let left: Vec<_> =
        cluster.state.tables().tokens.iter().map(|(hash, token)| (hash.0, token.role)).collect();
    assert_eq!(left, [(1, Role::Submitter)]);
}

#[test]
fn a_role_fits_its_tenant_and_no_two_tokens_have_one_secret() {
    let mut cluster = cluster_with_acme();
    for (spec, allowed) in [
        (a_token("acme", "a", Role::Operator, 1), false),
        (a_token("acme", "a", Role::Node, 1), false),
        (a_token("acme", "a", Role::Server, 1), false),
        (a_token("", "a", Role::Admin, 1), false),
        (a_token("nowhere", "a", Role::Viewer, 1), false),
        (a_token("", "A", Role::Viewer, 1), false),
        (a_token("", "a", Role::Operator, 1), true),
        (a_token("", "b", Role::Viewer, 1), false),
        (a_token("", "b", Role::Node, 2), true),
        (a_token("acme", "b", Role::Admin, 3), true),
    ] {
        assert_eq!(cluster.make(spec.clone()) == Reply::Done, allowed, "{spec:?}");
    }
}

#[test]
fn a_token_that_has_expired_makes_room_for_the_next() {
    let mut cluster = cluster_with_acme();
    let short = |hash| TokenSpec { lifetime: Some(Millis(10)), ..a_token("", "a", Role::Viewer, hash) };
    assert_eq!(cluster.make(short(1)), Reply::Done);
    cluster.pass(Millis(9));
    assert!(matches!(cluster.make(short(2)), Reply::Refused(_)));
    cluster.pass(Millis(1));
    assert_eq!(cluster.make(short(2)), Reply::Done);
    assert_eq!(cluster.state.tables().tokens.len(), 1);
}
