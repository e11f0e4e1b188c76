//! The values that a task passes to downstream tasks (`docs/design/jobs.md#outputs`).
//!
//! A task writes `KEY=VALUE` and `KEY<PATH` lines. Its agent moves files and long lists to the blob store, and
//! reports lines of these forms:
//!
//! ```text
//! KEY=VALUE           an inline value
//! KEY<DIGEST COUNT    a page of values
//! <DIGEST             a file, which the value `blob:DIGEST` stands for
//! ```
//!
//! A task cannot forge the last two, because the agent reads whatever follows its `<` as a path.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::blob::Digest;
use crate::encoding::canonical::canonical;
use crate::name::is_output_key;

/// The maximum size of the outputs in an attempt's report, in bytes.
pub const OUTPUT_BYTES_MAX: usize = 64 << 10;
/// The maximum total of [`Outputs::bytes`] in a run.
pub const RUN_OUTPUT_BYTES_MAX: u32 = 64 << 20;

/// A task's outputs. Each key has one or more values, and is either inline or large.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Outputs {
    pub inline: BTreeMap<String, Vec<String>>,
    pub large: BTreeMap<String, Vec<OutputPage>>,
    /// The files among the values.
    pub files: BTreeSet<Digest>,
    /// Set if the task counts as succeeded, but nobody knows what it has written. It then has no keys.
    pub unknown: bool,
}

canonical!(Outputs { 1: inline, 2: large, 3: files, 4: unknown since 2 });

/// A blob with consecutive values of one key, each followed by a line feed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutputPage {
    pub digest: Digest,
    /// The number of values.
    pub count: u32,
}

canonical!(OutputPage { 1: digest, 2: count });

impl OutputPage {
    /// The maximum size of a page, in bytes. A server reads a whole page to look up one value.
    pub const BYTES_MAX: usize = 256 << 10;
}

/// One line of an output file or of a report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputLine<'a> {
    /// `KEY=VALUE`
    Value { key: &'a str, value: &'a str },
    /// `KEY<TARGET`, where the key may be empty.
    Reference { key: &'a str, target: &'a str },
}

impl<'a> OutputLine<'a> {
    /// Splits `bytes` into lines. Empty lines and trailing carriage returns are ignored.
    ///
    /// # Errors
    /// Returns a message if the input is not UTF-8 or contains NUL, and yields one for a malformed line.
    pub fn parse_all(
        bytes: &'a [u8],
    ) -> Result<impl Iterator<Item = Result<OutputLine<'a>, String>>, String> {
        let text = std::str::from_utf8(bytes).map_err(|_| "the output is not valid UTF-8".to_owned())?;
        if text.contains('\0') {
            return Err("the output contains a NUL byte, which cannot be passed to a process".to_owned());
        }
        // `str::lines` would keep the carriage return of a final line that has no line feed.
        let lines = text.split('\n').map(|line| line.strip_suffix('\r').unwrap_or(line));
        Ok((1u32..).zip(lines).filter(|(_, line)| !line.is_empty()).map(|(number, line)| {
            OutputLine::parse(line).ok_or_else(|| format!("line {number} of the output is not key=value"))
        }))
    }

    fn parse(line: &'a str) -> Option<OutputLine<'a>> {
        let (key, rest) = line.split_at(line.find(['=', '<'])?);
        match rest.split_at(1) {
            ("=", value) => is_output_key(key).then_some(OutputLine::Value { key, value }),
            (_, target) => {
                (key.is_empty() || is_output_key(key)).then_some(OutputLine::Reference { key, target })
            }
        }
    }
}

impl Outputs {
    /// The text form of a file is this prefix followed by its digest.
    pub const FILE_PREFIX: &str = "blob:";
    /// The key under which a node names the files that a task has left in its copy of the uploaded project.
    pub const LEFT_BEHIND_KEY: &str = "berth-left-behind";

    /// Parses the outputs in a report. A repeated key appends to its values.
    ///
    /// # Errors
    /// Returns a message if the input is too large, is not UTF-8, contains NUL, or has a malformed line.
    pub fn parse(bytes: &[u8]) -> Result<Outputs, String> {
        if bytes.len() > OUTPUT_BYTES_MAX {
            return Err(format!("the output exceeds {OUTPUT_BYTES_MAX} bytes"));
        }
        let mut outputs = Outputs::default();
        for line in OutputLine::parse_all(bytes)? {
            outputs.add(line?).ok_or("the node reported an invalid reference to a blob")?;
        }
        outputs.check_keys()?;
        Ok(outputs)
    }

