//! Oracle Database 12.2 or later. See its SQL Language Reference, and its Reference for the catalog's views.
//!
//! The parent module reads and loads tables, and gets all SQL that is specific to Oracle from this `Dialect`.
//! `kind` maps a native type to a portable one, and `type_for` does the reverse for new columns. Decimals and
//! times travel as text, and `select` and `parameter` add the conversions that this takes. In the catalog
//! queries, `:1` is the schema and `:2` the table.

mod session;

use berth_connector::{Hello, Type};

use super::catalog::Field;
use super::dialect::{Catalog, Dialect};
use super::type_name::TypeName;
use super::value::Value;
use crate::server::{Connector, Result};

/// Maximum number of fractional digits of a timestamp.
const MAX_DIGITS: u8 = 9;
/// Maximum number of digits of a `NUMBER`.
const MAX_PRECISION: u16 = 38;
/// Number of rows that are bound to one `INSERT`.
const INSERT_ROWS: usize = 1_000;

pub(crate) fn open(hello: &Hello) -> Result<Box<dyn Connector>> {
    Ok(super::open::<Oracle>(session::connect(&hello.connection)?, hello))
}

pub(super) struct Oracle;

impl Dialect for Oracle {
    const SCHEME: &'static str = "oracle";
    const FOLDS_TO_UPPERCASE: bool = true;
    const BINDS_ARRAYS: bool = true;
    const CATALOG: Catalog = Catalog {
        default_schema: "SELECT SYS_CONTEXT('USERENV', 'CURRENT_SCHEMA') FROM dual",
        table: "SELECT object_name, object_id, DECODE(object_type, 'TABLE', 1, 0) \
            FROM all_objects \
            WHERE owner = :1 AND object_name = :2 AND object_type IN ('TABLE', 'VIEW')",
        // Selects the name, type, collation, whether NULL is refused, how values are generated, and the position in the key.
        // The names of timestamp and interval types include their precision.
        columns: "SELECT c.column_name, \
                c.data_type || CASE \
                WHEN c.data_type = 'NUMBER' AND c.data_scale IS NOT NULL \
                    THEN '(' || NVL(c.data_precision, 38) || ',' || c.data_scale || ')' \
                WHEN c.data_type = 'FLOAT' THEN '(' || c.data_precision || ')' \
                WHEN c.data_type IN ('CHAR', 'VARCHAR2') \
                    THEN '(' || GREATEST(c.char_length, 1) || DECODE(c.char_used, 'C', ' CHAR)', ' BYTE)') \
                WHEN c.data_type IN ('NCHAR', 'NVARCHAR2') THEN '(' || c.char_length || ')' \
                WHEN c.data_type = 'RAW' THEN '(' || c.data_length || ')' END, \
            NULL, CASE WHEN c.nullable = 'N' OR k.position IS NOT NULL THEN 1 ELSE 0 END, \
            CASE WHEN c.identity_column = 'YES' THEN 'identity' WHEN c.virtual_column = 'YES' THEN 'computed' END, \
            k.position \
            FROM all_tab_cols c \
            LEFT JOIN all_constraints p ON p.owner = c.owner AND p.table_name = c.table_name \
                AND p.constraint_type = 'P' AND p.status = 'ENABLED' AND p.validated = 'VALIDATED' \
            LEFT JOIN all_cons_columns k \
                ON k.owner = p.owner AND k.constraint_name = p.constraint_name AND k.column_name = c.column_name \
            WHERE c.owner = :1 AND c.table_name = :2 AND c.hidden_column = 'NO' \
            ORDER BY c.column_id",
        cascades: "SELECT f.table_name \
            FROM all_constraints p \
            JOIN all_constraints f ON f.r_owner = p.owner AND f.r_constraint_name = p.constraint_name \
            WHERE p.owner = :1 AND p.table_name = :2 AND f.delete_rule <> 'NO ACTION' AND f.status = 'ENABLED'",
        omissions: "SELECT subject FROM (\
            SELECT owner, table_name, 'the invisible column ' || column_name AS subject \
                FROM all_tab_cols \
                WHERE hidden_column = 'YES' AND user_generated = 'YES' AND virtual_column = 'NO' \
            UNION SELECT object_owner, object_name, 'any rows that a security policy hides' \
                FROM all_policies \
                WHERE sel = 'YES' AND \"ENABLE\" = 'YES'\
            ) WHERE owner = :1 AND table_name = :2",
        definitions: "SELECT subject FROM (\
            SELECT table_owner, table_name, 'the index ' || index_name AS subject \
                FROM all_indexes \
                WHERE index_type <> 'LOB' \
            MINUS SELECT owner, table_name, 'the index ' || index_name \
                FROM all_constraints \
                WHERE constraint_type = 'P' \
            UNION SELECT owner, table_name, 'the constraint ' || constraint_name \
                FROM all_constraints \
                WHERE constraint_type = 'R'\
            ) WHERE table_owner = :1 AND table_name = :2",
    };

