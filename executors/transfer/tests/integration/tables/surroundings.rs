//! A load respects what surrounds its rows: other tables, collations, defaults and the source's own count.
//!
//! The connection `narrow` is an account of MariaDB or MySQL that has rights on single tables only.

use anyhow::{Result, ensure};

use super::{Case, Servers, run_cases, settings};
use crate::support::exit;

pub(super) const CASES: &[Case] = &[
    replace_keeps_the_rows_of_a_hidden_table,
    hidden_foreign_keys_still_apply,
    replace_keeps_the_references_to_every_unique_key,
    replace_never_cascades_from_a_shared_value,
    bad_row_never_costs_a_hidden_table_its_rows,
    merge_names_the_privilege_that_it_lacks,
    child_tables_never_show_a_row_twice,
    created_columns_keep_their_collations,
    mysql_collation_is_kept_or_reported,
    short_read_is_not_committed,
    // This changes the servers, so it comes last.
    defaults_and_triggers_see_the_local_zone,
];

#[test]
fn load_respects_its_surroundings() -> Result<()> {
    run_cases(CASES)
}

fn grant(servers: &Servers, privileges: &str, table: &str) -> Result<()> {
    let endpoint = format!("127.0.0.1:{}/shop", servers.0.mariadb.port);
    servers.write(
        "order/narrow.connection",
        &format!("kind=mysql\nendpoint={endpoint}\naccount=narrow\n\nsecret\n"),
    )?;
    let user = "CREATE USER IF NOT EXISTS narrow IDENTIFIED BY 'secret'";
    servers.sql("shop", &format!("{user}; GRANT {privileges} ON {table} TO narrow")).map(drop)
}

fn replace_keeps_the_rows_of_a_hidden_table(servers: &Servers) -> Result<()> {
    servers.sql(
        "shop",
        "CREATE DATABASE crm; CREATE DATABASE sales; \
         CREATE TABLE crm.customers (id int PRIMARY KEY, mail varchar(20) UNIQUE, note text); \
         CREATE TABLE sales.orders (customer int, FOREIGN KEY (customer) REFERENCES crm.customers (id) ON DELETE CASCADE)",
    )?;
    // Customer 3 is gone, 4 takes over its address, and the other two swap theirs.
    servers.sql(
        "a",
        "CREATE TABLE customers (id int PRIMARY KEY, mail text); \
         INSERT INTO customers VALUES (1, 'b'), (2, 'a'), (4, 'c'); \
         INSERT INTO customers SELECT n, n FROM generate_series(10, 1200) n",
    )?;

    for (privileges, on, options) in [
        ("SELECT, INSERT, UPDATE, DELETE", "crm.customers", "verify read_back"),
        ("ALL", "crm.*", "splits 3"),
    ] {
        servers.sql(
            "shop",
            "DELETE FROM crm.customers; \
             INSERT INTO crm.customers VALUES (1, 'a', 'old'), (2, 'b', 'old'), (3, 'c', 'old'), (1200, '1200', 'old'); \
             INSERT INTO sales.orders VALUES (1), (2), (3), (1200)",
        )?;
        grant(servers, "SELECT", "shop.*")?;
        grant(servers, privileges, on)?;

        servers.copy("pg://a/customers -> mysql://narrow/crm.customers", options, exit::OK, "1194 rows")?;
        servers.expect("shop", "SELECT customer FROM sales.orders ORDER BY 1", "1;2;1200")?;
        servers.expect(
            "shop",
            "SELECT * FROM crm.customers WHERE id < 10 ORDER BY id",
            "1|b|NULL;2|a|NULL;4|c|NULL",
        )?;
    }
    Ok(())
}

