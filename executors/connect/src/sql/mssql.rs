//! SQL Server 2016 or later, and Azure SQL. See the Transact-SQL reference, in particular "CAST and CONVERT".
//!
//! The parent module reads and loads tables, and gets all SQL that is specific to SQL Server from this
//! `Dialect`. `kind` maps a native type to a portable one, and `type_for` does the reverse for new columns.
//! Decimals and times travel as text, so `select` and `parameter` wrap them in conversions that the server
//! performs. In the catalog queries, `@P1` is the schema and `@P2` the table.

mod session;

use berth_connector::{Hello, Type};

use super::catalog::Field;
use super::dialect::{Catalog, Dialect};
use super::type_name::TypeName;
use super::value::Value;
use crate::server::{Connector, Result};

/// Maximum number of fractional digits of a time.
const MAX_DIGITS: u8 = 7;
/// Maximum number of digits of a `decimal`.
const MAX_PRECISION: u16 = 38;
/// A request has at most 2,100 parameters, and the driver uses two of them.
const MAX_PARAMETERS: usize = 2_098;
/// The server allows 1,000 rows per `INSERT`, but the time to compile a statement grows faster than its rows.
const MAX_INSERT_ROWS: usize = 250;

pub(crate) fn open(hello: &Hello) -> Result<Box<dyn Connector>> {
    Ok(super::open::<SqlServer>(session::connect(&hello.connection)?, hello))
}

pub(super) struct SqlServer;

impl Dialect for SqlServer {
    const SCHEME: &'static str = "mssql";
    const COUNT: &'static str = "COUNT_BIG(*)";
    // Read from a snapshot if the database allows that. The isolation level lasts until the end of the request.
    const BEFORE_READ: &'static str = "IF (SELECT snapshot_isolation_state FROM sys.databases WHERE name = DB_NAME()) = 1 \
        SET TRANSACTION ISOLATION LEVEL SNAPSHOT; ";
    const CATALOG: Catalog = Catalog {
        default_schema: "SELECT SCHEMA_NAME()",
        // A new table may get the ID of a dropped one, so its creation time is part of its identity.
        table: "SELECT name, CONCAT(object_id, ' ', CONVERT(nvarchar(23), create_date, 121)), IIF(type = 'U', 1, 0) \
            FROM sys.objects \
            WHERE schema_id = SCHEMA_ID(@P1) AND name = @P2 AND type IN ('U', 'V')",
        // Selects the name, type, collation, whether NULL is refused, how values are generated, and the position in the key.
        // Alias types, whose IDs start at 256, are resolved to their system type. CLR types are not, because they all
        // have the system type 240.
        columns: "SELECT c.name, \
                CONCAT(t.name, CASE \
                WHEN t.name IN ('varchar', 'nvarchar', 'varbinary') AND c.max_length = -1 THEN '(max)' \
                WHEN t.name IN ('char', 'varchar', 'binary', 'varbinary') THEN CONCAT('(', c.max_length, ')') \
                WHEN t.name IN ('nchar', 'nvarchar') THEN CONCAT('(', c.max_length / 2, ')') \
                WHEN t.name IN ('decimal', 'numeric') THEN CONCAT('(', c.[precision], ',', c.scale, ')') \
                WHEN t.name IN ('time', 'datetime2', 'datetimeoffset') THEN CONCAT('(', c.scale, ')') END), \
            c.collation_name, IIF(c.is_nullable = 0, 1, 0), \
            CASE WHEN c.is_identity = 1 THEN 'identity' \
                WHEN c.is_computed = 1 OR c.generated_always_type > 0 OR t.name = 'timestamp' THEN 'computed' END, \
            k.key_ordinal \
            FROM sys.objects o \
            JOIN sys.columns c ON c.object_id = o.object_id \
            LEFT JOIN sys.types t \
                ON t.user_type_id = IIF(c.user_type_id > 255 AND c.system_type_id <> 240, c.system_type_id, c.user_type_id) \
            LEFT JOIN sys.indexes i ON i.object_id = c.object_id AND i.is_primary_key = 1 \
            LEFT JOIN sys.index_columns k \
                ON k.object_id = i.object_id AND k.index_id = i.index_id AND k.column_id = c.column_id AND k.key_ordinal > 0 \
            WHERE o.schema_id = SCHEMA_ID(@P1) AND o.name = @P2 AND c.is_hidden = 0 \
            ORDER BY c.column_id",
        cascades: "SELECT COALESCE(OBJECT_NAME(f.parent_object_id), f.name) \
            FROM sys.objects o \
            JOIN sys.foreign_keys f ON f.referenced_object_id = o.object_id \
            WHERE o.schema_id = SCHEMA_ID(@P1) AND o.name = @P2 AND f.delete_referential_action > 0 AND f.is_disabled = 0",
        omissions: "SELECT x.subject \
            FROM sys.objects o \
            JOIN (\
            SELECT object_id, CONCAT('the hidden column ', name) AS subject \
                FROM sys.columns WHERE is_hidden = 1 \
            UNION ALL SELECT object_id, 'the history of the temporal table' \
                FROM sys.tables WHERE temporal_type = 2 \
            UNION ALL SELECT object_id, CONCAT('the unmasked values of ', name) \
                FROM sys.masked_columns \
                WHERE HAS_PERMS_BY_NAME(QUOTENAME(DB_NAME()), 'DATABASE', 'UNMASK') = 0 \
            UNION ALL SELECT p.target_object_id, 'any rows that a security policy hides' \
                FROM sys.security_predicates p \
                JOIN sys.security_policies s ON s.object_id = p.object_id \
                WHERE p.predicate_type = 0 AND s.is_enabled = 1\
            ) x ON x.object_id = o.object_id \
            WHERE o.schema_id = SCHEMA_ID(@P1) AND o.name = @P2",
        definitions: "SELECT x.subject \
            FROM sys.objects o \
            JOIN (\
            SELECT object_id, CONCAT('the index ', name) AS subject \
                FROM sys.indexes WHERE index_id > 0 AND is_primary_key = 0 \
            UNION ALL SELECT parent_object_id, CONCAT('the constraint ', name) \
                FROM sys.objects WHERE type IN ('C', 'F')\
            ) x ON x.object_id = o.object_id \
            WHERE o.schema_id = SCHEMA_ID(@P1) AND o.name = @P2",
    };

