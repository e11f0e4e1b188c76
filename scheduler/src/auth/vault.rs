//! Encrypts tenants' secrets (ChaCha20-Poly1305) before they enter the Raft log, and decrypts them for the nodes that
//! run their tasks.
//!
//! A stored (*sealed*) value consists of the nonce, the ciphertext and the tag. It does not name its key, so
//! decryption tries each key of the keyring, which has several after a rotation. A *connection* is a secret
//! that holds a data store's settings and credential.
//!
//! `Mask` replaces the current and former values of a run's secrets with asterisks. A node has already masked
//! those of the task itself, but a task can also print another task's (`docs/design/observability.md#secret-masking`).

mod delivery;
mod matchers;
pub(crate) mod retired;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, Read};
use std::sync::{Arc, OnceLock};

use berth_mask::{Matcher, Stream};
use berth_state::{State, UsePeriod};
use berth_tls::{Credentials, LiveKeys, SecretsKey};
use berth_transfer_spec::connection;
use berth_types::encoding::Bytes;
use berth_types::id::{JobHandle, RunHandle, StepHandle, TenantHandle};
use berth_types::job_spec::TaskSpec;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

use matchers::{Matchers, TENANT_BYTES_MAX};

/// Uses the keys that encrypt tenants' secrets. All servers in the cluster share them.
pub struct Vault {
    keys: LiveKeys,
    matchers: Matchers,
}

impl fmt::Debug for Vault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Vault")
    }
}

impl Vault {
    /// Creates a vault from the server's credentials. Returns `None` if they include no encryption key.
    pub fn new(keys: &Credentials) -> Option<Vault> {
        keys.keyring().secrets_key()?;
        Some(Vault { keys: keys.live(), matchers: Matchers::default() })
    }

    /// Encrypts a value. The nonce is derived from the inputs, including the idempotency key `request`, so
    /// that a retry on another server produces the same ciphertext and is recognized as a duplicate.
    pub(crate) fn encrypt(&self, tenant: &str, name: &str, value: &str, request: &[u8]) -> Bytes {
        let keyring = self.keys.keyring();
        let key = keyring.secrets_key().expect("a server's keyring always has a secrets key");

        // Prefix each part with its length, so that ("ab", "c") and ("a", "bc") get different nonces.
        let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
        for part in [tenant.as_bytes(), name.as_bytes(), value.as_bytes(), request] {
            mac.update(&(part.len() as u64).to_le_bytes());
            mac.update(part);
        }
        let mut nonce = [0; NONCE_LEN];
        nonce.copy_from_slice(&mac.sign().as_ref()[..NONCE_LEN]);

        let mut sealed = value.as_bytes().to_vec();
        let aad = Aad::from(associated_data(tenant, name));
        cipher(key)
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), aad, &mut sealed)
            .expect("secrets are far below the cipher's size limit");
        Bytes([&nonce[..], &sealed].concat())
    }

    pub(crate) fn decrypt(&self, tenant: &str, name: &str, sealed: &Bytes) -> Option<String> {
        self.keys.keyring().secrets_keys().find_map(|key| open(key, tenant, name, sealed))
    }

    /// Encrypts a value with the current key. Returns `None` if it already is, or if no key decrypts it.
    pub(crate) fn reencrypt(&self, tenant: &str, name: &str, sealed: &Bytes) -> Option<Bytes> {
        if open(self.keys.keyring().secrets_key()?, tenant, name, sealed).is_some() {
            return None;
        }

        let value = self.decrypt(tenant, name, sealed)?;
        Some(self.encrypt(tenant, name, &value, &sealed.0))
    }

    /// Returns a connection's non-secret settings: the `name=value` lines before the blank line that precedes
    /// its credential.
    pub(crate) fn settings(&self, tenant: &str, name: &str, sealed: &Bytes) -> BTreeMap<String, String> {
        let Some(text) = self.decrypt(tenant, name, sealed) else { return BTreeMap::new() };
        // Without the blank line, any of the text could be the credential.
        if !text.contains("\n\n") {
            return BTreeMap::new();
        }

        let lines = text.lines().take_while(|line| !line.is_empty());
        lines
            .filter_map(|line| line.split_once('='))
            .filter(|(name, value)| is_displayable(name, value))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    }

    /// Decrypts one of a tenant's own secrets, unless it is a reference.
    pub(crate) fn value(&self, state: &State, tenant: &str, name: &str) -> Option<String> {
        let secret = state.tables().secrets().get(&(state.tenant_named(tenant)?, name.to_owned()))?;
        if secret.source.is_some() {
            return None;
        }
        self.decrypt(tenant, name, &secret.ciphertext)
    }
}

