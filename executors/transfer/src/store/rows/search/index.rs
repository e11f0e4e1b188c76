//! Search indexes as destinations: Elasticsearch, OpenSearch and Solr (`docs/design/row-transfers.md`).
//!
//! ```text
//! rows ──> spool ──> mapping ──> check ──> write
//! ```
//! An index has no transactions, so all rows are read and checked before the first document is written.

use berth_transfer_spec::Store;

use crate::error::Error;
use crate::spec::TransferSpec;
use crate::table::Destination;

mod builder;
mod documents;
mod elastic;
mod fit;
mod json;
mod keys;
mod mapping;
mod original;
mod shape;
mod solr;
mod spool;

/// Opens the spec's destination, which is a search index.
pub(crate) fn open(spec: &TransferSpec) -> Result<Box<dyn Destination + '_>, Error> {
    Ok(match Store::of(&spec.to) {
        Some(Store::Solr) => Box::new(solr::Collection::open(spec)?),
        _ => Box::new(elastic::Elastic::open(spec)?),
    })
}
