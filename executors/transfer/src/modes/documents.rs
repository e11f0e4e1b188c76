//! Sources of documents that are not files of rows: search indexes, and web pages with `extract`.
//!
//! The documents are written to a temporary NDJSON file, which then takes the place of the source. Every
//! destination therefore treats them as it treats JSON files, and sees none of them unless all could be read.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::path::Path;

use berth_transfer_spec::Store;
use berth_transfer_spec::plan::Work;

use super::Outcome;
use super::rows::source::list_files;
use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::format::json::Object;
use crate::format::{Format, ReadOptions, compression, html};
use crate::privacy;
use crate::spec::options::{Limits, Options};
use crate::spec::{Connection, TransferSpec, location};
use crate::store::rows::search::elastic::{self, ROUTING_FIELD, Search};
use crate::store::rows::search::solr::Solr;
use crate::table::rejected::RejectedRows;
use crate::task::{RateLimiter, progress, shutdown};

/// The name of the file if the destination does not give it one.
const DEFAULT_NAME: &str = "documents.ndjson";
/// Number of documents between progress reports.
const PROGRESS_INTERVAL: u64 = 1_000;

/// Stages the documents, and calls `next` with a spec whose source is the staged file.
pub(super) fn stage(
    spec: &TransferSpec,
    work: Work,
    next: impl FnOnce(&TransferSpec) -> Result<Outcome, Error>,
) -> Result<Outcome, Error> {
    let name = file_name(spec, work)?;

    let dir = privacy::temp_dir("berth-documents-").map_err(failed)?;
    let mut path = dir.path().join(&name);
    let plain = compression::inner_name(&name).map_or_else(|| path.clone(), |inner| dir.path().join(inner));
    let staged = Staging::create(spec, &plain, work)?.fill(work)?;

    if plain != path {
        compress(&plain, &path)?;
    } else if staged.documents == 0 && work.has_rows() {
        // A load would warn that it has skipped an empty file. An empty JSON array has no rows either, but
        // causes no warning.
        path.set_extension(Format::Json.extension());
        fs::write(&path, "[]").map_err(failed)?;
    }

    privacy::protect_output(spec, &path)?;
    let from = path.display().to_string();
    let options = remaining_options(spec, &staged);
    let outcome = next(&TransferSpec {
        from,
        options,
        is_staged: true,
        staged_from: Some(spec.from.clone()),
        ..spec.clone()
    })?;

    Ok(match outcome {
        Outcome::Copied(summary) if summary.rows.is_none() => Outcome::Copied(Summary {
            rows: Some(staged.documents),
            rejected_rows: staged.rejected,
            ..summary
        }),
        outcome => outcome,
    })
}

/// Returns the name of the staged file, which determines its compression.
fn file_name(spec: &TransferSpec, work: Work) -> Result<String, Error> {
    let has_files = Store::of(&spec.to).is_some_and(Store::has_files) && !work.has_rows();
    if !has_files {
        return Ok(DEFAULT_NAME.to_owned());
    }

    match location::name_of(&spec.to) {
        None => Ok(DEFAULT_NAME.to_owned()),
        Some(name) if Format::of(&name) == Some(Format::Ndjson) => Ok(name),
        Some(_) => Err(Error::invalid(format!(
            "documents can only be exported as NDJSON or Parquet, so {} must end in .ndjson, .jsonl or .parquet, or be a directory",
            spec.to
        ))),
    }
}

fn compress(from: &Path, to: &Path) -> Result<(), Error> {
    let content = compression::compress(&to.to_string_lossy(), File::open(from).map_err(failed)?);
    let mut content = content.map_err(Error::from_read)?;
    File::create(to).and_then(|mut file| io::copy(&mut content, &mut file)).map(drop).map_err(failed)
}

