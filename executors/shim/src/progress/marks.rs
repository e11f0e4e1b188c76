//! Scans a task's output for progress marker lines. They let a task report progress even if its image does
//! not contain the `berth` binary.

use memchr::{memchr, memmem, memrchr};

use super::Update;

/// Prefix of a progress marker, which is a whole line such as `::berth progress 42/100 cleaning::`.
const PREFIX: &[u8] = b"::berth progress ";
const SUFFIX: &[u8] = b"::";
/// Maximum length of a marker line, in bytes.
const LINE_MAX: usize = 4 << 10;

/// Finds progress markers in a task's output, one chunk at a time.
#[derive(Debug, Default)]
pub struct MarkerScanner {
    /// An incomplete line that may turn out to be a marker.
    partial: Vec<u8>,
    /// The previous chunk ended inside a line that is not a marker.
    skipping_line: bool,
}

impl MarkerScanner {
    /// Scans a chunk of output, and returns the progress updates from the marker lines that end in it.
    pub fn scan(&mut self, mut chunk: &[u8]) -> Vec<Update> {
        let mut found = Vec::new();

        // Finish the line in which the previous chunk ended.
        if !self.partial.is_empty() || self.skipping_line {
            let end = memchr(b'\n', chunk);
            if !self.partial.is_empty() {
                self.partial.extend_from_slice(&chunk[..end.unwrap_or(chunk.len())]);
            }
            let Some(end) = end else {
                if !may_become_marker(&self.partial) {
                    self.partial = Vec::new();
                    self.skipping_line = true;
                }
                return found;
            };

            found.extend(parse_marker(&std::mem::take(&mut self.partial)));
            self.skipping_line = false;
            chunk = &chunk[end + 1..];
        }

        let complete_len = memrchr(b'\n', chunk).map_or(0, |end| end + 1);
        let (lines, rest) = chunk.split_at(complete_len);
        for at in memmem::find_iter(lines, PREFIX) {
            if at == 0 || lines[at - 1] == b'\n' {
                let line = &lines[at..];
                let end = memchr(b'\n', line).unwrap_or(line.len());
                found.extend(parse_marker(&line[..end]));
            }
        }

        // The next chunk continues the last line.
        if may_become_marker(rest) {
            self.partial = rest.to_vec();
        } else {
            self.skipping_line = !rest.is_empty();
        }
        found
    }
}

fn may_become_marker(line: &[u8]) -> bool {
    !line.is_empty() && line.len() <= LINE_MAX && (line.starts_with(PREFIX) || PREFIX.starts_with(line))
}

fn parse_marker(line: &[u8]) -> Option<Update> {
    let text = line.trim_ascii_end().strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?;
    Update::from_text(std::str::from_utf8(text).ok()?).ok()
}
