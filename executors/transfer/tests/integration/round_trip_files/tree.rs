//! Random file trees with awkward names and sizes.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use nix::sys::stat::Mode;

const ENTRIES: usize = 24;
const MAX_NAME: usize = 255;
/// Parts of names that every store must accept.
const PORTABLE: [&str; 24] = [
    "", " ", "%", "%20", "%2F", "+", "#", "?", "&amp;", "<", "'", "\"", "=", ";", ":", "*", "[", "~", "-",
    ".x", "é", "e\u{301}", "😀", "ﬁ",
];
/// Parts of names that a store may reject.
const AWKWARD: [&[u8]; 13] = [
    b"\x01",
    b"\x08",
    b"\t",
    b"\n",
    b"\r",
    b"\x7f",
    b"\\",
    b".",
    b"..",
    b"\xe9",
    b"\xef\xbf\xbe",
    b"\xc2\x85",
    b".berth-part",
];
/// Sizes around the blocks of tar, SFTP and pipes.
const SMALL_SIZES: [usize; 10] = [0, 0, 1, 511, 512, 513, 32_767, 32_768, 32_769, 65_537];
/// Sizes around the ranges in which blobs are read, and around the part size.
const LARGE_SIZES: [usize; 5] = [(4 << 20) + 1, (8 << 20) - 1, 8 << 20, (8 << 20) + 1, 16 << 20];

/// An entry without children.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Leaf {
    File(Vec<u8>),
    Symlink(PathBuf),
    EmptyDirectory,
    Fifo,
}

#[derive(Debug)]
pub(super) struct Item {
    pub(super) leaf: Leaf,
    /// A part of the name that identifies the entry in a message, however the rest is escaped.
    pub(super) tag: String,
    /// True for a file that must arrive everywhere.
    pub(super) is_portable: bool,
}

pub(super) type Tree = BTreeMap<PathBuf, Item>;

struct Random(blake3::OutputReader);

#[derive(Clone, Default)]
struct Name {
    bytes: Vec<u8>,
    is_awkward: bool,
}

impl Random {
    fn bytes(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        self.0.fill(&mut bytes);
        bytes
    }

    fn below(&mut self, limit: usize) -> usize {
        let mut bytes = [0; 2];
        self.0.fill(&mut bytes);
        usize::from(u16::from_le_bytes(bytes)) % limit
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    /// Returns a path with one more component, which has `tag` between two random parts.
    fn name(&mut self, parent: &Name, tag: &str) -> Name {
        let mut name = parent.clone();
        for after in [tag, ""] {
            let is_awkward = self.below(8) == 0;
            name.bytes.extend(if is_awkward { self.pick(&AWKWARD) } else { self.pick(&PORTABLE).as_bytes() });
            name.bytes.extend(after.as_bytes());
            name.is_awkward |= is_awkward;
        }
        name
    }

    fn leaf(&mut self) -> Leaf {
        match self.below(16) {
            0 => Leaf::Symlink(self.pick(&["sibling", "a b/é"]).into()),
            1 => Leaf::EmptyDirectory,
            2 => Leaf::Fifo,
            _ => self.file(&SMALL_SIZES),
        }
    }

    fn file(&mut self, sizes: &[usize]) -> Leaf {
        let size = self.pick(sizes);
        Leaf::File(self.bytes(size))
    }
}

/// Returns the tree for a seed. Every third tree has a large file.
pub(super) fn generate(seed: u64) -> Tree {
    let mut random = Random(blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof());
    let mut tree = Tree::new();
    let mut dirs = vec![Name::default()];
    let mut add = |name: &Name, tag: &str, leaf: Leaf| {
        let is_portable = !name.is_awkward && matches!(leaf, Leaf::File(_));
        tree.insert(OsStr::from_bytes(&name.bytes).into(), Item { leaf, tag: tag.to_owned(), is_portable });
    };
    for number in 0..ENTRIES {
        let parent = random.pick(&dirs);
        let tag = format!("q{number}z");
        let mut name = random.name(&parent, &tag);
        match random.below(8) {
            // Stores disagree on whether a slash sorts before the other characters.
            0 | 1 => {
                let dir = random.name(&parent, &format!("d{number}"));
                let with = |end: &str| Name { bytes: [&dir.bytes, end.as_bytes()].concat(), ..dir };
                name = with(&format!("-{tag}"));
                dirs.push(with("/"));
            }
            // A second file whose name differs only in case.
            2 => {
                let mut twin = name.clone();
                let start = parent.bytes.len();
                twin.bytes[start..].make_ascii_uppercase();
                add(&twin, &tag.to_uppercase(), random.file(&SMALL_SIZES));
            }
            // A name of the maximum length.
            3 => name.bytes.resize(parent.bytes.len() + MAX_NAME, b'n'),
            _ => {}
        }
        let is_large = number == 0 && seed % 3 == 2;
        add(&name, &tag, if is_large { random.file(&LARGE_SIZES) } else { random.leaf() });
    }
    tree
}

pub(super) fn write(tree: &Tree, root: &Path) -> Result<()> {
    for (path, item) in tree {
        let path = root.join(path);
        fs::create_dir_all(path.parent().context("the path has no parent")?)?;
        match &item.leaf {
            Leaf::File(content) => fs::write(path, content)?,
            Leaf::Symlink(target) => symlink(target, path)?,
            Leaf::EmptyDirectory => fs::create_dir(path)?,
            Leaf::Fifo => nix::unistd::mkfifo(&path, Mode::S_IRWXU)?,
        }
    }
    Ok(())
}

/// Returns the leaves below `root` by their relative paths.
pub(super) fn read(root: &Path) -> Result<BTreeMap<PathBuf, Leaf>> {
    let mut leaves = BTreeMap::new();
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let leaf = match fs::symlink_metadata(&path)?.file_type() {
            kind if kind.is_file() => Leaf::File(fs::read(&path)?),
            kind if kind.is_symlink() => Leaf::Symlink(fs::read_link(&path)?),
            kind if kind.is_dir() => {
                let before = pending.len();
                for child in fs::read_dir(&path)? {
                    pending.push(child?.path());
                }
                if pending.len() > before {
                    continue;
                }
                Leaf::EmptyDirectory
            }
            _ => Leaf::Fifo,
        };
        leaves.insert(path.strip_prefix(root)?.to_owned(), leaf);
    }
    Ok(leaves)
}