fn cipher(key: &SecretsKey) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect("the key has the cipher's length"))
}

/// Decrypts a value. Returns `None` if it was encrypted with another key, or for another tenant or name.
fn open(key: &SecretsKey, tenant: &str, name: &str, sealed: &Bytes) -> Option<String> {
    let (nonce, sealed) = sealed.0.split_at_checked(NONCE_LEN)?;
    let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;

    let mut value = sealed.to_vec();
    let aad = Aad::from(associated_data(tenant, name));
    let value = cipher(key).open_in_place(nonce, aad, &mut value).ok()?;
    String::from_utf8(value.to_vec()).ok()
}

/// The AEAD associated data, which binds a ciphertext to its tenant and name.
fn associated_data(tenant: &str, name: &str) -> Vec<u8> {
    format!("{tenant}/{name}").into_bytes()
}

/// The origin of a text, which decides what is masked in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A task, whose node has masked the task's own secrets.
    Step(StepHandle),
    Run(RunHandle),
    /// A run that the state does not know.
    Job(JobHandle),
}

/// The secrets of an [`Origin`].
struct Secrets {
    tenant: TenantHandle,
    names: BTreeSet<String>,
    /// Those that the node has masked, unless that is all of them.
    of_node: BTreeSet<String>,
    period: UsePeriod,
}

impl Secrets {
    fn of(state: &State, origin: Origin) -> Secrets {
        match origin {
            Origin::Step(step) => {
                let step = state.step(step);
                let of_run = Secrets::of(state, Origin::Run(step.run));
                let of_node = BTreeSet::from_iter(state.task_spec(step).secrets());
                if of_node == of_run.names { of_run } else { Secrets { of_node, ..of_run } }
            }
            Origin::Run(run) => {
                let run = state.run(run);
                let tenant = state.job(run.job).tenant;
                Secrets {
                    tenant,
                    names: state.masked_secrets(run),
                    of_node: BTreeSet::new(),
                    period: run.into(),
                }
            }
            Origin::Job(job) => {
                let job = state.job(job);
                let names = state.spec(job.spec).tasks.iter().flat_map(TaskSpec::secrets).collect();
                Secrets { tenant: job.tenant, names, of_node: BTreeSet::new(), period: UsePeriod::ALWAYS }
            }
        }
    }
}

/// Masks secret values in task output. Each byte becomes an asterisk, so log offsets are preserved.
#[derive(Clone, Default)]
pub(crate) struct Mask {
    /// Empty only in the default mask.
    values: Arc<OnceLock<Matcher>>,
    stream: Stream,
}

impl Mask {
    /// Creates a mask for the secrets of a run. It can be large, so keep only one at a time.
    pub(crate) fn of(state: &State, origin: Origin, vault: Option<&Vault>) -> Mask {
        Mask::within(state, origin, vault, usize::MAX).expect("no total exceeds this limit")
    }

    /// Like [`Mask::of`], for a mask that is kept while waiting for a client or a node. Returns `None` if the tenant's
    /// masks already use its share of memory.
    pub(crate) fn for_stream(state: &State, origin: Origin, vault: Option<&Vault>) -> Option<Mask> {
        Mask::within(state, origin, vault, TENANT_BYTES_MAX)
    }

    /// Returns `None` if the mask would take those of the top-level tenant above `bytes_max`.
    fn within(state: &State, origin: Origin, vault: Option<&Vault>, bytes_max: usize) -> Option<Mask> {
        let Some(vault) = vault else { return Some(Mask::default()) };
        let Secrets { tenant, names, of_node, period } = Secrets::of(state, origin);
        let owner = &state.tenant(tenant).name;

        let values = names.iter().flat_map(|name| {
            let is_masked = of_node.contains(name);
            let sealed = state.masked_values(&(tenant, name.clone()), period).into_iter();
            sealed.filter_map(move |sealed| Some((vault.decrypt(owner, name, sealed)?, is_masked)))
        });

        let values = vault.matchers.get(state.index().quotas.top(tenant), values, bytes_max)?;
        Some(Mask { values, ..Mask::default() })
    }

