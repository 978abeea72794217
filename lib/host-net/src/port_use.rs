//! Finds the programs that use ports of this host.

use std::io;
use std::path::Path;

/// Returns whether binding failed because another program uses the port.
pub fn is_in_use(bound: &io::Result<()>) -> bool {
    bound.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

/// Returns the name and PID of the process that uses a port. Returns `None` if the kernel itself
/// uses it.
#[must_use]
pub fn port_owner(protocol: &str, port: u16) -> Option<String> {
    let suffix = format!(":{port:04X}");
    let sockets =
        ["", "6"].into_iter().filter_map(|v6| std::fs::read_to_string(format!("/proc/net/{protocol}{v6}")).ok());
    let inodes: Vec<String> = sockets
        .flat_map(|table| table.lines().map(str::to_owned).collect::<Vec<_>>())
        .filter_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            (fields.get(1)?.ends_with(&suffix)).then(|| fields.get(9).map(|inode| format!("socket:[{inode}]")))?
        })
        .collect();
    // The link `/proc/self` would list this process twice.
    let is_pid = |name: &std::ffi::OsStr| name.as_encoded_bytes().iter().all(u8::is_ascii_digit);
    let processes = std::fs::read_dir("/proc").ok()?.flatten().filter(|entry| is_pid(&entry.file_name()));
    processes.into_iter().find_map(|process| {
        let mut files = std::fs::read_dir(process.path().join("fd")).ok()?.flatten();
        files.find(|file| {
            let target = std::fs::read_link(file.path()).unwrap_or_default();
            inodes.iter().any(|inode| target == Path::new(inode))
        })?;
        let name = std::fs::read_to_string(process.path().join("comm")).ok()?;
        Some(format!("{} (process {})", name.trim(), process.file_name().to_string_lossy()))
    })
}
