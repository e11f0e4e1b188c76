//! Golden files with the type mappings and statements of each dialect. `BERTH_UPDATE_GOLDEN=1` rewrites them.
//!
//! No database is involved. A `Recorder` takes its place, and its log of statements is what gets compared.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::rc::Rc;
use std::{env, fs};

use berth_connector::{
    CheckpointUpdate, Column, Commit, Executed, Hello, Mode, Row, Selection, Since, Statement, Type,
};

use super::catalog::Field;
use super::dialect::{Dialect, Session};
use super::mssql::SqlServer;
use super::oracle::Oracle;
use super::value::Value;
use crate::server::{Connector, Emit, Result};

#[rustfmt::skip]
const MSSQL_TYPES: &[&str] = &[
    "bit", "tinyint", "smallint", "int", "bigint", "real", "float", "float(24)", "decimal", "numeric(38,38)", "money",
    "smallmoney", "char(2) COLLATE Latin1_General_CI_AS", "varchar(max)", "text", "nchar(2)", "nvarchar(50)", "ntext",
    "xml", "json", "binary(2)", "varbinary(max)", "image", "timestamp", "date", "time(7)", "smalldatetime", "datetime",
    "datetime2(7)", "datetimeoffset(3)", "uniqueidentifier", "decimal(39,0)", "geography", "sql_variant", "int; DROP",
];
#[rustfmt::skip]
const ORACLE_TYPES: &[&str] = &[
    "BOOLEAN", "NUMBER", "NUMBER(4,0)", "NUMBER(9)", "NUMBER(18,0)", "NUMBER(19,0)", "NUMBER(12,2)", "NUMBER(5,-2)",
    "NUMBER(2,5)", "INTEGER", "FLOAT(126)", "BINARY_FLOAT", "BINARY_DOUBLE", "CHAR(2 BYTE)", "VARCHAR2(50 CHAR)",
    "NVARCHAR2(50)", "CLOB", "NCLOB", "LONG", "ROWID", "JSON", "RAW(16)", "BLOB", "LONG RAW", "DATE", "TIMESTAMP(9)",
    "TIMESTAMP(6) WITH TIME ZONE", "TIMESTAMP(0) WITH LOCAL TIME ZONE", "INTERVAL DAY(2) TO SECOND(6)",
    "INTERVAL YEAR(2) TO MONTH", "BFILE", "XMLTYPE", "SDO_GEOMETRY",
];
#[rustfmt::skip]
const KINDS: [Type; 17] = [
    Type::Bool, Type::Int16, Type::Int32, Type::Int64, Type::Float32, Type::Float64,
    Type::Decimal { precision: 12, scale: 2 }, Type::Decimal { precision: 50, scale: 2 }, Type::Numeric, Type::Text,
    Type::Bytes, Type::Date, Type::Time { digits: 6 }, Type::Timestamp { digits: 9 }, Type::TimestampTz { digits: 6 },
    Type::Uuid, Type::Json,
];

fn check_golden(name: &str, actual: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/sql/golden").join(name);
    if env::var_os("BERTH_UPDATE_GOLDEN").is_some() {
        fs::write(&path, actual).unwrap();
    }
    assert_eq!(fs::read_to_string(path).unwrap(), actual, "{name}");
}

fn type_mappings<D: Dialect>(natives: &[&str]) -> String {
    let mut text = "-- Existing columns.\n".to_owned();
    for native in natives {
        let field = Field::new::<D>("c".to_owned(), native);
        let Some(kind) = field.kind else {
            writeln!(text, "\n-- {native} is not supported.").unwrap();
            continue;
        };
        writeln!(text, "\n-- {native} is {kind}.\nCREATE TABLE t ({});", field.definition::<D>()).unwrap();
        writeln!(
            text,
            "INSERT INTO t VALUES ({});\nSELECT {} FROM t;",
            D::parameter(&field, 1),
            D::select(&field)
        )
        .unwrap();
    }
    text.push_str("\n-- New columns.\n");
    for kind in KINDS {
        let [key, value] = [("k", Some(0)), ("v", None)]
            .map(|(name, key)| Field::for_column::<D>(&Column { key, ..Column::new(name, kind) }, None));
        let definitions = [&key, &value].map(Field::definition::<D>);
        let stored = value.kind.unwrap();
        assert!(key.kind.is_some());
        writeln!(text, "\n-- {kind} becomes {stored}.\nCREATE TABLE t ({});", definitions.join(", "))
            .unwrap();
    }
    text
}

