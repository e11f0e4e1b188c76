//! Which secrets can be references, and which connections can be shared (`docs/design/secrets.md`).

use berth_transfer_spec::reference::Reference;
use berth_transfer_spec::{Store, connection};
use berth_types::job_spec::{CHANNEL_PREFIX, CONNECTION_PREFIX};

/// Checks that the secret `name`, which is stored as `value`, can take its value or its credential from `source`.
pub(super) fn check_reference<'a>(name: &str, value: &str, source: &'a str) -> Result<Reference<'a>, String> {
    let reference = Reference::parse(source).map_err(|error| error.message)?;
    let refused = |cause: &str| Err(format!("`{name}` cannot be a reference: {cause}"));
    if name.starts_with(CHANNEL_PREFIX) || name.starts_with("events/") {
        return refused("the servers read it, and only nodes resolve references; set its value");
    }
    if !name.starts_with(CONNECTION_PREFIX) {
        return if value.is_empty() {
            Ok(reference)
        } else {
            refused("it also has a value; give only one of them")
        };
    }

    let (settings, rest) = connection::parse(value);
    if connection::store_of(&settings).is_some_and(Store::holds_secrets) {
        return refused("it is itself a connection to a store of secrets; enter its credential");
    }
    if !connection::needs_secret(&settings) {
        return refused("its credential provider takes no secret; change `auth`");
    }
    if !connection::split_secret(&settings, rest).0.is_empty() {
        return refused("it also has a credential; give only one of them");
    }

    connection::with_secret(value, "").map_err(|error| error.message)?;
    Ok(reference)
}

/// Checks the text of the connection that a reference names, if its tenant has one.
pub(super) fn check_store(tenant: &str, reference: &Reference<'_>, text: Option<&str>) -> Result<(), String> {
    if text.is_some_and(|text| connection::store_of(&connection::parse(text).0) == Some(reference.store)) {
        return Ok(());
    }

    let Reference { connection: name, kind, .. } = reference;
    Err(format!(
        "tenant `{tenant}` has no connection `{name}` of kind {kind}; add it with `berth connection set {name} --kind \
         {kind} --endpoint URL --tenant {tenant}`"
    ))
}

/// Checks that a descendant's task could use a connection without being able to read its credential.
pub(super) fn check_shared(name: &str, value: &str) -> Result<(), String> {
    let Some(name) = name.strip_prefix(CONNECTION_PREFIX) else { return Ok(()) };
    let settings = connection::parse(value).0;
    let Some(store) = connection::store_of(&settings) else { return Ok(()) };

    let reads_key_from_file =
        store == Store::Mysql || (store.has_connector() && !matches!(store, Store::Kafka | Store::Cassandra));
    let cause = if store.holds_secrets() {
        "it gives access to other secrets; share a connection whose credential is a reference instead"
    } else if connection::uses_node_identity(&settings) {
        "a task can read the token of a node identity; list the descendants in the node's policy instead"
    } else if reads_key_from_file && settings.contains_key("client_cert") {
        "its driver reads the client key from a file, which a transfer could copy; use a password"
    } else {
        return Ok(());
    };
    Err(format!("cannot share connection `{name}`: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATABASE: &str = "account=etl\nendpoint=db/crm\nkind=pg\n";

    #[test]
    fn only_what_nodes_read_can_be_a_reference() {
        let check = |name, value: &str| check_reference(name, value, "vault://corp/kv/app#pw").map(drop);
        assert_eq!(check("db/password", ""), Ok(()));
        assert_eq!(check("connections/crm", &format!("{DATABASE}\n\n")), Ok(()));

        for (name, value, cause) in [
            ("channels/ops", "", "the servers read it"),
            ("events/push", "", "the servers read it"),
            ("db/password", "hunter2", "also has a value"),
            ("connections/crm", &format!("{DATABASE}\nhunter2"), "also has a credential"),
            ("connections/corp", "endpoint=https://h\nkind=vault\n\n", "store of secrets"),
            ("connections/lake", "auth=anonymous\nkind=s3\n\n", "takes no secret"),
        ] {
            let error = check(name, value).unwrap_err();
            assert!(error.contains(cause), "{name}: {error}");
        }
    }

    #[test]
    fn connection_is_not_shared_if_a_task_could_read_its_credential() {
        let check = |text: &str| check_shared("connections/c", text);
        assert_eq!(check(&format!("{DATABASE}client_cert=QQ==\n\nkey")), Ok(()));
        for text in [
            "kind=vault\n\nt",
            "kind=keyvault\n\ns",
            "kind=s3\nauth=node\n\n",
            "kind=mysql\nclient_cert=QQ==\n\nk",
        ] {
            assert!(check(text).is_err(), "{text}");
        }
    }
}
