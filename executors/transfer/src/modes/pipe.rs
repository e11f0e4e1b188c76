//! Shell commands as a source or destination, for stores without a built-in client: `pipe:./load.sh`.
//!
//! A destination command receives numbered chunks on stdin, one per invocation. Tables and line-based files
//! are split into chunks of a few MiB; any other file is a single chunk. The command acknowledges a chunk by
//! reading all of it and exiting successfully. If it fails, the chunk is redelivered with the same number.
//! Delivery is at least once, and a restarted task sends all chunks again.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, ChildStdin, Stdio};
use std::time::Duration;

use berth_transfer_spec::plan::Work;

use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::format::{Chunks, ReadOptions};
use crate::modes::rows;
use crate::privacy;
use crate::spec::TransferSpec;
use crate::spec::location;
use crate::store;
use crate::task::{progress, shell, shutdown};

const SCHEME: &str = "pipe:";
/// Environment variable that gives the command the chunk number, starting at 1.
const CHUNK_NUMBER_VAR: &str = "BERTH_CHUNK";
/// Environment variable that gives the command the name of the source file.
const CHUNK_FILE_VAR: &str = "BERTH_CHUNK_FILE";
/// Environment variable that gives the command a chunk ID, which depends on the chunk's content but not on
/// its number.
const CHUNK_ID_VAR: &str = "BERTH_CHUNK_ID";
/// Target chunk size for line-based files.
const CHUNK_SIZE: usize = 4 << 20;
/// Maximum delivery attempts per chunk.
const MAX_ATTEMPTS: u32 = 5;
/// Interval at which to check whether the command has read the end of a chunk.
const DRAIN_INTERVAL: Duration = Duration::from_millis(2);

/// Returns the command if `location` is a `pipe:` location.
pub(crate) fn command(location: &str) -> Option<&str> {
    location.strip_prefix(SCHEME)
}

/// Waits for a command without a timeout. Returns `true` if it succeeded.
fn succeeds(child: &mut Child, command: &str) -> Result<bool, Error> {
    Ok(shell::wait(child, command, Duration::MAX)?.is_some_and(|status| status.success()))
}

/// Saves a command's output to a temporary file, and calls `next` with a spec that copies that file.
pub(crate) fn from<T>(
    spec: &TransferSpec,
    work: Work,
    next: impl FnOnce(&TransferSpec) -> Result<T, Error>,
) -> Result<T, Error> {
    let command = command(&spec.from).unwrap_or_default();
    let failed = |error| Error::from_disk("store the command's output", &error);
    let dir = privacy::temp_dir("berth-pipe-").map_err(failed)?;

    // Without an extension, table and index transfers recognize the row format by the content.
    let name = if work.has_rows() { None } else { location::name_of(&spec.to) };
    let path = dir.path().join(name.unwrap_or_else(|| "output".to_owned()));
    let file = File::create(&path).map_err(failed)?;
    if matches!(work, Work::Backup(_)) {
        unlink(&file, &path).map_err(failed)?;
    }

    let mut shell = shell::with_pipefail(command);
    shell.stdin(Stdio::null()).stdout(file.try_clone().map_err(failed)?);
    let mut child = shell::start(shell)?;
    if !succeeds(&mut child, command)? {
        return Err(Error::new(Kind::Failed, format!("`{command}` failed; nothing was copied")));
    }

    // Loads into tables and indexes have their own rule for a source without rows.
    if !work.has_rows() && !spec.options.allow_empty && path.metadata().map_err(failed)?.len() == 0 {
        let cause = "it printed nothing; set `allow_empty` (`--allow-empty`) if that is expected";
        return Err(Error::new(Kind::NotFound, format!("cannot copy the output of `{command}`: {cause}")));
    }

    next(&TransferSpec {
        from: path.display().to_string(),
        staged_from: Some(spec.from.clone()),
        ..spec.clone()
    })
}

/// Replaces the name of an open file with a symlink that only this process can follow. If the process is killed, no
/// plaintext of an encrypted backup remains.
fn unlink(file: &File, path: &Path) -> io::Result<()> {
    fs::remove_file(path)?;
    symlink(format!("/proc/self/fd/{}", file.as_raw_fd()), path)
}

/// Sends all selected data to a command.
pub(crate) fn to(spec: &TransferSpec) -> Result<Summary, Error> {
    let command = command(&spec.to).unwrap_or_default();
    let mut chunks = ChunkSender { command, number: 0, bytes: 0 };
    let options = ReadOptions::new(spec);

    rows::each_file(spec, |source, entry| {
        let open = || store::reader(source, entry.clone());
        let Some(mut records) = Chunks::open(&entry.path, open(), &options)? else {
            return chunks.send(&entry.path, &entry.fingerprint(), |into| copy(open(), into));
        };
        while let Some(chunk) = records.next(CHUNK_SIZE)? {
            let digest = blake3::hash(&chunk).to_hex();
            chunks.send(&entry.path, &digest[..16], |into| copy(&chunk[..], into))?;
        }
        Ok(())
    })
}

struct ChunkSender<'a> {
    command: &'a str,
    /// Sequence number of the last chunk that was sent.
    number: u64,
    bytes: u64,
}

