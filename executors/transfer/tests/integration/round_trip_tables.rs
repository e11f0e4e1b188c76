//! A property test: random tables go from PostgreSQL through every pair of table stores and file formats and
//! back, and `psql` finds them equal.
//!
//! Values that every store can hold must arrive. A value that only some can hold may instead fail the transfer
//! with a clear error. `BERTH_TEST_SIZE=long` runs more seeds, and `BERTH_TEST_SEED` replays one.

use anyhow::{Context as _, Result, ensure};

use crate::support::{Run, exit};
use crate::table_stores::TableStores;
use values::{Rng, Table};

mod values;

const DIALECT: &str =
    "csv.delimiter ;\ncsv.quote '\ncsv.escape \\\\\ncsv.null \\\\N\ncsv.encoding utf-16le\n";
const STOPS: [Stop; 7] = [
    Stop::Postgres,
    Stop::MariaDb,
    Stop::Azure,
    Stop::File { extension: "csv", options: "" },
    Stop::File { extension: "csv.gz", options: DIALECT },
    Stop::File { extension: "ndjson", options: "" },
    Stop::File { extension: "json.zst", options: "" },
];

/// A place that the rows pass through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stop {
    Postgres,
    MariaDb,
    Azure,
    File { extension: &'static str, options: &'static str },
}

impl Stop {
    fn is_file(self) -> bool {
        matches!(self, Stop::File { .. })
    }

    fn is_json(self) -> bool {
        matches!(self, Stop::File { extension, .. } if extension.contains("json"))
    }

    fn label(self) -> String {
        self.location("t")
    }

    fn location(self, name: &str) -> String {
        match self {
            Stop::Postgres => format!("pg://crm/{name}"),
            Stop::MariaDb => format!("mysql://shop/{name}"),
            Stop::Azure => format!("aztable://lake/{name}"),
            Stop::File { extension, .. } => format!("{name}.{extension}"),
        }
    }

    fn options(self) -> &'static str {
        if let Stop::File { options, .. } = self { options } else { "" }
    }
}

#[test]
fn tables_come_back_equal_or_fail_clearly() -> Result<()> {
    let Some(stores) = TableStores::start()? else { return Ok(()) };
    let seeds = match (std::env::var("BERTH_TEST_SEED"), std::env::var("BERTH_TEST_SIZE").as_deref()) {
        (Ok(seed), _) => vec![seed.parse()?],
        (_, Ok("long")) => (0..50).collect(),
        _ => vec![0],
    };
    let pairs = STOPS.iter().flat_map(|first| STOPS.map(|second| [*first, second]));
    let routes: Vec<[Stop; 2]> = pairs.filter(|route| !route.iter().all(|stop| stop.is_file())).collect();
    let mut failures = Vec::new();
    for seed in seeds {
        let mut rng = Rng::new(seed);
        for (index, route) in routes.iter().enumerate() {
            for (letter, table) in [('p', Table::portable(&mut rng)), ('x', Table::extreme(&mut rng))] {
                let trip =
                    Trip { stores: &stores, name: format!("s{seed}{letter}{index}"), route: *route, table };
                failures.extend(
                    trip.check()
                        .err()
                        .map(|error| format!("seed {seed}, {:?}: {error:#}", route.map(Stop::label))),
                );
            }
        }
    }
    ensure!(failures.is_empty(), "{} trips failed:\n{}", failures.len(), failures.join("\n"));
    Ok(())
}

/// One table on one route.
struct Trip<'a> {
    stores: &'a TableStores,
    /// The name of the source table, and the start of all other names.
    name: String,
    route: [Stop; 2],
    table: Table,
}

impl Trip<'_> {
    fn check(mut self) -> Result<()> {
        if self.route.contains(&Stop::Azure) && self.route.iter().any(|stop| stop.is_json()) {
            // Azure Table Storage holds a document as a string, and in a JSON file a string is a document.
            self.table.remove(|sql_type| matches!(sql_type, "json" | "jsonb"));
        }
        if let [first @ (Stop::Azure | Stop::File { .. }), Stop::MariaDb] = self.route
            && !first.is_json()
        {
            // MariaDB holds an array as JSON, which `{1,2}` is not.
            self.table.remove(|sql_type| sql_type.ends_with("[]"));
        }

        let name = &self.name;
        self.stores.psql(&format!("{}; CREATE TABLE {name}back (LIKE {name})", self.table.create(name)))?;

        // Copy the table through both stops of the route, and back into PostgreSQL.
        let [first, second] = self.route;
        let mut from = Stop::Postgres;
        let mut from_name = name.clone();
        for (to, suffix) in [(first, "first"), (second, "second"), (Stop::Postgres, "back")] {
            let to_name = format!("{name}{suffix}");
            if suffix == "second" && from != Stop::Postgres {
                self.create_empty(to, &to_name)?;
            }

            let drop = if from == Stop::Azure { "drop Timestamp\n" } else { "" };
            let options = [from.options(), to.options(), drop].concat();
            let run = self.stores.copy(&from.location(&from_name), &to.location(&to_name), &options)?;
            if run.code != exit::OK {
                return self
                    .check_failure(&run)
                    .with_context(|| format!("{} to {}", from.label(), to.label()));
            }
            (from, from_name) = (to, to_name);
        }

        let differences = self.stores.psql(&self.table.differences(name, &from_name))?;
        ensure!(differences.is_empty(), "values changed (column, sent, received):\n{differences}");
        Ok(())
    }

    /// Gives a database the source's types, which files and Azure Table Storage do not carry.
    fn create_empty(&self, stop: Stop, name: &str) -> Result<()> {
        if matches!(stop, Stop::Postgres | Stop::MariaDb) {
            let empty = Stop::Postgres.location(&format!("{}back", self.name));
            self.stores.copy(&empty, &stop.location(name), "allow_empty true\n")?.expect(exit::OK, "")?;
        }
        Ok(())
    }

    /// Accepts a failure only for an extreme value on a route through MariaDB or Azure, and only if the error
    /// names the column.
    fn check_failure(&self, run: &Run) -> Result<()> {
        let holds_everything = self.route.iter().all(|stop| *stop == Stop::Postgres || stop.is_file());
        ensure!(self.table.is_extreme && !holds_everything, "exit code {}: {}", run.code, run.stderr);
        let is_clear = run.code == exit::REJECTED && self.table.names().any(|name| run.stderr.contains(name));
        ensure!(is_clear, "exit code {} without the name of a column: {}", run.code, run.stderr);
        Ok(())
    }
}
