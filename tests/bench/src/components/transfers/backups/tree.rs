//! The source of the backups: about 215 MB in 12,000 small text files, large files and a database dump. It is the same
//! in every run.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use crate::report::Size;

const FILES_PER_DIRECTORY: usize = 100;
/// The lengths of small files are spread evenly up to this.
const SMALL_BYTES_MAX: usize = 10_000;

pub(super) struct Tree {
    root: PathBuf,
    /// A megabyte in the full form, and less in the short one.
    unit: usize,
    /// The small files have the numbers below this.
    small_files: usize,
    dump: Vec<u8>,
    generator: Generator,
}

impl Tree {
    pub(super) fn create(root: PathBuf, size: Size) -> io::Result<Tree> {
        let unit = size.pick(1_000_000, 250_000);
        let mut generator = Generator::new();

        fs::create_dir(&root)?;
        for name in ["disk.img", "video-0.mp4"] {
            fs::write(root.join(name), generator.noise(30 * unit))?;
        }
        for name in ["archive.log", "current.log"] {
            fs::write(root.join(name), generator.text(30 * unit))?;
        }
        let dump = generator.text(25 * unit);
        fs::write(root.join("dump.sql"), &dump)?;

        let mut tree = Tree { root, unit, small_files: size.pick(12_000, 3_000), dump, generator };
        (0..tree.small_files).try_for_each(|number| tree.write_small_file(number))?;
        Ok(tree)
    }

    /// Makes the changes of one day. The first day is 1.
    pub(super) fn change(&mut self, day: usize) -> io::Result<()> {
        // One percent of the small files change, and a few are added.
        for _ in 0..self.small_files / 100 {
            let number = self.generator.below(self.small_files);
            self.write_small_file(number)?;
        }
        for _ in 0..self.small_files / 400 {
            self.write_small_file(self.small_files)?;
            self.small_files += 1;
        }

        // Of the large files, one is renamed, one is overwritten in one place, and one grows.
        let video = |day: usize| self.root.join(format!("video-{day}.mp4"));
        fs::rename(video(day - 1), video(day))?;
        let disk = File::options().write(true).open(self.root.join("disk.img"))?;
        disk.write_all_at(&self.generator.noise(64 << 10), (day * 5 * self.unit) as u64)?;
        let mut log = File::options().append(true).open(self.root.join("current.log"))?;
        log.write_all(&self.generator.text(self.unit))?;

        // The dump is written anew. A row near its start shifts everything after it.
        let (start, rest) = self.dump.split_at(1_000);
        let row = self.generator.text(100);
        let new_rows = self.generator.text(self.unit);
        self.dump = [start, row.as_slice(), rest, new_rows.as_slice()].concat();
        fs::write(self.root.join("dump.sql"), &self.dump)
    }

    fn write_small_file(&mut self, number: usize) -> io::Result<()> {
        let dir = self.root.join(format!("documents/{}", number / FILES_PER_DIRECTORY));
        fs::create_dir_all(&dir)?;

        let length = self.generator.below(SMALL_BYTES_MAX);
        fs::write(dir.join(format!("{number}.txt")), self.generator.text(length))
    }
}

/// Generates contents with Marsaglia's xorshift generator.
struct Generator {
    state: u64,
    words: Vec<Vec<u8>>,
}

impl Generator {
    fn new() -> Generator {
        let mut generator = Generator { state: 0x9e37_79b9_7f4a_7c15, words: Vec::new() };
        for _ in 0..1_000 {
            let length = 3 + generator.below(10);
            let word = generator.noise(length).into_iter().map(|byte| b'a' + byte % 26).collect();
            generator.words.push(word);
        }
        generator
    }

    fn next_number(&mut self) -> u64 {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        self.state
    }

    fn below(&mut self, limit: usize) -> usize {
        usize::try_from(self.next_number() % limit as u64).expect("it is less than a usize")
    }

    /// Returns bytes that do not compress.
    fn noise(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(length + 8);
        while bytes.len() < length {
            bytes.extend_from_slice(&self.next_number().to_le_bytes());
        }
        bytes.truncate(length);
        bytes
    }

    /// Returns lines of words, which compress to about a third.
    fn text(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(length + 16);
        while bytes.len() < length {
            let word = self.below(self.words.len());
            bytes.extend_from_slice(&self.words[word]);
            bytes.push(if word.is_multiple_of(10) { b'\n' } else { b' ' });
        }
        bytes.truncate(length);
        bytes
    }
}
