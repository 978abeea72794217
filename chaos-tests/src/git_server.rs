//! Serves a Git repository with OpenSSH.

use crate::{Host, Terminal};

/// Creates the empty repository `git/shop.git` in a host's directory, and returns its address. The server accepts
/// the keys in `git/keys`.
#[must_use]
pub fn serve_git(host: &Host) -> String {
    let dir = host.dir().join("git");
    let server = Terminal::new(host, dir.clone());
    server.ok("git init -q --bare -b main shop.git; touch keys; ssh-keygen -q -t ed25519 -N '' -f host_key; mkdir -p /run/sshd");

    let dir = dir.display();
    let files = format!("-f /dev/null -h {dir}/host_key -o AuthorizedKeysFile={dir}/keys -o PidFile=none");
    host.spawn(
        "sh",
        &["-c", &format!("exec /usr/sbin/sshd -D {files} -o StrictModes=no -o PasswordAuthentication=no")],
    );
    server.awaits("ssh-keyscan 127.0.0.1", "ssh-ed25519");
    format!("root@{}:{dir}/shop.git", host.addr())
}