type Answer = (String, Vec<Row>);

/// Records statements, and answers queries from a script.
#[derive(Clone, Default)]
struct Recorder {
    log: Rc<RefCell<String>>,
    /// The result of the queries that contain a text. Later entries take precedence.
    results: Rc<RefCell<Vec<Answer>>>,
}

/// Parses rows whose values are separated by `|`. An empty value is NULL.
fn rows(lines: &[&str]) -> Vec<Row> {
    let value = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    lines.iter().map(|line| line.split('|').map(value).collect()).collect()
}

impl Recorder {
    /// Makes each later query that contains `part` return these rows.
    fn answer(&self, part: &str, lines: &[&str]) {
        self.results.borrow_mut().push((part.to_owned(), rows(lines)));
    }

    fn section(&self, title: &str) {
        writeln!(self.log.borrow_mut(), "\n-- {title}").unwrap();
    }

    fn record(&self, sql: &str, parameters: &[&[Value]]) {
        let mut log = self.log.borrow_mut();
        for row in parameters.iter().filter(|row| !row.is_empty()) {
            writeln!(log, "-- {row:?}").unwrap();
        }
        // The hash in the name depends on the version of Rust.
        let mut parts = sql.split("BERTH_STAGING_");
        log.push_str(parts.next().unwrap());
        parts.for_each(|part| write!(log, "BERTH_STAGING_0{}", &part[16..]).unwrap());
        log.push_str(";\n");
    }
}

impl Session for Recorder {
    fn execute(&self, sql: &str) -> Result<()> {
        self.modify(sql, &[]).map(drop)
    }

    fn modify(&self, sql: &str, rows: &[&[Value]]) -> Result<u64> {
        self.record(sql, rows);

        // From now on, the catalogs of SQL Server and Oracle know the table: its name, its ID, and `1` for
        // "not a view".
        if sql.starts_with("CREATE TABLE \"") {
            self.answer("IN ('U', 'V')", &["orders|7|1"]);
            self.answer("all_objects", &["ORDERS|7|1"]);
        }
        Ok(if sql.starts_with("UPDATE") { 1 } else { 2 })
    }

    fn query(&self, sql: &str, parameters: &[Value], emit: &mut Emit<'_>) -> Result<()> {
        // A catalog query appears once, and not among the statements that depend on it.
        let is_catalog = sql.contains("sys.objects") || sql.contains(" all_");
        if !is_catalog {
            self.record(sql, &[parameters]);
        }
        let results = self.results.borrow();
        let result = results.iter().rev().find(|(part, _)| sql.contains(part));
        result.into_iter().flat_map(|(_, rows)| rows.clone()).try_for_each(emit)
    }

    fn describe(&self, sql: &str) -> Result<Vec<Row>> {
        self.record(sql, &[]);
        Ok(rows(&["n|date"]))
    }

    fn run(&self, sql: &str, parameters: &[Value]) -> Result<Executed> {
        self.modify(sql, &[parameters]).map(|_| Executed::default())
    }

    fn begin(&self) -> Result<()> {
        self.log.borrow_mut().push_str("-- begin\n");
        Ok(())
    }

    fn commit(&self) -> Result<()> {
        self.log.borrow_mut().push_str("-- commit\n");
        Ok(())
    }

    fn roll_back(&self) -> Result<()> {
        Ok(())
    }
}

/// Loads three rows. Neither database can store the infinite timestamp of the last one, so two are committed.
fn load(table: &dyn Connector, mode: Mode, checkpoints: Option<CheckpointUpdate>) {
    let columns = vec![
        Column { key: Some(0), ..Column::new("id", Type::Int32) },
        Column::new("Doc", Type::Json),
        Column::new("at", Type::TimestampTz { digits: 3 }),
    ];
    let mut load = table.write(table.map(columns, &BTreeMap::new()).unwrap(), mode).unwrap();
    let rejected = load.add(&rows(&["1||", "2||", "3|{}|infinity"])).unwrap();
    assert_eq!(rejected.iter().map(|rejection| rejection.index).collect::<Vec<_>>(), [2]);
    if mode == Mode::Merge {
        load.delete(&rows(&["4"])).unwrap();
    }
    load.commit(&Commit { rows: 2, checkpoints }).unwrap();
}

