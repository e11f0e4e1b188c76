//! Puts a reference's value in its place among an attempt's secrets, and derives again what depends on it.

use berth_shim::record::SecretValues;
use berth_substitution::Escape;
use berth_transfer_spec::Error;
use berth_transfer_spec::connection::{self, fields};
use berth_types::assignment::{escaped_secret_name, inherited_secret_name};
use berth_types::job_spec::CONNECTION_PREFIX;
use berth_types::job_spec::template::Variable;

/// Sets the value of the secret `name`, or its credential if it is a connection. The servers have sent every name that the
/// task needs, so this adds none.
///
/// # Errors
/// Returns an error if the value does not suit the connection.
pub(super) fn insert(values: &mut SecretValues, name: &str, value: &str) -> Result<(), Error> {
    let own_connection = name.strip_prefix(CONNECTION_PREFIX);
    if own_connection.is_none() && !name.starts_with(&inherited_secret_name(CONNECTION_PREFIX)) {
        replace(values, name, value);
        return Ok(());
    }

    let Some((_, settings)) = values.0.iter().find(|(known, _)| known == name) else { return Ok(()) };
    let text = connection::with_secret(settings, value)?;
    replace(values, name, &text);

    let Some(connection) = own_connection else { return Ok(()) };
    for field in fields::IN_ENVIRONMENT.into_iter().chain(fields::OTHERS) {
        let variable = Variable::Connection { name: connection.to_owned(), field: field.to_owned() };
        if let Some(name) = variable.delivered_secret()
            && values.0.iter().any(|(known, _)| *known == name)
        {
            replace(values, &name, &fields::value(&text, field)?);
        }
    }
    Ok(())
}

/// Replaces a value and its escaped forms.
fn replace(values: &mut SecretValues, name: &str, value: &str) {
    let escapes = Escape::ALL.map(|escape| (escaped_secret_name(name, escape), escape));
    for (known, old) in &mut values.0 {
        if known == name {
            value.clone_into(old);
        } else if let Some((_, escape)) = escapes.iter().find(|(escaped, _)| escaped == known) {
            *old = escape.apply(value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derives_the_fields_and_escaped_forms_that_the_task_needs() {
        let escape = Escape::ALL[0];
        let escaped = escaped_secret_name("connection:crm:password", escape);
        let sent = [
            ("connections/crm", "account=etl\nendpoint=db/crm\nkind=pg\n\n\n"),
            ("connection:crm:password", ""),
            ("connection:crm:url", "postgresql://etl@db/crm"),
            (&escaped, ""),
        ];
        let mut values = SecretValues(sent.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
        insert(&mut values, "connections/crm", "p@\"ss").unwrap();

        let expected = [
            "account=etl\nendpoint=db/crm\nkind=pg\n\np@\"ss\n",
            "p@\"ss",
            "postgresql://etl:p%40%22ss@db/crm?sslmode=verify-full",
            &escape.apply("p@\"ss"),
        ];
        assert_eq!(Vec::from_iter(values.0.iter().map(|(_, value)| value.as_str())), expected);
    }
}