    fn kind(native: &TypeName) -> Option<Type> {
        let digits = || native.argument(0, MAX_DIGITS).filter(|digits| *digits <= MAX_DIGITS);
        Some(match native.base.as_str() {
            "bit" => Type::Bool,
            // `tinyint` is unsigned.
            "tinyint" | "smallint" => Type::Int16,
            "int" => Type::Int32,
            "bigint" => Type::Int64,
            "real" => Type::Float32,
            // The argument is the number of bits in the mantissa: up to 24 for single precision, and 53 by default.
            "float" if native.argument(0, 53_u8)? <= 24 => Type::Float32,
            "float" => Type::Float64,
            "decimal" | "numeric" => {
                let precision = native.argument(0, 18)?;
                let scale = native.argument(1, 0)?;
                let is_valid = (1..=MAX_PRECISION).contains(&precision) && scale <= precision;
                if !is_valid {
                    return None;
                }
                Type::Decimal { precision, scale }
            }
            "money" => Type::Decimal { precision: 19, scale: 4 },
            "smallmoney" => Type::Decimal { precision: 10, scale: 4 },
            "char" | "varchar" | "text" | "nchar" | "nvarchar" | "ntext" | "xml" => Type::Text,
            // `timestamp` is a row version.
            "binary" | "varbinary" | "image" | "timestamp" => Type::Bytes,
            "date" => Type::Date,
            "time" => Type::Time { digits: digits()? },
            "smalldatetime" => Type::Timestamp { digits: 0 },
            "datetime" => Type::Timestamp { digits: 3 },
            "datetime2" => Type::Timestamp { digits: digits()? },
            "datetimeoffset" => Type::TimestampTz { digits: digits()? },
            "uniqueidentifier" => Type::Uuid,
            "json" => Type::Json,
            _ => return None,
        })
    }

    fn type_for(kind: Type, is_key: bool) -> String {
        match kind {
            Type::Bool => "bit".into(),
            Type::Int16 => "smallint".into(),
            Type::Int32 => "int".into(),
            Type::Int64 => "bigint".into(),
            Type::Float32 => "real".into(),
            Type::Float64 => "float".into(),
            Type::Decimal { precision: precision @ ..=MAX_PRECISION, scale } => {
                format!("decimal({precision},{scale})")
            }
            Type::Decimal { .. } | Type::Numeric => "decimal(38,10)".into(),
            // A key has at most 900 bytes. The usual collations would take `a` and `A` for the same key.
            Type::Text | Type::Json if is_key => "nvarchar(450) COLLATE Latin1_General_100_BIN2".into(),
            Type::Text | Type::Json => "nvarchar(max)".into(),
            Type::Bytes if is_key => "varbinary(900)".into(),
            Type::Bytes => "varbinary(max)".into(),
            Type::Date => "date".into(),
            Type::Time { digits } => format!("time({})", digits.min(MAX_DIGITS)),
            Type::Timestamp { digits } => format!("datetime2({})", digits.min(MAX_DIGITS)),
            Type::TimestampTz { digits } => format!("datetimeoffset({})", digits.min(MAX_DIGITS)),
            Type::Uuid => "uniqueidentifier".into(),
        }
    }