/// Returns the options that apply to the staged file.
///
/// The options that select from the original source have been applied by now, and are cleared so that they do
/// not filter the staged file too.
fn remaining_options(spec: &TransferSpec, staged: &Staged) -> Options {
    let mut options = spec.options.clone();
    options.transforms.drop.retain(|name| staged.to_drop.contains(name));

    // Unless the spec has an `id`, documents keep their IDs in another search index.
    let is_index = Store::of(&spec.to).is_some_and(Store::is_index);
    let kept_id = match staged.key.as_deref() {
        Some(key) if is_index => options.transforms.name_after(key).map(str::to_owned),
        _ => None,
    };

    Options {
        include: Vec::new(),
        exclude: Vec::new(),
        limits: Limits::default(),
        extract: None,
        query: None,
        id: options.id.clone().or(kept_id),
        ..options
    }
}

/// What has been staged.
#[derive(Default)]
struct Staged {
    documents: u64,
    rejected: u64,
    /// The field that has the IDs of a search index.
    key: Option<String>,
    /// The names in `drop` that are left for the load to apply.
    to_drop: Vec<String>,
}

struct Staging<'a> {
    spec: &'a TransferSpec,
    file: BufWriter<File>,
    rate: RateLimiter,
    staged: Staged,
    /// The names in `drop` that some document has.
    seen: BTreeSet<String>,
    /// Fields are dropped here, because no load follows.
    drops_fields: bool,
}

