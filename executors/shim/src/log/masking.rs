//! Keeps a task's secrets out of its log and its outputs, on the node that has delivered them (`docs/design/observability.md`).
//!
//! The values are fixed when an attempt starts, except for the tokens of node identities, which the agent renews.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use berth_mask::{CONTAINS_SECRET, Matcher, Stream};
use berth_types::blob::BLOB_BYTES_MAX;
use berth_types::model::OutputLine;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::fault::{self, if_available};
use crate::layout::{OUTPUT_FILE, locate_output};
use crate::record::fsync::{OUTPUT_MAX, open_output};
use crate::record::{ExitRecord, LaunchSpec, Outcome, SecretDir, SecretValues};

/// Replaces the outputs of a task that wrote a secret to them. The reason follows.
pub const REJECTED_OUTPUT: &str = "berth-output-rejected: ";
/// Starts the names of the values that came from another store, which the servers do not know and so cannot reject.
pub const REFERENCED_PREFIX: &str = "referenced:";
/// Replaces a part of a log that cannot be checked for secrets.
const OMITTED_TEXT: &[u8] = b"[berth: output omitted, because the secrets to mask cannot be read]\n";
/// The file in an attempt's secrets directory that has one token per line, newest first.
const TOKENS_FILE: &str = "tokens";
/// The current token of a connection and four previous ones are masked.
const VALUES_PER_CONNECTION: usize = 5;
/// The maximum number of output files. Their digests take half of a report.
pub const OUTPUT_FILES_MAX: usize = 500;

/// Records a token, before a task that has tokens for this many `connections` receives it.
///
/// # Errors
/// Returns an error if the directory cannot be written.
pub fn register_token(secrets: &SecretDir, token: &str, connections: usize) -> io::Result<()> {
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

fn read_tokens(secrets: &SecretDir) -> io::Result<Option<String>> {
    berth_durable::if_exists(fs::read_to_string(secrets.0.join(TOKENS_FILE)))
}

/// Returns a matcher for the values and the `tokens` of an attempt.
fn with_tokens(secrets: &SecretDir, tokens: &str) -> io::Result<Arc<Matcher>> {
    Ok(Arc::new(Matcher::new(secrets.values()?.confidential().chain(tokens.lines()))))
}

/// Returns what the outputs of a finished task must not contain. `initial` has the values that it started with.
pub(crate) fn for_outputs(spec: &LaunchSpec, initial: &Arc<Matcher>) -> io::Result<Arc<Matcher>> {
    let Some(secrets) = &spec.secrets else { return Ok(Arc::clone(initial)) };
    match read_tokens(secrets)? {
        tokens if spec.is_built_in => {
            let values = secrets.values()?.0;
            let referenced = values.iter().filter(|(name, _)| name.starts_with(REFERENCED_PREFIX));
            let referenced = referenced.map(|(_, value)| value.as_str());
            Ok(Arc::new(Matcher::new(referenced.chain(tokens.unwrap_or_default().lines()))))
        }
        Some(tokens) => with_tokens(secrets, &tokens),
        None => Ok(Arc::clone(initial)),
    }
}

/// Masks the secrets in one stream of a log.
#[derive(Default)]
pub(super) struct LogMask {
    matcher: Arc<Matcher>,
    stream: Stream,
    /// Where the agent adds tokens, if the task has any.
    renewed: Option<SecretDir>,
    /// The tokens that `matcher` was last built for.
    tokens: String,
}

impl std::fmt::Debug for LogMask {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogMask").finish_non_exhaustive()
    }
}

impl LogMask {
    /// Returns `None` if there is nothing to mask.
    pub(super) fn new(matcher: Arc<Matcher>, secrets: Option<&SecretDir>) -> Option<LogMask> {
        let may_have_tokens = |dir: &&SecretDir| dir.0.join(TOKENS_FILE).try_exists().unwrap_or(true);
        let renewed = secrets.filter(may_have_tokens).cloned();
        if matcher.is_empty() && renewed.is_none() {
            return None;
        }
        Some(LogMask { matcher, renewed, ..LogMask::default() })
    }

    /// Returns the next bytes, masked. It holds back what could be the start of a secret.
    pub(super) fn push(&mut self, bytes: &[u8]) -> Vec<u8> {
        // Without the current tokens, any part of the text could be one.
        if fault::retry_briefly(|| self.reload()).is_err() {
            self.stream = Stream::default();
            return OMITTED_TEXT.to_vec();
        }
        self.stream.push(&self.matcher, bytes)
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.stream.held_bytes()
    }