    fn declare(Field { native, kind, .. }: &Field) -> String {
        match native.base.as_str() {
            // The server generates the values of a `timestamp` (row version) column, so a copy needs a plain
            // binary column to keep the original ones.
            "timestamp" => "binary(8)".into(),
            // Loads go through a temporary table, whose text columns would otherwise get the collation of
            // `tempdb` instead of that of the destination's database.
            base if *kind == Some(Type::Text) && base != "xml" && native.collation.is_none() => {
                format!("{native} COLLATE DATABASE_DEFAULT")
            }
            _ => native.to_string(),
        }
    }

    /// In `CONVERT`, style 23 is `yyyy-mm-dd`, and style 121 is `yyyy-mm-dd hh:mi:ss` with a fraction.
    fn select(field: &Field) -> String {
        let name = field.quoted();
        match field.native.base.as_str() {
            "decimal" | "numeric" | "uniqueidentifier" => format!("CONVERT(nvarchar(50), {name})"),
            // The default style rounds to cents.
            "money" | "smallmoney" => format!("CONVERT(nvarchar(50), {name}, 2)"),
            // The server knows more code pages than the driver.
            "char" | "varchar" | "text" | "ntext" | "xml" | "json" => {
                format!("CONVERT(nvarchar(max), {name})")
            }
            "image" | "timestamp" => format!("CONVERT(varbinary(max), {name})"),
            "date" => format!("CONVERT(nvarchar(50), {name}, 23)"),
            "time" | "smalldatetime" | "datetime" | "datetime2" => {
                format!("CONVERT(nvarchar(50), {name}, 121)")
            }
            "datetimeoffset" => {
                format!("CONVERT(nvarchar(50), CONVERT(datetime2(7), SWITCHOFFSET({name}, '+00:00')), 121)")
            }
            _ => name,
        }
    }

    fn parameter(field: &Field, number: usize) -> String {
        let native = &field.native.text;
        match field.kind {
            // An explicit conversion would cut off a long value.
            Some(Type::Text | Type::Json | Type::Bytes | Type::Float32 | Type::Float64) => {
                format!("@P{number}")
            }
            Some(Type::Date | Type::Time { .. } | Type::Timestamp { .. } | Type::TimestampTz { .. }) => {
                format!("CONVERT({native}, @P{number}, 121)")
            }
            // Use the widest type. An incremental read compares the column with the highest value seen so far
            // minus a margin, which may be outside the column's range.
            Some(Type::Int16 | Type::Int32 | Type::Int64) => format!("CONVERT(bigint, @P{number})"),
            Some(Type::Decimal { scale, .. }) => {
                format!("CONVERT(decimal({MAX_PRECISION},{scale}), @P{number})")
            }
            _ => format!("CONVERT({native}, @P{number})"),
        }
    }

    /// Returns `true` if `sql` ends inside a string, a quoted name or a comment.
    ///
    /// An escaped quote (`''`) needs no special case, because it reads as the end of one string and the start
    /// of another.
    fn ends_in_quotes(mut sql: &str) -> bool {
        const PAIRS: [(&str, &str); 5] = [("'", "'"), ("\"", "\""), ("[", "]"), ("--", "\n"), ("/*", "*/")];
        let first_opening = |sql: &str| {
            PAIRS.iter().filter_map(|(open, close)| Some((sql.find(open)? + open.len(), *close))).min()
        };

        while let Some((start, close)) = first_opening(sql) {
            let Some((_, rest)) = sql[start..].split_once(close) else { return true };
            sql = rest;
        }
        false
    }

    fn refuse(value: &Value) -> Option<&'static str> {
        let is_finite = match value {
            Value::Float32(number) => number.is_none_or(f32::is_finite),
            Value::Float64(number) => number.is_none_or(f64::is_finite),
            Value::Text(_) | Value::Bytes(_) => true,
        };
        (!is_finite).then_some("NaN or an infinity, which SQL Server cannot store; correct it")
    }

    fn rows_per_insert(width: usize) -> usize {
        (MAX_PARAMETERS / width).clamp(1, MAX_INSERT_ROWS)
    }

    fn staging_table(name: &str, definition: &str) -> (String, String) {
        (format!("#{name}"), format!("CREATE TABLE #{name} ({definition})"))
    }

    fn lock(table: &str) -> String {
        format!("SELECT TOP (1) 1 FROM {table} WITH (TABLOCKX, HOLDLOCK)")
    }

    fn allow_identity_values(table: &str, allow: bool) -> Option<String> {
        Some(format!("SET IDENTITY_INSERT {table} {}", if allow { "ON" } else { "OFF" }))
    }
}