fn hidden_foreign_keys_still_apply(servers: &Servers) -> Result<()> {
    servers.sql(
        "shop",
        "CREATE DATABASE vault; CREATE TABLE parts (id int PRIMARY KEY, code varchar(9) UNIQUE); \
         CREATE TABLE vault.uses (id int, code varchar(9), FOREIGN KEY (id) REFERENCES shop.parts (id), \
             FOREIGN KEY (code) REFERENCES shop.parts (code) ON UPDATE CASCADE ON DELETE CASCADE); \
         INSERT INTO parts VALUES (1, 'a'); INSERT INTO vault.uses VALUES (1, 'a')",
    )?;
    grant(servers, "SELECT, INSERT, UPDATE, DELETE", "parts")?;

    let route = "pg://a -> mysql://narrow/parts";
    servers.copy(route, "query SELECT 1 AS id, 'b' AS code", exit::OK, "")?;
    servers.expect("shop", "SELECT * FROM vault.uses", "1|b")?;

    servers.sql("shop", "INSERT INTO vault.uses VALUES (1, NULL)")?;
    servers.copy(route, "query SELECT 2 AS id, 'c' AS code", exit::REJECTED, "foreign key")?;
    servers.expect("shop", "SELECT * FROM parts", "1|b")
}

fn replace_keeps_the_references_to_every_unique_key(servers: &Servers) -> Result<()> {
    servers.sql(
        "shop",
        "CREATE DATABASE stock; CREATE DATABASE depot; \
         CREATE TABLE stock.items (id int AUTO_INCREMENT PRIMARY KEY, code varchar(9) NOT NULL UNIQUE); \
         CREATE TABLE depot.by_id (id int, FOREIGN KEY (id) REFERENCES stock.items (id) \
             ON UPDATE CASCADE ON DELETE CASCADE); \
         CREATE TABLE depot.by_code (code varchar(9), FOREIGN KEY (code) REFERENCES stock.items (code) \
             ON UPDATE CASCADE ON DELETE CASCADE)",
    )?;
    grant(servers, "SELECT", "shop.*")?;
    grant(servers, "ALL", "stock.*")?;

    for (rows, by_id, by_code) in [
        // The table generates the IDs.
        ("SELECT * FROM (VALUES ('new'), ('b'), ('a')) v (code)", "1|a;2|b", "a;b"),
        // A row has a new ID.
        ("SELECT * FROM (VALUES (1, 'a'), (7, 'b')) v (id, code)", "1|a;7|b", "a;b"),
        // Two rows swap their codes, and another one gets a new code.
        ("SELECT * FROM (VALUES (1, 'b'), (2, 'a'), (3, 'z')) v (id, code)", "1|b;2|a;3|z", "a;b;z"),
    ] {
        servers.sql("a", &format!("DROP TABLE IF EXISTS items; CREATE TABLE items AS {rows}"))?;
        servers.sql("a", "ALTER TABLE items ADD PRIMARY KEY (code)")?;
        for options in ["verify read_back", "splits 2"] {
            servers.sql(
                "shop",
                "DELETE FROM stock.items; INSERT INTO stock.items VALUES (1, 'a'), (2, 'b'), (3, 'c'); \
                 INSERT INTO depot.by_id SELECT id FROM stock.items; \
                 INSERT INTO depot.by_code SELECT code FROM stock.items",
            )?;
            servers.copy("pg://a/items -> mysql://narrow/stock.items", options, exit::OK, "")?;

            let referenced = "SELECT id, code FROM depot.by_id LEFT JOIN stock.items USING (id) ORDER BY id";
            servers.expect("shop", referenced, by_id)?;
            servers.expect("shop", "SELECT code FROM depot.by_code ORDER BY code", by_code)?;
            let codes = servers.sql("a", "SELECT code FROM items ORDER BY code")?;
            servers.expect("shop", "SELECT code FROM stock.items ORDER BY code", &codes)?;
        }
    }
    Ok(())
}

