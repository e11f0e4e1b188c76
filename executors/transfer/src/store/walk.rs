//! The files below a folder, in the order of their whole paths. Links are not followed, because they can lead anywhere.

use blake3::hazmat::ChainingValue;

use super::{Entries, Entry};
use crate::error::{Error, Kind};

/// Ends the name of a file that is not complete. Such files are no part of a folder.
pub(super) const DRAFT: &str = ".berth-part";
/// Ends the name of the list of a draft's parts.
pub(super) const LIST: &str = ".berth-parts";

/// Goes through a folder. `read` gives the names in a folder below it, as [`name`] makes them, with what is known of each. `see`
/// makes an entry of a file.
pub(super) fn walk<'a, T: Send + 'a>(
    read: impl Fn(&str) -> Result<Vec<(String, T)>, Error> + Send + 'a,
    see: impl Fn(String, T) -> Result<Entry, Error> + Send + 'a,
) -> Entries<'a> {
    // Each folder on the way, with the names that are left, the next one last.
    let mut left: Vec<(String, Vec<(String, T)>)> = Vec::new();
    let mut next = Some(String::new());
    Box::new(std::iter::from_fn(move || {
        loop {
            if let Some(folder) = next.take() {
                match read(&folder) {
                    Ok(mut names) => {
                        names.sort_by(|(one, _), (other, _)| other.cmp(one));
                        left.push((folder, names));
                    }
                    Err(fault) if is_gone(&fault) && !folder.is_empty() => {}
                    Err(fault) => return Some(Err(fault)),
                }
            }
            let (folder, names) = left.last_mut()?;
            let Some((name, known)) = names.pop() else {
                left.pop();
                continue;
            };
            let path = format!("{folder}{name}");
            if path.ends_with('/') {
                next = Some(path);
                continue;
            }
            match see(path, known) {
                Err(fault) if is_gone(&fault) => {}
                seen => return Some(seen),
            }
        }
    }))
}

/// Whether something was deleted since its folder was read.
fn is_gone(fault: &Error) -> bool {
    fault.kind == Kind::Absent
}

/// The name of something in the folder `dir`. That of a folder has a slash at its end, where its files belong in the order of whole
/// paths. `None` if it is no part of the folder.
pub(super) fn name(dir: &str, name: Vec<u8>, is_folder: bool) -> Result<Option<String>, Error> {
    let name = String::from_utf8(name).map_err(|error| {
        let name = String::from_utf8_lossy(error.as_bytes()).into_owned();
        Error::new(Kind::Refused, format!("{}/{name} has a name that is no text", dir.trim_end_matches('/')))
    })?;
    // A server that sends such a name wants to lead us elsewhere.
    let is_hostile = name.is_empty() || name.contains(['/', '\0']);
    let is_draft = !is_folder && (name.ends_with(DRAFT) || name.ends_with(LIST));
    Ok((!is_hostile && !is_draft).then(|| if is_folder { name + "/" } else { name }))
}

/// A part in the list of a draft.
pub(super) fn line(number: u32, value: &ChainingValue) -> String {
    format!("{number} {}\n", blake3::Hash::from_bytes(*value).to_hex())
}

pub(super) fn read_line(line: &str) -> Option<(u32, ChainingValue)> {
    let (number, value) = line.split_once(' ')?;
    let value = *blake3::Hash::from_hex(value).ok()?.as_bytes();
    Some((number.parse().ok()?, value))
}
