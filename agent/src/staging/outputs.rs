//! Turns a task's output file into a report, by moving its files and long lists to the blob store.
//!
//! A task writes `KEY=VALUE` lines to the file `BERTH_OUTPUT`. Repeating a key makes a list, and `KEY<PATH`
//! outputs a file. The agent's *report* of the result goes into the Raft log, so it has room for only
//! `OUTPUT_BYTES_MAX` bytes of outputs. After a task has succeeded, `store` makes them fit:
//!
//! 1. It uploads each file as a *blob*, which the servers store by its digest, and replaces the path with
//!    that digest.
//! 2. While the rest is too large, it splits the longest list into *pages*, which become blobs too. The
//!    report keeps only the digest and the number of values of each page.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::Path;

use berth_executors::executor::AttemptResult;
use berth_shim::fault;
use berth_shim::log::masking::OUTPUT_FILES_MAX;
use berth_shim::record::fsync::{OUTPUT_MAX, open_output};
use berth_types::blob::{BLOB_BYTES_MAX, Digest};
use berth_types::id::AttemptHandle;
use berth_types::model::{OUTPUT_BYTES_MAX, OutputLine, OutputPage, Outputs};

use super::blobs::Content;
use super::{BlobClient, Error, blocking};
use crate::disk::task_files;

/// The maximum number of an attempt's files that are open at once.
const OPEN_FILES_MAX: usize = 32;
/// A server searches a batch of files for secrets within one request, which must not time out.
const BATCH_BYTES: u64 = 64 << 20;
/// No report has room for more keys.
const KEYS_MAX: usize = OUTPUT_BYTES_MAX / "k=\n".len();
/// The maximum size of a value in a large list, in bytes.
const VALUE_BYTES_MAX: usize = OutputPage::BYTES_MAX / 2;
/// The keys that the state machine reads for lineage, and that must therefore stay inline.
const LINEAGE_KEYS: [&str; 4] = ["read", "wrote", "version", "data_version"];

/// Returns true if a result must pass through `store`, because its output is too large or has `KEY<...`
/// lines.
///
/// The servers trust such lines in a report as references to blobs. A task must not be able to forge one, so
/// no output in which the servers would find a reference may be reported as the task wrote it.
pub(super) fn need_storing(end: &AttemptResult) -> bool {
    let has_reference = || {
        OutputLine::parse_all(&end.output)
            .is_ok_and(|mut lines| lines.any(|line| matches!(line, Ok(OutputLine::Reference { .. }))))
    };
    end.reason.is_success() && (is_large(&end.output) || has_reference())
}

/// Returns whether the output in an executor's result is only the start of the file.
pub(super) fn is_large(output: &[u8]) -> bool {
    output.len() > OUTPUT_BYTES_MAX
}

/// Stores the blobs of the attempt in `dir` durably, and returns the outputs to report.
pub(super) async fn store(
    blobs: &BlobClient,
    attempt: AttemptHandle,
    dir: &Path,
    output: &[u8],
) -> Result<Vec<u8>, Error> {
    let attempt_dir = dir.to_owned();
    let output = output.to_vec();
    let (paths, output) = blocking(move || {
        let output = if is_large(&output) { read(&attempt_dir)? } else { output };
        let paths = file_paths(&output).map_err(Error::Refused)?;
        Ok((paths, output))
    })
    .await?;

    let mut files = BTreeMap::new();
    while files.len() < paths.len() {
        let remaining = &paths[files.len()..];
        let batch = &remaining[..remaining.len().min(OPEN_FILES_MAX)];
        let dir = dir.to_owned();
        let wanted = batch.to_vec();
        let contents = blocking(move || open_batch(&dir, &wanted)).await?;

        // If the files are large, only the first ones were opened. The next batch starts with the rest.
        let stored = blobs.put(attempt, contents).await?;
        files.extend(batch.iter().cloned().zip(stored.iter().map(|blob| blob.digest)));
    }

    let (outputs, pages) = blocking(move || pack(&output, &files).map_err(Error::Refused)).await?;
    if !pages.is_empty() {
        let contents: Vec<Content> = pages.into_iter().map(Content::Bytes).collect();
        blobs.put(attempt, contents).await?;
    }

    Ok(outputs.to_string().into_bytes())
}

