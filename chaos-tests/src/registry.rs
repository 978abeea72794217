//! Runs a registry on a host.

use std::fs;

use crate::{Host, LIMIT, wait_until};

impl Host {
    /// Starts Debian's docker-registry at 10.77.0.1:5000. Call this on the first host, which has
    /// that address.
    pub fn start_registry(&self) {
        self.start_registry_with_users("");
    }

    /// Starts the registry. Unless `htpasswd` is empty, only the users in it can log in.
    pub fn start_registry_with_users(&self, htpasswd: &str) {
        let dir = self.dir().join("registry");
        fs::create_dir_all(&dir).expect("the host's directory is writable");
        let config = dir.join("config.yml");
        let mut text = format!(
            "version: 0.1\nstorage:\n  filesystem:\n    rootdirectory: {}\nhttp:\n  addr: 10.77.0.1:5000\n",
            dir.join("data").display()
        );
        if !htpasswd.is_empty() {
            fs::write(dir.join("users"), htpasswd).expect("the host's directory is writable");
            text += &format!("auth:\n  htpasswd:\n    realm: test\n    path: {}/users\n", dir.display());
        }
        fs::write(&config, text).expect("the host's directory is writable");
        self.spawn("docker-registry", &["serve", &config.display().to_string()]);
        wait_until("the registry responds", LIMIT, || {
            let ran = self.exec("curl", &["-s", "-m", "2", "http://10.77.0.1:5000/v2/"]);
            (ran.success, format!("{ran:?}"))
        });
    }
}
