//! Opens the dashboard for `curl`.

use std::fs;

use crate::{Host, LIMIT, wait_for};

/// Runs `skep dashboard` and logs in. Returns the URL of the site, and the path of the cookie file.
#[must_use]
pub fn open_dashboard(host: &Host) -> (String, String) {
    let (output, cookies) = (host.dir().join("link"), host.dir().join("cookies").display().to_string());
    let (program, socket) = (crate::program(), host.socket());
    host.spawn(
        "sh",
        &["-c", &format!("exec {} -H {socket} dashboard --no-open >{}", program.display(), output.display())],
    );
    let (site, code) = wait_for("the link is printed", LIMIT, || {
        let text = fs::read_to_string(&output).unwrap_or_default();
        let link = text.split_whitespace().find_map(|word| word.split_once("/login#"));
        link.map(|(site, code)| (site.to_owned(), format!("code={code}"))).ok_or_else(|| text.clone())
    });
    let login = ["-sf", "-c", &cookies, "-H", &format!("Origin: {site}"), "-d", &code, &format!("{site}/login")];
    assert!(host.exec("curl", &login).success, "cannot log in");
    (site, cookies)
}
