//! A client for the Engine API that keeps its connection open.

use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

/// Read timeout for API responses. It exceeds the time for which the daemon waits for a leader.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// A connection to a daemon. It handles one request at a time.
#[derive(Debug)]
pub struct ApiClient {
    stream: BufReader<Box<dyn Stream>>,
    validates: bool,
}

trait Stream: Read + Write + Send + Sync + std::fmt::Debug {}
impl Stream for UnixStream {}
impl Stream for TcpStream {}

/// The response to a request.
#[derive(Debug)]
pub struct ApiResponse {
    pub status: u16,
    pub body: Value,
}

impl ApiClient {
    /// Connects to a daemon's socket and validates each response against the Engine API's schema. A
    /// request panics if its response does not match. Without the feature `validation`, nothing is checked.
    pub fn connect_validating(socket: &Path) -> io::Result<Self> {
        Ok(Self { validates: true, ..Self::connect(socket)? })
    }

    /// Connects to a daemon's socket.
    pub fn connect(socket: &Path) -> io::Result<Self> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(Self { stream: BufReader::new(Box::new(stream)), validates: false })
    }

    /// Connects to any server that speaks JSON over HTTP. `timeout` is the longest wait for a response.
    pub fn connect_tcp(address: impl ToSocketAddrs, timeout: Duration) -> io::Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(Self { stream: BufReader::new(Box::new(stream)), validates: false })
    }

    pub fn get(&mut self, path: &str) -> io::Result<ApiResponse> {
        self.call("GET", path, "")
    }

    pub fn post(&mut self, path: &str, body: &Value) -> io::Result<ApiResponse> {
        self.call("POST", path, &body.to_string())
    }

    pub fn delete(&mut self, path: &str) -> io::Result<ApiResponse> {
        self.call("DELETE", path, "")
    }

    fn call(&mut self, method: &str, path: &str, body: &str) -> io::Result<ApiResponse> {
        let response = self.exchange(method, path, body)?;
        if self.validates {
            #[cfg(feature = "validation")]
            crate::schema::assert_valid(method, path, response.status, &response.body);
        }
        Ok(response)
    }

    fn exchange(&mut self, method: &str, path: &str, body: &str) -> io::Result<ApiResponse> {
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: skep\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        self.stream.get_mut().write_all(request.as_bytes())?;
        let status = self.line()?;
        let status = status.split(' ').nth(1).and_then(|code| code.parse().ok());
        let status = status.ok_or_else(|| io::Error::other("the response has no status"))?;
        let mut len = 0;
        let mut chunked = false;
        loop {
            let header = self.line()?.to_ascii_lowercase();
            if header.is_empty() {
                break;
            }
            if let Some(value) = header.strip_prefix("content-length:") {
                len = value.trim().parse().map_err(io::Error::other)?;
            }
            chunked |= header.starts_with("transfer-encoding:") && header.contains("chunked");
        }
        let mut body = Vec::new();
        if chunked {
            while let len @ 1.. = usize::from_str_radix(&self.line()?, 16).map_err(io::Error::other)? {
                self.stream.by_ref().take(len as u64).read_to_end(&mut body)?;
                self.line()?;
            }
            self.line()?;
        } else {
            self.stream.by_ref().take(len).read_to_end(&mut body)?;
        }
        Ok(ApiResponse { status, body: serde_json::from_slice(&body).unwrap_or(Value::Null) })
    }

    fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        if self.stream.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(line.trim_end().to_owned())
    }
}