fn replace_never_cascades_from_a_shared_value(servers: &Servers) -> Result<()> {
    // Only MariaDB reveals a cascade into a table that the account cannot see.
    if servers.is_mysql() {
        return Ok(());
    }

    servers.sql("shop", "CREATE DATABASE fleet; CREATE DATABASE garage")?;
    grant(servers, "SELECT", "shop.*")?;
    servers.write("both_cars.csv", "id,mail\n1,a\n1,b\n")?;
    servers.write("one_car.csv", "id,mail\n1,a\n")?;

    for (table, keys, action, same) in [
        ("keyless", "KEY (id)", "CASCADE", exit::REJECTED),
        ("nulling", "KEY (id)", "SET NULL", exit::REJECTED),
        ("keyed", "PRIMARY KEY (mail), KEY (id)", "CASCADE", exit::OK),
        ("paired", "PRIMARY KEY (id, mail)", "CASCADE", exit::OK),
    ] {
        let name = format!("fleet.{table}");
        servers.sql(
            "shop",
            &format!(
                "CREATE TABLE {name} (id int, mail varchar(50), {keys}); INSERT INTO {name} VALUES (1, 'x')"
            ),
        )?;
        grant(servers, "SELECT, INSERT, DELETE", &name)?;
        let route = |file: &str| format!("{file} -> mysql://narrow/{name}");
        // Nothing references the table yet.
        servers.copy(&route("both_cars.csv"), "", exit::OK, "2 rows")?;

        servers.sql(
            "shop",
            &format!(
                "CREATE TABLE garage.{table} (id int, FOREIGN KEY (id) REFERENCES {name} (id) ON DELETE {action}); \
                 INSERT INTO garage.{table} VALUES (1)"
            ),
        )?;
        servers.copy(&route("both_cars.csv"), "", same, "")?;
        servers.copy(&route("one_car.csv"), "", exit::REJECTED, "cannot see has a cascading foreign key")?;
        servers.expect("shop", &format!("SELECT id FROM garage.{table}"), "1")?;
        servers.expect("shop", &format!("SELECT mail FROM {name} ORDER BY mail"), "a;b")?;
    }
    Ok(())
}

fn bad_row_never_costs_a_hidden_table_its_rows(servers: &Servers) -> Result<()> {
    // Only MariaDB reveals a cascade into a table that the account cannot see.
    if servers.is_mysql() {
        return Ok(());
    }

    servers.sql(
        "shop",
        "CREATE DATABASE school; CREATE DATABASE exams; \
         CREATE TABLE school.pupils (id int PRIMARY KEY, age int CHECK (age > 0)); \
         INSERT INTO school.pupils VALUES (1, 7), (2, 8); \
         CREATE TABLE exams.marks (id int, FOREIGN KEY (id) REFERENCES school.pupils (id) ON DELETE CASCADE); \
         INSERT INTO exams.marks VALUES (1), (2)",
    )?;
    grant(servers, "SELECT", "shop.*")?;
    grant(servers, "SELECT, INSERT, DELETE", "school.pupils")?;

    // The first row is skipped when it is read, and the second when the server rejects it.
    let route = "pupils.csv -> mysql://narrow/school.pupils";
    for bad in ["2,old", "2,-1"] {
        servers.write("pupils.csv", &format!("id,age\n1,9\n{bad}\n"))?;
        servers.copy(route, "bad_rows 3", exit::REJECTED, "a row that `bad_rows` skips")?;
        servers.expect(
            "shop",
            "SELECT id, age FROM exams.marks JOIN school.pupils USING (id) ORDER BY id",
            "1|7;2|8",
        )?;
    }

    servers.sql("shop", "DROP TABLE exams.marks")?;
    servers.copy(route, "bad_rows 3", exit::OK, "1 skipped")?;
    servers.expect("shop", "SELECT * FROM school.pupils", "1|9")
}

fn merge_names_the_privilege_that_it_lacks(servers: &Servers) -> Result<()> {
    servers.sql("shop", "CREATE DATABASE farm; CREATE TABLE farm.hens (id int PRIMARY KEY, name text)")?;
    grant(servers, "SELECT", "shop.*")?;
    grant(servers, "ALL", "farm.hens")?;
    servers.write("hens.csv", "id,name\n1,Ada\n")?;

    let route = "hens.csv -> mysql://narrow/farm.hens";
    servers.copy(route, "rows merge", exit::ACCESS_DENIED, "grant CREATE TEMPORARY TABLES").map(drop)
}

