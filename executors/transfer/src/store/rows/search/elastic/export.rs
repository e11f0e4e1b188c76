//! Reads all documents of an index from one snapshot, with a [point in time] and `search_after`. Unlike a scroll,
//! a page can be requested again after its response was lost.
//!
//! [point in time]: https://www.elastic.co/docs/api/doc/elasticsearch/operation/operation-open-point-in-time

use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use ureq::http::Method;

use super::{ID_FIELD, Search, bulk, encode, error_type};
use crate::error::{Error, Kind};
use crate::format::json::Object;
use crate::http::pager::Pager;

/// How long the server keeps a snapshot after each request.
const KEEP_ALIVE: &str = "15m";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Product {
    Elasticsearch,
    OpenSearch,
}

struct Snapshot<'a> {
    search: &'a Search,
    product: Product,
    /// The server may replace it in any response.
    id: String,
    shards: u64,
    /// Maximum number of documents in a page.
    max_hits: usize,
}

#[derive(Deserialize)]
struct Page {
    pit_id: Option<String>,
    timed_out: bool,
    #[serde(rename = "_shards")]
    shards: Value,
    hits: Hits,
}

#[derive(Deserialize)]
struct Hits {
    #[serde(default)]
    total: Value,
    hits: Vec<Hit>,
}

#[derive(Deserialize)]
struct Hit {
    #[serde(rename = "_id")]
    id: Box<RawValue>,
    #[serde(rename = "_source")]
    source: Option<Object>,
    #[serde(rename = "_routing")]
    routing: Option<String>,
    sort: Value,
}

impl Search {
    /// Calls `visit` with each document of an index, alias or data stream, with its ID in the field `_id`. `query`
    /// is a query string, or a JSON object in the query DSL. Returns the number of documents with custom routing.
    ///
    /// # Errors
    /// Returns an error unless all matching documents were visited.
    pub(crate) fn export(
        &self,
        name: &str,
        query: Option<&str>,
        mut visit: impl FnMut(Object) -> Result<(), Error>,
    ) -> Result<u64, Error> {
        self.check_name(name)?;
        let query = parse_query(query)?;

        let mut routed = 0;
        let mut visit_hit = |hit: Hit| {
            let cause = "its mapping disables `_source`, so the documents are not stored";
            let mut document = hit.source.ok_or_else(|| self.error(Kind::Invalid, "read", cause))?;
            routed += u64::from(hit.routing.is_some_and(|routing| routing != id_text(&hit.id)));
            document.members.insert(0, (ID_FIELD.to_owned(), hit.id));
            visit(document)
        };

        let mut snapshot = Snapshot::open(self, name, usize::MAX)?;
        for request in snapshot.requests(&query) {
            snapshot.read(request, &mut visit_hit)?;
        }
        Ok(routed)
    }

    /// Calls `visit` with some fields of each document that matches a query. A search returns up
    /// to `max_hits` of them.
    pub(crate) fn scan(
        &self,
        name: &str,
        query: &Value,
        fields: &[String],
        max_hits: usize,
        mut visit: impl FnMut(bulk::Hit) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // Most results fit in one page, which needs no snapshot.
        let hits = self.search(name, &json!({ "query": query, "_source": fields, "size": max_hits }))?;
        if hits.len() < max_hits {
            return hits.into_iter().try_for_each(visit);
        }

        let mut visit_hit = |Hit { id, source, routing, .. }: Hit| {
            let source = source.and_then(|object| RawValue::from_string(object.to_string()).ok());
            visit(bulk::Hit { id: id_text(&id), source, routing, ignored: Vec::new() })
        };
        let mut snapshot = Snapshot::open(self, name, max_hits)?;
        for mut request in snapshot.requests(query) {
            request["_source"] = json!(fields);
            snapshot.read(request, &mut visit_hit)?;
        }
        Ok(())
    }
}

fn id_text(id: &RawValue) -> String {
    serde_json::from_str(id.get()).unwrap_or_default()
}

pub(super) fn parse_query(query: Option<&str>) -> Result<Value, Error> {
    match query {
        None => Ok(json!({ "match_all": {} })),
        Some(text) if text.trim_start().starts_with('{') => serde_json::from_str(text).map_err(|error| {
            Error::invalid(format!("`query` starts with `{{`, but is not valid JSON: {error}"))
        }),
        Some(text) => Ok(json!({ "query_string": { "query": text } })),
    }
}

