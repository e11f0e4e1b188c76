//! A simulated disk in memory that fails as badly as real disks. After a power failure, writes that were not
//! synced may be lost, torn or kept, in any mixture.

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use redb::StorageBackend;

use crate::driver::splitmix64;

/// Disks tear writes between sectors, but never within one.
const SECTOR: usize = 512;

/// The faults of a disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Faults {
    /// The disk confirms a sync without doing it: a planted bug that tests must find.
    pub lies_about_sync: bool,
    /// The greatest size of the disk in bytes. Writes beyond it fail.
    pub capacity: Option<u64>,
    pub fail_next_sync: bool,
    /// The power fails after this many more writes and syncs. All later ones fail until [`SimDisk::crash`]
    /// decides what was kept.
    pub dies_after: Option<u64>,
}

/// A simulated disk. Clones share the same disk. [`SimDisk::backend`] opens it.
#[derive(Clone)]
pub struct SimDisk {
    platter: Arc<Mutex<Platter>>,
}

#[derive(Default)]
struct Platter {
    durable: Vec<u8>,
    current: Vec<u8>,
    unsynced: Vec<Change>,
    faults: Faults,
    random: u64,
    /// Rises with each crash. A backend from before a crash can no longer use the disk.
    life: u64,
}

enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    Length(usize),
}

/// One opening of a [`SimDisk`].
#[derive(Debug)]
pub struct SimBackend {
    disk: SimDisk,
    life: u64,
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let platter = self.lock();
        f.debug_struct("SimDisk")
            .field("bytes", &platter.current.len())
            .field("unsynced", &platter.unsynced.len())
            .finish_non_exhaustive()
    }
}

impl SimDisk {
    /// An empty disk. The seed determines how it fails.
    pub fn new(seed: u64) -> Self {
        Self { platter: Arc::new(Mutex::new(Platter { random: seed, ..Platter::default() })) }
    }

    /// A disk that holds these bytes.
    pub fn holding(bytes: &[u8]) -> Self {
        let platter = Platter { durable: bytes.to_vec(), current: bytes.to_vec(), ..Platter::default() };
        Self { platter: Arc::new(Mutex::new(platter)) }
    }

    /// Opens the disk for a database. Backends from before a crash fail.
    pub fn backend(&self) -> SimBackend {
        SimBackend { disk: self.clone(), life: self.lock().life }
    }

    /// Sets the faults from now on.
    pub fn set_faults(&self, faults: Faults) {
        self.lock().faults = faults;
    }

    /// Simulates a power failure: each sector that was not synced is kept or lost.
    pub fn crash(&self) {
        let mut platter = self.lock();
        platter.life += 1;
        platter.faults = Faults::default();
        let mut image = std::mem::take(&mut platter.durable);
        for change in std::mem::take(&mut platter.unsynced) {
            match change {
                Change::Length(length) => {
                    if platter.draw().is_multiple_of(2) {
                        image.resize(length, 0);
                    }
                }
                Change::Write { offset, bytes } => platter.tear(&mut image, offset, &bytes),
            }
        }
        platter.current.clone_from(&image);
        platter.durable = image;
    }

    /// Simulates the end of the process while the machine runs on: everything written is kept.
    pub fn kill(&self) {
        let mut platter = self.lock();
        platter.life += 1;
        platter.durable = platter.current.clone();
        platter.unsynced.clear();
    }

    /// Inverts one bit, as old disks do. Bits are counted from the beginning of the disk.
    pub fn flip(&self, bit: usize) {
        let mut platter = self.lock();
        let (byte, mask) = (bit / 8, 1u8 << (bit % 8));
        platter.durable[byte] ^= mask;
        platter.current[byte] ^= mask;
    }

    /// The present content of the disk.
    pub fn bytes(&self) -> Vec<u8> {
        self.lock().current.clone()
    }

    /// The number of changes that are not synced.
    pub fn unsynced(&self) -> usize {
        self.lock().unsynced.len()
    }

    fn lock(&self) -> MutexGuard<'_, Platter> {
        self.platter.lock().expect("nothing panics while it holds the platter")
    }
}

impl Platter {
    fn draw(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        splitmix64(self.random)
    }

    fn tear(&mut self, image: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
        // Most writes arrive complete or not at all; some arrive in part.
        let fate = self.draw() % 3;
        let mut done = 0;
        while done < bytes.len() {
            let until = ((offset + done) / SECTOR + 1) * SECTOR;
            let length = (until - offset - done).min(bytes.len() - done);
            let keep = match fate {
                0 => true,
                1 => false,
                _ => self.draw().is_multiple_of(2),
            };
            if keep {
                put(image, offset + done, &bytes[done..done + length]);
            }
            done += length;
        }
    }
}

impl SimBackend {
    fn platter(&self) -> io::Result<MutexGuard<'_, Platter>> {
        let platter = self.disk.lock();
        if platter.life != self.life {
            return Err(io::Error::other("this machine has crashed"));
        }
        Ok(platter)
    }

    /// The disk for a change; an error if the power is gone.
    fn powered(&self) -> io::Result<MutexGuard<'_, Platter>> {
        let mut platter = self.platter()?;
        match &mut platter.faults.dies_after {
            Some(0) => Err(io::Error::other("the power is gone")),
            Some(left) => {
                *left -= 1;
                Ok(platter)
            }
            None => Ok(platter),
        }
    }
}

impl StorageBackend for SimBackend {
    fn len(&self) -> io::Result<u64> {
        Ok(length(self.platter()?.current.len()))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let platter = self.platter()?;
        let offset = position(offset);
        let bytes = platter
            .current
            .get(offset..offset + out.len())
            .ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut platter = self.powered()?;
        if platter.faults.capacity.is_some_and(|capacity| len > capacity) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let len = position(len);
        platter.current.resize(len, 0);
        platter.unsynced.push(Change::Length(len));
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut platter = self.powered()?;
        if std::mem::take(&mut platter.faults.fail_next_sync) {
            return Err(io::Error::other("the disk could not sync"));
        }
        if platter.faults.lies_about_sync {
            return Ok(());
        }
        let Platter { durable, unsynced, .. } = &mut *platter;
        for change in unsynced.drain(..) {
            match change {
                Change::Length(length) => durable.resize(length, 0),
                Change::Write { offset, bytes } => put(durable, offset, &bytes),
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut platter = self.powered()?;
        let end = offset + length(data.len());
        if platter.faults.capacity.is_some_and(|capacity| end > capacity) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let offset = position(offset);
        put(&mut platter.current, offset, data);
        platter.unsynced.push(Change::Write { offset, bytes: data.to_vec() });
        Ok(())
    }
}

/// Writes bytes into an image of the disk, which grows if it must.
fn put(image: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    image.resize(image.len().max(end), 0);
    image[offset..end].copy_from_slice(bytes);
}

fn position(offset: u64) -> usize {
    usize::try_from(offset).expect("a simulated disk fits memory")
}

fn length(bytes: usize) -> u64 {
    u64::try_from(bytes).expect("a length fits 64 bits")
}
