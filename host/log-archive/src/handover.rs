//! Copies all logs of a node to another one, as a tar archive.

use std::io::{self, Read, Write};

use crate::files::Archive;
use crate::names::{FileName, FormerNode, LogName};
use crate::segment::{LEN_MAX, Segment, damaged};

/// The name of the last file in the tar archive. Without it, the archive was cut off.
const END_FILE: &str = "end";

/// Writes all segments in their packed form, and all gaps.
pub fn export(archive: &Archive, out: &mut dyn Write) -> io::Result<()> {
    let mut tar = tar::Builder::new(out);
    let mut append = |path: &str, bytes: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        tar.append_data(&mut header, path, bytes)
    };
    let listing = archive.list(&|_| true)?;
    let mut bytes = Vec::new();
    for (log, gap) in &listing.gaps {
        append(&format!("{log}/{}", FileName::Gap(*gap)), &[])?;
    }
    for mut entry in listing.segments.into_values() {
        match archive.read(&entry, &mut bytes) {
            // The segment has expired meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
            Ok(true) if entry.last.is_some() => {}
            Ok(is_packed) => {
                let mut segment = Segment::default();
                if is_packed {
                    segment.unpack(&bytes, &mut Default::default(), |_| true)?;
                } else {
                    segment.read_records(&bytes);
                }
                entry.last = segment.last_time();
                bytes = segment.pack()?;
            }
        }
        if let Some(last) = entry.last {
            append(&format!("{}/{}", entry.log, FileName::Segment { id: entry.id, last }), &bytes)?;
        }
    }
    append(END_FILE, &[])?;
    tar.finish()
}

/// Adds the files that `node` has exported. Repeating it is harmless. Calls `after_file` with the size of each.
///
/// The node is not trusted: it cannot replace the logs of this one, or write outside of the archive.
pub fn import(
    archive: &Archive,
    node: &FormerNode,
    input: &mut dyn Read,
    after_file: &mut dyn FnMut(u64) -> io::Result<()>,
) -> io::Result<()> {
    let mut bytes = Vec::new();
    for file in tar::Archive::new(input).entries()? {
        let mut file = file?;
        let path = String::from_utf8_lossy(&file.path_bytes()).into_owned();
        if path == END_FILE {
            return Ok(());
        }
        let names = path.split_once('/').and_then(|(log, name)| LogName::parse(log).zip(FileName::parse(name)));
        let (mut log, name) = names.filter(|_| file.size() <= LEN_MAX as u64).ok_or_else(damaged)?;
        log.former_node.get_or_insert_with(|| node.clone());
        bytes.clear();
        if file.read_to_end(&mut bytes)? as u64 != file.size() {
            break;
        }
        match name {
            FileName::Gap(gap) => archive.add_gap(&log, gap)?,
            FileName::Segment { .. } => archive.store(&log, name, &bytes)?,
        }
        after_file(file.size())?;
    }
    Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the transfer has ended early"))
}