impl<'a> Snapshot<'a> {
    fn open(search: &'a Search, name: &str, max_hits: usize) -> Result<Snapshot<'a>, Error> {
        let open =
            |path: &str| search.send_json(&Method::POST, &format!("/{}/{path}", encode(name)), &Value::Null);
        let mut response = open(&format!("_pit?keep_alive={KEEP_ALIVE}"))?;

        // OpenSearch lacks this endpoint, and its error for an unknown endpoint has no type.
        let is_unknown = matches!(response.status, 400 | 405) && error_type(&response).is_none();
        let product = if is_unknown { Product::OpenSearch } else { Product::Elasticsearch };
        if product == Product::OpenSearch {
            response = open(&format!(
                "_search/point_in_time?keep_alive={KEEP_ALIVE}&allow_partial_pit_creation=false"
            ))?;
        }

        let opened: Value = search.parse("open a point in time of", &response)?;
        let id = opened["id"].as_str().or(opened["pit_id"].as_str()).unwrap_or_default().to_owned();
        let shards = opened["_shards"]["total"].as_u64().unwrap_or(1);
        Ok(Snapshot { search, product, id, shards, max_hits })
    }

    /// Returns searches that together match each document once, each with a sort order that has no ties.
    ///
    /// `search_after` continues after the sort values of a page's last hit, so it would skip documents that
    /// tie with that hit.
    fn requests(&self, query: &Value) -> Vec<Value> {
        if self.product == Product::Elasticsearch {
            return vec![json!({ "query": query, "sort": ["_shard_doc"] })];
        }

        // OpenSearch 2 lacks `_shard_doc`, and `_doc` is unique only within a shard. With this many slices, none
        // has more than one shard of an index.
        let slice = |id| {
            let mut request = json!({ "query": query, "sort": ["_index", "_doc"] });
            if self.shards > 1 {
                request["slice"] = json!({ "id": id, "max": self.shards });
            }
            request
        };
        (0..self.shards).map(slice).collect()
    }

    /// Visits all hits of one search, and checks their number.
    fn read(
        &mut self,
        mut request: Value,
        visit: &mut impl FnMut(Hit) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let search = self.search;
        let mut pager = Pager::new(&search.service);
        let mut expected = None;
        let mut visited = 0;

        loop {
            // The total cannot change within a snapshot, so only the first page asks for it.
            request["track_total_hits"] = json!(expected.is_none());
            let Hits { total, hits } = self.fetch(&mut pager, &request)?;
            expected = expected.or(total["value"].as_u64());

            let Some(last) = hits.last() else { break };
            request["search_after"] = last.sort.clone();
            visited += hits.len() as u64;
            hits.into_iter().try_for_each(&mut *visit)?;
        }

        if expected != Some(visited) {
            let cause =
                format!("{} documents match, but {visited} were returned", expected.unwrap_or_default());
            return Err(search.error(Kind::Unavailable, "read", cause));
        }
        Ok(())
    }

    fn fetch(&mut self, pager: &mut Pager<'_>, request: &Value) -> Result<Hits, Error> {
        let search = self.search;
        let body = |size: usize| {
            let mut request = request.clone();
            request["size"] = json!(size.min(self.max_hits));
            request["pit"] = json!({ "id": self.id, "keep_alive": KEEP_ALIVE });
            request.to_string()
        };
        let response =
            pager.fetch(body, |body| search.prepare(&Method::POST, "/_search", "application/json", body))?;
        if response.status == 404 {
            let cause = "its snapshot has been lost; run the transfer again";
            return Err(search.error(Kind::Unavailable, "read", cause));
        }

        let page: Page = search.parse("read", &response)?;
        if page.timed_out || page.shards["failed"] != 0 {
            return Err(search.error(Kind::Unavailable, "read", "some shards did not answer"));
        }

        if let Some(id) = page.pit_id {
            self.id = id;
        }
        Ok(page.hits)
    }
}

impl Drop for Snapshot<'_> {
    fn drop(&mut self) {
        let (path, body) = match self.product {
            Product::Elasticsearch => ("/_pit", json!({ "id": self.id })),
            Product::OpenSearch => ("/_search/point_in_time", json!({ "pit_id": [self.id] })),
        };
        // If this fails, the snapshot expires.
        let _ = self.search.send_json(&Method::DELETE, path, &body);
    }
}
