//! An SSH server on a simulated host.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::Host;

/// Starts an SSH server on port 2222. Commands get the environment `variables`, and have the server's directory `ssh`
/// in their `PATH`. The directory `bin` of `client` gets an `ssh` that can log in as root.
///
/// The server is dropbear, because its package does not start a system service.
pub fn serve_ssh(server: &Host, client: &Host, variables: &str) {
    let (dir, bin) = (server.dir().join("ssh"), client.dir().join("bin"));
    let at = |name: &str| dir.join(name).display().to_string();
    let set_mode = |path: &Path, mode| {
        fs::set_permissions(path, Permissions::from_mode(mode)).expect("this process owns the file");
    };
    let write = |path: &Path, text: String, mode| {
        fs::write(path, text).expect("the host's directory is writable");
        set_mode(path, mode);
    };
    for path in [&dir.join("home/.ssh"), &bin] {
        fs::create_dir_all(path).expect("the host's directory is writable");
    }
    set_mode(&dir.join("home"), 0o700);
    set_mode(&dir.join("home/.ssh"), 0o700);
    assert!(server.exec("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", &at("client")]).success);
    assert!(server.exec("dropbearkey", &["-t", "ed25519", "-f", &at("host")]).success);

    let path = format!("{}:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", dir.display());
    let login = format!("#!/bin/sh\nexport PATH={path} {variables}\nexec sh -c \"$SSH_ORIGINAL_COMMAND\"\n");
    write(&dir.join("login"), login, 0o755);
    let key = fs::read_to_string(dir.join("client.pub")).expect("ssh-keygen has written the key");
    write(&dir.join("home/.ssh/authorized_keys"), format!("command=\"{}\" {key}", at("login")), 0o600);
    // Mount root's home directory in the host's mount namespace only.
    assert!(server.exec("mount", &["--bind", &at("home"), "/root"]).success);
    let address = format!("{}:2222", server.addr());
    // Its default window of 24 kB would make uploads far slower than with OpenSSH.
    server.spawn("dropbear", &["-F", "-s", "-W", "2097152", "-r", &at("host"), "-p", &address, "-P", &at("pid")]);
    let options = "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -q";
    write(&bin.join("ssh"), format!("#!/bin/sh\nexec /usr/bin/ssh -i {} {options} \"$@\"\n", at("client")), 0o755);
}
