//! Search engines. [`elastic`] and [`solr`] are their clients, and [`index`] loads rows through either one.

pub(crate) mod elastic;
pub(crate) mod index;
pub(crate) mod solr;
