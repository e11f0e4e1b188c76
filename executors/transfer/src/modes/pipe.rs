//! Shell commands as a source or destination, for stores without a built-in client: `pipe:./load.sh`.
//!
//! A command that takes data gets it in numbered pieces, each as its standard input: the lines of tables and of files with lines in
//! pieces of a few MiB, and other files one by one. A piece that it does not confirm by ending with success comes again under its number. So each piece comes at
//! least once, and after a new beginning of the task all of them come again.

use std::fs::File;
use std::io::{BufRead, BufWriter, Read, Write};
use std::process::{Child, ChildStdin, Stdio};
use std::time::Duration;

use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::modes::table_copy;
use crate::spec::TransferSpec;
use crate::spec::location;
use crate::task::{progress, shell, shutdown};

const SCHEME: &str = "pipe:";
/// Variables for the command: the number of the piece from 1, and the file that it is from.
const NUMBER: &str = "BERTH_CHUNK";
const NAME: &str = "BERTH_CHUNK_FILE";
/// The same for the same content, whatever its number is.
const DIGEST: &str = "BERTH_CHUNK_ID";
/// How much of the lines of a file is in a piece.
const PIECE: usize = 4 << 20;
/// How often a piece is given to the command.
const TRIES: u32 = 5;

/// The command of a place, if it is one.
pub(crate) fn command(place: &str) -> Option<&str> {
    place.strip_prefix(SCHEME)
}

/// Waits for the end of a command, however long that takes. True if it was a success.
fn succeeds(running: &mut Child, command: &str) -> Result<bool, Error> {
    Ok(shell::wait(running, command, Duration::MAX)?.is_some_and(|ended| ended.success()))
}

/// Keeps what a command writes in a file, and calls `next` with an order that copies the file.
pub(crate) fn from<T>(
    spec: &TransferSpec,
    command: &str,
    next: impl FnOnce(&TransferSpec) -> Result<T, Error>,
) -> Result<T, Error> {
    let failed = |error| Error::of_disk("keep the output of the command", &error);
    let dir = tempfile::Builder::new().prefix("berth-pipe-").tempdir().map_err(failed)?;
    let path = dir.path().join("output");
    let file = File::create(&path).map_err(failed)?;
    let mut shell = shell::careful(command);
    shell.stdin(Stdio::null()).stdout(file);
    let mut running = shell::start(shell)?;
    if !succeeds(&mut running, command)? {
        return Err(Error::new(Kind::Failed, format!("`{command}` has failed, and nothing was copied")));
    }
    // Tables and indexes tell rows apart by the name of their file.
    let mut first = [0];
    let is_json =
        File::open(&path).and_then(|mut file| file.read(&mut first)).map_err(failed)? > 0 && first == *b"{";
    let name = match location::name_of(&spec.to).filter(|_| !location::is_table(&spec.to)) {
        Some(name) => name,
        None => if is_json { "output.ndjson" } else { "output.csv" }.to_owned(),
    };
    let named = dir.path().join(name);
    std::fs::rename(&path, &named).map_err(failed)?;
    next(&TransferSpec { from: named.display().to_string(), ..spec.clone() })
}

/// Gives everything to a command.
pub(crate) fn to(spec: &TransferSpec, command: &str) -> Result<Summary, Error> {
    let mut pieces = Pieces { command, number: 0, bytes: 0 };
    table_copy::each_file(spec, |source, entry| {
        let open = || table_copy::reader(source, entry.clone());
        let is_csv = entry.path.ends_with(".csv");
        if is_csv || table_copy::is_json(&entry.path) {
            pieces.lines(open(), &entry.path, is_csv)
        } else {
            pieces.give((&entry.path, &entry.origin()), |into| copy(open(), into))
        }
    })
}

struct Pieces<'a> {
    command: &'a str,
    /// The number of the last piece.
    number: u64,
    bytes: u64,
}

