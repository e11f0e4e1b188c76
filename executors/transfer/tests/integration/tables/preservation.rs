//! A conversion that does not preserve a value is rejected, and ordinary ones need no `cast`.
//!
//! `servers.copy("FROM -> TO", options, code, text)` runs a transfer, and checks its exit code and that
//! stderr contains `text`. The connections `a` and `b` are PostgreSQL databases, and `shop` is MariaDB or
//! MySQL. `servers.expect(connection, query, rows)` checks a result, with `;` between rows and `|` between
//! values. `exact true` fails a transfer that would skip or alter anything.

use anyhow::{Result, ensure};

use super::{Case, Servers, run_cases};
use crate::support::exit;

/// The scheme and the connection of each destination.
const DATABASES: [(&str, &str); 2] = [("pg", "b"), ("mysql", "shop")];

pub(super) const CASES: &[Case] = &[
    leading_zeros_need_a_cast,
    verification_compares_with_the_source_value,
    ordinary_numbers_need_no_cast,
    codes_that_are_equal_as_numbers_stay_text,
    characters_in_the_character_set_are_kept,
    large_float_becomes_its_exact_integer,
    integer_must_fit_a_float_exactly,
    query_keeps_its_order,
];

#[test]
fn values_are_preserved_or_rejected() -> Result<()> {
    // MySQL checks the literal with which this case stores an invalid byte.
    let only_mariadb: &[Case] = &[bytes_outside_the_character_set_are_rejected];
    run_cases(&[CASES, only_mariadb].concat())
}

fn leading_zeros_need_a_cast(servers: &Servers) -> Result<()> {
    servers.write("first.csv", "zip\n90210\n")?;
    servers.write("quoted.csv", "zip\n\"02134\"\n")?;
    servers.write("unquoted.csv", "zip\n02134\n")?;
    servers.write("string.ndjson", "{\"zip\":\"02134\"}\n")?;
    for (scheme, connection) in DATABASES {
        let route = |file: &str| format!("{file} -> {scheme}://{connection}/zips");

        // This load creates `zip` as an integer column.
        servers.copy(&route("first.csv"), "", exit::OK, "")?;
        for file in ["quoted.csv", "unquoted.csv", "string.ndjson"] {
            servers.copy(&route(file), "rows append", exit::REJECTED, "leading zeros")?;
        }
        servers
            .copy(&route("quoted.csv"), "rows append; cast zip=round", exit::OK, "")?
            .expect_output("altered", 1)?;
        servers.expect(connection, "SELECT zip FROM zips ORDER BY zip", "2134;90210")?;
    }
    Ok(())
}

fn verification_compares_with_the_source_value(servers: &Servers) -> Result<()> {
    servers.write("damaged.csv", "zip\n02134\n")?;
    servers.sql("b", "CREATE TABLE damaged AS SELECT 2134 AS zip")?;
    servers.copy("damaged.csv -> pg://b/damaged", "only verify", exit::REJECTED, "")?;

    // This is how 2^60 is printed as a double. Its exact value ends in 6976.
    servers.sql("b", "CREATE TABLE rounded AS SELECT 1152921504606847000 AS n")?;
    servers
        .copy("pg://a -> pg://b/rounded", "query SELECT 2::float8 ^ 60 AS n; only verify", exit::REJECTED, "")
        .map(drop)
}

fn ordinary_numbers_need_no_cast(servers: &Servers) -> Result<()> {
    servers.write("prices.csv", "id,price,ratio\n0,1.50,1.50\n1,\"0.5\",0.1\n2,-3,1e-3\n")?;
    for (scheme, connection) in DATABASES {
        servers
            .sql(connection, "CREATE TABLE prices (id int, price numeric(8,2), ratio double precision)")?;
        servers.copy(
            &format!("prices.csv -> {scheme}://{connection}/prices"),
            "exact true; verify read_back",
            exit::OK,
            "",
        )?;
        servers.expect(
            connection,
            "SELECT * FROM prices ORDER BY id",
            "0|1.50|1.5;1|0.50|0.1;2|-3.00|0.001",
        )?;
    }
    Ok(())
}

