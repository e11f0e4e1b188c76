//! Reads documents by ID with real-time get, and in bulk with a [cursor].
//!
//! [cursor]: https://solr.apache.org/guide/solr/latest/query-guide/pagination-of-results.html

use std::collections::BTreeSet;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::Value;
use ureq::http::Method;

use super::{Schema, Solr};
use crate::error::{Error, Kind};
use crate::format::json::Object;
use crate::http::Response;
use crate::http::pager::Pager;

const FORM: &str = "application/x-www-form-urlencoded; charset=utf-8";
const ALL_DOCUMENTS: &str = "*:*";
/// Number of IDs per real-time get, which keeps a request below the server's limit of 2 MiB for forms.
const IDS_PER_REQUEST: usize = 500;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SelectResponse {
    response_header: Value,
    response: Page,
    #[serde(default)]
    next_cursor_mark: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Page {
    num_found: u64,
    docs: Vec<Object>,
}

/// The response has `doc` if one ID was requested, and `response` otherwise.
#[derive(Deserialize)]
struct GetResponse {
    doc: Option<Object>,
    response: Option<Page>,
}

impl Solr {
    /// Counts the documents as of the last commit.
    pub(crate) fn count(&self) -> Result<u64, Error> {
        let response =
            self.post_form("/select", &[("q", ALL_DOCUMENTS), ("defType", "lucene"), ("rows", "0")])?;
        Ok(self.parse_complete(&response)?.response.num_found)
    }

    /// Returns the latest versions of the documents with these IDs, in any order.
    pub(crate) fn find(&self, ids: &[&str]) -> Result<Vec<Object>, Error> {
        let mut found = Vec::new();
        for ids in ids.chunks(IDS_PER_REQUEST) {
            let parameters: Vec<_> = ids.iter().map(|id| ("id", *id)).collect();
            let reply = self.post_form("/get", &parameters)?;
            let GetResponse { doc, response } = self.parse("read", &reply)?;

            found.extend(doc);
            if let Some(page) = response {
                found.extend(page.docs);
            }
        }
        Ok(found)
    }

    /// Calls `visit` with some fields of each committed document that has one of the listed values in each field of
    /// `wanted`.
    pub(crate) fn find_by_values(
        &self,
        schema: &Schema,
        wanted: &[(&str, &BTreeSet<String>)],
        fields: &[&str],
        visit: impl FnMut(Object) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut filters = Vec::new();
        for (name, values) in wanted {
            let phrases: Vec<String> = values.iter().map(|value| format!("\"{}\"", escape(value))).collect();
            filters.push(format!("{{!lucene cache=false}}{}:({})", escape(name), phrases.join(" OR ")));
        }

        let fields = fields.join(",");
        let mut selection = vec![("q", ALL_DOCUMENTS), ("fl", fields.as_str())];
        selection.extend(filters.iter().map(|filter| ("fq", filter.as_str())));
        self.scan(schema, &selection, visit).map(drop)
    }

    /// Returns the fields that take values from clients, but that searches do not return.
    pub(crate) fn unreadable_fields(&self, schema: &Schema) -> Result<Vec<String>, Error> {
        let mut names: BTreeSet<String> = schema.field_names().map(str::to_owned).collect();

        // Only the Luke handler tells which dynamic fields exist. It may be disabled, or denied to the account.
        if schema.has_hidden_dynamic_fields() {
            let response = self.post_form("/admin/luke", &[("numTerms", "0")])?;
            if !matches!(response.status, 401 | 403 | 404) {
                let luke: Value = self.parse("list the fields of", &response)?;
                names.extend(luke["fields"].as_object().into_iter().flatten().map(|(name, _)| name.clone()));
            }
        }
        Ok(names.into_iter().filter(|name| schema.is_unreadable(name)).collect())
    }

    /// Returns `true` if a document that matches `query` has a value in a field.
    pub(crate) fn has_values(&self, query: Option<&str>, name: &str) -> Result<bool, Error> {
        let filter = format!("{}:*", escape(name));
        let parameters =
            [("q", query.unwrap_or(ALL_DOCUMENTS)), ("fq", &filter), ("defType", "lucene"), ("rows", "0")];
        Ok(self.parse_complete(&self.post_form("/select", &parameters)?)?.response.num_found > 0)
    }

    /// Calls `visit` with the retrievable fields of each document that matches `query`, in the standard syntax.
    ///
    /// # Errors
    /// Returns an error if documents were noticeably added or deleted meanwhile.
    pub(crate) fn export(
        &self,
        schema: &Schema,
        query: Option<&str>,
        mut visit: impl FnMut(Object) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let visit = |mut document: Object| {
            let id = document.members.iter().find(|(name, _)| *name == schema.unique_key);
            let id = id.map(|(_, id)| id.get().to_owned()).unwrap_or_default();
            // `_root_` says something only about a child document.
            document
                .members
                .retain(|(name, value)| name != "_version_" && (name != "_root_" || value.get() != id));
            visit(document)
        };
        let selection = [("q", query.unwrap_or(ALL_DOCUMENTS)), ("fl", "*")];
        let is_stable = self.scan(schema, &selection, visit)?;
        if is_stable {
            return Ok(());
        }

        let cause = "documents were added or deleted meanwhile; run the transfer again, or use a `query` for \
                     documents that do not change";
        Err(self.error(Kind::Unavailable, "read", cause))
    }

    /// Calls `visit` with the ID of each document.
    pub(crate) fn scan_ids(
        &self,
        schema: &Schema,
        mut visit: impl FnMut(String) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let visit = |document: Object| {
            let id = document.members.first().map(|(_, id)| id.get());
            let cause = "its unique key cannot be retrieved; make that field stored";
            let id = id.ok_or_else(|| self.error(Kind::Invalid, "read", cause))?;
            visit(serde_json::from_str(id).unwrap_or_else(|_| id.to_owned()))
        };
        self.scan(schema, &[("q", ALL_DOCUMENTS), ("fl", &schema.unique_key)], visit).map(drop)
    }

    /// Calls `visit` with one field of each document.
    pub(crate) fn scan_field(
        &self,
        schema: &Schema,
        field: &str,
        visit: impl FnMut(Object) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.scan(schema, &[("q", ALL_DOCUMENTS), ("fl", field)], visit).map(drop)
    }

    /// Calls `visit` with each selected document in the order of the unique key. A cursor has no snapshot, so
    /// this returns whether the number of matches was the same throughout.
    fn scan(
        &self,
        schema: &Schema,
        selection: &[(&str, &str)],
        mut visit: impl FnMut(Object) -> Result<(), Error>,
    ) -> Result<bool, Error> {
        let sort = format!("{} asc", schema.unique_key);
        let mut pager = Pager::new(&self.service);
        let mut cursor = "*".to_owned();
        let mut expected = None;
        let mut visited = 0;
        let mut is_stable = true;

        loop {
            let body = |rows: usize| {
                let rows = rows.to_string();
                let paging =
                    [("defType", "lucene"), ("sort", &sort), ("rows", &rows), ("cursorMark", &cursor)];
                form(&[selection, &paging].concat())
            };
            let response = pager.fetch(body, |body| self.prepare(Method::POST, "/select", FORM, body))?;
            let SelectResponse { response: page, next_cursor_mark, .. } = self.parse_complete(&response)?;

            let first_count = *expected.get_or_insert(page.num_found);
            is_stable &= page.num_found == first_count;
            visited += page.docs.len() as u64;
            page.docs.into_iter().try_for_each(&mut visit)?;

            // Solr marks the end by returning the cursor that it was given.
            if next_cursor_mark == cursor {
                return Ok(is_stable && visited == page.num_found);
            }
            cursor = next_cursor_mark;
        }
    }

    fn post_form(&self, path: &str, parameters: &[(&str, &str)]) -> Result<Response, Error> {
        let body = form(parameters);
        self.service.request(|| self.prepare(Method::POST, path, FORM, &body))
    }

    fn parse_complete(&self, response: &Response) -> Result<SelectResponse, Error> {
        let parsed: SelectResponse = self.parse("read", response)?;
        if parsed.response_header.get("partialResults").is_some_and(|partial| *partial != false) {
            let cause = "the results are partial, because a shard is down or the search timed out; try again";
            return Err(self.error(Kind::Unavailable, "read", cause));
        }
        Ok(parsed)
    }
}

/// Escapes the characters that the standard query parser may interpret.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if character.is_ascii_punctuation() {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

fn form(parameters: &[(&str, &str)]) -> String {
    let encode =
        |(name, value): &(&str, &str)| format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC));
    parameters.iter().map(encode).collect::<Vec<_>>().join("&")
}
