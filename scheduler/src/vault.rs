//! Encrypts the secrets of tenants before they enter the log, and decrypts them for nodes that run their tasks.

use std::collections::BTreeMap;
use std::ops::Range;
use std::{fmt, iter};

use berth_core::id::RunHandle;
use berth_core::state::State;
use berth_core::upload::Bytes;
use berth_tls::Keys;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

/// The key of the cluster for secrets. Every server has it.
pub struct Vault {
    key: LessSafeKey,
    nonces: hmac::Key,
}

impl fmt::Debug for Vault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Vault")
    }
}

impl Vault {
    /// `None` if the server has no keys.
    pub fn new(keys: &Keys) -> Option<Vault> {
        let secret = keys.for_secrets()?;
        let key = UnboundKey::new(&CHACHA20_POLY1305, secret).ok()?;
        Some(Vault { key: LessSafeKey::new(key), nonces: hmac::Key::new(hmac::HMAC_SHA256, secret) })
    }

    /// Encrypts a value. The same request gives the same bytes when it is repeated at another server, so that it is known as
    /// the same. `request` is its key.
    pub(crate) fn seal(&self, tenant: &str, name: &str, value: &str, request: &[u8]) -> Bytes {
        let mut of = hmac::Context::with_key(&self.nonces);
        for part in [tenant.as_bytes(), name.as_bytes(), value.as_bytes(), request] {
            of.update(&(part.len() as u64).to_le_bytes());
            of.update(part);
        }
        let mut nonce = [0; NONCE_LEN];
        nonce.copy_from_slice(&of.sign().as_ref()[..NONCE_LEN]);
        let mut sealed = value.as_bytes().to_vec();
        let place = Aad::from(place(tenant, name));
        self.key
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), place, &mut sealed)
            .expect("a value is far shorter than the most that can be encrypted");
        Bytes([&nonce[..], &sealed].concat())
    }

    fn open(&self, tenant: &str, name: &str, sealed: &Bytes) -> Option<String> {
        let (nonce, sealed) = sealed.0.split_at_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let mut value = sealed.to_vec();
        let value = self.key.open_in_place(nonce, Aad::from(place(tenant, name)), &mut value).ok()?;
        String::from_utf8(value.to_vec()).ok()
    }

    /// Where a connection leads: its lines of `name=value` before the empty one, behind which its key stands.
    pub(crate) fn settings(&self, tenant: &str, name: &str, sealed: &Bytes) -> BTreeMap<String, String> {
        let text = self.open(tenant, name, sealed).filter(|text| text.contains("\n\n")).unwrap_or_default();
        let lines = text.lines().take_while(|line| !line.is_empty());
        lines
            .filter_map(|line| line.split_once('='))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    }

    /// The values of secrets of a tenant by their names.
    ///
    /// # Errors
    /// A text that names one that is missing.
    pub(crate) fn values(
        &self,
        state: &State,
        tenant: &str,
        names: impl Iterator<Item = String>,
    ) -> Result<Vec<(String, String)>, String> {
        let handle = state.tenant_named(tenant);
        let value = |name: &str| {
            let secret = state.tables().secrets.get(&(handle?, name.to_owned()))?;
            self.open(tenant, name, &secret.sealed)
        };
        let pair = |name: &str| {
            let missing =
                || format!("tenant `{tenant}` has no secret `{name}`; `berth secret set {name}` adds it");
            value(name).map(|value| (name.to_owned(), value)).ok_or_else(missing)
        };
        names.map(|name| pair(&name)).collect()
    }
}

/// A sealed value is of no use under another name.
fn place(tenant: &str, name: &str) -> Vec<u8> {
    format!("{tenant}/{name}").into_bytes()
}

/// Hides values in what tasks have written, with as many stars, so that places in a log stay the same.
#[derive(Clone, Default)]
pub(crate) struct Mask {
    values: Vec<Vec<u8>>,
    /// The last bytes that were shown, as they are.
    shown: Vec<u8>,
    /// Bytes that may begin a value.
    held: Vec<u8>,
}

/// Shorter values would hide harmless text everywhere.
const HIDDEN_MIN: usize = 4;

impl Mask {
    /// Hides the secrets that the spec of a run names.
    pub(crate) fn of(state: &State, run: RunHandle, vault: Option<&Vault>) -> Mask {
        let Some(vault) = vault else { return Mask::default() };
        let run = state.run(run);
        let owner = state.job(run.job).tenant;
        let tenant = &state.tenant(owner).name;
        let names = state.spec(run.spec).tasks.iter().flat_map(|task| task.secrets());
        // One that was deleted since is not known any more.
        let known = names.filter_map(|name| {
            let secret = state.tables().secrets.get(&(owner, name.clone()))?;
            Some((name, secret))
        });
        let sealed = known.flat_map(|(name, secret)| {
            iter::once(&secret.sealed).chain(&secret.earlier).map(move |sealed| (name.clone(), sealed))
        });
        Mask::new(sealed.filter_map(|(name, sealed)| vault.open(tenant, &name, sealed)))
    }

