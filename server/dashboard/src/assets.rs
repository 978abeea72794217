//! The scripts, styles and images, which are part of the binary.

use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};

macro_rules! files {
    ($directory:literal, $suffix:literal: $($name:literal),*) => {
        &[$(($name, include_bytes!(concat!("../assets/", $directory, $name, $suffix)))),*]
    };
}

const OWN: &[(&str, &[u8])] = files!("", "": "dashboard.css", "dashboard.js", "terminal.js", "icon.svg");

/// The files of other projects, compressed with gzip. Their names contain their versions.
const VENDORED: &[(&str, &[u8])] = files!("vendor/", ".gz":
    "htmx-4.0.1.js", "uplot-1.6.32.js", "uplot-1.6.32.css",
    "xterm-6.0.0.js", "xterm-6.0.0.css", "xterm-fit-0.11.0.js");

pub(crate) async fn serve(Path(name): Path<String>) -> Response {
    let kind = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    let find = |files: &[(&str, &'static [u8])]| files.iter().find(|file| file.0 == name).map(|file| file.1);
    match (find(OWN), find(VENDORED)) {
        (Some(bytes), _) => {
            ([(header::CONTENT_TYPE, kind), (header::CACHE_CONTROL, "max-age=300")], bytes).into_response()
        }
        (None, Some(bytes)) => {
            let cache = (header::CACHE_CONTROL, "max-age=31536000, immutable");
            ([(header::CONTENT_TYPE, kind), (header::CONTENT_ENCODING, "gzip"), cache], bytes).into_response()
        }
        (None, None) => StatusCode::NOT_FOUND.into_response(),
    }
}
