//! PostgreSQL as a dialect, so that tests can run the shared code against a real server. Releases lack it.

use std::cell::RefCell;

use berth_connector::{Error, ErrorKind, Executed, Hello, Row, Type};
use postgres::fallible_iterator::FallibleIterator as _;

use super::catalog::Field;
use super::dialect::{Catalog, Dialect, Session};
use super::endpoint::{Endpoint, LOGIN_TIMEOUT};
use super::type_name::TypeName;
use super::value::Value;
use crate::server::{Connector, Emit, Result};
use crate::text;

pub(crate) fn open(hello: &Hello) -> Result<Box<dyn Connector>> {
    let Endpoint { host, port, database, user } = Endpoint::of(&hello.connection, 5432)?;
    let mut config = postgres::Config::new();
    config.host(host).port(port).dbname(database).user(user).connect_timeout(LOGIN_TIMEOUT);
    let client = config.connect(postgres::NoTls).map_err(failure)?;
    Ok(super::open::<Postgres>(Postgres(RefCell::new(client)), hello))
}

struct Postgres(RefCell<postgres::Client>);

impl Dialect for Postgres {
    const SCHEME: &'static str = "stand-in";
    const COUNT: &'static str = "COUNT(*)::text";
    const CATALOG: Catalog = Catalog {
        default_schema: "SELECT current_schema::text",
        table: "SELECT relname::text, oid::text, (relkind = 'r')::int::text \
            FROM pg_class \
            WHERE oid = to_regclass(format('%I.%I', $1::text, $2::text))",
        columns: "SELECT attname::text, format_type(atttypid, atttypmod), NULL, attnotnull::int::text, \
            CASE WHEN attgenerated <> '' THEN 'computed' WHEN attidentity <> '' THEN 'identity' END, \
            (SELECT array_position(conkey, attnum) FROM pg_constraint WHERE conrelid = attrelid AND contype = 'p')::text \
            FROM pg_attribute \
            WHERE attrelid = to_regclass(format('%I.%I', $1::text, $2::text)) \
            AND attnum > 0 AND NOT attisdropped \
            ORDER BY attnum",
        cascades: "SELECT conrelid::regclass::text \
            FROM pg_constraint \
            WHERE confrelid = to_regclass(format('%I.%I', $1::text, $2::text)) AND confdeltype IN ('c', 'n', 'd')",
        omissions: "SELECT 'any rows that a security policy hides' \
            FROM pg_class \
            WHERE oid = to_regclass(format('%I.%I', $1::text, $2::text)) AND relrowsecurity",
        definitions: "SELECT 'the index ' || indexrelid::regclass \
            FROM pg_index \
            WHERE indrelid = to_regclass(format('%I.%I', $1::text, $2::text)) AND NOT indisprimary",
    };

    fn kind(native: &TypeName) -> Option<Type> {
        Some(match native.base.as_str() {
            "boolean" => Type::Bool,
            "smallint" | "integer" | "bigint" => Type::Int64,
            "double precision" => Type::Float64,
            "numeric" => Type::Numeric,
            "text" | "character" | "character varying" => Type::Text,
            "bytea" => Type::Bytes,
            "date" => Type::Date,
            "timestamp with time zone" => Type::TimestampTz { digits: 6 },
            "uuid" => Type::Uuid,
            "jsonb" => Type::Json,
            _ => return None,
        })
    }

    fn type_for(kind: Type, _: bool) -> String {
        let name = match kind {
            Type::Bool => "boolean",
            Type::Int16 | Type::Int32 | Type::Int64 => "bigint",
            Type::Float32 | Type::Float64 => "double precision",
            Type::Decimal { .. } | Type::Numeric => "numeric",
            Type::Bytes => "bytea",
            Type::Date => "date",
            Type::TimestampTz { .. } => "timestamp with time zone",
            Type::Uuid => "uuid",
            Type::Text | Type::Json | Type::Time { .. } | Type::Timestamp { .. } => "text",
        };
        name.to_owned()
    }

    fn select(field: &Field) -> String {
        match field.kind {
            Some(Type::Bool) => format!("{}::int::text", field.quoted()),
            Some(Type::TimestampTz { .. }) => format!("({} AT TIME ZONE 'UTC')::text", field.quoted()),
            _ => format!("{}::text", field.quoted()),
        }
    }

    /// The cast rounds numbers and cuts off strings, as the other databases do in places.
    fn parameter(field: &Field, number: usize) -> String {
        let offset = if matches!(field.kind, Some(Type::TimestampTz { .. })) { text::UTC } else { "" };
        format!("(${number}::text || '{offset}')::{}", field.native)
    }

    fn is_bound_last(field: &Field) -> bool {
        field.kind == Some(Type::Bytes)
    }

    fn rows_per_insert(_: usize) -> usize {
        100
    }

    fn staging_table(name: &str, definition: &str) -> (String, String) {
        (name.to_owned(), format!("CREATE TEMPORARY TABLE {name} ({definition})"))
    }

    fn lock(table: &str) -> String {
        format!("LOCK TABLE {table} IN EXCLUSIVE MODE")
    }
}

fn to_text(value: &Value) -> Option<String> {
    match value {
        Value::Text(text) => text.clone(),
        Value::Bytes(bytes) => bytes.as_deref().map(text::format_bytes),
        Value::Float32(number) => number.map(text::format_float),
        Value::Float64(number) => number.map(text::format_float),
    }
}

impl Session for Postgres {
    fn execute(&self, sql: &str) -> Result<()> {
        self.0.borrow_mut().batch_execute(sql).map_err(failure)
    }

    fn modify(&self, sql: &str, rows: &[&[Value]]) -> Result<u64> {
        let values: Vec<_> = rows.iter().copied().flatten().map(to_text).collect();
        let parameters: Vec<_> = values.iter().map(|value| value as _).collect();
        self.0.borrow_mut().execute(sql, &parameters).map_err(failure)
    }

    fn query(&self, sql: &str, parameters: &[Value], emit: &mut Emit<'_>) -> Result<()> {
        let mut client = self.0.borrow_mut();
        let mut rows = client.query_raw(sql, parameters.iter().map(to_text)).map_err(failure)?;
        while let Some(row) = rows.next().map_err(failure)? {
            emit((0..row.len()).map(|index| row.try_get(index).map_err(failure)).collect::<Result<_>>()?)?;
        }
        Ok(())
    }

    fn describe(&self, sql: &str) -> Result<Vec<Row>> {
        self.execute(&format!("CREATE OR REPLACE TEMPORARY VIEW described AS {sql}"))?;
        self.rows(Postgres::CATALOG.columns, &["pg_temp", "described"].map(Value::text))
    }

    /// Only counts rows.
    fn run(&self, sql: &str, parameters: &[Value]) -> Result<Executed> {
        Ok(Executed { rows: self.modify(sql, &[parameters])?, ..Executed::default() })
    }

    fn begin(&self) -> Result<()> {
        self.execute("BEGIN")
    }

    fn commit(&self) -> Result<()> {
        self.execute("COMMIT")
    }

    fn roll_back(&self) -> Result<()> {
        self.execute("ROLLBACK")
    }
}

fn failure(error: postgres::Error) -> Error {
    let Some(error) = error.as_db_error() else { return Error::new(ErrorKind::Unavailable, error) };
    let kind = match error.code().code() {
        // The table already exists.
        "42P07" => ErrorKind::Conflict,
        // The SQLSTATE classes for invalid data and for violated constraints.
        code if code.starts_with("22") || code.starts_with("23") => ErrorKind::Rejected,
        _ => ErrorKind::Invalid,
    };
    Error::new(kind, error.message())
}