    pub(crate) fn new(values: impl Iterator<Item = String>) -> Mask {
        // Programs print the lines of a longer value one by one.
        let lines =
            values.flat_map(|value| value.lines().map(|line| line.as_bytes().to_vec()).collect::<Vec<_>>());
        let mut values: Vec<Vec<u8>> = lines.filter(|line| line.len() >= HIDDEN_MIN).collect();
        // The longest comes first.
        values.sort_by_key(|value| std::cmp::Reverse(value.len()));
        Mask { values, ..Mask::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Hides all values within these bytes.
    pub(crate) fn hide(&self, bytes: &mut [u8]) {
        // They may overlap, so all are found before one is hidden.
        for found in self.find(bytes) {
            bytes[found].fill(b'*');
        }
    }

    /// How many of these bytes can be hidden now, if the rest of their stream is hidden later and without them. The cut
    /// goes through no value, and through nothing that may become one.
    pub(crate) fn safe_length(&self, bytes: &[u8]) -> usize {
        let mut found = self.find(bytes);
        found.sort_by_key(|found| found.start);
        let before = |cut: usize, found: &Range<usize>| if found.contains(&cut) { found.start } else { cut };
        found.iter().rfold(bytes.len() - self.open_end(bytes), before)
    }

    fn find(&self, bytes: &[u8]) -> Vec<Range<usize>> {
        let mut found = Vec::new();
        for value in &self.values {
            let finder = memchr::memmem::Finder::new(value);
            let starts =
                iter::successors(finder.find(bytes), |at| Some(at + 1 + finder.find(&bytes[at + 1..])?));
            found.extend(starts.map(|at| at..at + value.len()));
        }
        found
    }

    /// How many bytes at the end may begin a value.
    fn open_end(&self, bytes: &[u8]) -> usize {
        let begins = |length: &usize| {
            self.values.iter().any(|value| value.starts_with(&bytes[bytes.len() - length..]))
        };
        (1..=self.reach().min(bytes.len())).rev().find(begins).unwrap_or(0)
    }

    /// So many bytes before a place decide whether what is there belongs to a value.
    pub(crate) fn reach(&self) -> usize {
        self.values.first().map_or(0, |longest| longest.len() - 1)
    }

    /// Takes the next bytes of a stream. Returns those that can be shown, with their distance before the new ones. Some at
    /// the end may be held back, because they could begin a value.
    pub(crate) fn next(&mut self, bytes: &[u8]) -> (usize, Vec<u8>) {
        let before = self.held.len();
        self.held.extend_from_slice(bytes);
        let kept = self.open_end(&self.held);
        (before, self.show(self.held.len() - kept))
    }

    /// What is still held back when nothing more comes.
    pub(crate) fn rest(&mut self) -> Vec<u8> {
        self.show(self.held.len())
    }

    /// The first bytes of those that are held, without values. A value may have begun in what was shown before, or go on in
    /// what stays.
    fn show(&mut self, count: usize) -> Vec<u8> {
        let mut all = [&self.shown[..], &self.held[..]].concat();
        self.hide(&mut all);
        let from = self.shown.len();
        let shown = all[from..from + count].to_vec();
        self.shown.extend(self.held.drain(..count));
        let surplus = self.shown.len().saturating_sub(self.reach());
        self.shown.drain(..surplus);
        shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_opens_only_under_its_name_and_a_repeated_request_is_the_same() {
        let dir = tempfile::tempdir().unwrap();
        let vault = Vault::new(&Keys::found(dir.path(), 1).unwrap()).unwrap();
        let sealed = vault.seal("acme", "db", "geheim", &[1]);
        assert!(!sealed.0.windows(6).any(|part| part == b"geheim"));
        assert_eq!(vault.seal("acme", "db", "geheim", &[1]), sealed);
        assert_ne!(vault.seal("acme", "db", "geheim", &[2]), sealed);
        assert_eq!(vault.open("acme", "db", &sealed).as_deref(), Some("geheim"));
        assert_eq!(vault.open("other", "db", &sealed), None);
        let other = Vault::new(&Keys::found(&dir.path().join("b"), 1).unwrap()).unwrap();
        assert_eq!(other.open("acme", "db", &sealed), None);
    }

    #[test]
    fn a_value_that_begins_or_overlaps_another_one_gives_nothing_of_it_away() {
        let text = b"admin2024! admin abcd bcde abcde admin20";
        for size in 1..text.len() {
            let values = ["admin", "admin2024!", "abcd", "bcde"].map(str::to_owned);
            let mut mask = Mask::new(values.into_iter());
            let mut shown: Vec<u8> = text.chunks(size).flat_map(|piece| mask.next(piece).1).collect();
            shown.extend(mask.rest());
            assert_eq!(
                String::from_utf8(shown).unwrap(),
                "********** ***** **** **** ***** *****20",
                "{size}"
            );
        }
    }

    #[test]
    fn two_parts_that_are_hidden_apart_show_no_more_than_the_whole() {
        let mask = Mask::new(["abcda", "dabx", "admin2024!", "admin"].map(str::to_owned).into_iter());
        let text = b"abcdabcdabx admin2024! admin abcda\n";
        let mut whole = *text;
        mask.hide(&mut whole);
        for written in 0..=text.len() {
            let mut parts = *text;
            let (first, second) = parts.split_at_mut(mask.safe_length(&text[..written]));
            mask.hide(first);
            mask.hide(second);
            assert_eq!(parts, whole, "{written}");
        }
        assert_eq!(mask.safe_length(text), text.len());
    }

    #[test]
    fn values_are_hidden_also_where_pieces_of_a_log_meet() {
        let text = b"password=geheim, gehe und geheimgeheim\nxyz";
        for size in 1..text.len() {
            let mut mask = Mask::new(["geheim\nxyz!".to_owned(), "a".to_owned()].into_iter());
            let (mut shown, mut offset) = (Vec::new(), 0);
            for piece in text.chunks(size) {
                let (before, part) = mask.next(piece);
                assert_eq!(offset - before, shown.len(), "each part follows the one before");
                shown.extend(part);
                offset += piece.len();
            }
            shown.extend(mask.rest());
            let text = String::from_utf8(shown).unwrap();
            assert_eq!(text, "password=******, gehe und ************\nxyz", "{size}");
        }
    }
}
