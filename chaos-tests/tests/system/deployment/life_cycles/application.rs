//! The interface of an application under test, and an HTTP client for it.

use std::fs;
use std::time::Duration;

use serde_json::Value;
use skep_chaos_tests::{Host, LIMIT, wait_until};

/// The time in which an application must have restarted, and connected to its database and broker again.
pub(super) const RECOVERY_LIMIT: Duration = Duration::from_secs(300);

/// An example that stores entries. An entry is a word that goes into the database, and into an uploaded file.
pub(super) trait Application {
    /// The name of the application, and of its directory in `examples/`.
    const NAME: &str;
    /// The service that answers visitors on its port 80.
    const FRONT_SERVICE: &str;
    /// A service without visitors that shares the volume of the uploads.
    const BACKGROUND_SERVICE: &str;
    /// The README's commands that create the files of the secrets.
    const CREATE_SECRETS: &str;
    /// The README's command that gives a restored database the password of a preview.
    const SET_PREVIEW_PASSWORD: &str;
    /// A command for the background service. It finds the uploads in the database, and prints each file on a line.
    const PRINT_UPLOADS: &str;

    /// Returns the `.env` file for the address that `browser` visits.
    fn variables(&self, browser: &Browser<'_>) -> String;

    /// Returns a command that edits the source code, so that the response for `/` contains `text`.
    fn change_code(&self, text: &str) -> String;

    /// Does what the owner must do at the first visit.
    fn set_up(&self, _browser: &Browser<'_>) {}

    /// Stores an entry, as a user of the site does.
    fn add(&self, browser: &Browser<'_>, entry: &str) -> Result<(), String>;

    /// Waits until the background service has processed all entries.
    fn await_background_work(&self, _browser: &Browser<'_>) {}

    /// Checks that the site has exactly these entries, in each place where it stores them.
    fn verify(&self, browser: &Browser<'_>, entries: &[String]) -> Result<(), String>;
}

/// Returns an error unless the texts that were `found` in `place` are the expected entries.
pub(super) fn compare(place: &str, found: &[String], entries: &[String]) -> Result<(), String> {
    if found == entries { Ok(()) } else { Err(format!("the {place} are {found:?} instead of {entries:?}")) }
}

/// A client outside of the cluster that visits one site, and keeps its cookies.
pub(super) struct Browser<'a> {
    host: &'a Host,
    /// The node that gets the requests.
    node: &'a Host,
    /// The name or IP address in the site's URL.
    pub(super) site: String,
    /// The start of all URLs, such as `https://www.example.com`.
    pub(super) origin: String,
    /// The file with the certificate of the trusted CA.
    root_file: Option<String>,
}

impl<'a> Browser<'a> {
    pub(super) fn for_published_port(host: &'a Host, node: &'a Host) -> Self {
        let site = node.addr().to_owned();
        Self { host, node, origin: format!("http://{site}:8080"), site, root_file: None }
    }

    pub(super) fn for_domain(host: &'a Host, node: &'a Host, domain: &str, root_file: String) -> Self {
        Self { host, node, site: domain.to_owned(), origin: format!("https://{domain}"), root_file: Some(root_file) }
    }

    /// Sends all later requests to `node`.
    pub(super) fn connect_to(&mut self, node: &'a Host) {
        self.node = node;
    }

    /// Waits until the site has a trusted certificate, whatever the application answers.
    pub(super) fn await_certificate(&self) {
        wait_until(&format!("{} has a certificate", self.site), LIMIT, || {
            let response = self.request("/", &["--no-fail"]);
            (response.is_ok(), format!("{response:?}"))
        });
    }

    /// Sends a request with additional options of curl. Returns the body, or an error for a status of 400 or more.
    pub(super) fn request(&self, path: &str, options: &[&str]) -> Result<String, String> {
        let url = format!("{}{path}", self.origin);
        let target = format!("::{}:", self.node.addr());
        let cookies = self.host.dir().join("cookies").display().to_string();
        let mut args = vec!["-fsS", "-m", "60", "--connect-to", &target, "-b", &cookies, "-c", &cookies, &url];
        args.extend(self.root_file.iter().flat_map(|file| ["--cacert", file]));
        args.extend(options);
        let ran = self.host.exec("curl", &args);
        if ran.success { Ok(ran.stdout) } else { Err(format!("{url} on {}: {}", self.node.name(), ran.stderr)) }
    }

    /// Like [`Self::request`], but panics after an error.
    #[track_caller]
    pub(super) fn ok(&self, path: &str, options: &[&str]) -> String {
        self.request(path, options).unwrap()
    }

    /// Uploads a text file that contains `entry`, in the form field `file`.
    pub(super) fn upload(&self, path: &str, entry: &str) -> Result<(), String> {
        let file = self.host.dir().join(format!("{entry}.txt"));
        fs::write(&file, entry).unwrap();
        self.request(path, &["-F", &format!("file=@{}", file.display())]).map(drop)
    }

    /// Fetches a JSON array, and returns the value at the JSON pointer `field` of each element as text.
    pub(super) fn list(&self, path: &str, field: &str) -> Result<Vec<String>, String> {
        let body = self.request(path, &[])?;
        let elements: Vec<Value> = serde_json::from_str(&body).map_err(|error| format!("{path}: {error}: {body}"))?;
        let values = elements.iter().map(|element| element.pointer(field).unwrap());
        Ok(values.map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned)).collect())
    }

    /// Returns the contents of files on the site. Each link is a path or a complete URL.
    pub(super) fn download(&self, links: &[String]) -> Result<Vec<String>, String> {
        links.iter().map(|link| self.request(link.trim_start_matches(&self.origin), &[])).collect()
    }
}
