//! Uses `examples/django`. An entry is a row in the database, a file that nginx serves, and a message in a queue.

use skep_chaos_tests::wait_until;

use super::application::{Application, Browser, RECOVERY_LIMIT, compare};

pub(super) struct Django;

impl Application for Django {
    const NAME: &str = "django";
    const FRONT_SERVICE: &str = "nginx";
    const BACKGROUND_SERVICE: &str = "worker";
    const CREATE_SECRETS: &str = "openssl rand -hex 16 >password.txt; openssl rand -hex 32 >secret-key.txt";
    const SET_PREVIEW_PASSWORD: &str =
        r#"psql -c "ALTER USER postgres PASSWORD \$\$$(cat /run/preview-secrets/db_password)\$\$""#;
    const PRINT_UPLOADS: &str = r#"django-admin shell -c '
from documents.models import Document
for document in Document.objects.order_by("id"):
    print(document.file.read().decode())'"#;

    fn variables(&self, browser: &Browser<'_>) -> String {
        format!("ALLOWED_HOSTS={}", browser.site)
    }

    fn change_code(&self, text: &str) -> String {
        format!(r#"sed -i 's/"Documents"/"{text}"/' app/documents/views.py"#)
    }

    fn add(&self, browser: &Browser<'_>, entry: &str) -> Result<(), String> {
        browser.upload("/documents", entry)
    }

    fn await_background_work(&self, browser: &Browser<'_>) {
        wait_until("the worker has counted the word in each file", RECOVERY_LIMIT, || {
            let counts = browser.list("/documents", "/words").unwrap();
            (counts.iter().all(|count| count == "1"), format!("{counts:?}"))
        });
    }

    fn verify(&self, browser: &Browser<'_>, entries: &[String]) -> Result<(), String> {
        compare("uploads", &browser.download(&browser.list("/documents", "/url")?)?, entries)?;

        // Nobody reviews the documents, so the broker must still have a message for each.
        let reviews = browser.request("/reviews", &[])?;
        if reviews != format!(r#"{{"waiting": {}}}"#, entries.len()) {
            return Err(format!("the queue has {reviews} for the entries {entries:?}"));
        }
        Ok(())
    }
}