/// Returns the statements of each request. `existing` is the catalog's description of the columns `id` and `at`.
///
/// Its fields are the name, type, collation, `1` for `NOT NULL`, `identity`, and the position in the primary
/// key.
fn statements<D: Dialect>(existing: &[&str]) -> String {
    let recorder = Recorder::default();
    let catalog = D::CATALOG;
    recorder.section("The catalog.");
    for sql in [
        catalog.default_schema,
        catalog.table,
        catalog.columns,
        catalog.cascades,
        catalog.omissions,
        catalog.definitions,
    ] {
        recorder.record(sql, &[]);
    }
    let hello = Hello { table: "sales.orders".to_owned(), ..Hello::default() };
    let table = super::open::<D>(recorder.clone(), &hello);
    recorder.answer(D::COUNT, &["2"]);
    recorder.answer("ORDER BY s.", &["0|1||", "1|2||"]);
    for key in ["\"id\" FROM #", "\"ID\" FROM BERTH"] {
        recorder.answer(&format!("\", {key}"), &["0|4"]);
    }

    // The two boundaries between the three splits that are read below.
    recorder.answer("ROW_NUMBER", &["10", "20"]);

    recorder.section("Append to a new table, with checkpoints.");
    let next = [("watermark".to_owned(), "5".to_owned())].into();
    load(&*table, Mode::Append, Some(CheckpointUpdate { next, ..CheckpointUpdate::default() }));
    recorder.answer(catalog.columns, existing);
    recorder.section("Merge into a table that has an identity column and lacks another column.");
    load(&*table, Mode::Merge, None);
    recorder.section("Replace.");
    load(&*table, Mode::Replace, None);

    recorder.section("Read the newer rows of each split.");
    let columns = table.describe(None).unwrap().unwrap();
    for split in table.plan(3).unwrap() {
        let since = Some(Since { column: "at".to_owned(), value: "2026-01-31 02:00:00+00".to_owned() });
        let selection = Selection { columns: columns.clone(), since, split: Some(split), mapped: false };
        table.read(&selection, &mut |_| Ok(())).unwrap();
    }
    recorder.section("Run a statement in a transaction.");
    recorder.answer(catalog.default_schema, &["main"]);
    recorder.answer(catalog.table, &[]);
    assert_eq!(table.begin("run/task").unwrap(), None);
    let text = ["DELETE FROM t WHERE a = ", " AND b = 'it''s'"].map(String::from).into();
    table.execute(&Statement { text, values: vec!["1".to_owned()] }).unwrap();
    table.end("run/task", "rows=2").unwrap();
    recorder.section("Count a query.");
    let query = Some("SELECT n FROM other -- comment\n;".to_owned());
    super::open::<D>(recorder.clone(), &Hello { query, ..hello }).count().unwrap();
    recorder.log.take().trim_start().to_owned()
}

#[test]
fn sql_server_matches_its_golden_files() {
    check_golden("mssql-types.sql", &type_mappings::<SqlServer>(MSSQL_TYPES));
    check_golden("mssql.sql", &statements::<SqlServer>(&["id|int||1|identity|1", "at|datetimeoffset(3)"]));
}

#[test]
fn oracle_matches_its_golden_files() {
    check_golden("oracle-types.sql", &type_mappings::<Oracle>(ORACLE_TYPES));
    let existing = ["ID|NUMBER(9,0)||1|identity|1", "AT|TIMESTAMP(3) WITH TIME ZONE"];
    check_golden("oracle.sql", &statements::<Oracle>(&existing));
}

/// Each text is the SQL that precedes a placeholder.
#[test]
fn placeholders_in_quotes_or_comments_are_found() {
    for sql in ["a = '", "a = 'it''s ", "[a", "-- a", "/* ' */ /* ", "'--' \""] {
        assert!(SqlServer::ends_in_quotes(sql), "{sql}");
    }
    for sql in ["", "a = 'it''s' AND b = ", "-- it's\n", "[it's] /* \" */ - "] {
        assert!(!SqlServer::ends_in_quotes(sql), "{sql}");
    }
}

#[test]
fn table_names_are_parsed_or_rejected() {
    let database =
        super::Database::<Oracle> { session: Rc::new(Recorder::default()), dialect: Default::default() };
    for (text, sql) in [("a.b", r#""A"."B""#), (r#""a.b".[c"d]"#, r#""a.b"."c""d""#)] {
        assert_eq!(database.resolve(text).unwrap().to_string(), sql);
    }
    for text in ["", "a.", ".b", "a.b.c", "a/b", "\"a", "[a]b"] {
        assert!(database.resolve(text).unwrap_err().message.contains("SCHEMA.TABLE"), "{text}");
    }
}