    pub(super) fn flush(&mut self) -> Vec<u8> {
        self.stream.flush()
    }

    fn reload(&mut self) -> io::Result<()> {
        let Some(secrets) = &self.renewed else { return Ok(()) };
        // If the attempt's secrets have been removed, it receives no further token.
        let Some(tokens) = read_tokens(secrets)? else { return Ok(()) };

        if tokens != self.tokens {
            self.matcher = with_tokens(secrets, &tokens)?;
            self.tokens = tokens;
        }
        Ok(())
    }
}

impl SecretValues {
    pub fn matcher(&self) -> Matcher {
        Matcher::new(self.confidential())
    }

    /// Leaves out the fields of connections, such as their hosts, which are named `connection:NAME:FIELD`. Those
    /// that are secret are also in the connection itself.
    fn confidential(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|(name, _)| !name.starts_with("connection:")).map(|(_, value)| value.as_str())
    }
}

/// Replaces the outputs of the finished attempt in `dir` with [`REJECTED_OUTPUT`] if they contain a secret. If they
/// cannot be checked, deletes them, and a successful `record` becomes a failure.
pub fn screen_outputs(dir: &Path, matcher: io::Result<Arc<Matcher>>, record: &mut ExitRecord) {
    let has_succeeded = record.outcome == Outcome::Exited(0);
    let screened = matcher.and_then(|matcher| {
        let Some(reason) = fault::retry(|| find_secret(dir, &matcher, has_succeeded))? else { return Ok(()) };
        fault::retry(|| reject(dir, &reason))
    });
    let Err(error) = screened else { return };

    // If this fails too, the servers still check the outputs of the failed attempt.
    let _ = fault::retry(|| berth_durable::if_exists(fs::remove_file(dir.join(OUTPUT_FILE))));
    if has_succeeded {
        record.outcome =
            Outcome::Failed { cause: format!("cannot check the task's outputs for secrets: {error}") };
    }
}

/// Says where the outputs contain a secret. Output files are stored only if the task `has_succeeded`.
fn find_secret(dir: &Path, matcher: &Matcher, has_succeeded: bool) -> io::Result<Option<String>> {
    if matcher.is_empty() {
        return Ok(None);
    }
    let Some(file) = open_output(dir)? else { return Ok(None) };

    let mut output = Vec::new();
    file.take(OUTPUT_MAX).read_to_end(&mut output)?;
    if let Some(line) = matcher.find_in_output(&output) {
        return Ok(Some(format!("line {line} {CONTAINS_SECRET}")));
    }
    if !has_succeeded {
        return Ok(None);
    }

    // Each block on the disk is read at most once, so the tenant's disk quota bounds the work.
    let mut searched = BTreeSet::new();
    for path in output_files(&output) {
        // The agent explains why it cannot store a file.
        let Some(file) = if_available(open_output_file(dir, &path))?.flatten() else { continue };
        let metadata = file.metadata()?;
        if searched.insert((metadata.dev(), metadata.ino())) && has_secret(&file, matcher)? {
            return Ok(Some(format!("a file or list {CONTAINS_SECRET}")));
        }
    }
    Ok(None)
}

/// Searches the part of a file that can be stored, without its holes. See `SEEK_DATA` in lseek(2).
fn has_secret(file: &File, matcher: &Matcher) -> io::Result<bool> {
    let mut end = 0;
    while end < BLOB_BYTES_MAX {
        let start = match seek(file, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => break,
            start => start?,
        };
        end = seek(file, SeekFrom::Hole(start))?.min(BLOB_BYTES_MAX);

        seek(file, SeekFrom::Start(start))?;
        if matcher.find_in_file(file.take(end.saturating_sub(start)))?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the distinct paths of the `KEY<PATH` lines.
fn output_files(output: &[u8]) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    for line in OutputLine::parse_all(output).into_iter().flatten().flatten() {
        if let OutputLine::Reference { target, .. } = line
            && paths.len() < OUTPUT_FILES_MAX
        {
            paths.insert(target.to_owned());
        }
    }
    paths
}

/// Opens a regular file of the task, whose symlinks must not lead out of its directory.
fn open_output_file(dir: &Path, path: &str) -> io::Result<Option<File>> {
    let (root, relative) = locate_output(dir, path);
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC);
    let root = openat2(File::open(dir)?, root, how.resolve(ResolveFlag::RESOLVE_NO_SYMLINKS))?;
    let found = File::from(openat2(root, relative, how.resolve(ResolveFlag::RESOLVE_BENEATH))?);

    if !found.metadata()?.is_file() {
        return Ok(None);
    }
    File::open(format!("/proc/self/fd/{}", found.as_raw_fd())).map(Some)
}

