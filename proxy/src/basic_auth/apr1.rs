//! Checks the hashes that Apache's `htpasswd` writes by default. The algorithm is FreeBSD's MD5 crypt with another
//! prefix. It is weak, but most passwords that come from Traefik or nginx have it.

use md5::{Digest as _, Md5};
use subtle::ConstantTimeEq as _;

const PREFIX: &str = "$apr1$";
const ROUNDS: usize = 1000;
/// `htpasswd` refuses longer passwords, and each round would hash them.
const PASSWORD_LEN_MAX: usize = 256;
const ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
/// The order in which the bytes of the digest are encoded.
const GROUPS: [&[usize]; 6] = [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];

/// Returns whether `password` has this hash, or `None` if the hash is of another kind.
pub(super) fn verify(password: &[u8], hash: &str) -> Option<bool> {
    let (salt, expected) = hash.strip_prefix(PREFIX)?.split_once('$')?;
    if password.len() > PASSWORD_LEN_MAX {
        return Some(false);
    }
    Some(encode(&digest(password, salt.as_bytes())).ct_eq(expected.as_bytes()).into())
}

fn digest(password: &[u8], salt: &[u8]) -> [u8; 16] {
    let inner = Md5::digest([password, salt, password].concat());
    let mut first = [password, PREFIX.as_bytes(), salt].concat();
    first.extend(inner.iter().cycle().take(password.len()));
    let mut bits = password.len();
    while bits > 0 {
        first.push(if bits & 1 == 1 { 0 } else { password[0] });
        bits >>= 1;
    }

    let mut digest: [u8; 16] = Md5::digest(first).into();
    for round in 0..ROUNDS {
        let (start, end) = if round % 2 == 1 { (password, &digest[..]) } else { (&digest[..], password) };
        let salt = if round % 3 == 0 { &[] } else { salt };
        let middle = if round % 7 == 0 { &[] } else { password };
        digest = Md5::digest([start, salt, middle, end].concat()).into();
    }
    digest
}

fn encode(digest: &[u8; 16]) -> Vec<u8> {
    let mut text = Vec::new();
    for group in GROUPS {
        let value = group.iter().fold(0, |value, &index| value << 8 | usize::from(digest[index]));
        text.extend((0..=group.len()).map(|position| ALPHABET[value >> (6 * position) & 63]));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_of_openssl_only_matches_its_password() {
        let hash = "$apr1$Xk3dPq9z$2fjX6Xeh3pC8yU51fLIHu1";
        assert_eq!(verify(b"a password of more than 16 bytes", hash), Some(true));
        assert_eq!(verify(b"", hash), Some(false));
        assert_eq!(verify(b"", "$2y$05$abc"), None);
    }
}
