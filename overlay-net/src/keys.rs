//! The WireGuard keys of this node, which are stored on disk and rotated regularly.
//!
//! A new key is announced to the peers before it is used, and the old one remains valid for a while
//! afterwards. So there always is a tunnel that both sides accept.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use boringtun::x25519::{PublicKey, StaticSecret};
use skep_model::SecretBytes;

const KEY_LEN: usize = 32;
/// How long a new key is announced to other nodes before it is used, and how long the old key stays
/// valid afterwards.
const OVERLAP: Duration = Duration::from_secs(60);

/// The phase of the key rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyRotationPhase {
    /// No rotation is in progress, so the node has a single key.
    Idle,
    /// A new key is announced to peers, but this node still uses the old key.
    Announced,
    /// This node uses the new key, but still accepts the old key until peers have switched.
    Replaced,
}

/// The WireGuard keys of this node: the active key first, followed by a second key during a
/// rotation.
#[derive(Debug)]
pub(crate) struct KeyRing {
    file: PathBuf,
    keys: Vec<SecretBytes>,
    phase: KeyRotationPhase,
}

impl KeyRing {
    /// Reads the keys from `file`. Generates a new key if the file is missing or damaged, which is
    /// safe because new keys are announced to peers.
    pub(crate) fn open(file: &Path) -> io::Result<Self> {
        let keys: Option<Vec<SecretBytes>> = match fs::read(file) {
            Ok(bytes) if (1..=2).contains(&(bytes.len() / KEY_LEN)) && bytes.len() % KEY_LEN == 0 => {
                Some(bytes.chunks(KEY_LEN).map(|key| SecretBytes::new(key.to_vec())).collect())
            }
            Ok(_) => {
                tracing::warn!(file = %file.display(), "the WireGuard key file is corrupt: generated a new key");
                None
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        let keys = match keys {
            Some(keys) => keys,
            None => {
                let first = vec![new_key()];
                save(file, &first)?;
                first
            }
        };
        // Two saved keys mean that a rotation was interrupted. Resume at its last phase, which
        // keeps the active key and drops the other. This is safe whether the other key is old or
        // new.
        let phase = if keys.len() == 2 { KeyRotationPhase::Replaced } else { KeyRotationPhase::Idle };
        Ok(Self { file: file.to_owned(), keys, phase })
    }

    pub(crate) fn keys(&self) -> &[SecretBytes] {
        &self.keys
    }

    /// Returns the public keys that have to be announced to peers.
    pub(crate) fn public(&self) -> Vec<[u8; KEY_LEN]> {
        self.keys.iter().filter_map(public_key).collect()
    }

    /// Returns the delay until the next phase of key rotation, given one rotation per `period`.
    /// Returns `None` if rotation is disabled (`period` is zero) and none is in progress.
    pub(crate) fn next_step_delay(&self, period: Duration) -> Option<Duration> {
        let overlap = OVERLAP.min(period / 4);
        match self.phase {
            KeyRotationPhase::Idle => (!period.is_zero()).then(|| period.saturating_sub(overlap * 2)),
            KeyRotationPhase::Announced | KeyRotationPhase::Replaced => Some(overlap),
        }
    }

    /// Begins a rotation, unless one is in progress.
    pub(crate) fn begin_rotation(&mut self) -> io::Result<()> {
        if self.phase == KeyRotationPhase::Idle { self.step() } else { Ok(()) }
    }

    /// Replaces all keys by a new one. The tunnels are down until the peers know it.
    pub(crate) fn replace(&mut self) -> io::Result<()> {
        let keys = vec![new_key()];
        save(&self.file, &keys)?;
        self.keys = keys;
        self.phase = KeyRotationPhase::Idle;
        Ok(())
    }

    /// Performs the next step of the rotation: announces a new key, starts using it, or drops the
    /// old one. If the keys cannot be saved, this returns an error and nothing changes.
    pub(crate) fn step(&mut self) -> io::Result<()> {
        let mut keys = self.keys.clone();
        let phase = match self.phase {
            KeyRotationPhase::Idle => {
                keys.push(new_key());
                KeyRotationPhase::Announced
            }
            KeyRotationPhase::Announced => {
                keys.reverse();
                KeyRotationPhase::Replaced
            }
            KeyRotationPhase::Replaced => {
                keys.truncate(1);
                KeyRotationPhase::Idle
            }
        };
        save(&self.file, &keys)?;
        self.keys = keys;
        self.phase = phase;
        Ok(())
    }
}

fn save(file: &Path, keys: &[SecretBytes]) -> io::Result<()> {
    if let Some(dir) = file.parent() {
        fs::create_dir_all(dir)?;
    }
    let content = SecretBytes::new(keys.iter().flat_map(|key| key.expose()).copied().collect());
    skep_durable_file::write(file, content.expose(), 0o600)
}

/// Generates a random private key.
fn new_key() -> SecretBytes {
    SecretBytes::new(rand::random::<[u8; KEY_LEN]>().to_vec())
}

/// Converts a key for use in tunnels. Returns `None` if it has the wrong length.
pub(crate) fn private_key(key: &SecretBytes) -> Option<StaticSecret> {
    <[u8; KEY_LEN]>::try_from(key.expose()).ok().map(StaticSecret::from)
}

fn public_key(key: &SecretBytes) -> Option<[u8; KEY_LEN]> {
    private_key(key).map(|private| *PublicKey::from(&private).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_that_cannot_be_saved_is_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let key_dir = dir.path().join("swarm");
        let mut ring = KeyRing::open(&key_dir.join("overlay.key")).unwrap();
        let before = ring.public();
        fs::remove_dir_all(&key_dir).unwrap();
        fs::write(&key_dir, "in the way").unwrap();
        for _ in 0..3 {
            assert!(ring.step().is_err());
            assert_eq!((ring.public(), ring.phase), (before.clone(), KeyRotationPhase::Idle));
        }
        fs::remove_file(&key_dir).unwrap();
        ring.step().unwrap();
        assert_eq!((ring.public().len(), ring.public()[0]), (2, before[0]));
    }

    #[test]
    fn keys_are_announced_before_use_and_accepted_for_a_while_afterwards() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("overlay.key");
        let mut ring = KeyRing::open(&file).unwrap();
        let first = ring.public();
        assert_eq!(first, KeyRing::open(&file).unwrap().public(), "the key was saved");
        ring.step().unwrap();
        let both = ring.public();
        assert_eq!((both.len(), both[0]), (2, first[0]), "the old one is still in use");
        ring.step().unwrap();
        assert_eq!(ring.public(), [both[1], both[0]]);
        // A daemon that restarts during the rotation keeps the key that is in use.
        assert_eq!(KeyRing::open(&file).unwrap().public(), ring.public());
        ring.step().unwrap();
        assert_eq!(ring.public(), [both[1]]);
        assert_eq!(ring.next_step_delay(Duration::ZERO), None);
        assert_eq!(ring.next_step_delay(Duration::from_secs(8)), Some(Duration::from_secs(4)));
        fs::write(&file, [1; 33]).unwrap();
        let renewed = KeyRing::open(&file).unwrap().public();
        assert!(renewed.len() == 1 && renewed != ring.public(), "a damaged file is replaced");
    }
}
