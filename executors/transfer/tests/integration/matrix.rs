//! The conformance matrix: every source of rows with every destination and mode. Each store is seeded and checked
//! with its own client, and its server is started once.
//!
//! `cargo xtask setup connectors` prints the variables that locate the servers. To run a part of the matrix, set
//! `BERTH_TEST_FROM`, `BERTH_TEST_TO`, `BERTH_TEST_MODE` or `BERTH_TEST_CASE` to names with commas between them, as in
//! `BERTH_TEST_TO=postgres,solr BERTH_TEST_CASE=kills`.

use std::collections::BTreeMap;
use std::env;
use std::fmt::Debug;
use std::time::Instant;

use anyhow::{Result, ensure};

use crate::connectors::changes::replica_set;
use crate::support::Workspace;
use crate::table_stores::TableStores;
use cases::Case;
use routes::{Kind, Mode, Route};
use stores::Store;

mod cases;
mod cell;
mod routes;
mod rows;
mod stores;

/// The running stores, and a workspace that is connected to them.
struct Matrix<'a> {
    workspace: &'a Workspace,
    stores: BTreeMap<Kind, Box<dyn Store + 'a>>,
}

#[test]
fn every_source_reaches_every_destination_in_every_mode() -> Result<()> {
    let sources = select("BERTH_TEST_FROM", &Kind::ALL)?;
    let destinations = select("BERTH_TEST_TO", &Kind::ALL)?;
    let modes = select("BERTH_TEST_MODE", &Mode::ALL)?;
    let cases = select("BERTH_TEST_CASE", &Case::ALL)?;

    let Some(tables) = TableStores::start()? else { return Ok(()) };
    let Some(fixture) = replica_set()? else { return Ok(()) };
    let mut matrix = Matrix { workspace: &tables.workspace, stores: BTreeMap::new() };
    for kind in Kind::ALL.into_iter().filter(|kind| sources.contains(kind) || destinations.contains(kind)) {
        let Some(store) = stores::start(kind, &tables, &fixture)? else { return Ok(()) };
        matrix.stores.insert(kind, store);
    }

    let mut failures = Vec::new();
    for case in cases {
        let started = Instant::now();
        for &from in &sources {
            for &mode in &modes {
                let routes = destinations.iter().map(|&to| Route { from, to, mode });
                let routes: Vec<Route> = routes.filter(|route| case.applies_to(*route)).collect();
                match case.run(&matrix, &routes) {
                    Ok(failed_cells) => failures.extend(failed_cells),
                    Err(error) => failures.push(format!("{case:?}: cannot seed {from:?}: {error:#}")),
                }
            }
        }
        eprintln!("{case:?} took {:.0?}; {} failures so far", started.elapsed(), failures.len());
    }
    ensure!(failures.is_empty(), "{} cells failed:\n\n{}", failures.len(), failures.join("\n\n"));
    Ok(())
}

/// Returns the values that an environment variable names, or all of them if it is not set.
fn select<T: Copy + Debug>(variable: &str, all: &[T]) -> Result<Vec<T>> {
    let Ok(list) = env::var(variable) else { return Ok(all.to_vec()) };
    berth_test_support::skip(format!("{variable} selects only some cells"));
    let names: Vec<String> = list.split(',').map(|name| name.replace('_', "").to_lowercase()).collect();
    let selected: Vec<T> =
        all.iter().copied().filter(|value| names.contains(&format!("{value:?}").to_lowercase())).collect();
    ensure!(selected.len() == names.len(), "{variable} must name some of {all:?}");
    Ok(selected)
}