fn child_tables_never_show_a_row_twice(servers: &Servers) -> Result<()> {
    servers.sql("a", "CREATE TABLE events (id int PRIMARY KEY); INSERT INTO events VALUES (1), (2)")?;
    servers.sql(
        "b",
        "CREATE TABLE events (id int PRIMARY KEY); CREATE TABLE old_events () INHERITS (events); \
         CREATE TABLE oldest_events () INHERITS (old_events); INSERT INTO oldest_events VALUES (2)",
    )?;
    let route = "pg://a/events -> pg://b/events";
    for options in ["", "splits 2", "rows merge", "rows merge; splits 2"] {
        servers.copy(route, options, exit::REJECTED, "child table oldest_events")?;
        servers.expect("b", "TABLE events", "2")?;
    }

    servers.sql("b", "UPDATE events SET id = 3")?;
    servers.copy(route, "rows merge; exact true", exit::OK, "")?;
    servers.sql("b", "TRUNCATE old_events")?;
    servers.copy(route, "exact true", exit::OK, "")?;
    servers.expect("b", "TABLE events ORDER BY id", "1;2")
}

fn created_columns_keep_their_collations(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        r#"CREATE SCHEMA club; SET search_path = club;
           CREATE COLLATION loose (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
           CREATE TABLE members (mail text COLLATE loose PRIMARY KEY, name varchar(9) COLLATE "sv-x-icu", at int);
           INSERT INTO members VALUES ('Ann@x.org', 'ä', 1), ('bob@x.org', 'z', 2), ('eve@x.org', 'A', 3)"#,
    )?;
    servers.sql("b", "CREATE TABLE widened (at int)")?;

    for (route, options, table) in [
        ("pg://a/club.* -> pg://b/club.*", "", "club.members"),
        ("pg://a/club.members -> pg://b/members", "rows merge; newer_by at", "members"),
        ("pg://a -> pg://b/selected", "query SELECT * FROM club.members", "selected"),
        ("pg://a/club.members -> pg://b/widened", "new_columns add", "widened"),
    ] {
        for _again in 0..2 {
            servers.copy(route, &format!("exact true; {options}"), exit::OK, "")?;
        }
        servers.expect("b", &format!("SELECT at FROM {table} WHERE mail = 'ann@x.org'"), "1")?;
        servers.expect("b", &format!("SELECT name FROM {table} ORDER BY name"), "A;z;ä")?;
    }

    // Another spelling of a key is the same row on both sides.
    servers.sql("a", "UPDATE club.members SET mail = 'ANN@x.org' WHERE at = 1")?;
    servers.copy("pg://a/club.members -> pg://b/members", "rows merge", exit::OK, "")?;
    servers.expect("b", "SELECT mail FROM members WHERE at = 1", "ANN@x.org")?;

    servers.sql("b", "CREATE DATABASE namesake")?;
    servers.sql("namesake", r#"CREATE COLLATION loose FROM "C""#)?;
    let endpoint = format!("127.0.0.1:{}/namesake", servers.0.postgres.port);
    servers
        .write("order/namesake.connection", &format!("kind=pg\nendpoint={endpoint}\naccount=postgres\n\n"))?;
    for to in ["pg://namesake/members", "mysql://shop/members"] {
        let route = format!("pg://a/club.members -> {to}");
        servers.copy(&route, "", exit::INVALID, "cannot keep the collation")?;
        servers.copy(&route, "types mail=varchar(50)", exit::OK, "3 rows")?;
    }
    Ok(())
}

fn mysql_collation_is_kept_or_reported(servers: &Servers) -> Result<()> {
    servers.sql(
        "shop",
        "CREATE DATABASE guild; \
         CREATE TABLE guild.fellows (id int PRIMARY KEY, mail varchar(20) COLLATE utf8mb4_unicode_ci); \
         INSERT INTO guild.fellows VALUES (1, 'Ann@x.org'); CREATE TABLE more_fellows (id int)",
    )?;
    for (route, options, table) in [
        ("mysql://shop/guild.* -> mysql://shop/guild_copy.*", "", "guild_copy.fellows"),
        ("mysql://shop/guild.fellows -> mysql://shop/fellows", "", "fellows"),
        ("mysql://shop -> mysql://shop/some_fellows", "query SELECT * FROM guild.fellows", "some_fellows"),
        ("mysql://shop/guild.fellows -> mysql://shop/more_fellows", "new_columns add", "more_fellows"),
    ] {
        servers.copy(route, options, exit::OK, "")?;
        servers.expect("shop", &format!("SELECT id FROM {table} WHERE mail = 'ann@x.org'"), "1")?;
    }

    for route in ["mysql://shop/guild.* -> pg://b/guild.*", "mysql://shop/guild.fellows -> pg://b/fellows"] {
        let created = servers.copy(route, "exact true", exit::OK, "")?;
        ensure!(created.output("warnings").contains("`mail` (utf8mb4_unicode_ci)"), "{created:?}");
        let again = servers.copy(route, "exact true", exit::OK, "")?;
        ensure!(!again.output("warnings").contains("collation"), "{again:?}");
    }
    Ok(())
}

/// The view has three rows when it is counted, and two when it is read.
fn short_read_is_not_committed(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "CREATE VIEW fickle AS SELECT n FROM generate_series(1, 3) n WHERE n < 3 OR current_query() NOT LIKE 'COPY%'",
    )?;
    servers.sql("b", "CREATE TABLE fickle AS SELECT 9 AS n")?;
    for (to, options) in [("pg://b/fickle", ""), ("pg://b/fickle", "splits 2"), ("fickle.csv", "")] {
        servers.copy(
            &format!("pg://a/fickle -> {to}"),
            options,
            exit::REJECTED,
            "2 rows were read, but it counts 3",
        )?;
    }
    ensure!(servers.read("fickle.csv").is_err());
    servers.expect("b", "TABLE fickle", "9")
}