fn reject(dir: &Path, reason: &str) -> io::Result<()> {
    let text = format!("{REJECTED_OUTPUT}{reason}");

    // Overwriting in place needs no new blocks on a full disk.
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let mut file = OpenOptions::new().write(true).custom_flags(flags).open(dir.join(OUTPUT_FILE))?;
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::layout::{TMP_DIR, WORK_DIR};

    fn secret_dir(home: &Path) -> SecretDir {
        let values = [("pw", "swordfish"), ("connection:db:host", "db.example")];
        let secrets = SecretDir(home.join("secrets"));
        secrets
            .create(&SecretValues(values.map(|(name, value)| (name.into(), value.into())).into()))
            .unwrap();
        secrets
    }

    #[test]
    fn masks_values_and_old_and_renewed_tokens_across_writes() {
        let text = b"first-1 second-2 swordfish db.example first";
        for size in 1..text.len() {
            let home = tempfile::tempdir().unwrap();
            let secrets = secret_dir(home.path());
            register_token(&secrets, r#"{"bearer":"first-1"}"#, 1).unwrap();
            let mut mask = LogMask::new(Arc::default(), Some(&secrets)).unwrap();
            let mut masked = mask.push(b"> ");

            register_token(&secrets, r#"{"bearer":"second-2"}"#, 1).unwrap();
            masked.extend(text.chunks(size).flat_map(|chunk| mask.push(chunk)));
            masked.extend(mask.flush());
            assert_eq!(masked, b"> ******* ******** ********* db.example first");
        }
    }

    #[test]
    fn unreadable_tokens_let_nothing_through() {
        let home = tempfile::tempdir().unwrap();
        let secrets = secret_dir(home.path());
        fs::create_dir(secrets.0.join(TOKENS_FILE)).unwrap();
        let path = home.path().join(OUTPUT_FILE);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, "a=first-1").unwrap();

        assert_eq!(LogMask::new(Arc::default(), Some(&secrets)).unwrap().push(b"first-1"), OMITTED_TEXT);

        let spec = LaunchSpec { secrets: Some(secrets), ..crate::record::tests::sample_spec() };
        let mut record = ExitRecord::new(Outcome::Exited(0), 1);
        screen_outputs(home.path(), for_outputs(&spec, &Arc::default()), &mut record);
        assert!(matches!(record.outcome, Outcome::Failed { .. }) && !path.exists());
    }

    #[test]
    fn rejects_only_outputs_with_a_secret() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        let matcher = Arc::new(secret_dir(dir).values().unwrap().matcher());
        for (root, text) in [(WORK_DIR, "sword"), (TMP_DIR, "swordfish")] {
            fs::create_dir_all(dir.join(root)).unwrap();
            fs::write(dir.join(root).join("file"), text).unwrap();
        }
        let sparse = File::create(dir.join(WORK_DIR).join("sparse")).unwrap();
        sparse.write_all_at(b"start", 0).unwrap();
        sparse.write_all_at(b"swordfish", BLOB_BYTES_MAX - 9).unwrap();
        std::os::unix::fs::symlink(dir.join("secrets/values"), dir.join(WORK_DIR).join("link")).unwrap();

        for (written, reason) in [
            ("a=1\nb=swordfish", Some("line 2")),
            ("a</tmp/file", Some("a file or list")),
            ("a<sparse", Some("a file or list")),
            ("a=db.example\nb<file\nc<missing\nd<link", None),
        ] {
            fs::write(dir.join(OUTPUT_FILE), written).unwrap();
            screen_outputs(dir, Ok(Arc::clone(&matcher)), &mut ExitRecord::new(Outcome::Exited(0), 1));

            let rejection = reason.map(|reason| format!("{REJECTED_OUTPUT}{reason} {CONTAINS_SECRET}"));
            assert_eq!(
                fs::read_to_string(dir.join(OUTPUT_FILE)).unwrap(),
                rejection.unwrap_or(written.into())
            );
        }
    }
}
