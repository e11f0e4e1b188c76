//! Keeps the tokens of node identities out of a task's log and outputs. The servers do that for all other secrets,
//! but never see these.

use std::fs::{self, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use berth_types::secret_forms;
use memchr::memmem;

use crate::OUTPUT_FILE;
use crate::record::SecretDir;
use crate::record::fsync::{OUTPUT_MAX, open_output};

/// Replaces the outputs of a task that wrote a token to them.
pub const REJECTED_OUTPUT: &[u8] = b"berth-output-contains-token";
/// Replaces a part of a log that cannot be checked for tokens.
const OMITTED_TEXT: &[u8] = b"[berth: output omitted, because the tokens to mask cannot be read]\n";
/// The file in an attempt's secrets directory that has one token per line, newest first.
const TOKENS_FILE: &str = "tokens";
/// As for other secrets, the current value and four previous ones are masked.
const VALUES_PER_CONNECTION: usize = 5;
const CHUNK_BYTES: u64 = 64 << 10;

/// Records a token, before a task that has tokens for this many `connections` receives it.
///
/// # Errors
/// Returns an error if the directory cannot be written.
pub fn register(secrets: &SecretDir, token: &str, connections: usize) -> io::Result<()> {
    let path = secrets.0.join(TOKENS_FILE);
    let known = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        known => known?,
    };
    if known.lines().any(|line| line == token) {
        return Ok(());
    }

    let kept: Vec<&str> =
        [token].into_iter().chain(known.lines()).take(connections * VALUES_PER_CONNECTION).collect();
    let temp = format!("{TOKENS_FILE}.new");
    secrets.write_private(&temp, kept.join("\n").as_bytes())?;
    fs::rename(secrets.0.join(temp), path)
}

/// Masks the tokens in one stream. Each of their bytes becomes an asterisk.
#[derive(Default)]
pub(crate) struct TokenMask {
    path: PathBuf,
    /// The contents of the file from which `forms` were derived.
    tokens: String,
    /// Longest first, because one may contain another.
    forms: Vec<String>,
    /// The end of the stream, if it could be the start of a token.
    pending: Vec<u8>,
    has_matched: bool,
}

impl std::fmt::Debug for TokenMask {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenMask").finish_non_exhaustive()
    }
}

impl TokenMask {
    /// Returns `None` if the task has no tokens.
    pub(crate) fn of(secrets: Option<&SecretDir>) -> Option<TokenMask> {
        let path = secrets?.0.join(TOKENS_FILE);
        let may_have_tokens = path.try_exists().unwrap_or(true);
        may_have_tokens.then(|| TokenMask { path, ..TokenMask::default() })
    }

    /// Returns the next bytes, masked. It holds back what could be the start of a token.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Vec<u8> {
        // Without the current tokens, any part of the text could be one.
        if self.reload().is_err() {
            self.pending.clear();
            return OMITTED_TEXT.to_vec();
        }
        self.mask(bytes)
    }

    /// Like `push`, with the tokens that are already loaded.
    fn mask(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut text = self.flush();
        text.extend_from_slice(bytes);

        for form in &self.forms {
            let starts: Vec<usize> = memmem::find_iter(&text, form.as_bytes()).collect();
            for start in starts {
                text[start..start + form.len()].fill(b'*');
                self.has_matched = true;
            }
        }

        let earliest = text.len().saturating_sub(self.forms.first().map_or(0, String::len));
        let starts_token =
            |at: &usize| self.forms.iter().any(|form| form.as_bytes().starts_with(&text[*at..]));
        let end = (earliest..text.len()).find(starts_token).unwrap_or(text.len());
        self.pending = text.split_off(end);
        text
    }

    /// Returns the bytes that were held back.
    pub(crate) fn flush(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.pending)
    }

    fn reload(&mut self) -> io::Result<()> {
        let tokens = match fs::read_to_string(&self.path) {
            // The attempt's secrets have been removed, so it receives no further token.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            tokens => tokens?,
        };
        if tokens == self.tokens {
            return Ok(());
        }

        self.forms = tokens.lines().flat_map(secret_forms::of).collect();
        self.forms.sort_by_key(|form| std::cmp::Reverse(form.len()));
        self.tokens = tokens;
        Ok(())
    }
}

/// Replaces the outputs of the finished attempt in `dir` with [`REJECTED_OUTPUT`] if they contain a token.
pub(crate) fn check_output(dir: &Path, secrets: Option<&SecretDir>) -> io::Result<()> {
    let Some(mut mask) = TokenMask::of(secrets) else { return Ok(()) };
    let Some(file) = open_output(dir)? else { return Ok(()) };
    mask.reload()?;

    let mut output = file.take(OUTPUT_MAX);
    while !mask.has_matched {
        let mut chunk = Vec::new();
        if (&mut output).take(CHUNK_BYTES).read_to_end(&mut chunk)? == 0 {
            return Ok(());
        }
        mask.mask(&chunk);
    }

    // Overwriting in place needs no new blocks on a full disk.
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let mut file = OpenOptions::new().write(true).custom_flags(flags).open(dir.join(OUTPUT_FILE))?;
    file.write_all(REJECTED_OUTPUT)?;
    file.set_len(REJECTED_OUTPUT.len() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_old_and_renewed_tokens_across_writes() {
        let text = b"first-1 second-2 first";
        for size in 1..text.len() {
            let home = tempfile::tempdir().unwrap();
            let secrets = SecretDir(home.path().to_owned());
            register(&secrets, r#"{"bearer":"first-1"}"#, 1).unwrap();
            let mut mask = TokenMask::of(Some(&secrets)).unwrap();
            let mut masked = mask.push(b"> ");

            register(&secrets, r#"{"bearer":"second-2"}"#, 1).unwrap();
            masked.extend(text.chunks(size).flat_map(|chunk| mask.push(chunk)));
            masked.extend(mask.flush());
            assert_eq!(masked, b"> ******* ******** first");
        }
    }

    #[test]
    fn unreadable_tokens_let_nothing_through() {
        let home = tempfile::tempdir().unwrap();
        let secrets = SecretDir(home.path().to_owned());
        fs::create_dir(home.path().join(TOKENS_FILE)).unwrap();
        let path = home.path().join(OUTPUT_FILE);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "a=first-1").unwrap();

        assert_eq!(TokenMask::of(Some(&secrets)).unwrap().push(b"first-1"), OMITTED_TEXT);
        check_output(home.path(), Some(&secrets)).unwrap_err();
    }

    #[test]
    fn rejects_only_outputs_with_a_token() {
        let home = tempfile::tempdir().unwrap();
        let secrets = SecretDir(home.path().to_owned());
        register(&secrets, r#"{"bearer":"first-1"}"#, 1).unwrap();
        let path = home.path().join(OUTPUT_FILE);
        fs::create_dir_all(path.parent().unwrap()).unwrap();

        for (written, kept) in [("a=first-1", REJECTED_OUTPUT), ("a=first", b"a=first".as_slice())] {
            fs::write(&path, written).unwrap();
            check_output(home.path(), Some(&secrets)).unwrap();
            assert_eq!(fs::read(&path).unwrap(), kept);
        }
    }
}