impl ChunkSender<'_> {
    /// Sends a chunk, retrying until the command acknowledges it.
    ///
    /// `digest` becomes the chunk's ID. `write` writes the chunk anew for each try, and returns its size, or
    /// `None` if the command has closed its stdin early.
    fn send(
        &mut self,
        name: &str,
        digest: &str,
        mut write: impl FnMut(&mut ChildStdin) -> Result<Option<u64>, Error>,
    ) -> Result<(), Error> {
        self.number += 1;
        for attempt in 0..MAX_ATTEMPTS {
            shutdown::sleep(Duration::from_secs(u64::from(attempt)))?;

            let mut shell = shell::with_pipefail(self.command);
            shell
                .env(CHUNK_NUMBER_VAR, self.number.to_string())
                .env(CHUNK_FILE_VAR, name)
                .env(CHUNK_ID_VAR, digest);
            shell.stdin(Stdio::piped());
            let mut child = shell::start(shell)?;
            let mut stdin = child.stdin.take().expect("stdin is piped");

            // On error, kill the command before closing stdin, so that it cannot mistake a partial chunk for
            // a complete one.
            let read = write(&mut stdin).and_then(|bytes| {
                let has_read_all = drains(&stdin, &mut child)?;
                Ok(if has_read_all { bytes } else { None })
            });
            let read = read.inspect_err(|_| shell::kill(&mut child))?;
            drop(stdin);

            if succeeds(&mut child, self.command)? {
                self.bytes += read.ok_or_else(|| self.unread_error(name))?;
                progress::bytes(self.bytes, None);
                return Ok(());
            }
        }

        let why = format!("`{}` failed on chunk {} after {MAX_ATTEMPTS} attempts", self.command, self.number);
        Err(Error::new(Kind::Failed, why))
    }

    /// Returns the error for a command that has dropped data. It is not retried, because it would do so again.
    fn unread_error(&self, name: &str) -> Error {
        let cause = format!("`{}` succeeded without reading all of it", self.command);
        let remedy = "to discard the rest on purpose, end the command with `&& cat > /dev/null`";
        Error::new(Kind::Rejected, format!("cannot deliver {name}: {cause}; {remedy}"))
    }
}

/// Copies `from` to the command's stdin. Returns the number of bytes, or `None` if the command closed it early.
fn copy(mut from: impl Read, into: &mut ChildStdin) -> Result<Option<u64>, Error> {
    let mut chunk = vec![0; 64 << 10];
    let mut done = 0;
    loop {
        let count = from.read(&mut chunk).map_err(Error::from_read)?;
        if count == 0 {
            return Ok(Some(done));
        }
        if into.write_all(&chunk[..count]).is_err() {
            return Ok(None);
        }
        done += count as u64;
    }
}

/// Waits until the command has emptied the pipe's buffer. Returns `false` if it exits without doing so.
///
/// A successful write only shows that the data has reached that buffer, not that the command has read it.
fn drains(stdin: &ChildStdin, child: &mut Child) -> Result<bool, Error> {
    loop {
        let has_exited = !matches!(child.try_wait(), Ok(None));
        let is_empty = rustix::io::ioctl_fionread(stdin).unwrap_or(0) == 0;
        if is_empty || has_exited {
            return Ok(is_empty);
        }
        shutdown::sleep(DRAIN_INTERVAL)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::options::Options;

    fn spec(from: &str, to: &str) -> TransferSpec {
        let options = Options { exclude: vec!["*.log".into()], ..Options::default() };
        TransferSpec {
            from: from.to_owned(),
            to: to.to_owned(),
            options,
            dir: "/".into(),
            ..TransferSpec::default()
        }
    }

    #[test]
    fn redelivers_unacknowledged_chunk_with_same_number() {
        let home = tempfile::tempdir().unwrap();
        let shown = home.path().display();
        let input_dir = home.path().join("in");
        fs::create_dir(&input_dir).unwrap();

        // These rows fill more than one chunk, and less than two.
        let rows = 5000;
        let letters_per_row = 1000;
        let line = format!("{},\"a\nb\"\n", "z".repeat(letters_per_row));
        fs::write(input_dir.join("a.csv"), format!("id,text\n{}", line.repeat(rows))).unwrap();
        fs::write(input_dir.join("b.bin"), "whole").unwrap();
        fs::write(input_dir.join("c.log"), "no").unwrap();

        // The command fails the first time that it receives chunk 2.
        let load = format!(
            "echo $BERTH_CHUNK $BERTH_CHUNK_FILE >> {shown}/told; cat > {shown}/$BERTH_CHUNK; \
             [ $BERTH_CHUNK != 2 ] || [ $(grep -c ^2 {shown}/told) = 2 ]"
        );
        let summary = to(&spec(&format!("{}/", input_dir.display()), &format!("pipe:{load}"))).unwrap();

        assert_eq!(summary.files, 2);
        assert_eq!(
            fs::read_to_string(home.path().join("told")).unwrap(),
            "1 a.csv\n2 a.csv\n2 a.csv\n3 b.bin\n"
        );
        let chunks = [1, 2].map(|number| fs::read_to_string(home.path().join(number.to_string())).unwrap());
        assert!(chunks.iter().all(|chunk| chunk.starts_with("id,text\n") && chunk.ends_with("b\"\n")));
        let letters: usize = chunks.iter().map(|chunk| chunk.matches('z').count()).sum();
        assert_eq!(letters, rows * letters_per_row);
    }

    #[test]
    fn copies_command_output_only_on_success() {
        let read = |spec: &TransferSpec| Ok((spec.from.clone(), fs::read_to_string(&spec.from).unwrap()));
        let (path, text) = from(&spec("pipe:echo a", "/x/dump.sql"), Work::Files, read).unwrap();
        assert!(path.ends_with("/dump.sql") && text == "a\n", "{path}");
        assert!(from(&spec("pipe:echo '{}'", "pg://c/t"), Work::Load, read).unwrap().0.ends_with("/output"));
        assert_eq!(
            from(&spec("pipe:echo a; exit 3", "/x/"), Work::Files, read).unwrap_err().kind,
            Kind::Failed
        );
        if Path::new(shell::BASH).exists() {
            assert_eq!(
                from(&spec("pipe:false | cat", "/x/"), Work::Files, read).unwrap_err().kind,
                Kind::Failed
            );
        }
    }
}
