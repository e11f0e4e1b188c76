//! The same cases, with MySQL in place of MariaDB. `BERTH_TEST_MYSQL` is the directory with `mysqld` and `mysql`.

use anyhow::Result;

use super::{Case, run_cases_on};
use crate::databases::servers::Databases;

fn run_cases(cases: &[Case]) -> Result<()> {
    let Some(databases) = Databases::start_with_mysql()? else { return Ok(()) };
    run_cases_on(databases, cases)
}

#[test]
fn everyday_files_need_no_options() -> Result<()> {
    run_cases(super::everyday_files::CASES)
}

#[test]
fn destination_decides_the_columns() -> Result<()> {
    run_cases(super::absent_fields::CASES)
}

#[test]
fn values_are_kept_or_cast() -> Result<()> {
    run_cases(super::conversions::CASES)
}

#[test]
fn exports_are_counted_and_read_back() -> Result<()> {
    run_cases(super::exports::CASES)
}

#[test]
fn incremental_loads_miss_no_rows() -> Result<()> {
    run_cases(super::incremental::CASES)
}

#[test]
fn incremental_load_notices_other_loads() -> Result<()> {
    run_cases(super::other_loads::CASES)
}

#[test]
fn load_respects_its_surroundings() -> Result<()> {
    run_cases(super::surroundings::CASES)
}

#[test]
fn nothing_is_omitted_silently() -> Result<()> {
    run_cases(super::omissions::CASES)
}

#[test]
fn partition_directories_become_columns() -> Result<()> {
    run_cases(super::partitions::CASES)
}

#[test]
fn values_are_preserved_or_rejected() -> Result<()> {
    run_cases(super::preservation::CASES)
}

#[test]
fn rows_are_neither_hidden_nor_collapsed() -> Result<()> {
    run_cases(super::rows::CASES)
}

#[test]
fn schema_is_copied_with_its_constraints() -> Result<()> {
    run_cases(super::schemas::CASES)
}

#[test]
fn split_load_publishes_every_row_once() -> Result<()> {
    run_cases(super::splits::CASES)
}

#[test]
fn interrupted_split_load_continues_or_is_cleaned_up() -> Result<()> {
    run_cases(super::splits::INTERRUPTIONS)
}
