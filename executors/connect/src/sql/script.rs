//! The transaction of an `sql` task, and the table `berth_sql_receipts` that records it (`docs/design/row-transfers.md`).
//!
//! A receipt gets its outputs just before the commit. One without outputs was therefore committed by a statement.

use berth_connector::{Column, Error, ErrorKind, Executed, Statement, Type};

use super::Database;
use super::catalog::{Field, TableName};
use super::dialect::Dialect;
use super::value::Value;
use crate::server::Result;

struct Receipts {
    table: TableName,
    fields: [Field; 2],
}

impl Receipts {
    fn find<D: Dialect>(database: &Database<D>) -> Result<Receipts> {
        // The outputs are declared as JSON, because that maps to text of any length.
        let columns = [
            Column { key: Some(0), ..Column::new("receipt", Type::Text) },
            Column::new("outputs", Type::Json),
        ];
        let fields = columns.map(|column| Field::for_column::<D>(&column, None));
        Ok(Receipts { table: database.resolve("berth_sql_receipts")?, fields })
    }

    /// Returns a condition that compares the key with the parameter of this number.
    fn condition<D: Dialect>(&self, number: usize) -> String {
        format!("{} = {}", self.fields[0].quoted(), D::parameter(&self.fields[0], number))
    }
}

/// Starts a transaction by inserting the receipt, or returns the outputs of the one that has committed it.
pub(super) fn begin<D: Dialect>(database: &Database<D>, receipt: &str) -> Result<Option<String>> {
    let session = &database.session;
    let receipts = Receipts::find(database)?;
    let Receipts { table, fields: [key, outputs] } = &receipts;
    database.ensure_table(table, &receipts.fields)?;

    let parameters = [Value::text(receipt)];
    session.begin()?;
    let insert = format!("INSERT INTO {table} ({}) VALUES ({})", key.quoted(), D::parameter(key, 1));
    let Err(error) = session.modify(&insert, &[&parameters]) else { return Ok(None) };

    session.roll_back()?;
    if error.kind != ErrorKind::Rejected {
        return Err(error);
    }

    // The key is a duplicate if an earlier attempt has committed this receipt.
    let select = format!("SELECT {} FROM {table} WHERE {}", D::select(outputs), receipts.condition::<D>(1));
    let found = session.rows(&select, &parameters)?.pop().ok_or(error)?;
    let stored_outputs = found.into_iter().flatten().next().ok_or_else(interrupted)?;
    Ok(Some(stored_outputs))
}

/// Runs a statement, with a parameter between each two parts of its text.
pub(super) fn execute<D: Dialect>(database: &Database<D>, statement: &Statement) -> Result<Executed> {
    let field = Field::for_column::<D>(&Column::new("value", Type::Text), None);
    let mut sql = String::new();
    for (number, part) in statement.text.iter().enumerate() {
        if number > 0 {
            if D::ends_in_quotes(&sql) {
                return Err(Error::invalid(
                    "a variable is bound as a value, so it cannot be inside quotes or a comment",
                ));
            }
            sql.push_str(&D::parameter(&field, number));
        }
        sql.push_str(part);
    }
    if sql.trim().is_empty() {
        return Err(Error::invalid("it is empty; remove it"));
    }

    let parameters: Vec<_> = statement.values.iter().map(Value::text).collect();
    database.session.run(&sql, &parameters)
}

/// Stores the outputs in the receipt, and commits.
pub(super) fn end<D: Dialect>(database: &Database<D>, receipt: &str, outputs: &str) -> Result<()> {
    let receipts = Receipts::find(database)?;
    let Receipts { table, fields: [_, field] } = &receipts;
    let set = format!("{} = {}", field.quoted(), D::parameter(field, 1));
    let update = format!("UPDATE {table} SET {set} WHERE {}", receipts.condition::<D>(2));

    // The receipt is gone if a statement has rolled the transaction back.
    let updated_rows = database.session.modify(&update, &[&[outputs, receipt].map(Value::text)])?;
    if updated_rows != 1 {
        return Err(interrupted());
    }
    database.session.commit()
}

fn interrupted() -> Error {
    let cause = "a statement has ended the task's transaction, so only some statements may have taken effect";
    Error::invalid(format!("{cause}; check the data, and remove that statement or set `transaction: false`"))
}