    #[cfg(test)]
    pub(crate) fn new(values: impl Iterator<Item = String>) -> Mask {
        Mask { values: Arc::new(OnceLock::from(Matcher::new(values))), ..Mask::default() }
    }

    fn matcher(&self) -> &Matcher {
        self.values.get_or_init(Matcher::default)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.matcher().is_empty()
    }

    /// See [`Matcher::mask`].
    pub(crate) fn apply(&self, bytes: &mut [u8]) -> usize {
        self.matcher().mask(bytes)
    }

    /// Returns the number of the first line that keeps `bytes` from being an output.
    pub(crate) fn find_in_output(&self, bytes: &[u8]) -> Option<usize> {
        self.matcher().find_in_output(bytes)
    }

    /// Returns whether an output file of any length contains a secret.
    pub(crate) fn is_found_in(&self, reader: impl Read) -> io::Result<bool> {
        Ok(self.matcher().find_in_file(reader)?.is_some())
    }

    /// Returns `text` with all secrets masked.
    pub(crate) fn text(&self, text: &str) -> String {
        self.matcher().mask_text(text)
    }

    /// Returns the number of preceding bytes needed to tell whether a byte is part of a secret.
    pub(crate) fn lookbehind(&self) -> usize {
        self.matcher().lookbehind()
    }

    /// Masks the next bytes of a stream. Returns the number of bytes that earlier calls have held back, and the
    /// masked output, which starts with those bytes.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> (usize, Vec<u8>) {
        let held = self.stream.held_bytes();
        (held, self.stream.push(self.values.get_or_init(Matcher::default), bytes))
    }

    /// Returns the bytes that are held back. Call this at the end of the stream.
    pub(crate) fn flush(&mut self) -> Vec<u8> {
        self.stream.flush()
    }
}

