//! The files that common programs write load without options, and JSON columns keep their values.
//!
//! `servers.copy("FROM -> TO", options, code, text)` runs a transfer, and checks its exit code and that
//! stderr contains `text`. The connections `a` and `b` are PostgreSQL databases, and `shop` is MariaDB or
//! MySQL. `servers.expect(connection, query, rows)` checks a result, with `;` between rows and `|` between
//! values. `exact true` fails a transfer that would skip or alter anything.

use anyhow::Result;

use super::{Case, Servers, run_cases};
use crate::support::exit;

/// The scheme and the connection of each destination.
const DATABASES: [(&str, &str); 2] = [("pg", "b"), ("mysql", "shop")];

pub(super) const CASES: &[Case] = &[
    unusable_names_are_replaced_alike_in_every_run,
    numbers_in_any_notation_are_numbers,
    column_in_another_case_keeps_its_type,
    unused_json_column_does_not_get_its_default,
    changes_to_documents_are_reported,
];

#[test]
fn everyday_files_need_no_options() -> Result<()> {
    run_cases(CASES)
}

fn unusable_names_are_replaced_alike_in_every_run(servers: &Servers) -> Result<()> {
    // The names are empty, repeated, too long and alike up to the last letter, reserved by PostgreSQL, or
    // different only in case. The second file swaps two pairs, whose values must reach the same columns.
    let long = "q".repeat(69);
    servers.write("first.csv", &format!(",score,score,{long}a,{long}b,xmin,N,n\n1,2,3,4,5,6,7,8\n"))?;
    servers.write("second.csv", &format!(",score,score,{long}b,{long}a,xmin,n,N\n2,2,3,5,\"\",6,8,7\n"))?;

    for (scheme, connection) in DATABASES {
        for file in ["first.csv", "second.csv"] {
            let route = format!("{file} -> {scheme}://{connection}/survey");
            servers.copy(&route, "rows append; verify read_back", exit::OK, "is named `score_2`")?;
        }
        servers.expect(
            connection,
            "SELECT * FROM survey ORDER BY column1",
            "1|2|3|4|5|6|7|8;2|2|3|NULL|5|6|7|8",
        )?;
    }
    Ok(())
}

fn numbers_in_any_notation_are_numbers(servers: &Servers) -> Result<()> {
    servers.write(
        "numbers.csv",
        "a,b,c,d,e,f\n9,9,\"9\", 9,9,9\n10,10,\"10\",+10.,1.0E1,10\n.5,10.0,\"\",-0.0,1e-300,NA\n",
    )?;

    for (scheme, connection) in DATABASES {
        let route = format!("numbers.csv -> {scheme}://{connection}/numbers");
        servers
            .copy(&route, "verify read_back", exit::OK, "column `f` becomes text")?
            .expect_output("altered", 1)?;

        // As numbers, `a` to `e` each have the maximum 10; as text, 9 would sort last. The empty `c` is NULL,
        // and `NA` makes `f` text.
        let query = "SELECT round(max(a) + max(b) + max(c) + max(d) + max(e)), count(c), max(f) FROM numbers";
        servers.expect(connection, query, "50|2|NA")?;
    }
    Ok(())
}

fn column_in_another_case_keeps_its_type(servers: &Servers) -> Result<()> {
    servers.sql("shop", "CREATE TABLE spelled (Code json, Other json, Land text)")?;
    servers.write("land=NL/a.ndjson", r#"{"code":"123","old":"true"}"#)?;

    servers.copy("land=NL/a.ndjson -> mysql://shop/spelled", "rename old=other; exact true", exit::OK, "")?;
    servers.expect("shop", "SELECT * FROM spelled", r#""123"|"true"|NL"#)
}

/// Rows 1 and 2 have SQL's NULL, and row 3 has JSON's `null`. An export and a load must keep them apart, and
/// give neither the column's default.
fn unused_json_column_does_not_get_its_default(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "CREATE TABLE docs (id int, doc jsonb); INSERT INTO docs VALUES (1, NULL), (2, NULL), (3, 'null')",
    )?;
    servers.sql("b", "CREATE TABLE docs (id int, doc jsonb DEFAULT '{}', own jsonb DEFAULT '[]')")?;
    let export = |file: &str, ids: &str, code: i32| {
        let options = format!("query SELECT * FROM docs WHERE id IN ({ids}); exact true; verify read_back");
        servers.copy(&format!("pg://a -> docs/{file}"), &options, code, "")
    };

    export("unused.ndjson", "1, 2", exit::OK)?;
    servers.copy("docs/ -> pg://b/docs", "exact true", exit::OK, "`doc` becomes NULL")?;
    servers.expect("b", "TABLE docs ORDER BY id", "1|NULL|[];2|NULL|[]")?;

    servers.sql("b", "CREATE TABLE required_docs (id int, doc jsonb NOT NULL DEFAULT '{}')")?;
    servers.copy("docs/ -> pg://b/required_docs", "exact true", exit::REJECTED, "in a NOT NULL column")?;

    export("mixed.json", "2, 3", exit::OK)?;
    servers.copy("docs/ -> pg://b/docs", "exact true", exit::OK, "`doc` becomes JSON's null")?;
    servers.expect("b", "SELECT doc FROM docs ORDER BY id", "NULL;NULL;NULL;null")?;

    export("ambiguous.ndjson", "3", exit::REJECTED)?
        .expect(exit::REJECTED, "cannot be told from NULL")
        .map(drop)
}

fn changes_to_documents_are_reported(servers: &Servers) -> Result<()> {
    let copy = |document: &str, option: &str, code: i32, text: &str| {
        let options = format!("query SELECT '{document}'::json AS doc; {option}");
        servers.copy("pg://a -> mysql://shop/amounts", &options, code, text)
    };
    let long = r#"{"amount": 12345678901234567.89}"#;
    let repeated = r#"{"a": 1, "a": 2}"#;

    copy("[19.90, 1e3, 18446744073709551615]", "exact true; verify read_back", exit::OK, "")?;

    // MariaDB stores JSON as text. MySQL parses it, which drops repeated members and rounds long numbers.
    if !servers.is_mysql() {
        copy(repeated, "exact true", exit::OK, "")?;
        copy(long, "exact true", exit::OK, "")?;
        return servers.expect("shop", "SELECT doc FROM amounts", long);
    }

    copy(repeated, "", exit::REJECTED, "several members with the same name")?;
    copy(long, "", exit::REJECTED, "cast: {doc: round}")?;
    copy(long, "cast doc=round; exact true", exit::REJECTED, "altered column `doc`")?;
    servers.expect("shop", "SELECT json_length(doc) FROM amounts", "3")?;
    copy(long, "cast doc=round; verify read_back", exit::OK, "altered column `doc`").map(drop)
}