    fn kind(native: &TypeName) -> Option<Type> {
        let digits = || native.argument(0, 6).filter(|digits| *digits <= MAX_DIGITS);
        Some(match native.base.as_str() {
            "boolean" => Type::Bool,
            // The arguments are the precision (0 if absent) and the scale. Every integer of up to 4, 9 or 18
            // digits fits into 16, 32 or 64 bits.
            "number" => match (native.argument(0, 0)?, native.argument::<u16>(1, 0)) {
                (1..=4, Some(0)) => Type::Int16,
                (5..=9, Some(0)) => Type::Int32,
                (10..=18, Some(0)) => Type::Int64,
                (precision @ 1.., Some(scale)) if scale <= precision => Type::Decimal { precision, scale },
                // The precision is open, or the scale is negative or exceeds it.
                _ => Type::Numeric,
            },
            "integer" => Type::Decimal { precision: MAX_PRECISION, scale: 0 },
            // A decimal type, although its precision is given in bits.
            "float" => Type::Numeric,
            "binary_float" => Type::Float32,
            "binary_double" => Type::Float64,
            "char"
            | "varchar2"
            | "nchar"
            | "nvarchar2"
            | "clob"
            | "nclob"
            | "long"
            | "rowid"
            | "urowid"
            | "interval year to month"
            | "interval day to second" => Type::Text,
            "raw" | "blob" | "long raw" => Type::Bytes,
            "date" => Type::Timestamp { digits: 0 },
            "timestamp" => Type::Timestamp { digits: digits()? },
            "timestamp with time zone" | "timestamp with local time zone" => {
                Type::TimestampTz { digits: digits()? }
            }
            "json" => Type::Json,
            _ => return None,
        })
    }

    fn type_for(kind: Type, is_key: bool) -> String {
        match kind {
            // The `BOOLEAN` and `JSON` types are avoided, because Oracle 12.2 has neither.
            Type::Bool => "NUMBER(1,0)".into(),
            Type::Int16 => "NUMBER(5,0)".into(),
            Type::Int32 => "NUMBER(10,0)".into(),
            Type::Int64 => "NUMBER(19,0)".into(),
            Type::Float32 => "BINARY_FLOAT".into(),
            Type::Float64 => "BINARY_DOUBLE".into(),
            Type::Decimal { precision: precision @ ..=MAX_PRECISION, scale } => {
                format!("NUMBER({precision},{scale})")
            }
            Type::Decimal { .. } | Type::Numeric => "NUMBER".into(),
            // An index entry, with all columns of the key, must fit into one database block.
            Type::Text | Type::Json if is_key => "VARCHAR2(1000 BYTE)".into(),
            Type::Text => "VARCHAR2(4000 BYTE)".into(),
            Type::Json => "CLOB".into(),
            Type::Bytes if is_key => "RAW(1000)".into(),
            Type::Bytes => "BLOB".into(),
            Type::Date => "DATE".into(),
            Type::Time { .. } => "VARCHAR2(18 BYTE)".into(),
            Type::Timestamp { digits } => format!("TIMESTAMP({digits})"),
            // A key cannot have a time zone of its own (ORA-02329).
            Type::TimestampTz { digits } if is_key => format!("TIMESTAMP({digits}) WITH LOCAL TIME ZONE"),
            Type::TimestampTz { digits } => format!("TIMESTAMP({digits}) WITH TIME ZONE"),
            Type::Uuid => "VARCHAR2(36 BYTE)".into(),
        }
    }