fn read(dir: &Path) -> Result<Vec<u8>, Error> {
    let file =
        open_output(dir).map_err(Error::Io)?.ok_or_else(|| Error::Io(io::ErrorKind::NotFound.into()))?;
    let mut bytes = Vec::new();
    file.take(OUTPUT_MAX + 1).read_to_end(&mut bytes).map_err(Error::Io)?;
    check_size(bytes.len()).map_err(Error::Refused)?;
    Ok(bytes)
}

fn check_size(bytes: usize) -> Result<(), String> {
    if bytes as u64 > OUTPUT_MAX {
        return Err(format!(
            "the output exceeds {} MiB; pass the data as a file with `KEY<PATH`",
            OUTPUT_MAX >> 20
        ));
    }
    Ok(())
}

/// Opens the first of `paths`, and further ones until they exceed [`BATCH_BYTES`].
fn open_batch(dir: &Path, paths: &[String]) -> Result<Vec<Content>, Error> {
    let mut contents = Vec::new();
    let mut bytes = 0;
    for path in paths {
        let file = task_files::open(dir, path).map_err(open_error)?;
        let size = file.metadata()?.len();
        let limit = BLOB_BYTES_MAX >> 30;
        if size > BLOB_BYTES_MAX {
            return Err(Error::Refused(format!(
                "`{path}` exceeds {limit} GiB; copy it with a transfer instead"
            )));
        }

        contents.push(Content::File(file));
        bytes += size;
        if bytes > BATCH_BYTES {
            break;
        }
    }
    Ok(contents)
}

fn open_error(error: task_files::Error) -> Error {
    if fault::is_node_error(&error) {
        return Error::Io(io::Error::other(error));
    }

    Error::Refused(if let task_files::Error::NotFound(path) = error {
        format!("`{path}` does not exist; in a container with its own working directory, write it to /tmp")
    } else {
        format!("{error}; output a regular file in the working directory or in /tmp")
    })
}

/// Returns the distinct paths of the `KEY<PATH` lines.
fn file_paths(output: &[u8]) -> Result<Vec<String>, String> {
    let mut paths = BTreeSet::new();
    for line in OutputLine::parse_all(output)? {
        let OutputLine::Reference { key, target } = line? else { continue };
        if key.is_empty() || target.is_empty() || target.len() > task_files::PATH_BYTES_MAX {
            return Err("a line that adds a file must be `KEY<PATH`".to_owned());
        }

        paths.insert(target);
        if paths.len() > OUTPUT_FILES_MAX {
            return Err(format!(
                "a task can output at most {OUTPUT_FILES_MAX} files; put them in an archive"
            ));
        }
    }

    Ok(paths.into_iter().map(str::to_owned).collect())
}

/// The values of one key.
#[derive(Default)]
struct List {
    /// Each value, followed by a line feed.
    text: String,
    count: usize,
}

impl List {
    /// Returns the size of the list as `KEY=VALUE` lines.
    fn inline_bytes(&self, key: &str) -> usize {
        self.text.len() + self.count * (key.len() + "=".len())
    }
}

/// Moves the longest lists to pages until the rest fits in a report. Returns the outputs and the pages' contents.
fn pack(output: &[u8], files: &BTreeMap<String, Digest>) -> Result<(Outputs, Vec<Vec<u8>>), String> {
    let mut lists = Vec::from_iter(group_by_key(output, files)?);

    // The longest of the lists that can be moved comes last.
    let can_move = |key: &str, list: &List| list.count > 1 && !LINEAGE_KEYS.contains(&key);
    lists.sort_by_key(|(key, list)| (can_move(key, list), list.inline_bytes(key)));

    let mut inline_bytes: usize = lists.iter().map(|(key, list)| list.inline_bytes(key)).sum();
    let mut outputs = Outputs { files: files.values().copied().collect(), ..Outputs::default() };
    let mut contents = Vec::new();
    loop {
        // The references to files and pages also take room in the report.
        let room_bytes = OUTPUT_BYTES_MAX.checked_sub(outputs.bytes() as usize).ok_or_else(does_not_fit)?;
        if inline_bytes <= room_bytes {
            break;
        }

        let (key, list) = lists.pop().ok_or_else(does_not_fit)?;
        if !can_move(key, &list) {
            return Err(does_not_fit());
        }

        inline_bytes -= list.inline_bytes(key);
        outputs.large.insert(key.to_owned(), paginate(&list.text, &mut contents)?);
    }

    for (key, list) in lists {
        outputs.inline.insert(key.to_owned(), list.text.split_terminator('\n').map(str::to_owned).collect());
    }
    Ok((outputs, contents))
}