/// Returns whether viewers may see a connection's setting. `berth connection set` rejects the others, but a
/// connection can also be written as a plain secret, with a password in the wrong place.
fn is_displayable(name: &str, value: &str) -> bool {
    match name {
        "kind" => true,
        "endpoint" | "authority" => !value.contains(['@', '?']),
        _ => connection::SETTINGS.iter().any(|setting| setting.name == name),
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use berth_types::command::Command;
    use berth_types::fixtures::test_task;
    use berth_types::id::EntryId;
    use berth_types::job_spec::template::Template;
    use berth_types::time::Timestamp;

    use super::*;
    use crate::raft_log::Request;

    #[test]
    fn ciphertext_is_bound_to_name_and_deterministic_per_request() {
        let dir = tempfile::tempdir().unwrap();
        let vault = Vault::new(&Credentials::bootstrap(dir.path(), 1).unwrap()).unwrap();
        let sealed = vault.encrypt("acme", "db", "geheim", &[1]);
        assert!(!sealed.0.windows(6).any(|part| part == b"geheim"));
        assert_eq!(vault.encrypt("acme", "db", "geheim", &[1]), sealed);
        assert_ne!(vault.encrypt("acme", "db", "geheim", &[2]), sealed);
        assert_eq!(vault.decrypt("acme", "db", &sealed).as_deref(), Some("geheim"));
        assert_eq!(vault.decrypt("other", "db", &sealed), None);
        let other = Vault::new(&Credentials::bootstrap(&dir.path().join("b"), 1).unwrap()).unwrap();
        assert_eq!(other.decrypt("acme", "db", &sealed), None);
    }

    #[test]
    fn reencrypted_value_needs_the_new_key() {
        let dir = tempfile::tempdir().unwrap();
        let keys = Credentials::bootstrap(dir.path(), 1).unwrap();
        let stolen = Vault::new(&Credentials::open(dir.path()).unwrap().unwrap()).unwrap();
        let vault = Vault::new(&keys).unwrap();
        let old = vault.encrypt("acme", "db", "geheim", &[1]);

        keys.update_keyring(keys.keyring().stage_secrets_key().unwrap()).unwrap();
        assert_eq!(vault.reencrypt("acme", "db", &old), None, "other servers may not have a staged key yet");

        keys.update_keyring(keys.keyring().activate_secrets_key()).unwrap();
        let new = vault.reencrypt("acme", "db", &old).unwrap();
        for sealed in [&old, &new] {
            assert_eq!(vault.decrypt("acme", "db", sealed).as_deref(), Some("geheim"));
        }

        assert_eq!(stolen.decrypt("acme", "db", &new), None);
        assert_eq!(vault.reencrypt("acme", "db", &new), None);
    }

    #[test]
    fn every_use_of_a_secret_counts_toward_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let vault = Vault::new(&Credentials::bootstrap(dir.path(), 1).unwrap()).unwrap();
        let ciphertext = vault.encrypt("default", "a", &"x".repeat(64 << 10), &[1]);
        let command = Command::SetSecret {
            tenant: "default".into(),
            name: "a".into(),
            ciphertext,
            store: None,
            is_database: false,
            shared: false,
            source: None,
        };
        let mut state = State::new();
        let envelope = Request::from_leader(command).into_envelope(&state, 1, Timestamp(1));
        berth_state::apply::apply(&mut state, EntryId { term: 1, index: 1 }, envelope);
        let values = |uses| {
            let mut task = test_task("t", &[]);
            let variable = Template::parse("${secrets.a}").unwrap();
            task.env = iter::repeat_n(("A".to_owned(), variable), uses).collect();
            vault.decrypt_for_task(&state, state.tenant_named("default").unwrap(), &task, |_, _| Ok(()))
        };
        assert_eq!(values(16).unwrap().len(), 1);
        assert!(values(17).unwrap_err().contains("counting every use"));
    }

    #[test]
    fn masks_overlapping_secrets() {
        let text = b"admin2024! admin abcd bcde abcde admin20";
        for size in 1..text.len() {
            let values = ["admin", "admin2024!", "abcd", "bcde"].map(str::to_owned);
            let mut mask = Mask::new(values.into_iter());
            let mut emitted: Vec<u8> = text.chunks(size).flat_map(|piece| mask.push(piece).1).collect();
            emitted.extend(mask.flush());
            assert_eq!(
                String::from_utf8(emitted).unwrap(),
                "********** ***** **** **** ***** *****20",
                "{size}"
            );
        }
    }

    #[test]
    fn masking_at_split_point_matches_masking_whole() {
        let mask = Mask::new(["abcda", "dabx", "admin2024!", "admin"].map(str::to_owned).into_iter());
        let text = b"abcdabcdabx admin2024! admin abcda\n";
        let mut whole = *text;
        mask.apply(&mut whole);
        for written in 0..=text.len() {
            let mut parts = *text;
            let (first, second) = parts.split_at_mut(mask.apply(&mut text[..written].to_vec()));
            mask.apply(first);
            mask.apply(second);
            assert_eq!(parts, whole, "{written}");
        }
        assert_eq!(mask.apply(&mut text.to_vec()), text.len());
    }

    #[test]
    fn masks_secrets_across_chunk_boundaries() {
        let text = b"password=geheim, gehe und geheimgeheim\nxyz";
        for size in 1..text.len() {
            let mut mask = Mask::new(["geheim\nxyz!".to_owned(), "a".to_owned()].into_iter());
            let mut emitted = Vec::new();
            let mut offset = 0;
            for piece in text.chunks(size) {
                let (before, part) = mask.push(piece);
                assert_eq!(offset - before, emitted.len(), "parts must be contiguous");
                emitted.extend(part);
                offset += piece.len();
            }

            emitted.extend(mask.flush());
            let text = String::from_utf8(emitted).unwrap();
            assert_eq!(text, "password=******, gehe und ************\nxyz", "{size}");
        }
    }

    #[test]
    fn hostile_secrets_and_output_are_safe_to_mask() {
        let mask = Mask::new(["password".to_owned()].into_iter());
        berth_fuzz::check_parser(&["pass\x1b[31mword", "p%61ss\\u0077o&#114;d"], |text| {
            mask.text(text) != text
        });
        berth_fuzz::check_parser(&["password1", "a://b:password1@c?pwd={d}"], |secret| {
            // Building a matcher is slow in an unoptimized build.
            secret.len() <= 1_000
                && Mask::new([secret.to_owned()].into_iter()).text("a password1") != "a password1"
        });
    }
}
