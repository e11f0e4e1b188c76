//! Loads into Elasticsearch and OpenSearch, checked with `curl`.
//!
//! `BERTH_TEST_ELASTICSEARCH` and `BERTH_TEST_OPENSEARCH` are the directories of their distributions. A server
//! takes long to start, so one test per server runs all cases. While working on a case, set the variable to
//! the `http://` URL of a running server whose indexes may be deleted, and `BERTH_TEST_CASE` to its name.

use anyhow::{Result, ensure};

use server::{Product, SearchServer};

macro_rules! cases {
    ($($case:path),* $(,)?) => { &[$((stringify!($case), $case)),*] };
}

mod existing;
mod exports;
pub(crate) mod faults;
mod files;
pub(crate) mod server;
pub(crate) mod solr;
mod tables;

type Case<S> = fn(&S) -> Result<()>;

const CASES: &[(&str, Case<SearchServer>)] = cases![
    files::identical_rows_stay_apart,
    files::mapping_holds_all_values,
    files::other_delimiter_is_detected,
    files::duplicate_ids_are_rejected,
    files::existing_mapping_never_changes_values_silently,
    files::replace_keeps_settings_mappings_and_aliases,
    files::replace_applies_templates,
    files::replace_refuses_an_empty_source,
    files::transforms_apply_to_json,
    files::append_adds_rows_once_per_run,
    files::data_stream_has_no_duplicates_after_a_rollover,
    files::ambiguous_destinations_are_refused,
    tables::mapping_follows_column_types,
    tables::composite_keys_stay_distinct,
    tables::incremental_load_has_a_watermark_per_source,
    tables::incremental_load_notices_other_loads,
    existing::merge_refuses_documents_that_it_would_duplicate,
    existing::merge_accepts_documents_whose_ids_are_their_keys,
    existing::merge_finds_a_misplaced_document_among_thousands,
    existing::copy_answers_the_same_queries,
    existing::copy_refuses_what_it_cannot_read_until_it_is_dropped,
    existing::small_numbers_in_date_fields_are_bad_rows,
    existing::replace_leaves_no_alias_with_the_old_documents,
    existing::ingest_pipeline_fails_only_an_exact_load,
    exports::all_shards_are_read_from_one_snapshot,
    exports::documents_keep_their_ids_and_digits,
    exports::incomplete_exports_are_never_silent,
    faults::throttling_and_lost_responses_are_retried,
    faults::oversized_requests_are_split,
    faults::killed_replace_leaves_the_index_unchanged,
    faults::overtaken_replace_is_not_published,
    faults::read_back_detects_a_lost_write,
    faults::credentials_and_certificate_are_checked,
];

#[test]
fn loads_into_elasticsearch() -> Result<()> {
    SearchServer::start(Product::Elasticsearch)?.map_or(Ok(()), |server| run_cases(&server, CASES))
}

#[test]
fn loads_into_opensearch() -> Result<()> {
    SearchServer::start(Product::OpenSearch)?.map_or(Ok(()), |server| run_cases(&server, CASES))
}

fn run_cases<S>(server: &S, cases: &[(&str, Case<S>)]) -> Result<()> {
    let filter = std::env::var("BERTH_TEST_CASE").unwrap_or_default();
    if !filter.is_empty() {
        berth_test_support::skip("BERTH_TEST_CASE selects only some cases");
    }
    let cases = cases.iter().filter(|(name, _)| name.contains(&filter));
    let failures: Vec<String> =
        cases.filter_map(|(name, case)| Some(format!("{name}: {:?}", case(server).err()?))).collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(())
}
