//! Encrypts TLS session tickets with the cluster's keys, so that a client can resume its session on any
//! node, and after a restart of the proxy.
//!
//! A ticket consists of a random nonce, the encrypted session, and the tag of ChaCha20-Poly1305.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SystemRandom, generate};
use skep_model::SecretBytes;

/// The keys for tickets, the newest first. Without any, sessions are not resumed.
#[derive(Default)]
pub(crate) struct TicketKeys(Vec<LessSafeKey>);

impl TicketKeys {
    pub(crate) fn new(secrets: &[SecretBytes]) -> Self {
        let keys = secrets.iter().filter_map(|secret| UnboundKey::new(&CHACHA20_POLY1305, secret.expose()).ok());
        Self(keys.map(LessSafeKey::new).collect())
    }

    pub(crate) fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        let nonce: [u8; NONCE_LEN] = generate(&SystemRandom::new()).ok()?.expose();
        let mut sealed = session.to_vec();
        self.0
            .first()?
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut sealed)
            .ok()?;
        Some([&nonce[..], &sealed].concat())
    }

    pub(crate) fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let (nonce, sealed) = ticket.split_first_chunk::<NONCE_LEN>()?;
        self.0.iter().find_map(|key| {
            let mut buffer = sealed.to_vec();
            let session = key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), &mut buffer).ok()?;
            Some(session.to_vec())
        })
    }
}
