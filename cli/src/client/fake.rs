//! A fake daemon for the tests of commands.

use std::path::Path;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixListener;

use super::Client;

/// Parses a command line whose first word is the name of the command.
pub(crate) fn parse_args<T: clap::Args>(words: &[&str]) -> T {
    T::from_arg_matches(&T::augment_args(clap::Command::new("skep")).get_matches_from(words)).unwrap()
}

/// Starts a daemon with its socket in `dir`. The daemon answers GET requests with `json`, and all
/// other requests with status 404 and the message `error`.
pub(crate) fn connect(dir: &Path, json: &'static str, error: &str) -> Client {
    let socket = dir.join("socket");
    let listener = UnixListener::bind(&socket).unwrap();
    let error = serde_json::json!({"message": error}).to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let (status, body) = match stream.read_u8().await.unwrap() {
                b'G' => ("200 OK", json),
                _ => ("404 Not Found", error.as_str()),
            };
            let response = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.unwrap();
            tokio::spawn(async move { stream.read_to_end(&mut Vec::new()).await });
        }
    });
    Client::new(&parse_args(&["skep", "-H", &format!("unix://{}", socket.display())])).unwrap()
}
