//! Uses `examples/wordpress`. An entry is a post, and a file in the media library.

use super::application::{Application, Browser, compare};

const POSTS: &str = "/?rest_route=/wp/v2/posts";
const MEDIA: &str = "/?rest_route=/wp/v2/media";
const OLDEST_FIRST: &str = "orderby=id&order=asc&per_page=100";

pub(super) struct WordPress;

impl Application for WordPress {
    const NAME: &str = "wordpress";
    const FRONT_SERVICE: &str = "wordpress";
    const BACKGROUND_SERVICE: &str = "cron";
    const CREATE_SECRETS: &str = "openssl rand -hex 16 >password.txt";
    const SET_PREVIEW_PASSWORD: &str =
        r#"mariadb -e "ALTER USER wordpress IDENTIFIED BY \"$(cat /run/preview-secrets/db_password)\"""#;
    const PRINT_UPLOADS: &str = r#"php -r '
require "wp-load.php";
foreach (get_posts("post_type=attachment&numberposts=-1&orderby=ID&order=ASC") as $upload) {
    echo file_get_contents(get_attached_file($upload->ID)), "\n";
}'"#;

    fn variables(&self, browser: &Browser<'_>) -> String {
        format!("SITE_URL={}", browser.origin)
    }

    fn change_code(&self, text: &str) -> String {
        format!(r#"echo 'header("X-Edition: {text}");' >>wordpress/wp-config.php"#)
    }

    fn set_up(&self, browser: &Browser<'_>) {
        let form = "weblog_title=Blog&user_name=ann&admin_email=ann@example.com&admin_password=tea&admin_password2=tea";
        let page = browser.ok("/wp-admin/install.php?step=2", &["-d", form]);
        assert!(page.contains("Success!"), "{page}");
        let home = browser.ok("/", &[]);
        assert!(home.contains("Hello world!"), "{home}");
    }

    fn add(&self, browser: &Browser<'_>, entry: &str) -> Result<(), String> {
        browser.request("/wp-login.php", &["-d", "log=ann&pwd=tea"])?;
        let nonce = browser.request("/wp-admin/admin-ajax.php?action=rest-nonce", &[])?;
        browser.request(&format!("{POSTS}&_wpnonce={nonce}"), &["-d", &format!("status=publish&title={entry}")])?;
        browser.upload(&format!("{MEDIA}&_wpnonce={nonce}"), entry)
    }

    fn verify(&self, browser: &Browser<'_>, entries: &[String]) -> Result<(), String> {
        // Post 1 is the "Hello world!" of the installer.
        compare("posts", &browser.list(&format!("{POSTS}&{OLDEST_FIRST}&exclude=1"), "/title/rendered")?, entries)?;
        let links = browser.list(&format!("{MEDIA}&{OLDEST_FIRST}"), "/source_url")?;
        compare("uploads", &browser.download(&links)?, entries)
    }
}
