//! Gives compressed responses their own entity tags, and translates these back in conditional requests.
//!
//! A compressed response cannot keep the task's strong `ETag`: a client could resume its download with a range of the
//! uncompressed body. A weak tag would never satisfy `If-Match` (RFC 9110, section 13.1.1). The proxy therefore adds a
//! suffix, as Caddy does: `"1"` becomes `"1-skep-gzip"`.

use http::header::{ETAG, Entry, IF_MATCH, IF_NONE_MATCH, IF_RANGE, RANGE};
use http::{HeaderMap, HeaderName, HeaderValue, Method};

/// The suffix with the closing quote. It differs from `-gzip`, which tasks such as Apache use for their own tags.
const SUFFIX: &[u8] = b"-skep-gzip\"";
/// The conditions of a `WebDAV` request (RFC 4918, section 10.4).
const IF: HeaderName = HeaderName::from_static("if");

/// Adds the suffix to the tag of a response. A weak tag stays as it is, because it is valid for all encodings.
pub(crate) fn mark_compressed(response: &mut HeaderMap) {
    if let Some(tag) = compressed_tag(response) {
        response.insert(ETAG, tag);
    }
}

fn compressed_tag(response: &HeaderMap) -> Option<HeaderValue> {
    let text = response.get(ETAG)?.as_bytes().strip_circumfix(b"\"", b"\"")?;
    HeaderValue::from_bytes(&[b"\"", text, SUFFIX].concat()).ok()
}

/// The values of `If-None-Match` with which a client has named the compressed responses in its cache.
#[derive(Default)]
pub(crate) struct CachedTags(Vec<HeaderValue>);

impl CachedTags {
    /// Returns whether the client has the compressed version of a task's response.
    pub(crate) fn has_compressed(&self, response: &HeaderMap) -> bool {
        self.0.iter().any(|list| compressed_tag(response).is_some_and(|tag| contains(list, tag.as_bytes())))
    }
}

/// Replaces the tags of compressed responses in the conditions of a request with the tags that the task knows.
pub(crate) fn translate_conditions(method: &Method, request: &mut HeaderMap, accepts_gzip: bool) -> CachedTags {
    remove_suffixes(request, IF_MATCH);
    remove_suffixes(request, IF);

    // The task has no ranges of the compressed body, so the client needs the whole response again.
    if request.get(IF_RANGE).is_some_and(|tag| contains(tag, SUFFIX)) {
        request.remove(IF_RANGE);
        request.remove(RANGE);
    }

    // After status 304, a shared cache would send its compressed response to a client that cannot decode it.
    if !accepts_gzip && matches!(*method, Method::GET | Method::HEAD) {
        return CachedTags::default();
    }
    CachedTags(remove_suffixes(request, IF_NONE_MATCH))
}

/// Removes the suffix from all tags in a header. Returns the originals of the values that have changed.
fn remove_suffixes(request: &mut HeaderMap, name: HeaderName) -> Vec<HeaderValue> {
    let mut originals = Vec::new();
    if let Entry::Occupied(mut values) = request.entry(name) {
        for value in values.iter_mut().filter(|value| contains(value, SUFFIX)) {
            let translated = without_suffixes(value);
            originals.push(std::mem::replace(value, translated));
        }
    }
    originals
}

fn without_suffixes(value: &HeaderValue) -> HeaderValue {
    let mut bytes = Vec::with_capacity(value.len());
    for part in value.as_bytes().split_inclusive(|&byte| byte == b'"') {
        if let Some(text) = part.strip_suffix(SUFFIX) {
            bytes.extend_from_slice(text);
            bytes.push(b'"');
        } else {
            bytes.extend_from_slice(part);
        }
    }
    HeaderValue::from_bytes(&bytes).expect("all bytes come from a valid value")
}

fn contains(value: &HeaderValue, part: &[u8]) -> bool {
    value.as_bytes().windows(part.len()).any(|window| window == part)
}
