//! Reads the files of a build that have to fit into memory.

use std::io::{self, Read};

use skep_units::ByteSize;

/// Returns the text of a file. Fails if it is larger than `len_max_bytes`, because its start alone means something else.
pub(crate) fn read(file: impl Read, kind: &str, len_max_bytes: u32) -> io::Result<String> {
    let mut bytes = Vec::new();
    if file.take(u64::from(len_max_bytes) + 1).read_to_end(&mut bytes)? > len_max_bytes as usize {
        let limit = ByteSize(len_max_bytes.into());
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("a {kind} can have at most {limit}")));
    }
    String::from_utf8(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ignore, parse};

    #[test]
    fn file_above_the_limit_is_refused_instead_of_cut() {
        let comment = |len| io::repeat(b'#').take(len);
        assert_eq!(parse::read(comment(4 << 20)).unwrap().len(), 4 << 20);
        let error = parse::read(comment(4 << 20).chain(&b"\nUSER app"[..])).unwrap_err();
        assert_eq!(error.to_string(), "a Dockerfile can have at most 4 MiB");

        assert!(ignore::read_patterns(comment(1 << 20)).unwrap().is_empty());
        let error = ignore::read_patterns(comment(1 << 20).chain(&b"\n.env"[..])).unwrap_err();
        assert_eq!(error.to_string(), "a .dockerignore can have at most 1 MiB");
    }
}