impl Pieces<'_> {
    /// Gives a file in pieces that end with a line. Each piece of a csv file begins with the names of the columns.
    fn lines(&mut self, mut from: impl BufRead, name: &str, is_csv: bool) -> Result<(), Error> {
        let mut line = |into: &mut Vec<u8>| -> Result<bool, Error> {
            let before = into.len();
            loop {
                let count = from.read_until(b'\n', into).map_err(Error::of_read)?;
                // Within quotes, a line of a csv file goes on.
                let quotes = || into[before..].iter().filter(|byte| **byte == b'"').count();
                if count == 0 || !is_csv || quotes() % 2 == 0 {
                    return Ok(into.len() > before);
                }
            }
        };
        let mut head = Vec::new();
        if is_csv {
            line(&mut head)?;
        }
        loop {
            let mut piece = head.clone();
            while piece.len() < PIECE && line(&mut piece)? {}
            if piece.len() == head.len() {
                return Ok(());
            }
            let digest = blake3::hash(&piece).to_hex();
            self.give((name, &digest[..16]), |into| copy(&piece[..], into))?;
        }
    }

    /// Gives a piece until the command confirms it.
    fn give(
        &mut self,
        (name, digest): (&str, &str),
        mut write: impl FnMut(&mut ChildStdin) -> Result<u64, Error>,
    ) -> Result<(), Error> {
        self.number += 1;
        for again in 0..TRIES {
            shutdown::pause(Duration::from_secs(u64::from(again)))?;
            let mut shell = shell::careful(self.command);
            shell.env(NUMBER, self.number.to_string()).env(NAME, name).env(DIGEST, digest);
            shell.stdin(Stdio::piped());
            let mut running = shell::start(shell)?;
            let mut stdin = running.stdin.take().expect("it was asked for");
            // Half a piece must not look like a whole one, so it ends before its input does.
            let bytes = write(&mut stdin).inspect_err(|_| shell::kill(&mut running))?;
            drop(stdin);
            if succeeds(&mut running, self.command)? {
                self.bytes += bytes;
                progress::bytes(self.bytes, None);
                return Ok(());
            }
        }
        let why = format!("`{}` has not confirmed piece {} in {TRIES} tries", self.command, self.number);
        Err(Error::new(Kind::Failed, why))
    }
}

/// Writes all that can be read. A command may end before it has read everything.
fn copy(mut from: impl Read, into: &mut ChildStdin) -> Result<u64, Error> {
    let (mut into, mut piece, mut done) = (BufWriter::new(into), vec![0; 64 << 10], 0);
    loop {
        let count = from.read(&mut piece).map_err(Error::of_read)?;
        if count == 0 || into.write_all(&piece[..count]).is_err() {
            let _ = into.flush();
            return Ok(done);
        }
        done += count as u64;
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;
    use crate::spec::options::Options;

    fn spec(from: &str, to: &str) -> TransferSpec {
        let options = Options { exclude: vec!["*.log".into()], ..Options::default() };
        TransferSpec { from: from.to_owned(), to: to.to_owned(), options, dir: "/".into() }
    }

    #[test]
    fn a_piece_that_is_not_confirmed_comes_again_under_its_number() {
        let home = tempfile::tempdir().unwrap();
        let (shown, inbox) = (home.path().display(), home.path().join("in"));
        fs::create_dir(&inbox).unwrap();
        let line = format!("{},\"a\nb\"\n", "z".repeat(1000));
        fs::write(inbox.join("a.csv"), format!("id,text\n{}", line.repeat(5000))).unwrap();
        fs::write(inbox.join("b.bin"), "whole").unwrap();
        fs::write(inbox.join("c.log"), "no").unwrap();
        let load = format!(
            "echo $BERTH_CHUNK $BERTH_CHUNK_FILE >> {shown}/told; cat > {shown}/$BERTH_CHUNK; \
             [ $BERTH_CHUNK != 2 ] || [ $(grep -c ^2 {shown}/told) = 2 ]"
        );
        let summary = to(&spec(&format!("{}/", inbox.display()), ""), &load).unwrap();
        assert_eq!(summary.files, 2);
        assert_eq!(
            fs::read_to_string(home.path().join("told")).unwrap(),
            "1 a.csv\n2 a.csv\n2 a.csv\n3 b.bin\n"
        );
        let pieces = [1, 2].map(|number| fs::read_to_string(home.path().join(number.to_string())).unwrap());
        assert!(pieces.iter().all(|piece| piece.starts_with("id,text\n") && piece.ends_with("b\"\n")));
        assert_eq!(pieces.iter().map(|piece| piece.matches('z').count()).sum::<usize>(), 5_000_000);
    }

    #[test]
    fn the_output_of_a_command_is_copied_when_it_has_succeeded() {
        let read = |spec: &TransferSpec| Ok((spec.from.clone(), fs::read_to_string(&spec.from).unwrap()));
        let (path, text) = from(&spec("", "/x/dump.sql"), "echo a", read).unwrap();
        assert!(path.ends_with("/dump.sql") && text == "a\n", "{path}");
        assert!(from(&spec("", "pg://c/t"), "echo '{}'", read).unwrap().0.ends_with(".ndjson"));
        assert_eq!(from(&spec("", "/x/"), "echo a; exit 3", read).unwrap_err().kind, Kind::Failed);
        if Path::new(shell::CAREFUL_SHELL).exists() {
            assert_eq!(from(&spec("", "/x/"), "false | cat", read).unwrap_err().kind, Kind::Failed);
        }
    }
}