fn codes_that_are_equal_as_numbers_stay_text(servers: &Servers) -> Result<()> {
    // As numbers, 250.1 and 250.10 would become equal, and so would 3 and 3.0. No two prices would.
    servers.write(
        "codes.csv",
        "id,code,edition,price\n1,\"250.1\",\"3\",1.50\n2,\"250.10\",4,2.5\n3,\"3\",\"3.0\",3\n",
    )?;
    let numeric_columns = "SELECT column_name FROM information_schema.columns \
                           WHERE table_name = 'codes' AND data_type IN ('numeric', 'decimal')";
    for (scheme, connection) in DATABASES {
        servers.copy(&format!("codes.csv -> {scheme}://{connection}/codes"), "exact true", exit::OK, "")?;
        servers.expect(
            connection,
            "SELECT code, edition FROM codes ORDER BY id",
            "250.1|3;250.10|4;3|3.0",
        )?;
        servers.expect(connection, numeric_columns, "price")?;
    }
    Ok(())
}

fn bytes_outside_the_character_set_are_rejected(servers: &Servers) -> Result<()> {
    // The bytes are `Café` in Latin-1, and E9 is not ASCII.
    servers.sql(
        "shop",
        "CREATE TABLE cafes (name varchar(9) CHARSET ascii); INSERT INTO cafes VALUES (_ascii x'436166E9')",
    )?;
    servers.expect("shop", "SELECT hex(name) FROM cafes", "436166E9")?;
    for destination in ["pg://b/cafes", "mysql://shop/cafes_copy", "cafes.csv"] {
        servers.copy(&format!("mysql://shop/cafes -> {destination}"), "", exit::REJECTED, "")?;
    }
    Ok(())
}

/// Neither a real question mark nor the same byte in Latin-1 is an error.
fn characters_in_the_character_set_are_kept(servers: &Servers) -> Result<()> {
    servers.sql(
        "shop",
        "CREATE TABLE menus (question varchar(9) CHARSET ascii, answer varchar(9) CHARSET latin1); \
         INSERT INTO menus VALUES ('Caf?', _latin1 x'436166E9')",
    )?;
    servers.copy("mysql://shop/menus -> pg://b/menus", "", exit::OK, "")?;
    servers.expect("b", "TABLE menus", "Caf?|Café")
}

fn large_float_becomes_its_exact_integer(servers: &Servers) -> Result<()> {
    servers
        .sql("a", "CREATE TABLE powers AS SELECT 2::float8 ^ 60 AS wide, (-(2 ^ 40))::float4 AS narrow")?;
    for (scheme, connection) in DATABASES {
        servers.sql(connection, "CREATE TABLE powers (wide bigint, narrow bigint)")?;
        servers.copy(
            &format!("pg://a/powers -> {scheme}://{connection}/powers"),
            "exact true; verify read_back",
            exit::OK,
            "",
        )?;
        servers.expect(connection, "SELECT * FROM powers", "1152921504606846976|-1099511627776")?;
    }
    Ok(())
}

fn integer_must_fit_a_float_exactly(servers: &Servers) -> Result<()> {
    for (scheme, connection) in DATABASES {
        servers.sql(connection, "CREATE TABLE floats (n double precision)")?;
        let route = format!("pg://a -> {scheme}://{connection}/floats");

        // A double holds only the last of these, which is 2^60. The first is how that double is printed, and
        // the second is 2^53 + 1.
        for (integer, code) in [
            ("1152921504606847000", exit::REJECTED),
            ("9007199254740993", exit::REJECTED),
            ("1152921504606846976", exit::OK),
        ] {
            servers.copy(
                &route,
                &format!("query SELECT {integer}::bigint AS n; verify read_back"),
                code,
                "",
            )?;
        }
        servers.expect(connection, "SELECT n - power(2, 60) FROM floats", "0")?;
    }
    Ok(())
}

fn query_keeps_its_order(servers: &Servers) -> Result<()> {
    for (scheme, connection) in DATABASES {
        servers.sql(
            connection,
            "CREATE TABLE ranks (id int PRIMARY KEY); INSERT INTO ranks VALUES (1), (2), (3)",
        )?;
        for (query, expected) in [
            ("select id from ranks order by id desc", "id 3 2 1"),
            ("SELECT id FROM ranks ORDER BY id DESC LIMIT 2", "id 3 2"),
            ("SELECT id FROM ranks UNION SELECT 4 ORDER BY id DESC", "id 4 3 2 1"),
            ("WITH r AS (SELECT id FROM ranks) SELECT id FROM r ORDER BY id % 2, id DESC", "id 2 3 1"),
        ] {
            servers.copy(
                &format!("{scheme}://{connection} -> ranks.csv"),
                &format!("query {query}"),
                exit::OK,
                "",
            )?;
            let exported = servers.read("ranks.csv")?;
            ensure!(exported.lines().eq(expected.split(' ')), "{scheme}: {query}: {exported}");
        }
    }
    Ok(())
}