fn defaults_and_triggers_see_the_local_zone(servers: &Servers) -> Result<()> {
    settings::leave_utc(servers)?;
    // The first is the evening before in New York, and the others are both 01:30 there.
    servers.sql(
        "a",
        "CREATE TABLE visits (id int PRIMARY KEY, at timestamptz); \
         INSERT INTO visits VALUES (1, '2025-11-02 02:00'), (2, '2025-11-02 05:30'), (3, '2025-11-02 06:30')",
    )?;
    servers.sql(
        "shop",
        "CREATE TABLE visits (id int PRIMARY KEY, at timestamp(6) NULL, day int, \
             loaded datetime DEFAULT now(), instant timestamp DEFAULT now()); \
         CREATE TRIGGER dated BEFORE INSERT ON visits FOR EACH ROW SET NEW.day = day(NEW.at)",
    )?;

    for options in ["rows replace", "rows append", "rows merge", "splits 2"] {
        servers.sql("shop", "DELETE FROM visits")?;
        servers.copy(
            "pg://a/visits -> mysql://shop/visits",
            &format!("{options}; exact true"),
            exit::OK,
            "3 rows",
        )?;
        servers.expect(
            "shop",
            "SELECT time(at), day, timestampdiff(HOUR, loaded, instant) FROM visits ORDER BY id",
            "02:00:00.000000|1|5;05:30:00.000000|2|5;06:30:00.000000|2|5",
        )?;
    }

    grant(servers, "SELECT, INSERT, DELETE", "visits")?;
    servers.copy(
        "pg://a/visits -> mysql://narrow/visits",
        "",
        exit::ACCESS_DENIED,
        "grant CREATE TEMPORARY TABLES",
    )?;
    servers.sql("shop", "CREATE TABLE plain_visits (id int, at timestamp NULL)")?;
    grant(servers, "SELECT, INSERT, DELETE", "plain_visits")?;
    servers
        .copy("pg://a/visits -> mysql://narrow/plain_visits", "verify read_back", exit::OK, "3 rows")
        .map(drop)
}