impl<'a> Staging<'a> {
    fn create(spec: &'a TransferSpec, path: &Path, work: Work) -> Result<Staging<'a>, Error> {
        let file = BufWriter::new(File::create(path).map_err(failed)?);
        Ok(Staging {
            spec,
            file,
            rate: RateLimiter::new(spec.options.rate),
            staged: Staged::default(),
            seen: BTreeSet::new(),
            drops_fields: !work.has_rows(),
        })
    }

    fn fill(mut self, work: Work) -> Result<Staged, Error> {
        let spec = self.spec;
        let unreadable = match Store::of(&spec.from) {
            Some(Store::Search) => self.read_search()?,
            Some(Store::Solr) => self.read_solr()?,
            _ => self.read_pages().map(|()| Vec::new())?,
        };
        self.resolve_drops(&unreadable)?;

        // Tables and indexes have their own rule for a source without rows.
        if self.staged.documents == 0 && !spec.options.allow_empty && !work.has_rows() {
            let cause = "it has no documents; set `allow_empty` if that is expected";
            return Err(Error::new(Kind::NotFound, format!("cannot export {}: {cause}", spec.from)));
        }

        spec.report.ensure_exact()?;
        self.file.flush().map_err(failed)?;
        Ok(self.staged)
    }

    /// Stages an index, and returns the names of what it has but does not return.
    fn read_search(&mut self) -> Result<Vec<String>, Error> {
        let TransferSpec { from, to, dir, options, report, .. } = self.spec;
        let (connection, name) = Connection::of_location(dir, from)?;
        self.staged.key = Some(elastic::ID_FIELD.to_owned());
        let search = Search::new(from, &connection, options)?;
        let query = options.query.as_deref();

        let mut unreadable = search.unreadable_fields(name)?;
        self.refuse_unreadable(&unreadable, |path| search.has_values(name, query, path))?;

        let routed = search.export(name, query, |document| self.push(document))?;
        if routed > 0 && !options.transforms.drop.iter().any(|name| name == ROUTING_FIELD) {
            // In another index, a request with the routing value would not find the document.
            if Store::of(to) == Some(Store::Search) {
                let cause = format!("{routed} documents have custom routing, which is not copied");
                let remedy = format!("`drop` `{ROUTING_FIELD}` to copy them without it");
                return Err(Error::new(Kind::Rejected, format!("cannot copy {from}: {cause}; {remedy}")));
            }
            report.altered_many(routed, format_args!("{routed} documents"), "custom routing is not copied");
        }

        unreadable.push(ROUTING_FIELD.to_owned());
        Ok(unreadable)
    }

    /// Stages a collection, and returns the names of the fields that it has but does not return.
    fn read_solr(&mut self) -> Result<Vec<String>, Error> {
        let spec @ TransferSpec { from, options, .. } = self.spec;
        let solr = Solr::open(spec, from)?;
        let schema = solr.schema()?;
        self.staged.key = Some(schema.unique_key.clone());
        let query = options.query.as_deref();

        let unreadable = solr.unreadable_fields(&schema)?;
        self.refuse_unreadable(&unreadable, |name| solr.has_values(query, name))?;
        solr.export(&schema, query, |document| self.push(document))?;
        Ok(unreadable)
    }

    /// Fails if a document has a value in a field that the server does not return, unless the spec drops it.
    fn refuse_unreadable(
        &self,
        paths: &[String],
        has_values: impl Fn(&str) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let TransferSpec { from, options, report, .. } = self.spec;
        for path in paths {
            if options.transforms.drop.iter().any(|name| is_within(path, name)) {
                continue;
            }

            let cause = format!("the field `{path}` of {from} is not stored");
            if has_values(path)? {
                let remedy = "`drop` it to copy the other fields";
                return Err(Error::new(
                    Kind::Rejected,
                    format!("cannot copy whole documents: {cause}; {remedy}"),
                ));
            }
            report.notice_unless_exact(format_args!("{cause}, but no document is found by it"))?;
        }
        Ok(())
    }

    /// Finds the names in `drop` that are still to be applied. One that only names an `unreadable` field is not.
    fn resolve_drops(&mut self, unreadable: &[String]) -> Result<(), Error> {
        let spec = self.spec;
        for name in &spec.options.transforms.drop {
            let is_seen = self.seen.contains(name);
            if !is_seen && unreadable.iter().any(|path| is_within(path, name)) {
                continue;
            }

            if !self.drops_fields {
                self.staged.to_drop.push(name.clone());
            } else if !is_seen && self.staged.documents > 0 {
                let cause = "no document has a top-level field with this name";
                return Err(Error::invalid(format!("cannot drop `{name}`: {cause}")));
            }
        }
        Ok(())
    }

    fn read_pages(&mut self) -> Result<(), Error> {
        let spec = self.spec;
        let source = location::source(spec)?;
        let options = ReadOptions::new(spec);
        let mut rejected = RejectedRows::of(spec);
        rejected.set_columns(&[html::KEY.to_owned()]);

        for entry in list_files(spec, &*source)? {
            match html::read(&*source, &entry, &options)? {
                Ok(page) => self.push(page)?,
                Err(error) => rejected.skip(&vec![Some(entry.path)], &error.message)?,
            }
        }

        self.staged.rejected = rejected.count;
        spec.report.skipped_many(
            rejected.count,
            format_args!("{} pages", rejected.count),
            "see bad-rows.csv",
        );
        Ok(())
    }

    fn push(&mut self, mut document: Object) -> Result<(), Error> {
        if shutdown::is_requested() {
            return Err(Error::stopped());
        }

        let dropped = &self.spec.options.transforms.drop;
        document.members.retain(|(name, _)| {
            let is_dropped = dropped.contains(name);
            if is_dropped {
                self.seen.insert(name.clone());
            }
            !(is_dropped && self.drops_fields)
        });

        let line = format!("{document}\n");
        self.rate.acquire(line.len() as u64)?;
        self.staged.documents += 1;
        if self.staged.documents.is_multiple_of(PROGRESS_INTERVAL) {
            progress::note(&format!("read {} documents", self.staged.documents));
        }
        self.file.write_all(line.as_bytes()).map_err(failed)
    }
}

/// Returns `true` if `path` is the field `name`, or is nested in it.
fn is_within(path: &str, name: &str) -> bool {
    path.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

fn failed(error: io::Error) -> Error {
    Error::from_disk("keep the documents in a temporary file", &error)
}