fn does_not_fit() -> String {
    format!(
        "the keys, single values and lineage outputs exceed {OUTPUT_BYTES_MAX} bytes; write a list as one line per \
         item, and pass a large value as a file with `KEY<PATH`"
    )
}

fn group_by_key<'a>(
    output: &'a [u8],
    files: &BTreeMap<String, Digest>,
) -> Result<BTreeMap<&'a str, List>, String> {
    let mut lists = BTreeMap::<&str, List>::new();
    let mut bytes = 0;
    for line in OutputLine::parse_all(output)? {
        let file;
        let (key, value) = match line? {
            OutputLine::Value { key, value } => (key, value),
            OutputLine::Reference { key, target } => {
                let digest = files.get(target).ok_or("a file was not stored")?;
                file = format!("{}{digest}", Outputs::FILE_PREFIX);
                (key, file.as_str())
            }
        };

        let list = lists.entry(key).or_default();
        list.text.extend([value, "\n"]);
        list.count += 1;

        // Check the size again, because the digest that replaces a path can be much longer than the path.
        bytes += value.len() + 1;
        check_size(bytes)?;
        if lists.len() > KEYS_MAX || key.len() > OUTPUT_BYTES_MAX {
            return Err(does_not_fit());
        }
    }
    Ok(lists)
}

/// Splits lines into pages, whose contents are appended to `contents`.
fn paginate(text: &str, contents: &mut Vec<Vec<u8>>) -> Result<Vec<OutputPage>, String> {
    if text.split('\n').any(|value| value.len() > VALUE_BYTES_MAX) {
        return Err(format!("a value exceeds {VALUE_BYTES_MAX} bytes; pass it as a file with `KEY<PATH`"));
    }

    let mut lines = text.split_inclusive('\n').peekable();
    let mut pages = Vec::new();
    while lines.peek().is_some() {
        let mut content = Vec::new();
        let mut count = 0;
        while let Some(line) = lines.next_if(|line| content.len() + line.len() <= OutputPage::BYTES_MAX) {
            content.extend_from_slice(line.as_bytes());
            count += 1;
        }

        pages.push(OutputPage { digest: Digest::of(&content), count });
        contents.push(content);
    }
    Ok(pages)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_list_moves_to_pages_and_other_keys_stay_inline() {
        let values: Vec<String> = (0..100_000).map(|number| format!("part-{number}\n")).collect();
        let output = format!("rows=7\nfew=a\nfew=\nmodel<m\nitem={}", values.join("item="));
        let model = Digest::of(b"weights");
        let (outputs, pages) = pack(output.as_bytes(), &[("m".to_owned(), model)].into()).unwrap();
        assert_eq!(pages.concat(), values.concat().into_bytes());
        assert!(pages.iter().all(|page| page.len() <= OutputPage::BYTES_MAX && page.ends_with(b"\n")));
        assert_eq!(outputs.large["item"].iter().map(|page| page.count).sum::<u32>(), 100_000);
        assert_eq!(outputs.values("few"), ["a", ""]);
        assert_eq!(outputs.file(&outputs.values("model")[0]), Some(model));
        assert_eq!(Outputs::parse(outputs.to_string().as_bytes()), Ok(outputs));
    }

    #[test]
    fn what_cannot_move_to_pages_is_an_error() {
        let many_keys: Vec<String> = (0..30_000).map(|number| format!("k{number}=")).collect();
        for output in [
            format!("one={}", "x".repeat(OUTPUT_BYTES_MAX)),
            format!("two=\ntwo={}", "x".repeat(VALUE_BYTES_MAX + 1)),
            "wrote=s3://a/b\n".repeat(10_000),
            many_keys.join("\n"),
        ] {
            assert!(pack(output.as_bytes(), &BTreeMap::new()).unwrap_err().contains("KEY<PATH"));
        }
    }

    #[test]
    fn hostile_output_files_are_safe() {
        berth_fuzz::check_parser(&["report<out/a.csv\nk=a\nk=1\n"], |text| {
            let Ok(paths) = file_paths(text.as_bytes()) else { return false };
            let files = BTreeMap::from_iter(paths.into_iter().map(|path| (path, Digest::of(b""))));
            pack(text.as_bytes(), &files).is_ok()
        });
    }
}
