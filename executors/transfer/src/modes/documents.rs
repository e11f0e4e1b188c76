//! Sources of documents that are not files of rows: search indexes, and web pages with `extract`.
//!
//! The documents are written to a temporary NDJSON file, which then takes the place of the source. Every
//! destination therefore treats them as it treats JSON files, and sees none of them unless all could be read.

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
use crate::store::rows::search::elastic::{self, Search};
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
    let staged = Staging::create(spec, &plain)?.fill(work)?;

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
    let options = remaining_options(spec, staged.key.as_deref());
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

/// Returns the options that apply to the staged file. `key` is the field that identifies a document.
///
/// The options that select from the original source have been applied by now, and are cleared so that they do
/// not filter the staged file too.
fn remaining_options(spec: &TransferSpec, key: Option<&str>) -> Options {
    let options = spec.options.clone();

    // Unless the spec has an `id`, documents keep their IDs in another search index.
    let is_index = Store::of(&spec.to).is_some_and(Store::is_index);
    let kept_id = match key {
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
}

struct Staging<'a> {
    spec: &'a TransferSpec,
    file: BufWriter<File>,
    rate: RateLimiter,
    staged: Staged,
}

impl<'a> Staging<'a> {
    fn create(spec: &'a TransferSpec, path: &Path) -> Result<Staging<'a>, Error> {
        let file = BufWriter::new(File::create(path).map_err(failed)?);
        Ok(Staging { spec, file, rate: RateLimiter::new(spec.options.rate), staged: Staged::default() })
    }

    fn fill(mut self, work: Work) -> Result<Staged, Error> {
        let spec = self.spec;
        match Store::of(&spec.from) {
            Some(Store::Search) => self.read_search()?,
            Some(Store::Solr) => self.read_solr()?,
            _ => self.read_pages()?,
        }

        // Tables and indexes have their own rule for a source without rows.
        if self.staged.documents == 0 && !spec.options.allow_empty && !work.has_rows() {
            let cause = "it has no documents; set `allow_empty` if that is expected";
            return Err(Error::new(Kind::NotFound, format!("cannot export {}: {cause}", spec.from)));
        }

        spec.report.ensure_exact()?;
        self.file.flush().map_err(failed)?;
        Ok(self.staged)
    }

    fn read_search(&mut self) -> Result<(), Error> {
        let TransferSpec { from, dir, options, report, .. } = self.spec;
        let (connection, name) = Connection::of_location(dir, from)?;
        self.staged.key = Some(elastic::ID_FIELD.to_owned());
        let search = Search::new(from, &connection, options)?;
        search.export(name, options.query.as_deref(), report, |document| self.push(&document))
    }

    fn read_solr(&mut self) -> Result<(), Error> {
        let spec @ TransferSpec { from, options, report, .. } = self.spec;
        let solr = Solr::open(spec, from)?;
        let schema = solr.schema()?;
        self.staged.key = Some(schema.unique_key.clone());
        solr.export(&schema, options.query.as_deref(), report, |document| self.push(&document))
    }

    fn read_pages(&mut self) -> Result<(), Error> {
        let spec = self.spec;
        let source = location::source(spec)?;
        let options = ReadOptions::new(spec);
        let mut rejected = RejectedRows::new(spec.options.bad_rows, Path::new(""));
        rejected.set_columns(&[html::KEY.to_owned()]);

        for entry in list_files(spec, &*source)? {
            match html::read(&*source, &entry, &options)? {
                Ok(page) => self.push(&page)?,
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

    fn push(&mut self, document: &Object) -> Result<(), Error> {
        if shutdown::is_requested() {
            return Err(Error::stopped());
        }

        let line = format!("{document}\n");
        self.rate.acquire(line.len() as u64)?;
        self.staged.documents += 1;
        if self.staged.documents.is_multiple_of(PROGRESS_INTERVAL) {
            progress::note(&format!("read {} documents", self.staged.documents));
        }
        self.file.write_all(line.as_bytes()).map_err(failed)
    }
}

fn failed(error: io::Error) -> Error {
    Error::from_disk("keep the documents in a temporary file", &error)
}