    fn add(&mut self, line: OutputLine<'_>) -> Option<()> {
        match line {
            OutputLine::Value { key, value } => {
                self.inline.entry(key.to_owned()).or_default().push(value.to_owned())
            }
            OutputLine::Reference { key: "", target } => {
                self.files.insert(target.parse().ok()?);
            }
            OutputLine::Reference { key, target } => {
                let (digest, count) = target.split_once(' ')?;
                let page = OutputPage { digest: digest.parse().ok()?, count: count.parse().ok()? };
                self.large.entry(key.to_owned()).or_default().push(page);
            }
        }
        Some(())
    }

    /// Appends the values of another task.
    ///
    /// # Errors
    /// Returns a message if a key is large in only one of the two.
    pub fn append(&mut self, other: &Outputs) -> Result<(), String> {
        for key in other.inline.keys() {
            self.inline.entry(key.clone()).or_default().extend_from_slice(other.values(key));
        }
        for (key, pages) in &other.large {
            self.large.entry(key.clone()).or_default().extend_from_slice(pages);
        }
        self.files.extend(&other.files);
        self.check_keys()
    }

    fn check_keys(&self) -> Result<(), String> {
        match self.large.keys().find(|key| self.inline.contains_key(*key)) {
            Some(key) => Err(format!("`{key}` combines large and small lists; collect them in one task")),
            None => Ok(()),
        }
    }

    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.inline.keys().chain(self.large.keys())
    }

    /// Returns the pages and files.
    pub fn blobs(&self) -> impl Iterator<Item = Digest> {
        self.large.values().flatten().map(|page| page.digest).chain(self.files.iter().copied())
    }

    /// Returns the file that one of the task's values stands for. Text that only looks like a file has none.
    pub fn file(&self, value: &str) -> Option<Digest> {
        let digest: Digest = value.strip_prefix(Outputs::FILE_PREFIX)?.parse().ok()?;
        self.files.contains(&digest).then_some(digest)
    }

    /// Returns the size of the outputs in a report, in bytes.
    pub fn bytes(&self) -> u32 {
        u32::try_from(self.to_string().len()).unwrap_or(u32::MAX)
    }

    /// Estimates the memory that the outputs use, in bytes. For short values, it is many times [`Outputs::bytes`].
    pub fn memory(&self) -> u64 {
        const MAP_BYTES: u64 = 640;
        // Half of this is for the key's entries in the index of value counts.
        const KEY_BYTES: u64 = 192;
        let maps = 1 + u64::from(!self.large.is_empty()) + u64::from(!self.files.is_empty());
        maps * MAP_BYTES + self.keys().count() as u64 * KEY_BYTES + crate::encoding::stored::footprint(self)
    }

    /// Returns the values of `key`, or `None` if it is not an inline key. A single empty value, written as `key=`,
    /// is an empty list.
    pub fn get(&self, key: &str) -> Option<&[String]> {
        self.inline.get(key).map(|values| match values.as_slice() {
            [only] if only.is_empty() => &[],
            values => values,
        })
    }

    /// Returns the inline values of `key`, or an empty slice.
    pub fn values(&self, key: &str) -> &[String] {
        self.get(key).unwrap_or_default()
    }
}

impl fmt::Display for Outputs {
    /// Formats the outputs for a report.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (key, values) in &self.inline {
            for value in values {
                // Parsing removes one carriage return.
                writeln!(f, "{key}={value}{}", if value.ends_with('\r') { "\r" } else { "" })?;
            }
        }
        for (key, pages) in &self.large {
            pages
                .iter()
                .try_for_each(|OutputPage { digest, count }| writeln!(f, "{key}<{digest} {count}"))?;
        }
        self.files.iter().try_for_each(|digest| writeln!(f, "<{digest}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_trailing_carriage_returns() {
        let outputs = Outputs::parse(b"a=1\r\na=2\r\n\r\nb=3\r").unwrap();
        assert_eq!(outputs.values("a"), ["1", "2"]);
        assert_eq!(outputs.values("b"), ["3"]);
    }

    #[test]
    fn rejects_nul() {
        assert!(Outputs::parse(b"name=\0db/pw\0\n").unwrap_err().contains("NUL"));
    }

    #[test]
    fn report_round_trips_and_only_listed_files_are_files() {
        let real = "0a".repeat(32);
        let forged = "0b".repeat(32);
        let report = format!("a=blob:{real}\na=blob:{forged}\nb=1<2\r\r\nc<{forged} 7\n<{real}\n");
        let outputs = Outputs::parse(report.as_bytes()).unwrap();
        assert_eq!(outputs.to_string(), report);
        let are_files: Vec<bool> =
            outputs.values("a").iter().map(|value| outputs.file(value).is_some()).collect();
        assert_eq!(are_files, [true, false]);
    }
}
