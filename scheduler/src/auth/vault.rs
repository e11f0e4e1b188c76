//! Encrypts tenants' secrets (ChaCha20-Poly1305) before they enter the Raft log, and decrypts them for the nodes that
//! run their tasks.

mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{fmt, iter};

use berth_logstore::text;
use berth_state::State;
use berth_tls::Keys;
use berth_types::id::RunHandle;
use berth_types::job_spec::upload::Bytes;
use berth_types::time::Timestamp;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

use crate::raft_log::audit;
use values::Values;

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

/// The tasks of a run share files, so each can print the secrets of all.
fn secrets_of(state: &State, run: RunHandle) -> BTreeSet<String> {
    state.spec(state.run(run).spec).tasks.iter().flat_map(|task| task.secrets()).collect()
}

/// A sealed value is of no use under another name.
fn place(tenant: &str, name: &str) -> Vec<u8> {
    format!("{tenant}/{name}").into_bytes()
}

/// Hides values in what tasks have written, with as many stars, so that places in a log stay the same.
#[derive(Clone, Default)]
pub(crate) struct Mask {
    values: Arc<Values>,
    /// The last bytes that were shown, as they are.
    shown: Vec<u8>,
    /// Bytes that may begin a value.
    held: Vec<u8>,
}

impl Mask {
    /// Hides the secrets that the spec of a run names.
    pub(crate) fn of(state: &State, run: RunHandle, vault: Option<&Vault>) -> Mask {
        let Some(vault) = vault else { return Mask::default() };
        let owner = state.job(state.run(run).job).tenant;
        let tenant = &state.tenant(owner).name;
        // One that was deleted since is not known any more.
        let known = secrets_of(state, run).into_iter().filter_map(|name| {
            let secret = state.tables().secrets.get(&(owner, name.clone()))?;
            Some((name, secret))
        });
        let sealed = known.flat_map(|(name, secret)| {
            iter::once(&secret.sealed).chain(&secret.earlier).map(move |sealed| (name.clone(), sealed))
        });
        Mask::new(sealed.filter_map(|(name, sealed)| vault.open(tenant, &name, sealed)))
    }

    /// Whether the mask of a run has all values that its secrets have had since a time. The state forgets the value of a deleted
    /// secret, and keeps only a few earlier ones.
    pub(crate) fn is_complete(
        state: &State,
        run: RunHandle,
        since: Timestamp,
        vault: Option<&Vault>,
    ) -> bool {
        let owner = state.job(state.run(run).job).tenant;
        secrets_of(state, run).into_iter().all(|name| {
            let changes = || audit::changes_of_secret(state, &state.tenant(owner).name, &name, since).max(1);
            let secret = vault.and(state.tables().secrets.get(&(owner, name.clone())));
            secret.is_some_and(|secret| secret.changed <= since || changes() <= secret.earlier.len())
        })
    }

    pub(crate) fn new(values: impl Iterator<Item = String>) -> Mask {
        Mask { values: Arc::new(Values::new(values)), ..Mask::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.reach() == 0
    }

    /// Hides all values within these bytes. Returns where the stream can be cut, if its rest is hidden later and without
    /// these bytes: the cut goes through no value, and through nothing that may become one.
    pub(crate) fn hide(&self, bytes: &mut [u8]) -> usize {
        let mut cut = bytes.len() - self.values.open_end(bytes);
        for found in self.values.find(bytes) {
            if found.contains(&cut) {
                cut = found.start;
            }
            bytes[found].fill(b'*');
        }
        // Programs such as `grep` colour a part of a value. A terminal and a search show it as a whole.
        if !self.is_empty() && bytes.contains(&0x1b) {
            let places: Vec<usize> = text::visible(bytes).flatten().collect();
            let plain: Vec<u8> = places.iter().map(|at| bytes[*at]).collect();
            self.values.find(&plain).into_iter().flatten().for_each(|at| bytes[places[at]] = b'*');
        }
        cut
    }

    /// So many bytes before a place decide whether what is there belongs to a value.
    pub(crate) fn reach(&self) -> usize {
        self.values.reach()
    }

    /// Takes the next bytes of a stream. Returns those that can be shown, with their distance before the new ones. Some at
    /// the end may be held back, because they could begin a value.
    pub(crate) fn next(&mut self, bytes: &[u8]) -> (usize, Vec<u8>) {
        let before = self.held.len();
        self.held.extend_from_slice(bytes);
        let kept = self.values.open_end(&self.held);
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
    fn a_value_is_hidden_without_its_spaces_and_between_colours() {
        let mut text = *b"pass1word, pass\x1b[31m1\x1b[mword";
        Mask::new([" pass1word ".to_owned()].into_iter()).hide(&mut text);
        assert_eq!(&text, b"*********, ****\x1b[31m*\x1b[m****");
    }

    #[test]
    fn two_parts_that_are_hidden_apart_show_no_more_than_the_whole() {
        let mask = Mask::new(["abcda", "dabx", "admin2024!", "admin"].map(str::to_owned).into_iter());
        let text = b"abcdabcdabx admin2024! admin abcda\n";
        let mut whole = *text;
        mask.hide(&mut whole);
        for written in 0..=text.len() {
            let mut parts = *text;
            let (first, second) = parts.split_at_mut(mask.hide(&mut text[..written].to_vec()));
            mask.hide(first);
            mask.hide(second);
            assert_eq!(parts, whole, "{written}");
        }
        assert_eq!(mask.hide(&mut text.to_vec()), text.len());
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