    fn declare(field: &Field) -> String {
        // `INSERT ... SELECT` cannot copy these types.
        match field.native.base.as_str() {
            "long" => "CLOB".into(),
            "long raw" => "BLOB".into(),
            _ => field.native.to_string(),
        }
    }

    fn select(field: &Field) -> String {
        let name = field.quoted();
        // Without `S`, a year before Christ would look like one after.
        let format = "SYYYY-MM-DD HH24:MI:SS";
        match field.native.base.as_str() {
            "date" => format!("TO_CHAR({name}, '{format}')"),
            "timestamp" => format!("TO_CHAR({name}, '{format}.FF9')"),
            "timestamp with time zone" | "timestamp with local time zone" => {
                format!("TO_CHAR(SYS_EXTRACT_UTC({name}), '{format}.FF9')")
            }
            "interval year to month" | "interval day to second" => format!("TO_CHAR({name})"),
            "json" => format!("JSON_SERIALIZE({name} RETURNING CLOB)"),
            _ => name,
        }
    }

    fn parameter(field: &Field, number: usize) -> String {
        let timestamp = format!("TO_TIMESTAMP(:{number}, 'YYYY-MM-DD HH24:MI:SS.FF')");
        match field.kind {
            Some(Type::Bool) => format!("TO_BOOLEAN(TO_NUMBER(:{number}))"),
            Some(Type::Int16 | Type::Int32 | Type::Int64 | Type::Decimal { .. } | Type::Numeric) => {
                format!("TO_NUMBER(:{number})")
            }
            // Comparing the column with a timestamp would rule out its index.
            _ if field.native.base == "date" => format!("CAST({timestamp} AS DATE)"),
            Some(Type::Timestamp { .. }) => timestamp,
            Some(Type::TimestampTz { .. }) => format!("FROM_TZ({timestamp}, '+00:00')"),
            _ => format!(":{number}"),
        }
    }

    fn refuse(value: &Value) -> Option<&'static str> {
        let is_empty = match value {
            Value::Text(text) => text.as_ref().is_some_and(String::is_empty),
            Value::Bytes(bytes) => bytes.as_ref().is_some_and(Vec::is_empty),
            Value::Float32(_) | Value::Float64(_) => false,
        };
        is_empty.then_some(
            "an empty value, which Oracle would store as NULL; use `NULLIF` in the source's `query`",
        )
    }

    /// Oracle refuses a long string that is bound after a large object (ORA-24816).
    fn is_bound_last(field: &Field) -> bool {
        matches!(field.native.base.as_str(), "clob" | "nclob" | "blob" | "json" | "long" | "long raw")
    }

    fn rows_per_insert(_: usize) -> usize {
        INSERT_ROWS
    }

    /// Returns the name of the table that holds a load's rows until its commit, and the statement that
    /// creates it.
    ///
    /// The table is a global temporary one, because a private one cannot have a key. Its definition outlives
    /// a killed load, so the next load finds it by its name, and drops it.
    fn staging_table(name: &str, definition: &str) -> (String, String) {
        let create = format!("CREATE GLOBAL TEMPORARY TABLE {name} ({definition}) ON COMMIT PRESERVE ROWS");
        (name.to_owned(), create)
    }

    fn lock(table: &str) -> String {
        format!("LOCK TABLE {table} IN EXCLUSIVE MODE")
    }
}
